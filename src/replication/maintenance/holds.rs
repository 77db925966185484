//! Determines the log entries that are retained for log consumers (decision 0073).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::state::{PartitionTable, PartitionView, PeerRegions};
use atoll_core::config::ReplicationOptions;
use atoll_core::format::consumer::{ConsumerId, ConsumerRecord};
use atoll_core::inject_bug;
use atoll_core::model::ids::{LogIndex, PartitionCount, PartitionId, RegionId, SinkName};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::replication::{ConsumerHold, LogAges};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::partition::{NextEntry, ReadError};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::multiraft::ReadIndex;

/// Size of the history that is retained while no change feed is in use. It lets the first feed start
/// in the recent past, at a negligible cost in disk space.
const UNWATCHED_BYTES_MAX: u64 = 1 << 20;
/// Minimum retention, which gives the record of a new consumer time to reach all regions.
pub const REGISTRATION_TIME: Duration = Duration::from_secs(3);
/// Time that change feeds have to read the deletes of an erasure.
pub const RETENTION_DURING_ERASURE: Duration = Duration::from_secs(30);
/// Time for which a durable consumer can delay an erasure.
pub const ERASURE_DELAY_MS_MAX: u64 = 24 * 3600 * 1000;
/// Maximum delay of a retention pass while the system partition has no leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the consumers' positions in this node's replica of the system partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Positions {
    Current,
    /// A position may precede a truncation only because this node has missed its update.
    MayBeStale,
}

/// Computes the holds of durable consumers and of the retention period for change feeds.
pub struct Holds {
    pub clock: Arc<ClusterClock>,
    pub partitions: Arc<PartitionTable>,
    pub consumers: Arc<ConsumerCatalog>,
    pub peers: Arc<PeerRegions>,
    pub region: RegionId,
    /// The sinks in the configuration.
    pub sinks: Vec<SinkName>,
    pub counters: Arc<NodeCounters>,
    pub count: PartitionCount,
    pub options: ReplicationOptions,
    /// `None` in a single-node region.
    pub reads: Option<Arc<ReadIndex>>,
    pub ages: Mutex<LogAges>,
}

impl Holds {
    /// Returns the limit on the total size of the entries that are retained for consumers.
    pub(super) fn retained_bytes_max(&self) -> u64 {
        self.options.consumer_retention_bytes
    }

    /// Returns the total size of the logs.
    pub(super) fn log_bytes(&self) -> u64 {
        self.partitions.log_bytes()
    }

    /// Records the current end of every log.
    pub(super) fn sample(&self) {
        let last = self
            .partitions
            .ids()
            .map(|id| self.partitions.read(id, |view| view.applied_index));
        self.ages.lock().record(self.clock.tick(), last.collect());
    }

    /// Returns the first entry of a log that is within the minimum retention.
    pub(super) fn first_recent(&self, partition: PartitionId) -> LogIndex {
        self.ages
            .lock()
            .first_younger_than(partition, self.clock.tick(), REGISTRATION_TIME)
    }

    /// Returns whether the logs are retained for change feeds.
    pub(super) fn has_feeds(&self) -> Result<bool, ReadError> {
        let consumers = self.consumers.all()?;
        Ok(self.consumers.feed_lease()? > self.clock.passed_time()
            || consumers
                .iter()
                .any(|consumer| matches!(consumer.id, ConsumerId::Feed(..))))
    }

    /// Fetches the positions that the region has committed, if there are any consumers.
    pub(super) async fn catch_up(&self) -> Positions {
        inject_bug!(ReleaseLogAtStalePosition, return Positions::Current);
        let Some(reads) = &self.reads else {
            return Positions::Current;
        };
        if self.consumers.all().is_ok_and(|consumers| consumers.is_empty()) {
            return Positions::MayBeStale;
        }
        let catching_up = Box::pin(reads.catch_up_with_leader(SYSTEM_PARTITION));
        match timeout(CATCH_UP_TIMEOUT, catching_up).await {
            Ok(Ok(())) => Positions::Current,
            Ok(Err(_)) | Err(_) => Positions::MayBeStale,
        }
    }

    /// Returns whether this region delivers to a sink whose first position this node has not
    /// received. Clients can already write events for that sink.
    fn awaits_sink(&self, consumers: &[ConsumerRecord]) -> bool {
        inject_bug!(ReleaseLogAtStalePosition, return false);
        let is_missing = |name: &SinkName| {
            let id = ConsumerId::Sink(*name, self.region);
            consumers.iter().all(|consumer| consumer.id != id)
        };
        self.sinks.iter().any(is_missing) && self.peers.list().is_voter(&self.region)
    }

    /// Returns the holds on one log, if all logs together have `total_bytes`. Blocks on disk I/O.
    pub(super) fn of(
        &self,
        partition: PartitionId,
        view: &PartitionView,
        total_bytes: u64,
        positions: Positions,
    ) -> Result<Vec<ConsumerHold>, ReadError> {
        let erasures = &self.counters.erasures;
        let limit = self.retained_bytes_max();
        let hold = |from, limit| ConsumerHold::new(from, view.log_bytes, total_bytes, limit, self.count);
        let younger_than = |age: Duration| {
            let age = age.min(self.options.feed_retention);
            self.ages
                .lock()
                .first_younger_than(partition, self.clock.tick(), age)
        };
        let mut holds = vec![hold(younger_than(REGISTRATION_TIME), limit)];
        let is_watched = self.consumers.feed_lease()? > self.clock.passed_time();
        let is_erasing = erasures.truncating.load(Ordering::Relaxed) > 0;
        if is_watched {
            let age = if is_erasing {
                RETENTION_DURING_ERASURE
            } else {
                Duration::MAX
            };
            holds.push(hold(younger_than(age), limit));
        } else if !is_erasing {
            holds.push(hold(younger_than(Duration::MAX), UNWATCHED_BYTES_MAX));
        }
        let is_erasure_overdue =
            is_erasing && erasures.truncating_age_ms.load(Ordering::Relaxed) > ERASURE_DELAY_MS_MAX;
        // A consumer that keeps storing an old cursor does not count as stalled.
        let age_max = Duration::from_millis(if is_erasure_overdue {
            ERASURE_DELAY_MS_MAX
        } else {
            u64::MAX
        });
        let oldest_allowed = self
            .ages
            .lock()
            .first_younger_than(partition, self.clock.tick(), age_max);
        let consumers = self.consumers.all()?;
        if self.awaits_sink(&consumers) {
            holds.push(hold(oldest_allowed, limit));
        }
        for consumer in consumers.iter() {
            let is_stalled =
                self.clock.passed_time().millis_since(consumer.updated_at) > ERASURE_DELAY_MS_MAX;
            if is_erasure_overdue && is_stalled {
                continue;
            }
            // A gap invalidates a feed or a backup, but a sink continues with the remaining entries.
            let mut may_continue =
                positions == Positions::MayBeStale || matches!(consumer.id, ConsumerId::Sink(..));
            inject_bug!(ReleaseLogAtStalePosition, may_continue = false);
            let from = match self.consumers.next_entry(consumer, partition, view)? {
                NextEntry::At(from) => from,
                NextEntry::Gap if may_continue => view.first_index,
                NextEntry::Gap | NextEntry::End => continue,
            };
            holds.push(hold(from.max(oldest_allowed), limit));
        }
        Ok(holds)
    }
}
