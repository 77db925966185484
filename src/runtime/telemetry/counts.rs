//! Lock-free counters and histograms for metrics. They start at zero when the node's components are
//! created.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{BackupName, SinkName};
use atoll_core::model::objects::ExpiredKind;
use atoll_core::model::records::MergeFailure;
use atoll_core::model::records::rows::ConflictOutcome;
use parking_lot::Mutex;
use strum::VariantArray as _;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Node-wide event counters that only metrics read.
#[derive(Debug, Default)]
pub struct NodeCounters {
    pub conflicts: ConflictCounts,
    /// Number of S3 requests with a wrong SSE-C key or an unusable KMS key.
    pub sse_key_rejections: Counter,
    /// Number of reads that invoked a merge handler.
    pub merges: Counter,
    /// Counts of failed merges, indexed by [`MergeFailure`].
    pub merge_failures: [Counter; MergeFailure::VARIANTS.len()],
    /// Number of reads that were sent to another replica because a replica failed.
    pub read_failovers: Counter,
    /// Number of times that other regions were queried for a missing object.
    pub remote_lookups: Counter,
    /// Number of remote lookups that found the object.
    pub remote_lookup_hits: Counter,
    /// Number of times that a remote lookup continued without a region.
    pub remote_lookup_failures: Counter,
    /// Number of requests from other regions, except for replication and monitoring.
    pub cross_region_requests: Counter,
    /// Number of writes that this node has forwarded to a primary.
    pub secondary_writes: Counter,
    /// Number of writes that a retention or legal hold rejected.
    pub lock_rejections: Counter,
    /// Counts of items expired by bucket lifecycle rules, in the order of [`ExpiredKind::ALL`].
    pub lifecycle_expirations: [Counter; ExpiredKind::ALL.len()],
    /// Object versions whose storage class a lifecycle rule has changed.
    pub lifecycle_transitions: Counter,
    /// Object versions and uploads that were read to schedule or apply lifecycle rules.
    pub lifecycle_reads: Counter,
    /// Object versions and delete markers that imports have copied.
    pub imported_versions: Counter,
    pub imported_bytes: Counter,
    /// Attempts of imports that failed, for one version or for a whole bucket.
    pub import_failures: Counter,
    /// Reads of object data that the source of an import has served.
    pub import_source_reads: Counter,
    pub erasures: ErasureCounts,
    pub access_logs: AccessLogCounts,
    pub escrow: EscrowCounts,
    pub backups: ByName<BackupName, BackupCounts>,
    pub sinks: ByName<SinkName, SinkCounts>,
    pub placements: ByName<PlacementName, RoutingCounts>,
}

/// Counts of S3 server access log records by outcome.
#[derive(Debug, Default)]
pub struct AccessLogCounts {
    pub delivered: Counter,
    /// Records that did not fit in their tenant's buffer.
    pub overflowed: Counter,
    /// Records whose target was deleted, has another owner or does not allow the delivery.
    pub rejected: Counter,
    pub over_quota: Counter,
    /// Records whose target remained unavailable.
    pub expired: Counter,
}

/// Counts of the requests for a placement that this region does not serve.
#[derive(Debug, Default)]
pub struct RoutingCounts {
    pub proxied: Counter,
    pub redirected: Counter,
    /// Requests that were admitted for proxying but received no response from a member.
    pub failed: Counter,
}

/// The metrics of several named instances.
#[derive(Debug)]
pub struct ByName<N, T>(Mutex<BTreeMap<N, Arc<T>>>);

impl<N, T> Default for ByName<N, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<N: Ord + Clone, T: Default> ByName<N, T> {
    /// Returns the metrics of an instance, and registers the instance on first use.
    pub fn get(&self, name: N) -> Arc<T> {
        Arc::clone(self.0.lock().entry(name).or_default())
    }

    pub fn all(&self) -> BTreeMap<N, Arc<T>> {
        self.0.lock().clone()
    }
}

/// The state of a backup. Only the node that writes the backup reports nonzero gauges.
#[derive(Debug, Default)]
pub struct BackupCounts {
    /// Unix time of the newest restorable point.
    pub restorable_through_ms: AtomicU64,
    /// Unix time at which the last automatic verification finished.
    pub verified_at_ms: AtomicU64,
    pub damaged_batches: AtomicU64,
    pub repairs: Counter,
    pub size_bytes: AtomicU64,
    pub missing_chunks: AtomicU64,
    pub written_bytes: Counter,
}

/// The state of a sink. Only the nodes that deliver events report nonzero gauges.
#[derive(Debug, Default)]
pub struct SinkCounts {
    pub delivered: Counter,
    pub failures: Counter,
    /// Age of the oldest event that was read from the log but not delivered.
    pub oldest_age_ms: AtomicU64,
    pub lagging_tenants: AtomicU64,
    pub dead_letters: AtomicU64,
}

