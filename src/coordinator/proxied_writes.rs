//! Preserves release consistency for clients outside a placement (decision 0102).
//!
//! Such a client does not notice when its requests move to another member region, after a failure
//! or because a load balancer selects another proxy node. The nodes of the outside region therefore
//! share a record of the members that have served each bucket with conditional writes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::coordinator::execution::barrier;
use crate::coordinator::executor::Executor;
use crate::coordinator::iam::IamRecords;
use crate::model::errors::RegionError;
use crate::model::hlc::WallTime;
use crate::model::ids::{Key, Namespace, RegionId};
use crate::model::record::{RecordId, RecordType};
use crate::model::rows::RegisterRow;
use crate::ports::clock::Clock as _;
use crate::wire::codec;

/// Key prefix of the `_iam` records.
pub(crate) const PREFIX: &str = "proxied:";
const FORMAT: u8 = 1;

/// Time after a conditional write during which its client may still hold a lock.
const LOCK_DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Allowance for clock differences within a region.
const CLOCK_MARGIN: Duration = Duration::from_millis(500);
/// Recorded times are this far ahead, so that most writes need no update of the record.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// A concurrent update usually makes the second attempt unnecessary.
const UPDATE_ATTEMPTS_MAX: usize = 8;
/// Time after a write during which all nodes prefer its member to a nearer member.
const AFFINITY: Duration = Duration::from_secs(60);
/// Maximum wait for the previous members' changes. Half of the proxy's timeout for acceptance.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for checking the staleness of all partitions, which needs no other region.
const STALENESS_TIMEOUT: Duration = Duration::from_millis(250);

/// The kind of a proxied S3 request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    ConditionalWrite,
}

/// The writes that one region has proxied to one bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProxiedWrites {
    /// Members that together have all the writes, each with an upper bound on their time.
    members: BTreeMap<RegionId, WallTime>,
    expires_at: WallTime,
}

impl ProxiedWrites {
    /// Returns the member that has recently executed a write.
    pub(crate) fn preferred_member(&self, now: WallTime) -> Option<RegionId> {
        let (member, written_at) = self.members.iter().max_by_key(|(_, at)| **at)?;
        (now < written_at.plus(AFFINITY)).then_some(*member)
    }

    /// Returns the members whose writes another member needs before it serves the bucket.
    pub(crate) fn members(&self) -> impl Iterator<Item = RegionId> + '_ {
        self.members.keys().copied()
    }

    /// Returns the operator's remedy if these writes can prevent a failover, or an empty string.
    pub(crate) fn failover_advice(&self) -> &'static str {
        if self.members.is_empty() {
            return "";
        }
        ". This bucket uses conditional writes, so it fails over only to a member with its last writes. \
         To abandon the writes of a lost member, run `atoll placement remove-region NAME REGION --force`"
    }

    /// Returns the writes that `member` must have before it serves the bucket.
    pub(crate) fn switch_to(
        &self,
        member: RegionId,
        bucket: &Namespace,
        now: WallTime,
    ) -> Option<MemberSwitch> {
        let mut others = self.members.clone();
        others.remove(&member);
        Some(MemberSwitch {
            bucket: bucket.clone(),
            age_ms: now.millis_since(*others.values().max()?),
            previous: others.into_keys().collect(),
        })
    }

    /// Records a request. The member that served it replaces the members whose writes it had.
    /// Only a conditional write starts or extends the record.
    fn add(&mut self, served: &Served<'_>, now: WallTime) {
        if served.access == Access::ConditionalWrite && self.expires_at < now.plus(LOCK_DURATION_MAX) {
            self.expires_at = now.plus(LOCK_DURATION_MAX + AFFINITY);
        }
        if self.expires_at <= now {
            return;
        }
        let count = self.members.len();
        self.members.retain(|member, at| !served.replaces(*member, *at));
        let has_new_writes = served.access != Access::Read || self.members.len() < count;
        let bound = now.plus(CLOCK_MARGIN);
        let recorded = self.members.get(&served.member);
        if recorded.is_none_or(|at| has_new_writes && *at < bound) {
            self.members.insert(served.member, bound.plus(UPDATE_INTERVAL));
        }
    }
}

/// A request that a member has executed.
pub(crate) struct Served<'a> {
    pub(crate) member: RegionId,
    pub(crate) access: Access,
    pub(crate) sent_at: WallTime,
    /// The writes that the member had when it accepted the request.
    pub(crate) earlier: &'a ProxiedWrites,
}

