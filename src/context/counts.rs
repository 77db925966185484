//! What is counted on a node since its parts were made: from any thread without a lock, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::model::rows::Resolved;

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// It has happened once more.
    pub fn note(&self) {
        self.add(1);
    }

    /// It has happened so often.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// How often so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// What has happened to the groups of a region's partitions.
#[derive(Debug, Default)]
pub struct GroupCounts {
    /// Times that this node has begun to lead a partition.
    pub elections_won: Counter,
    /// Groups that have ended and were started again.
    pub restarts: Counter,
    /// Whole partitions that other nodes got from this one.
    pub snapshots_sent: Counter,
    /// Whole partitions that this node got from others.
    pub snapshots_received: Counter,
    /// Diverged replicas that were dropped before the leader could merge their changes.
    pub discarded_replicas: Counter,
}

/// How often concurrent changes met, by how that was resolved.
#[derive(Debug, Default)]
pub struct ConflictCounts([Counter; Resolved::ALL.len()]);

impl ConflictCounts {
    /// Takes note of what an entry has resolved.
    pub fn note(&self, resolved: &[Resolved]) {
        for way in resolved {
            let place = Resolved::ALL.iter().position(|other| other == way);
            self.0[place.expect("every resolution type is listed")].note();
        }
    }

    /// How often each way was taken.
    pub fn all(&self) -> impl Iterator<Item = (Resolved, u64)> + '_ {
        Resolved::ALL.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// How often values fell into which ranges. A value costs two additions.
#[derive(Debug)]
pub struct Histogram {
    /// Where each range ends, in ascending order; what is above the last one falls into a range of its own.
    ends: &'static [u64],
    counts: Box<[Counter]>,
    sum: Counter,
}

/// Ends of ranges of which each is `factor` times as far as the one before.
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
        // `<`: a value at the end of a range is in it, as Prometheus has it.
        let place = self.ends.partition_point(|end| *end < value);
        self.counts[place].note();
        self.sum.add(value);
    }

    /// The end of each range, which the last one has not, and how many values fell into it.
    pub fn ranges(&self) -> impl Iterator<Item = (Option<u64>, u64)> + '_ {
        let ends = self.ends.iter().copied().map(Some).chain([None]);
        ends.zip(self.counts.iter().map(Counter::get))
    }

    /// Of all values.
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