/// The decrements and transfers of bounded counters that this node executed.
#[derive(Debug, Default)]
pub struct EscrowCounts {
    /// Decrements that used rights already held by this region.
    pub local: Counter,
    /// Decrements that succeeded after waiting for rights.
    pub fetched: Counter,
    pub sold_out: Counter,
    pub unavailable: Counter,
    /// Transfers of rights to other regions.
    pub transfers: Counter,
}

/// The progress of erasures, as seen by this node.
#[derive(Debug, Default)]
pub struct ErasureCounts {
    pub pending: AtomicU64,
    /// Pending erasures that may still have to truncate this region's logs.
    pub truncating: AtomicU64,
    /// Age of the oldest erasure that is counted in `truncating`, or 0.
    pub truncating_age_ms: AtomicU64,
    /// Time since the oldest pending erasure was requested, or 0.
    pub oldest_age_ms: AtomicU64,
    /// Rows that this node deleted as a partition leader.
    pub rows: Counter,
}

/// Event counters for this node's Raft groups.
#[derive(Debug, Default)]
pub struct GroupCounts {
    /// Number of times this node became the leader of a group.
    pub elections_won: Counter,
    /// Number of times a group stopped and was restarted.
    pub restarts: Counter,
    /// Number of times this node moved to a higher split level.
    pub splits: Counter,
    /// Committed proposal batches that were dispatched to partitions.
    pub entries: Counter,
    /// Proposals in the dispatched batches.
    pub proposals: Counter,
    /// Partition snapshots sent to other nodes.
    pub snapshots_sent: Counter,
    /// Partition snapshots received from other nodes.
    pub snapshots_received: Counter,
    /// Groups that were rebuilt on this node after losing their quorum.
    pub rebuilds: Counter,
}

/// Conflict counters by type of resolution.
#[derive(Debug, Default)]
pub struct ConflictCounts([Counter; ConflictOutcome::ALL.len()]);

impl ConflictCounts {
    /// Counts the conflicts that were resolved while applying a log entry.
    pub fn record(&self, resolved: &[ConflictOutcome]) {
        for resolution in resolved {
            let index = ConflictOutcome::ALL.iter().position(|other| other == resolution);
            self.0[index.expect("every resolution type is listed")].increment();
        }
    }

    /// Returns the count for each type of resolution.
    pub fn all(&self) -> impl Iterator<Item = (ConflictOutcome, u64)> + '_ {
        ConflictOutcome::ALL
            .into_iter()
            .zip(self.0.iter().map(Counter::get))
    }
}

/// A histogram with fixed buckets. Recording a value costs two atomic additions.
#[derive(Debug)]
pub struct Histogram {
    /// Inclusive upper bounds in ascending order. Larger values go into an overflow bucket.
    bounds: &'static [u64],
    counts: Box<[Counter]>,
    sum: Counter,
}

/// Returns `N` bucket bounds that start at `first` and grow by `factor`.
pub const fn exponential_bounds<const N: usize>(first: u64, factor: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut index = 1;
    while index < N {
        bounds[index] = bounds[index - 1] * factor;
        index += 1;
    }
    bounds
}

impl Histogram {
    pub fn new(bounds: &'static [u64]) -> Self {
        debug_assert!(bounds.is_sorted(), "bucket bounds must be sorted");
        Self {
            bounds,
            counts: (0..=bounds.len()).map(|_| Counter::default()).collect(),
            sum: Counter::default(),
        }
    }

    pub fn observe(&self, value: u64) {
        // `<`: upper bounds are inclusive, as in Prometheus.
        let index = self.bounds.partition_point(|bound| *bound < value);
        self.counts[index].increment();
        self.sum.add(value);
    }

    /// Returns the upper bound and non-cumulative count of each bucket. The bound of the overflow
    /// bucket is `None`.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> + '_ {
        let bounds = self.bounds.iter().copied().map(Some).chain([None]);
        bounds.zip(self.counts.iter().map(Counter::get))
    }

    /// Returns the sum of all recorded values.
    pub fn sum(&self) -> u64 {
        self.sum.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        const BOUNDS: [u64; 2] = exponential_bounds(10, 10);
        let histogram = Histogram::new(&BOUNDS);
        for value in [0, 10, 11, 100, 101, 5000] {
            histogram.observe(value);
        }
        let buckets: Vec<_> = histogram.buckets().collect();
        assert_eq!(buckets, [(Some(10), 2), (Some(100), 2), (None, 2)]);
        assert_eq!(histogram.sum(), 5222);
    }
}