impl Served<'_> {
    /// Returns whether the serving member had all writes that `other` executed up to `written_until`.
    fn replaces(&self, other: RegionId, written_until: WallTime) -> bool {
        let was_required = self.earlier.members.get(&other) == Some(&written_until);
        // A bound that was still in the future may also cover writes that followed this request.
        let was_complete = written_until <= self.sent_at;
        other != self.member && was_required && was_complete
    }
}

fn record_of(iam: &IamRecords, bucket: &Namespace) -> RecordId {
    let key = format!("{PREFIX}{}/{bucket}", iam.executor.identity.region);
    let key = Key::new(&key).expect("region IDs and namespaces form valid record keys");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

fn decode(row: &RegisterRow, now: WallTime) -> Result<ProxiedWrites, RegionError> {
    let Some((_, content)) = row.visible(now).next() else {
        return Ok(ProxiedWrites::default());
    };
    codec::decode_versioned("proxied writes", FORMAT, &content.payload)
        .map_err(|error| RegionError::Internal(error.to_string()))
}

/// Returns the writes that any node of this region has proxied to `bucket`.
pub(crate) async fn load(iam: &IamRecords, bucket: &Namespace) -> Result<ProxiedWrites, RegionError> {
    let row = iam.read(record_of(iam, bucket)).await?;
    decode(&row, iam.clock.now())
}

/// Durably records a request. Must succeed before the client receives the response.
pub(crate) async fn record(
    iam: &IamRecords,
    bucket: &Namespace,
    served: &Served<'_>,
) -> Result<(), RegionError> {
    if served.access == Access::Read
        && served
            .earlier
            .members
            .keys()
            .all(|member| *member == served.member)
    {
        return Ok(());
    }
    let id = record_of(iam, bucket);
    let now = iam.clock.now();
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let row = iam.read(id.clone()).await?;
        let stored = decode(&row, now)?;
        let mut updated = stored.clone();
        updated.add(served, now);
        if updated == stored {
            return Ok(());
        }
        let payload = codec::encode_versioned(FORMAT, &updated);
        match iam
            .write_expiring(id.clone(), payload.into(), Some(updated.expires_at), &row)
            .await
        {
            Err(RegionError::Conflict(_)) => {}
            result => return result,
        }
    }
    Err(RegionError::unavailable("too many concurrent updates"))
}

/// The condition under which a member may serve a bucket that other members have served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberSwitch {
    bucket: Namespace,
    previous: Vec<RegionId>,
    /// Time since the last write through any of the previous members.
    age_ms: u64,
}

impl MemberSwitch {
    /// Waits briefly for the previous members' changes, and returns whether this region has them.
    /// `executor` belongs to the placement's engine.
    pub(crate) async fn prepare(&self, executor: &Executor) -> bool {
        let barriers = &executor.forwarder.barriers;
        let catching_up = Box::pin(async {
            for member in &self.previous {
                let is_member = barriers.peers.list().is_voter(member);
                if is_member && !barriers.sync_with(*member).await {
                    return false;
                }
            }
            true
        });
        if matches!(timeout(CATCH_UP_TIMEOUT, catching_up).await, Ok(true)) {
            return true;
        }
        // An unreachable member is not needed if this region was up to date after the last write.
        let mut check = barrier(&self.bucket, None, STALENESS_TIMEOUT);
        check.staleness_max = Some(Duration::from_millis(self.age_ms));
        self.age_ms > 0 && Box::pin(executor.execute_unlimited(check)).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_required_until_another_member_has_its_writes() {
        let [de, fr] = ["de", "fr"].map(|name| name.parse::<RegionId>().unwrap());
        let mut writes = ProxiedWrites::default();
        for (millis, member, access, expected) in [
            (0, de, Access::Write, vec![]),
            (0, de, Access::ConditionalWrite, vec![de]),
            (100, fr, Access::Read, vec![de, fr]),
            (2_000, fr, Access::Read, vec![fr]),
            (3_600_000, de, Access::Write, vec![de]),
        ] {
            let sent_at = WallTime::from_millis(millis);
            let earlier = writes.clone();
            let served = Served {
                member,
                access,
                sent_at,
                earlier: &earlier,
            };
            writes.add(&served, sent_at);
            assert!(writes.members.keys().eq(&expected), "{millis}: {writes:?}");
        }
    }
}
