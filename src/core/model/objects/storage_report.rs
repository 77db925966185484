//! A node's report on its object storage, for shard placement, metrics and `atoll storage status`.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::objects::storage_class::Tier;

/// The condition of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum DiskState {
    Healthy,
    /// Too little space remains above the disk reserve for new shards.
    Full,
    /// Data is being moved to other disks.
    Draining,
    /// The disk holds no data, and can be removed.
    Drained,
    /// Writes fail, but the data is still readable.
    ReadOnly,
    /// The disk's data counts as lost.
    Failed,
}

/// One disk for object data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    pub path: String,
    pub class: Tier,
    pub state: DiskState,
    /// Size of the file system that contains the directory.
    pub total_bytes: u64,
    pub available_bytes: u64,
    /// The cause of the state `ReadOnly` or `Failed`, with advice, or the error that blocks a drain.
    pub error: Option<String>,
}

/// Returns whether all usable disks of a node are nearly full. Deleted data then loses its grace
/// period (decision 0100).
#[must_use]
pub fn is_low_on_space(disks: &[DiskReport]) -> bool {
    /// Leaves time to reclaim space before uploads reach the disk reserve.
    const FREE_PERCENT_MIN: u64 = 5;
    let is_low = disks.iter().filter_map(|disk| match disk.state {
        DiskState::Full => Some(true),
        DiskState::Healthy => Some(disk.available_bytes < disk.total_bytes / 100 * FREE_PERCENT_MIN),
        _ => None,
    });
    is_low.min().unwrap_or(false)
}

/// The space that deleted object data still takes, including redundancy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reclaimable {
    /// Size of the data that is waiting for the end of its grace period.
    pub bytes: u64,
    /// Estimated time until the last of that data is removed.
    pub wait_seconds: u64,
    /// Garbage in files that are mostly live, which are rewritten only when space is low.
    pub fragmented_bytes: u64,
}

impl Reclaimable {
    /// Counts data that will be removed after `wait`.
    pub fn schedule(&mut self, bytes: u64, wait: Duration) {
        self.merge(Self {
            bytes,
            wait_seconds: wait.as_secs(),
            fragmented_bytes: 0,
        });
    }

    pub fn merge(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.wait_seconds = self.wait_seconds.max(other.wait_seconds);
        self.fragmented_bytes = self.fragmented_bytes.saturating_add(other.fragmented_bytes);
    }
}

/// Sizes of the data in one tier, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierUsage {
    /// Size of the chunks, counted once for each object version that references them.
    pub logical: u64,
    /// Size after deduplication.
    pub unique: u64,
    /// Size after deduplication and compression.
    pub compressed: u64,
    /// Space in use, including redundancy and garbage.
    pub physical: u64,
}

impl TierUsage {
    /// Counts a chunk that `rows` rows reference.
    pub fn add_chunk(&mut self, len: u32, stored_len: u32, rows: u32) {
        if rows > 0 {
            self.logical += u64::from(len) * u64::from(rows);
            self.unique += u64::from(len);
            self.compressed += u64::from(stored_len);
        }
    }
}

impl AddAssign for TierUsage {
    fn add_assign(&mut self, other: Self) {
        self.logical = self.logical.saturating_add(other.logical);
        self.unique = self.unique.saturating_add(other.unique);
        self.compressed = self.compressed.saturating_add(other.compressed);
        self.physical = self.physical.saturating_add(other.physical);
    }
}

/// Numbers of packs by condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackHealth {
    /// Number of active stripes by the number of further shards that they can lose.
    pub by_redundancy: BTreeMap<u8, u64>,
    /// Active stripes with a missing, corrupt or unreachable shard.
    pub degraded: u64,
    /// Packs that the region cannot read completely, and that may still be referenced.
    pub lost: u64,
    /// Stripes that are queued for repair or rebalancing.
    pub queued: u64,
}

/// The part of a region's totals for which one node is responsible, as of its last scans.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageTally {
    /// Data that is not in a pack.
    pub replicated: TierUsage,
    /// Data in packs, in the order of [`Tier::ALL`].
    pub tiers: [TierUsage; 3],
    /// Size of the replicated chunks that are waiting to be packed.
    pub unpacked_bytes: u64,
    /// Size of the packed chunks that are waiting to be moved to another tier or pack.
    pub moving_bytes: u64,
    pub health: PackHealth,
    /// Size of the shards that the node has rebuilt or moved since it started.
    pub repaired_bytes: u64,
    /// Number of reads that had to reconstruct data since the node started.
    pub degraded_reads: u64,
    /// The last error of the cold store, unless a later request has succeeded.
    pub cold_error: Option<String>,
}

impl StorageTally {
    /// Returns the usage of replicated data and of each tier, with its name.
    pub fn usage(&self) -> impl Iterator<Item = (String, TierUsage)> + use<> {
        let tiers = Tier::ALL.map(|tier| tier.to_string()).into_iter().zip(self.tiers);
        [("replicated".to_owned(), self.replicated)]
            .into_iter()
            .chain(tiers)
    }

    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        self.unpacked_bytes.saturating_add(self.moving_bytes)
    }

    pub fn merge(&mut self, other: Self) {
        self.replicated += other.replicated;
        for (total, tier) in self.tiers.iter_mut().zip(other.tiers) {
            *total += tier;
        }
        for (redundancy, count) in other.health.by_redundancy {
            let total = self.health.by_redundancy.entry(redundancy).or_default();
            *total = total.saturating_add(count);
        }
        for (total, count) in [
            (&mut self.unpacked_bytes, other.unpacked_bytes),
            (&mut self.moving_bytes, other.moving_bytes),
            (&mut self.health.degraded, other.health.degraded),
            (&mut self.health.lost, other.health.lost),
            (&mut self.health.queued, other.health.queued),
            (&mut self.repaired_bytes, other.repaired_bytes),
            (&mut self.degraded_reads, other.degraded_reads),
        ] {
            *total = total.saturating_add(count);
        }
        self.cold_error = self.cold_error.take().or(other.cold_error);
    }
}

/// The extent to which a node's scans have produced its [`StorageTally`], in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum ScanProgress {
    /// A scan has not finished since the node started, detected a loss or took over other packs.
    Pending,
    /// The health of the packs is known, but the sizes omit some packs (decision 0154).
    Partial,
    Complete,
}

/// A node's disks and tallies. The global engine's report includes the tallies of placements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageReport {
    pub disks: Vec<DiskReport>,
    pub tally: StorageTally,
}
