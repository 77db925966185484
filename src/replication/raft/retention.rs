//! Decides how much of a group's log to keep, and purges the rest (decision 0063).
//!
//! The log is never purged past the checkpoint. Older entries serve only lagging followers, so they
//! are kept while replaying them is cheaper than sending a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::model::consensus::{GroupId, MemberId, RaftIndex};
use atoll_core::model::limits;
use atoll_storage::partition::read_checkpoint;
use openraft::LogIdOptionExt as _;
use parking_lot::Mutex;

use super::group::Group;
use super::sizes::EntrySizes;

/// Number of compactions, one per second, for which a pin outlasts the follower's last progress.
/// Covers a request that times out and its retry.
const PIN_IDLE_ROUNDS_MAX: u64 = 2 * limits::CALL_TIMEOUT_MS_MAX / 1000;
/// Maximum wait for openraft to record a snapshot marker. The next compaction retries.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);

/// Protects the entries after `index` for a follower that is catching up from a snapshot.
struct Pin {
    index: u64,
    idle_rounds: u64,
}

/// The retention policy of one group's log.
pub(super) struct RaftLogRetention {
    partitions: u64,
    /// Number of entries kept before the checkpoint.
    entries: u64,
    pub(super) sizes: EntrySizes,
    pins: Mutex<BTreeMap<MemberId, Pin>>,
    /// Entries before this index are purged as soon as all members have them.
    erased_before: AtomicU64,
}

/// The positions in a group's log that determine how far it can be purged.
struct LogProgress {
    /// Index of the first entry that has not been purged.
    first: u64,
    checkpoint: u64,
    /// Last index replicated to each member. Empty unless this node is the leader.
    matched: BTreeMap<MemberId, u64>,
}

impl RaftLogRetention {
    pub(super) fn new(group: GroupId, entries_per_partition: u64, sizes: EntrySizes) -> Self {
        let partitions = group.partition_count() as u64;
        Self {
            partitions,
            entries: entries_per_partition.saturating_mul(partitions),
            sizes,
            pins: Mutex::default(),
            erased_before: AtomicU64::new(0),
        }
    }

    /// Keeps the entries after `index` until `member` has caught up or stops making progress.
    /// Otherwise, a long snapshot transfer would have to be followed by another.
    pub(super) fn pin(&self, member: MemberId, index: u64) {
        self.pins.lock().insert(
            member,
            Pin {
                index,
                idle_rounds: 0,
            },
        );
    }

    /// Restarts the expiry of the pin of `member`, if there is a pin.
    pub(super) fn renew(&self, member: MemberId) {
        if let Some(pin) = self.pins.lock().get_mut(&member) {
            pin.idle_rounds = 0;
        }
    }

    /// Advances or releases each pin, and returns the lowest pinned index.
    fn update_pins(&self, log: &LogProgress) -> Option<u64> {
        let mut pins = self.pins.lock();
        pins.retain(|member, pin| {
            let Some(&matched) = log.matched.get(member) else {
                return false;
            };
            pin.idle_rounds += 1;
            if matched > pin.index {
                pin.index = matched;
                pin.idle_rounds = 0;
            }
            matched < log.checkpoint && pin.idle_rounds <= PIN_IDLE_ROUNDS_MAX
        });
        pins.values().map(|pin| pin.index).min()
    }

    /// Returns the index through which to purge, or `None` if the log is within its limits. Purging
    /// to half of a limit keeps purges infrequent.
    fn purge_through(&self, log: &LogProgress, data_bytes: u64) -> Option<u64> {
        let pinned = self.update_pins(log);
        // Lowers `wanted` to a follower's position, unless that keeps more than `bytes_max`.
        let spare = |wanted: u64, follower: Option<u64>, bytes_max: u64| {
            let forced = self.sizes.last_over(bytes_max).unwrap_or(0);
            wanted.min(follower.unwrap_or(wanted).max(forced))
        };
        let is_long = log.checkpoint.saturating_sub(log.first) >= self.entries.saturating_mul(2);
        let by_count = is_long.then(|| log.checkpoint - self.entries);
        let ceiling = limits::RAFT_LOG_BYTES_MAX * self.partitions;
        let bytes_max = data_bytes.clamp(limits::RAFT_LOG_BYTES_MIN * self.partitions, ceiling);
        let by_size = self.sizes.last_over(bytes_max).and_then(|_| {
            let slowest = log.matched.values().copied().min();
            let lag_max = bytes_max.max(limits::RAFT_LAGGING_BYTES_MAX);
            Some(spare(self.sizes.last_over(bytes_max / 2)?, slowest, lag_max))
        });
        let erased = self
            .erased_before
            .load(Ordering::Relaxed)
            .checked_sub(1)
            .map(|index| log.matched.values().copied().fold(index, u64::min));
        let through = spare(
            by_count.max(by_size).max(erased)?,
            pinned,
            ceiling.max(data_bytes),
        )
        .min(log.checkpoint);
        (through >= log.first).then_some(through)
    }
}

impl Group {
    /// Makes [`Self::compact_log`] purge the entries through `index`, regardless of the size of the
    /// log. The request is lost when the group restarts.
    pub(crate) fn request_purge(&self, index: RaftIndex) {
        self.retention
            .erased_before
            .fetch_max(index.0 + 1, Ordering::Relaxed);
    }

