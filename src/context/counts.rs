//! Lock-free counters and histograms for metrics. They start at zero when the node's components are
//! created.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::model::rows::Resolved;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn note(&self) {
        self.add(1);
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Event counters for the Raft groups of a region's partitions.
#[derive(Debug, Default)]
pub struct GroupCounts {
    /// Number of times this node became the leader of a partition.
    pub elections_won: Counter,
    /// Number of times a group stopped and was restarted.
    pub restarts: Counter,
    /// Partition snapshots sent to other nodes.
    pub snapshots_sent: Counter,
    /// Partition snapshots received from other nodes.
    pub snapshots_received: Counter,
    /// Diverged replicas that were dropped before the leader could merge their changes.
    pub discarded_replicas: Counter,
}

/// Conflict counters by type of resolution.
#[derive(Debug, Default)]
pub struct ConflictCounts([Counter; Resolved::ALL.len()]);

impl ConflictCounts {
    /// Counts the conflicts that an entry resolved.
    pub fn note(&self, resolved: &[Resolved]) {
        for way in resolved {
            let place = Resolved::ALL.iter().position(|other| other == way);
            self.0[place.expect("every resolution type is listed")].note();
        }
    }

    /// Returns the count for each type of resolution.
    pub fn all(&self) -> impl Iterator<Item = (Resolved, u64)> + '_ {
        Resolved::ALL.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// A histogram with fixed buckets. Recording a value costs two atomic additions.
#[derive(Debug)]
pub struct Histogram {
    /// Inclusive upper bounds in ascending order. Larger values go into an overflow bucket.
    ends: &'static [u64],
    counts: Box<[Counter]>,
    sum: Counter,
}

/// Returns `N` bucket bounds that start at `first` and grow by `factor`.
pub const fn powers<const N: usize>(first: u64, factor: u64) -> [u64; N] {
    let mut ends = [first; N];
    let mut place = 1;
    while place < N {
        ends[place] = ends[place - 1] * factor;
        place += 1;
    }
    ends
}

impl Histogram {
    pub fn new(ends: &'static [u64]) -> Self {
        debug_assert!(ends.is_sorted(), "bucket bounds must be sorted");
        Self {
            ends,
            counts: (0..=ends.len()).map(|_| Counter::default()).collect(),
            sum: Counter::default(),
        }
    }

    pub fn note(&self, value: u64) {
        // `<`: upper bounds are inclusive, as in Prometheus.
        let place = self.ends.partition_point(|end| *end < value);
        self.counts[place].note();
        self.sum.add(value);
    }

    /// Returns the upper bound and non-cumulative count of each bucket. The bound of the overflow
    /// bucket is `None`.
    pub fn ranges(&self) -> impl Iterator<Item = (Option<u64>, u64)> + '_ {
        let ends = self.ends.iter().copied().map(Some).chain([None]);
        ends.zip(self.counts.iter().map(Counter::get))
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
    fn a_value_falls_into_the_first_range_that_reaches_it() {
        const ENDS: [u64; 2] = powers(10, 10);
        let histogram = Histogram::new(&ENDS);
        for value in [0, 10, 11, 100, 101, 5000] {
            histogram.note(value);
        }
        let ranges: Vec<_> = histogram.ranges().collect();
        assert_eq!(ranges, [(Some(10), 2), (Some(100), 2), (None, 2)]);
        assert_eq!(histogram.sum(), 5222);
    }
}
