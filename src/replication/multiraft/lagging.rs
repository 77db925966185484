//! Tracks the local replicas that keep linearizable reads waiting.
//!
//! A follower applies no entries while its group receives a snapshot, which can take minutes.
//! Reads use other replicas in the meantime.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::model::consensus::{RaftIndex, Term};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::partitions::PartitionSet;
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::Mutex;

/// Time after which a follower counts as lagging if it has not applied a read index.
pub(super) const LAG_TIMEOUT: Duration = Duration::from_millis(500);

/// A read index that a follower has not applied within [`LAG_TIMEOUT`].
#[derive(Clone, Copy)]
pub(super) struct OverdueIndex {
    pub(super) index: RaftIndex,
    /// The leader at the time. The index may not exist in the log of a later leader.
    pub(super) leader: (NodeId, Term),
}

/// The latest overdue index of each partition.
#[derive(Default)]
pub(super) struct LaggingReplicas {
    overdue: Mutex<BTreeMap<PartitionId, OverdueIndex>>,
    pub(super) added: ChangeNotifier,
}

impl LaggingReplicas {
    pub(super) fn insert(&self, partition: PartitionId, overdue: OverdueIndex) {
        self.overdue.lock().insert(partition, overdue);
        self.added.notify();
    }

    /// Removes the partitions that are no longer lagging, and returns the remaining partitions.
    pub(super) fn retain(&self, is_lagging: impl Fn(PartitionId, OverdueIndex) -> bool) -> PartitionSet {
        let mut all = self.overdue.lock();
        all.retain(|partition, overdue| is_lagging(*partition, *overdue));
        all.keys().copied().collect()
    }
}
