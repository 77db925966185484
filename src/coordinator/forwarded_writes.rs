//! Lets clients read their own writes on a follower (decision 0063).
//!
//! A follower acknowledges a forwarded write before it has applied the write, so that it can apply
//! entries in large batches. Only a read that would miss such a write has to wait.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::ids::{Key, PartitionId};
use crate::model::raft::RaftIndex;

/// Time after a write at which reads stop waiting for it, because `eventual` reads must remain
/// available without a leader. A healthy follower applies the write within about 100 ms.
const WAIT_MAX: Duration = Duration::from_secs(1);

struct Write {
    key: Key,
    index: RaftIndex,
    deadline: Instant,
}

/// Acknowledged writes that the local replicas may not have applied yet.
#[derive(Default)]
pub(crate) struct ForwardedWrites(Mutex<BTreeMap<PartitionId, VecDeque<Write>>>);

impl ForwardedWrites {
    /// Records that the entry at `index` wrote `keys`. `applied` is the replica's applied index.
    pub(super) fn record(
        &self,
        partition: PartitionId,
        keys: impl Iterator<Item = Key>,
        index: RaftIndex,
        applied: RaftIndex,
    ) {
        let now = Instant::now();
        let mut partitions = self.0.lock();
        let writes = partitions.entry(partition).or_default();
        let is_obsolete = |write: &Write| write.index <= applied || write.deadline <= now;
        while writes.front().is_some_and(is_obsolete) {
            writes.pop_front();
        }
        let deadline = now + WAIT_MAX;
        writes.extend(keys.map(|key| Write { key, index, deadline }));
    }

    /// Returns the index that a read must wait for, and the deadline of the wait. `key` is `None`
    /// for a read of the whole partition.
    pub(super) fn latest(&self, partition: PartitionId, key: Option<&Key>) -> Option<(RaftIndex, Instant)> {
        let partitions = self.0.lock();
        let writes = partitions.get(&partition)?.iter();
        let matching = writes.filter(|write| key.is_none_or(|key| write.key == *key));
        let latest = matching.map(|write| (write.index, write.deadline)).max();
        latest.filter(|(_, deadline)| *deadline > Instant::now())
    }
}
