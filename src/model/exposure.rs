//! Measures of the data that exists in only one region (decision 0111).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::model::hlc::Hlc;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::object::ChunkId;
use crate::model::record::Version;
use crate::model::tick::Tick;

/// Maximum size of a set of chunks that another region is known to have. Covers 256 GiB of partly
/// replicated objects in about 20 MiB. Further chunks are probed again.
pub const CONFIRMED_CHUNKS_MAX: usize = 256 * 1024;
/// Period over which rates are averaged. On a slow link, probes are several seconds apart.
const RATE_WINDOW_MS: u64 = 15_000;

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

/// For each partition and origin, the timestamp up to which all writes exist in two regions.
pub type ReplicatedThrough = BTreeMap<PartitionId, BTreeMap<RegionId, Hlc>>;

/// The exposure of the partitions that a node leads, or the sum over several nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposureReport {
    /// Records and object data that no other region has confirmed.
    pub outgoing: TransferBacklog,
    /// Object data whose rows have arrived without it.
    pub incoming: TransferBacklog,
    /// Age of the oldest incoming data, by the region that wrote the row.
    pub lag_ms: BTreeMap<RegionId, u64>,
    /// Has an entry for each measured partition.
    pub replicated: ReplicatedThrough,
    /// Whether changes have been applied since the measurement.
    pub is_outdated: bool,
}

impl ExposureReport {
    /// Adds the backlogs of another engine, whose partitions are unrelated.
    pub fn merge_backlogs(&mut self, other: &Self) {
        self.outgoing.merge(other.outgoing);
        self.incoming.merge(other.incoming);
        self.is_outdated |= other.is_outdated;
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
    /// Time at which a read last requested the reports of the region's other nodes.
    pub surveyed_at: Option<Tick>,
    /// Chunks that have arrived from other regions since the meter last took this set.
    pub received: BTreeSet<ChunkId>,
    /// Total size of all chunks that have arrived from other regions.
    pub received_bytes: u64,
    replicated: ReplicatedThrough,
}

impl ExposureState {
    /// Records a chunk from another region. Must precede storing the chunk, which would otherwise
    /// count as exposed.
    pub fn on_received(&mut self, id: ChunkId, bytes: usize) {
        self.received_bytes += bytes as u64;
        if self.received.len() < CONFIRMED_CHUNKS_MAX {
            self.received.insert(id);
        }
    }

    /// Records the progress that any node of this region has measured.
    pub fn advance(&mut self, replicated: &ReplicatedThrough) {
        for (partition, origins) in replicated {
            for (origin, timestamp) in origins {
                let known = self
                    .replicated
                    .entry(*partition)
                    .or_default()
                    .entry(*origin)
                    .or_default();
                *known = (*known).max(*timestamp);
            }
        }
    }

    /// Returns whether a write and its object data are known to exist in two regions.
    #[must_use]
    pub fn is_replicated(&self, partition: PartitionId, written: Version) -> bool {
        let through = self
            .replicated
            .get(&partition)
            .and_then(|origins| origins.get(&written.region));
        through.is_some_and(|through| written.hlc <= *through)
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
