//! Determines the log entries that are retained for log consumers (decision 0073).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::state::{PartitionTable, PartitionView};
use atoll_core::config::ReplicationOptions;
use atoll_core::format::consumer::ConsumerId;
use atoll_core::model::ids::{LogIndex, PartitionCount, PartitionId};
use atoll_core::model::replication::{ConsumerHold, LogAges};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::partition::{NextEntry, ReadError};
use parking_lot::Mutex;

/// Size of the history that is retained while no change feed is in use. It lets the first feed start
/// in the recent past, at a negligible cost in disk space.
const UNWATCHED_BYTES_MAX: u64 = 1 << 20;
/// Minimum retention, which gives the record of a new consumer time to reach all regions.
pub const REGISTRATION_TIME: Duration = Duration::from_secs(3);
/// Time that change feeds have to read the deletes of an erasure.
pub const RETENTION_DURING_ERASURE: Duration = Duration::from_secs(30);
/// Time for which a durable consumer can delay an erasure.
pub const ERASURE_DELAY_MS_MAX: u64 = 24 * 3600 * 1000;

/// Computes the holds of durable consumers and of the retention period for change feeds.
pub struct Holds {
    pub clock: Arc<ClusterClock>,
    pub partitions: Arc<PartitionTable>,
    pub consumers: Arc<ConsumerCatalog>,
    pub counters: Arc<NodeCounters>,
    pub count: PartitionCount,
    pub options: ReplicationOptions,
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

    /// Returns the holds on one log, if all logs together have `total_bytes`. Blocks on disk I/O.
    pub(super) fn of(
        &self,
        partition: PartitionId,
        view: &PartitionView,
        total_bytes: u64,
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
        for consumer in self.consumers.all()?.iter() {
            let is_stalled =
                self.clock.passed_time().millis_since(consumer.updated_at) > ERASURE_DELAY_MS_MAX;
            if !(is_erasure_overdue && is_stalled)
                && let NextEntry::At(from) = self.consumers.next_entry(consumer, partition, view)?
            {
                holds.push(hold(from.max(oldest_allowed), limit));
            }
        }
        Ok(holds)
    }
}
