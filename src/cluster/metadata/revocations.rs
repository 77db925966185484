//! A node's cache of the revoked sessions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_auth::{AuthKey, SessionOrigin, SignedRevocations};
use atoll_core::format::access_key;
use atoll_core::model::ids::Tenant;
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::security::{
    Revocation, RevocationScope, RevokedSessions, SessionOwner, SessionSelector,
};
use atoll_core::model::time::WallTime;
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Running time for which a revocation must stay expired before it is removed. A fast clock that
/// is corrected within this time revives no session, even if all machines share that clock.
const REMOVAL_DELAY: Duration = Duration::from_secs(86_400);

/// A revocation that waits for the next write of its list. Dropping it leaves the queue.
pub struct QueuedRevocation {
    pub selector: SessionSelector,
    pub revocation: Revocation,
    /// Accessed only under the list's write lock.
    pub is_written: AtomicBool,
}

#[derive(Default)]
struct CachedList {
    /// All revocations that this node has seen. A rollback of the record removes none of them.
    known: RevokedSessions,
    /// The revocations in the record that are signed with the newest version of `auth.key`.
    stored: RevokedSessions,
    /// The start of the current removal delay, and the earliest clock reading since then.
    delay: Option<(Instant, WallTime)>,
    /// The earliest clock reading during the last complete removal delay.
    expired_through: WallTime,
    next_write: Arc<Mutex<Option<Instant>>>,
    queue: Vec<Weak<QueuedRevocation>>,
}

/// The revocation lists of all scopes.
#[derive(Default)]
pub struct RevocationCatalog(RwLock<BTreeMap<RevocationScope, CachedList>>);

impl RevocationCatalog {
    pub fn contains(&self, tenant: Option<Tenant>, owner: SessionOwner, origin: SessionOrigin) -> bool {
        let lists = self.0.read();
        let scopes = [RevocationScope::Cluster, RevocationScope::Tenant(tenant)];
        let mut applicable = scopes.iter().filter_map(|scope| lists.get(scope));
        applicable.any(|list| list.known.contains(owner, &origin.ids(), origin.at))
    }

    /// Adds the revocations in a record. Ignores versions that are not authentic.
    pub fn apply(&self, auth_key: &AuthKey, record: &RecordId, row: &RegisterRow) {
        let Some(scope) = access_key::revocation_scope_of(record) else {
            return;
        };
        let mut authentic = RevokedSessions::default();
        let mut stored = RevokedSessions::default();
        let contents = row
            .versions()
            .iter()
            .filter_map(|version| version.content.as_ref());
        let verified = contents.filter_map(|content| SignedRevocations::verify(auth_key, &content.payload));
        for signed in verified.filter(|signed| signed.scope == scope) {
            authentic.merge(&signed.list);
            if signed.is_current(auth_key) {
                stored.merge(&signed.list);
            }
        }
        let mut lists = self.0.write();
        let list = lists.entry(scope).or_default();
        list.known.merge(&authentic);
        list.known.expire(list.expired_through);
        list.stored = stored;
    }

    pub fn list(&self, scope: RevocationScope) -> RevokedSessions {
        self.0
            .read()
            .get(&scope)
            .map(|list| list.known.clone())
            .unwrap_or_default()
    }

    /// Queues a revocation for the next write of a list.
    pub fn enqueue(
        &self,
        scope: RevocationScope,
        selector: SessionSelector,
        revocation: Revocation,
    ) -> Arc<QueuedRevocation> {
        let queued = Arc::new(QueuedRevocation {
            selector,
            revocation,
            is_written: AtomicBool::new(false),
        });
        let mut lists = self.0.write();
        let queue = &mut lists.entry(scope).or_default().queue;
        queue.retain(|entry| entry.strong_count() > 0);
        queue.push(Arc::downgrade(&queued));
        queued
    }

    /// Returns the unwritten revocations. They stay queued, in case the write fails or is canceled.
    pub fn unwritten(&self, scope: RevocationScope) -> Vec<Arc<QueuedRevocation>> {
        let lists = self.0.read();
        let queue = lists.get(&scope).into_iter().flat_map(|list| &list.queue);
        queue
            .filter_map(Weak::upgrade)
            .filter(|queued| !queued.is_written.load(Ordering::Relaxed))
            .collect()
    }

    /// Returns the lock for writes to a list, which holds the earliest time of the next write.
    pub fn write_lock(&self, scope: RevocationScope) -> Arc<Mutex<Option<Instant>>> {
        Arc::clone(&self.0.write().entry(scope).or_default().next_write)
    }

    /// Removes expired revocations, and returns the scopes whose records must be rewritten.
    pub fn expire(&self, now: WallTime) -> Vec<RevocationScope> {
        let mut incomplete = Vec::new();
        for (scope, list) in &mut *self.0.write() {
            let (since, earliest) = list.delay.get_or_insert((Instant::now(), now));
            *earliest = now.min(*earliest);
            if since.elapsed() >= REMOVAL_DELAY {
                list.expired_through = *earliest;
                list.delay = Some((Instant::now(), now));
            }
            list.expired_through = list.expired_through.min(now);
            list.known.expire(list.expired_through);
            list.stored.expire(list.expired_through);
            if list.known != list.stored {
                incomplete.push(*scope);
            }
        }
        incomplete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn revocation_survives_a_fast_clock() {
        let catalog = RevocationCatalog::default();
        let selector = SessionSelector {
            owner: None,
            id: Some(1),
        };
        let before = WallTime::from_millis(1);
        let after = WallTime::from_millis(2);
        let mut list = CachedList::default();
        list.known.add(
            selector,
            Revocation {
                cutoff: before,
                until: after,
            },
        );
        catalog.0.write().insert(RevocationScope::Cluster, list);
        for (now, is_kept) in [
            (after, true),
            (before, true),
            (after, true),
            (after, true),
            (after, false),
        ] {
            catalog.expire(now);
            let known = catalog.list(RevocationScope::Cluster);
            assert_eq!(known.contains(SessionOwner::Operator, &[1], before), is_kept);
            tokio::time::advance(REMOVAL_DELAY / 2).await;
        }
    }
}
