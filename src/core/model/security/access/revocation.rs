//! Revoked sessions (decision 0121). Lists merge by union, and a full list revokes more, never less.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ids::Tenant;
use crate::model::security::access::{AccessKeyId, UserId};
use crate::model::time::WallTime;

/// Maximum number of entries in a list, which then takes about 50 KB.
const ENTRIES_MAX: usize = 1024;
/// Maximum number of sessions listed for one owner, so that one client cannot fill the list.
const OWNER_ENTRIES_MAX: usize = 64;

/// The sessions to which a list applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RevocationScope {
    /// All sessions. Only cluster admins add to this list.
    Cluster,
    /// The sessions of one tenant, or those without a tenant.
    Tenant(Option<Tenant>),
}

/// The identity that signed in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionOwner {
    Key(AccessKeyId),
    Operator,
    User(UserId),
}

/// Selects sessions. `None` matches any value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionSelector {
    pub owner: Option<SessionOwner>,
    pub id: Option<u64>,
}

/// The extent of a revocation in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The latest sign-in that is affected (inclusive).
    pub cutoff: WallTime,
    /// Time by which all affected credentials have expired.
    pub until: WallTime,
}

impl Revocation {
    /// Creates a revocation for credentials of unknown lifetime, such as JWTs.
    #[must_use]
    pub fn permanent(cutoff: WallTime) -> Self {
        let until = WallTime::from_micros(u64::MAX);
        Self { cutoff, until }
    }
}

/// The revocations of one scope.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedSessions(BTreeMap<SessionSelector, Revocation>);

impl RevokedSessions {
    /// Returns whether a session that has any of `ids` is revoked.
    #[must_use]
    pub fn contains(&self, owner: SessionOwner, ids: &[u64], signed_in_at: WallTime) -> bool {
        [Some(owner), None].into_iter().any(|owner| {
            let entry = |id| self.0.get(&SessionSelector { owner, id });
            entry(None).is_some_and(|all| signed_in_at <= all.cutoff)
                || ids.iter().any(|id| entry(Some(*id)).is_some())
        })
    }

    /// Adds a revocation, and enforces the size limits.
    pub fn add(&mut self, selector: SessionSelector, revocation: Revocation) {
        self.insert(selector, revocation);
        if selector.owner.is_some() {
            self.compact(selector.owner, OWNER_ENTRIES_MAX);
        }
        self.compact(None, ENTRIES_MAX);
    }

    /// Adds all revocations of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (selector, revocation) in &other.0 {
            self.insert(*selector, *revocation);
        }
        self.remove_redundant();
    }

    /// Removes the revocations whose credentials have expired.
    pub fn expire(&mut self, now: WallTime) {
        self.0.retain(|_, revocation| now < revocation.until);
    }

    fn insert(&mut self, selector: SessionSelector, revocation: Revocation) {
        let entry = self.0.entry(selector).or_insert(revocation);
        entry.cutoff = entry.cutoff.max(revocation.cutoff);
        entry.until = entry.until.max(revocation.until);
    }

    /// Replaces the oldest entries of `owner` with one that revokes all sessions of that age.
    fn compact(&mut self, owner: Option<SessionOwner>, limit: usize) {
        let all = SessionSelector { owner, id: None };
        let mut entries = Vec::new();
        for (selector, revocation) in &self.0 {
            if *selector != all && (owner.is_none() || selector.owner == owner) {
                entries.push(*revocation);
            }
        }
        entries.sort_by_key(|revocation| revocation.cutoff);
        for revocation in entries.into_iter().rev().skip(limit) {
            self.insert(all, revocation);
        }
        self.remove_redundant();
    }

    fn remove_redundant(&mut self) {
        let entries = self.0.clone();
        self.0.retain(|selector, narrow| {
            ![selector.owner, None].into_iter().any(|owner| {
                let all = SessionSelector { owner, id: None };
                let wide = entries.get(&all).filter(|_| all != *selector);
                wide.is_some_and(|wide| wide.cutoff >= narrow.cutoff && wide.until >= narrow.until)
            })
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_keeps_every_session_revoked_until_it_expires() {
        let time = WallTime::from_millis;
        for (owners, limit) in [(1, OWNER_ENTRIES_MAX), (u64::MAX, ENTRIES_MAX)] {
            let owner = |id: u64| SessionOwner::Key(AccessKeyId::new(u128::from(id % owners) << 48));
            let count = limit as u64 + 10;
            let mut list = RevokedSessions::default();
            let mut replica = RevokedSessions::default();
            for id in 0..count {
                let selector = SessionSelector {
                    owner: Some(owner(id)),
                    id: Some(id),
                };
                list.add(
                    selector,
                    Revocation {
                        cutoff: time(id),
                        until: time(5000),
                    },
                );
                if id == 5 {
                    replica.merge(&list);
                }
            }
            replica.merge(&list);
            assert_eq!(replica, list);
            assert_eq!(list.0.len(), limit + 1);
            assert!((0..count).all(|id| list.contains(owner(id), &[id], time(id))));
            assert!(!list.contains(owner(0), &[count], time(10)));
            assert_eq!(list.contains(SessionOwner::Operator, &[0], time(0)), owners > 1);
            list.expire(time(5000));
            assert_eq!(list, RevokedSessions::default());
        }
    }
}
