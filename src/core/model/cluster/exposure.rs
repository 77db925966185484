//! Measures of the data that exists in only one region (decision 0111).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::model::causality::Dot;
use crate::model::cluster::witnesses::Witnesses;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::objects::object::ChunkId;
use crate::model::time::Tick;

/// Maximum size of a set of chunks that another region is known to have. Covers 256 GiB of partly
/// replicated objects in about 20 MiB. Further chunks are probed again.
pub const CONFIRMED_CHUNKS_MAX: usize = 256 * 1024;
/// Period over which rates are averaged. On a slow link, probes are several seconds apart.
const RATE_WINDOW_MS: u64 = 15_000;
/// Arrivals within this fraction of the oldest age share an entry. A year needs 300 entries.
const AGE_PRECISION: u64 = 16;

/// Data that is waiting to cross between regions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferBacklog {
    pub bytes: u64,
    pub oldest_ms: u64,
    pub bytes_per_second: u64,
}

impl TransferBacklog {
    pub fn include(&mut self, bytes: u64, age_ms: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.oldest_ms = self.oldest_ms.max(age_ms);
    }

    fn merge(&mut self, other: Self) {
        self.include(other.bytes, other.oldest_ms);
        self.bytes_per_second = self.bytes_per_second.saturating_add(other.bytes_per_second);
    }

    /// Returns the time to transfer the backlog at the current rate, or `None` if it is stalled.
    #[must_use]
    pub fn catch_up_ms(&self) -> Option<u64> {
        if self.bytes == 0 {
            return Some(0);
        }
        self.bytes.saturating_mul(1000).checked_div(self.bytes_per_second)
    }
}

/// The exposure of the partitions that a node leads, or the sum over several nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposureReport {
    /// Records and object data that no other region has confirmed.
    pub outgoing: TransferBacklog,
    /// Object data whose rows have arrived without it.
    pub incoming: TransferBacklog,
    /// Age of the oldest incoming data, by the region that wrote the row.
    pub lag_ms: BTreeMap<RegionId, u64>,
    /// The partitions that the figures omit, by placement. The global engine has the empty name.
    pub unmeasured: BTreeMap<String, BTreeSet<PartitionId>>,
    /// Whether changes have been applied since the measurement.
    pub is_outdated: bool,
    /// The regions that may have lost the copies that they have confirmed. The figures count those
    /// copies, so `outgoing` is a lower bound unless this set is empty (decision 0158).
    pub unavailable: BTreeSet<RegionId>,
}

impl ExposureReport {
    /// Adds the report of another node or engine.
    pub fn merge(&mut self, other: &Self) {
        for (placement, partitions) in &other.unmeasured {
            let known = self
                .unmeasured
                .entry(placement.clone())
                .or_insert_with(|| partitions.clone());
            known.retain(|partition| partitions.contains(partition));
        }
        self.outgoing.merge(other.outgoing);
        self.incoming.merge(other.incoming);
        self.is_outdated |= other.is_outdated;
        self.unavailable.extend(&other.unavailable);
        for (region, lag_ms) in &other.lag_ms {
            self.raise_lag(*region, *lag_ms);
        }
    }

    pub fn raise_lag(&mut self, origin: RegionId, lag_ms: u64) {
        let known = self.lag_ms.entry(origin).or_default();
        *known = lag_ms.max(*known);
    }

    #[must_use]
    pub fn lag_behind(&self, origin: RegionId) -> u64 {
        self.lag_ms.get(&origin).copied().unwrap_or_default()
    }
}

/// A node's latest measurement, and the events since then.
#[derive(Debug, Default)]
pub struct ExposureState {
    pub report: ExposureReport,
    /// Number of changes that the node had applied before the measurement.
    pub measured_changes: Option<u64>,
    /// The partitions that `report` covers completely.
    pub measured: BTreeSet<PartitionId>,
    pub witnesses: BTreeMap<PartitionId, Witnesses>,
    /// Chunks that have arrived from other regions since the meter last took this set.
    pub received: BTreeSet<ChunkId>,
    /// Total size of all chunks that have arrived from other regions.
    pub received_bytes: u64,
    /// The partitions that have lost chunks in any region, until their next verification starts.
    pub invalidated: BTreeSet<PartitionId>,
    /// The partitions that have lost chunks on this node since the meter last took this set.
    pub lost: BTreeSet<PartitionId>,
    /// The partitions in which the current scan for missing chunks has found a loss.
    pub lost_in_scan: BTreeSet<PartitionId>,
}

impl ExposureState {
    /// Withdraws the evidence for a partition until it has been verified again.
    pub fn invalidate(&mut self, partition: PartitionId) {
        self.invalidated.insert(partition);
        self.measured.remove(&partition);
    }

    /// Records that this node has lost chunks of a partition.
    pub fn on_lost(&mut self, partition: PartitionId) {
        self.lost.insert(partition);
        self.invalidate(partition);
    }

