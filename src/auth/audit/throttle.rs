//! Rate limits for audit events that clients can cause at will, such as failed authentication.
//!
//! A single limit would let one noisy client suppress the events of all other clients, so each
//! source has its own limit. Sources are also grouped by authentication status and tenant, and each
//! group has a combined limit (decision 0056).

use std::collections::BTreeMap;
use std::net::IpAddr;

use atoll_core::model::ids::Tenant;
use atoll_core::model::limits;
use atoll_core::model::security::{AccessKeyId, UserId, network_of};
use atoll_core::model::time::WallTime;

use crate::audit::line::AuditCall;

const WINDOW_MS: u64 = 60_000;

/// Identifies a client for the purpose of rate limiting its audit events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ThrottleClient {
    /// A client that did not present the ID of an existing access key. The client is identified by
    /// its IP address.
    Anonymous(Option<IpAddr>),
    /// A client that presented the ID of an existing access key but failed to authenticate.
    Claiming(AccessKeyId, Option<Tenant>),
    /// An authenticated client. Logins made from `auth.key` have no access key.
    Authenticated(Option<AccessKeyId>, Option<Tenant>),
    /// An authenticated user of an identity provider.
    User(UserId, Option<Tenant>),
}

/// Rate limiting key for audit events. Events with the same client, request category and response
/// status share one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThrottleKey {
    pub client: ThrottleClient,
    /// Whether the request requires the admin role.
    pub is_administrative: bool,
    /// HTTP status of the response.
    pub status: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Anonymous,
    Claiming(Option<Tenant>),
    Authenticated(Option<Tenant>),
}

/// Rate limiter that counts the audit events logged in the current minute. Suppressed events use no
/// memory.
#[derive(Debug, Default)]
pub(super) struct AuditThrottle {
    window_start: WallTime,
    groups: BTreeMap<Group, BTreeMap<ThrottleKey, u32>>,
}

impl AuditThrottle {
    /// Returns whether an event may be logged, and counts the event if so.
    pub(super) fn admit(&mut self, now: WallTime, mut source: ThrottleKey) -> bool {
        // Use the absolute difference, because the clock can be set back.
        if now.as_millis().abs_diff(self.window_start.as_millis()) >= WINDOW_MS {
            self.window_start = now;
            self.groups.clear();
        }
        let group = match &mut source.client {
            ThrottleClient::Anonymous(address) => {
                *address = address.map(network_of);
                Group::Anonymous
            }
            ThrottleClient::Claiming(_, tenant) => Group::Claiming(*tenant),
            ThrottleClient::Authenticated(_, tenant) | ThrottleClient::User(_, tenant) => {
                Group::Authenticated(*tenant)
            }
        };
        let sources = self.groups.entry(group).or_default();
        let in_group: u32 = sources.values().sum();
        let is_admitted = match sources.get(&source) {
            None => in_group < limits::AUDIT_GROUP_REJECTIONS_PER_MINUTE,
            // Half of the group's limit is reserved for the first event of each source.
            Some(logged) => {
                *logged < limits::AUDIT_REJECTIONS_PER_MINUTE
                    && in_group < limits::AUDIT_GROUP_REJECTIONS_PER_MINUTE / 2
            }
        };
        if is_admitted {
            *sources.entry(source).or_default() += 1;
        }
        is_admitted
    }
}

/// Divides the second half of the writer's queue among tenants, so that a flood of requests drops
/// only its own entries. Anonymous clients have a separate share.
#[derive(Debug, Default)]
pub(super) struct QueueShares(BTreeMap<Group, usize>);

impl QueueShares {
    /// Returns whether an entry may join a queue that has room for `free` entries.
    pub(super) fn admit(&mut self, call: &AuditCall, free: usize) -> bool {
        let half = limits::AUDIT_LINES_QUEUED_MAX / 2;
        if free > half {
            self.0.clear();
            return true;
        }
        let group = if call.who == "anonymous" {
            Group::Anonymous
        } else {
            Group::Authenticated(call.tenant)
        };
        let offered = self.0.entry(group).or_default();
        *offered += 1;
        // A quarter, as in the resource pools.
        *offered <= half / 4
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_distributed_flood_is_bounded_and_does_not_suppress_other_groups() {
        let mut throttle = AuditThrottle::default();
        let mut admit = |client| {
            let source = ThrottleKey {
                client,
                is_administrative: false,
                status: 403,
            };
            throttle.admit(WallTime::default(), source)
        };
        let addresses = (0..10_000).map(|number| Ipv4Addr::from_bits(number / 100).into());
        let logged = addresses.filter(|address| admit(ThrottleClient::Anonymous(Some(*address))));
        assert_eq!(logged.count(), limits::AUDIT_GROUP_REJECTIONS_PER_MINUTE as usize);
        let key = AccessKeyId::parse("0123456789abcdef0123").unwrap();
        assert!(admit(ThrottleClient::Claiming(key, None)));
        assert!(admit(ThrottleClient::Authenticated(Some(key), None)));
    }
}