    /// Stores the checkpoint, and purges the log if it is too long, or too large relative to
    /// `data_bytes`, the size of the group's partitions. Must be called once per second. After a
    /// failure, the next call retries. Cancel safe.
    pub(crate) async fn compact_log(&self, data_bytes: u64) {
        if let Err(error) = self.machine.checkpoint().await {
            // Purging through the previous checkpoint can still free space on a full disk.
            tracing::debug!(group = %self.id, %error, "failed to store a Raft checkpoint");
        }
        // Openraft can stall if it builds a snapshot marker while it installs a snapshot.
        let Ok(_exclusive) = self.snapshot_lock.try_lock() else {
            return;
        };
        if self.retention.sizes.has_unmeasured() {
            let sizes = self.retention.sizes.clone();
            let store = Arc::clone(&self.store);
            let group = self.id;
            let _ = self
                .blocking
                .run(move || sizes.measure(store.as_ref(), group))
                .await;
        }
        let log = self.log_progress();
        let Some(through) = log.and_then(|log| self.retention.purge_through(&log, data_bytes)) else {
            return;
        };
        // Openraft purges only up to its snapshot marker. The marker moves only when necessary, so
        // that a retried transfer keeps its checkpoint and can skip the partitions already sent.
        let mut metrics = self.raft.data_metrics();
        let marker = metrics.borrow().snapshot.index();
        // Openraft errors mean that the group has stopped.
        if marker < Some(through) {
            let _ = self.raft.trigger().snapshot().await;
            let moved = metrics.wait_for(|metrics| metrics.snapshot.index() > marker);
            let _ = tokio::time::timeout(MARKER_TIMEOUT, moved).await;
        }
        let _ = self.raft.trigger().purge_log(through).await;
    }

    /// Returns the current log positions, or `None` if the group has no readable checkpoint.
    fn log_progress(&self) -> Option<LogProgress> {
        let checkpoint = read_checkpoint(self.store.as_ref(), self.id).ok()?.last?;
        let metrics = self.raft.data_metrics().borrow().clone();
        let matched = metrics
            .replication
            .unwrap_or_default()
            .into_iter()
            .filter_map(|(node, last)| Some((node.member()?, last.index().unwrap_or(0))));
        Some(LogProgress {
            first: metrics.purged.next_index(),
            checkpoint: checkpoint.index.0.min(metrics.last_applied?.index),
            matched: matched.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::format::keys::raft::RaftEntryKey;
    use atoll_core::model::consensus::{REGION_GROUP, RaftIndex};
    use atoll_core::model::samples::member;
    use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
    use atoll_storage::MemoryStore;

    use super::*;

    const MIB: u64 = 1024 * 1024;

    /// Returns the policy for a log with entries 0 through 100 of `entry_bytes` each.
    fn retention(retained: u64, entry_bytes: u64) -> RaftLogRetention {
        let sizes = EntrySizes::default();
        (0..=100).for_each(|index| sizes.append(index, entry_bytes));
        RaftLogRetention::new(REGION_GROUP, retained, sizes)
    }

    fn log(checkpoint: u64, follower: u64) -> LogProgress {
        LogProgress {
            first: 0,
            checkpoint,
            matched: [(member("b"), follower)].into(),
        }
    }

    #[test]
    fn purge_follows_count_and_size_but_never_passes_checkpoint() {
        for (retained, entry_bytes, checkpoint, follower, expected) in [
            (10, 1, 19, 100, None),
            (10, 1, 20, 100, Some(10)),
            (512, MIB, 100, 100, Some(98)),
            (512, MIB, 100, 95, Some(95)),
            (512, MIB, 100, 5, Some(92)),
            (512, MIB, 7, 100, Some(7)),
        ] {
            let through = retention(retained, entry_bytes).purge_through(&log(checkpoint, follower), 4 * MIB);
            assert_eq!(through, expected);
        }
    }

    #[test]
    fn pin_follows_progress_and_expires() {
        let retention = retention(10, 1);
        retention.pin(member("b"), 30);
        assert_eq!(retention.purge_through(&log(100, 0), 0), Some(30));
        for _ in 0..=PIN_IDLE_ROUNDS_MAX {
            assert_eq!(retention.purge_through(&log(100, 40), 0), Some(40));
        }
        assert_eq!(retention.purge_through(&log(100, 40), 0), Some(90));
    }

    #[test]
    fn renewed_pin_outlasts_a_long_installation() {
        let retention = retention(10, 1);
        retention.pin(member("b"), 30);
        for _ in 0..2 * PIN_IDLE_ROUNDS_MAX {
            retention.renew(member("b"));
            assert_eq!(retention.purge_through(&log(100, 0), 0), Some(30));
        }
    }

    #[test]
    fn pinned_bytes_are_bounded() {
        let retention = retention(10, limits::RAFT_LOG_BYTES_MAX / 20);
        retention.pin(member("b"), 30);
        assert_eq!(retention.purge_through(&log(100, 0), 0), Some(80));
    }

    #[test]
    fn entries_from_before_a_restart_are_measured() {
        let store = MemoryStore::new();
        let mut set = WriteSet::new();
        let group = REGION_GROUP;
        for index in (0..10).map(RaftIndex) {
            set.put(Family::Raft, &RaftEntryKey { group, index }.encode(), &[0; 100]);
        }
        store.write(&[set], Durability::Synced).unwrap();
        let sizes = EntrySizes::default();
        sizes.set_unmeasured(0..10);
        sizes.purge(1);
        sizes.append(8, 1);
        sizes.measure(&store, group).unwrap();
        assert!(!sizes.has_unmeasured());
        assert_eq!([601, 600].map(|bytes| sizes.last_over(bytes)), [None, Some(2)]);
    }
}