    /// Like [`Self::on_lost`], but only once per scan. A scan advances as chunks are fetched, which
    /// can take hours, and one verification finds all the chunks that the scan will reach.
    pub fn on_lost_in_scan(&mut self, partition: PartitionId) {
        if self.lost_in_scan.insert(partition) {
            self.on_lost(partition);
        }
    }

    /// Records a chunk from another region. Must precede storing the chunk, which would otherwise
    /// count as exposed.
    pub fn on_received(&mut self, id: ChunkId, bytes: usize) {
        self.received_bytes += bytes as u64;
        if self.received.len() < CONFIRMED_CHUNKS_MAX {
            self.received.insert(id);
        }
    }

    /// Returns whether another region has a change, and its object data unless it has a marker.
    #[must_use]
    pub fn is_replicated(&self, partition: PartitionId, change: Dot) -> bool {
        !self.invalidated.contains(&partition)
            && self.witnesses.get(&partition).is_some_and(|witnesses| {
                witnesses.verified_at.is_some() && witnesses.replicated_through(change) == change.seq
            })
    }
}

/// The changes up to `last` that were first found waiting at the same time.
#[derive(Debug)]
struct Arrival {
    last: u64,
    found_at: Tick,
}

/// Measures how long the changes of one origin have been waiting. Uses the monotonic clock where
/// possible, because timestamps can be wrong.
#[derive(Debug, Default)]
pub struct WaitingTime {
    arrivals: VecDeque<Arrival>,
    /// The last change that was waiting before the measurement started.
    pub unobserved_through: u64,
}

impl WaitingTime {
    /// Records the sequence numbers that are waiting, and returns the age of the first in
    /// milliseconds. `timestamp_age_ms` is its age according to its timestamp.
    pub fn update(&mut self, now: Tick, waiting: RangeInclusive<u64>, timestamp_age_ms: u64) -> u64 {
        let (first, last) = waiting.into_inner();
        self.arrivals.retain(|arrival| arrival.last >= first);
        let span_ms = self
            .arrivals
            .front()
            .map_or(0, |oldest| now.millis_since(oldest.found_at));
        match self.arrivals.back_mut() {
            Some(newest) if newest.last >= last => {}
            Some(newest) if now.millis_since(newest.found_at) < span_ms / AGE_PRECISION => newest.last = last,
            _ => self.arrivals.push_back(Arrival { last, found_at: now }),
        }
        let observed_ms = now.millis_since(self.arrivals[0].found_at);
        if first <= self.unobserved_through {
            return observed_ms.max(timestamp_age_ms);
        }
        observed_ms
    }
}

/// Recent samples of a count of transferred bytes.
#[derive(Debug, Default)]
pub struct TransferRate {
    samples: VecDeque<(Tick, u64)>,
}

impl TransferRate {
    /// Records the count `total`, and sets the rate of `backlog`.
    pub fn update(&mut self, now: Tick, total: u64, backlog: &mut TransferBacklog) {
        // Idle time must not dilute the rate of the next transfer.
        if backlog.bytes == 0 && self.samples.back().is_some_and(|(_, last)| *last == total) {
            self.samples.clear();
        }
        while self
            .samples
            .get(1)
            .is_some_and(|(at, _)| now.millis_since(*at) >= RATE_WINDOW_MS)
        {
            self.samples.pop_front();
        }
        self.samples.push_back((now, total));
        let (since, before) = self.samples[0];
        backlog.bytes_per_second = (total - before).saturating_mul(1000) / now.millis_since(since).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_ignores_the_timestamps_of_observed_changes() {
        let mut time = WaitingTime {
            unobserved_through: 2,
            ..WaitingTime::default()
        };
        for (now_ms, waiting, timestamp_age_ms, expected) in [
            (0, 1..=2, 500, 500),
            (1000, 2..=5, 0, 1000),
            (3000, 3..=6, 3_600_000, 2000),
            (4000, 7..=9, 0, 0),
        ] {
            assert_eq!(
                time.update(Tick::from_millis(now_ms), waiting, timestamp_age_ms),
                expected
            );
        }
    }

    #[test]
    fn estimate_ignores_idle_time_and_reports_a_stall() {
        let mut rate = TransferRate::default();
        for (second, total, bytes, expected) in [
            (0, 0, 0, Some(0)),
            (9, 0, 0, Some(0)),
            (10, 100, 500, Some(5000)),
            (11, 100, 500, Some(10_000)),
            (30, 100, 500, None),
        ] {
            let mut backlog = TransferBacklog::default();
            backlog.include(bytes, 0);
            rate.update(Tick::from_millis(second * 1000), total, &mut backlog);
            assert_eq!(backlog.catch_up_ms(), expected, "at {second} s");
        }
    }
}
