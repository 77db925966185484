//! The evidence that a region still has all writes that it acknowledged before a restart
//! (decision 0106).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::model::ids::{Incarnation, PartitionId};
use atoll_core::model::time::Tick;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, RwLock};

/// Maximum time for which the check for lost writes delays readiness. A check that takes longer is
/// usually waiting for an unreachable node or region, and most requests do not need its result.
const READINESS_DELAY_MAX: Duration = Duration::from_secs(3);

/// Tracks whether a rollback of one engine's store has been ruled out. Lives as long as the store
/// is open, because a disk cannot be restored during a configuration reload.
#[derive(Debug, Default)]
pub struct Continuity {
    is_intact: AtomicBool,
    is_new: bool,
    has_torn_log: bool,
    /// The incarnation in which each partition was found to have all earlier writes.
    verified: RwLock<BTreeMap<PartitionId, Incarnation>>,
    /// The incarnation in which this node last fetched the votes of other regions.
    votes_recovered_in: RwLock<Option<Incarnation>>,
    /// The time from which the node may be ready without a verification.
    readiness_deadline: Mutex<Option<Tick>>,
    changed: ChangeNotifier,
}

impl Continuity {
    /// Returns the state of a newly created store, which has acknowledged nothing.
    pub fn new_store() -> Self {
        Self {
            is_intact: AtomicBool::new(true),
            is_new: true,
            ..Self::default()
        }
    }

    /// Returns the state of a store whose write-ahead log ended in an incomplete record.
    pub fn torn_log() -> Self {
        Self {
            has_torn_log: true,
            ..Self::default()
        }
    }

    /// Subscribes to changes of [`Self::is_intact`] and [`Self::is_verified`].
    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }

    /// Returns whether this process created the store, which rules out a restore.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns whether the store has every committed write that it has acknowledged.
    pub fn is_intact(&self) -> bool {
        self.is_intact.load(Ordering::Acquire)
    }

    pub fn mark_intact(&self) {
        self.is_intact.store(true, Ordering::Release);
        self.changed.notify();
    }

    /// Returns whether the store lost the end of its log and has not been found intact since.
    pub fn is_suspect(&self) -> bool {
        self.has_torn_log && !self.is_intact()
    }

    pub(crate) fn is_verified(&self, partition: PartitionId, incarnation: Incarnation) -> bool {
        self.verified.read().get(&partition) == Some(&incarnation)
    }

    pub fn mark_verified(&self, partition: PartitionId, incarnation: Incarnation) {
        self.verified.write().insert(partition, incarnation);
        self.changed.notify();
    }

    /// Returns whether a restarted node must still fail its readiness probe. Otherwise, the next
    /// step of a maintenance could stop a region that the check needs. Once `false`, stays `false`.
    pub(crate) fn delays_readiness(&self, now: Tick, is_verified: impl FnOnce() -> bool) -> bool {
        let mut deadline = self.readiness_deadline.lock();
        let deadline = deadline.get_or_insert(now.plus(READINESS_DELAY_MAX));
        if now < *deadline && (self.is_intact() || is_verified()) {
            *deadline = Tick::default();
        }
        now < *deadline
    }

    pub fn has_recovered_votes(&self, incarnation: Incarnation) -> bool {
        *self.votes_recovered_in.read() == Some(incarnation)
    }

    pub fn mark_votes_recovered(&self, incarnation: Incarnation) {
        *self.votes_recovered_in.write() = Some(incarnation);
    }

    pub fn verified(&self) -> BTreeMap<PartitionId, Incarnation> {
        self.verified.read().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_waits_once_and_briefly_for_the_verification() {
        let at = Tick::from_millis;
        let blocked = Continuity::default();
        assert!(blocked.delays_readiness(at(1000), || false));
        assert!(blocked.delays_readiness(at(3999), || false));
        assert!(!blocked.delays_readiness(at(4000), || false));

        let verified = Continuity::default();
        assert!(verified.delays_readiness(at(1000), || false));
        assert!(!verified.delays_readiness(at(1100), || true));
        assert!(!verified.delays_readiness(at(1200), || false));

        assert!(!Continuity::new_store().delays_readiness(at(1000), || false));
    }
}
