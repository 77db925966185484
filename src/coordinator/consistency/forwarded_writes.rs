//! Lets clients read their own writes on a follower (decision 0063).
//!
//! A follower acknowledges a forwarded write before it has applied the write, so that it can apply
//! entries in large batches. Only a read that would miss such a write has to wait.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::request::{Request, WriteRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after a write at which reads stop waiting for it, because `eventual` reads must remain
/// available without a leader. A healthy follower applies the write within 400 ms.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

struct Write {
    namespace: Namespace,
    key: Key,
    index: RaftIndex,
    deadline: Instant,
}

/// Acknowledged writes that the local replicas may not have applied yet.
#[derive(Default)]
pub(crate) struct ForwardedWrites(Mutex<BTreeMap<PartitionId, VecDeque<Write>>>);

impl ForwardedWrites {
    /// Records that the entry at `index` contains `writes`. `applied` is the applied index of the
    /// local replica.
    pub(crate) fn record(
        &self,
        partition: PartitionId,
        writes: &[WriteRequest],
        index: RaftIndex,
        applied: RaftIndex,
    ) {
        let now = Instant::now();
        let mut partitions = self.0.lock();
        let queue = partitions.entry(partition).or_default();
        let is_obsolete = |write: &Write| write.index <= applied || write.deadline <= now;
        while queue.front().is_some_and(is_obsolete) {
            queue.pop_front();
        }
        queue.extend(writes.iter().map(|write| Write {
            namespace: write.namespace.clone(),
            key: write.key.clone(),
            index,
            deadline: now + WAIT_MAX,
        }));
    }

    /// Returns the index of the last write that `read` could return, and the time at which the read
    /// stops waiting for that write.
    pub(crate) fn latest(&self, partition: PartitionId, read: &Request) -> Option<(RaftIndex, Instant)> {
        let record = read.partition_key();
        let is_relevant = |write: &&Write| match record {
            Some(record) => record == (&write.namespace, &write.key),
            // Reads that span all namespaces target the system namespace.
            None => read.namespace.is_system() || read.namespace == write.namespace,
        };
        let partitions = self.0.lock();
        let relevant = partitions.get(&partition)?.iter().filter(is_relevant);
        let latest = relevant.map(|write| (write.index, write.deadline)).max();
        latest.filter(|(_, deadline)| *deadline > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::records::change::ConflictPolicy;
    use atoll_core::model::request::{Action, Operation, Precondition, Query};

    use super::*;

    const PARTITION: PartitionId = PartitionId(1);

    fn write(namespace: &str, key: &str) -> WriteRequest {
        WriteRequest {
            namespace: namespace.parse().unwrap(),
            key: Key::new(key).unwrap(),
            policy: ConflictPolicy::Lww,
            precondition: Precondition::None,
            operation: Operation::ResetCounter,
            expires_at: None,
            notifications: Vec::new(),
            lock_time: atoll_core::model::time::WallTime::default(),
        }
    }

    fn awaited(writes: &ForwardedWrites, namespace: &str, key: Option<&str>) -> Option<u64> {
        let namespace: Namespace = namespace.parse().unwrap();
        let key = key.map(|key| Key::new(key).unwrap());
        let read = Request::new(namespace.clone(), Action::Read(Query::Barrier { namespace, key }));
        writes.latest(PARTITION, &read).map(|(index, _)| index.0)
    }

    #[tokio::test(start_paused = true)]
    async fn read_waits_only_for_recent_writes_that_it_could_return() {
        let writes = ForwardedWrites::default();
        let batch = [write("shop", "a"), write("shop", "b")];
        writes.record(PARTITION, &batch, RaftIndex(5), RaftIndex(0));
        writes.record(PARTITION, &[write("blog", "c")], RaftIndex(6), RaftIndex(0));
        assert_eq!(awaited(&writes, "shop", Some("b")), Some(5));
        assert_eq!(awaited(&writes, "shop", Some("c")), None);
        assert_eq!(awaited(&writes, "shop", None), Some(5));
        assert_eq!(awaited(&writes, "news", None), None);

        writes.record(PARTITION, &[write("blog", "d")], RaftIndex(7), RaftIndex(5));
        assert_eq!(awaited(&writes, "shop", None), None, "applied writes are removed");
        assert_eq!(awaited(&writes, "blog", None), Some(7));
        tokio::time::advance(WAIT_MAX).await;
        assert_eq!(awaited(&writes, "blog", None), None);
    }
}
