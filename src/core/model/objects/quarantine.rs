//! Types for data that is stored, but that no record either lists or deletes (decision 0096).

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::objects::pack::PackContents;
use crate::model::time::WallTime;

/// Minimum number of days for which unknown data is kept.
pub(crate) const QUARANTINE_DAYS: u32 = 7;

/// The time for which a node has been running, across restarts. Independent of the wall clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Uptime {
    millis: u64,
}

impl Uptime {
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        let added = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self {
            millis: self.millis.saturating_add(added),
        }
    }
}

/// A kind of unknown data. The numbers are part of storage keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum UnknownKind {
    /// Shards that the catalog does not list.
    Shards = 0,
    /// Cold objects that the catalog does not list.
    ColdObjects = 1,
    /// Cold objects in the directory of another catalog. They are never deleted.
    ForeignObjects = 2,
    /// Packs with chunks that no row references, and that no deletion has released.
    Packs = 3,
    /// Replicas of such chunks.
    Chunks = 4,
}

impl UnknownKind {
    pub const ALL: [Self; 5] = [
        Self::Shards,
        Self::ColdObjects,
        Self::ForeignObjects,
        Self::Packs,
        Self::Chunks,
    ];
}

/// A node's record of a pack in quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPack {
    pub since: Uptime,
    /// The chunks of a cold object, which is thus downloaded only once.
    pub contents: Option<PackContents>,
}

/// A node's record of a replica in quarantine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldChunk {
    pub since: Uptime,
    /// Start of the grace period, which also applies.
    pub unused_since: WallTime,
}

/// The facts about a chunk that determine whether a copy of it is needed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    pub is_referenced: bool,
    pub has_replica: bool,
    /// Whether a committed change has removed a reference to the chunk.
    pub is_released: bool,
}

impl Evidence {
    pub fn merge(&mut self, other: Self) {
        self.is_referenced |= other.is_referenced;
        self.has_replica |= other.has_replica;
        self.is_released |= other.is_released;
    }
}

/// The record that a committed change has removed a reference to a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRelease {
    /// Time since the change was first observed.
    pub age_ms: u64,
    /// Whether an object version was deleted. Completing an upload also releases its parts' chunks.
    pub is_deleted: bool,
}

impl ChunkRelease {
    #[must_use]
    pub fn age(self) -> Duration {
        Duration::from_millis(self.age_ms)
    }

    /// Combines the records of two nodes.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            age_ms: self.age_ms.min(other.age_ms),
            is_deleted: self.is_deleted || other.is_deleted,
        }
    }
}

/// The object data that an erasure has yet to remove. Later variants take precedence in a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Remainder {
    #[default]
    Nothing,
    /// Objects in the cold directory of another catalog.
    Foreign(String),
    /// Cold objects that are kept because this cluster may be a clone.
    Unconfirmed,
    /// Unknown data, which may or may not belong to the erased objects.
    Quarantined,
    /// Unknown chunks that a missing manifest may list.
    PossiblyListed,
    /// Data whose removal is in progress.
    Removable,
}

/// A number of items, and their size as far as it is known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub count: u64,
    pub bytes: u64,
}

impl Amount {
    /// Counts one item.
    pub fn record(&mut self, bytes: u64) {
        *self += Self { count: 1, bytes };
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// An operator's request concerning the quarantine of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuarantineAction {
    Report,
    /// Scans the disks and the cold store now.
    Scan,
    /// Ends the quarantine period of the data that has been found so far, and starts a scan.
    Expire,
}

/// The results of the latest scans for unknown data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineReport {
    pub held: BTreeMap<UnknownKind, Amount>,
    /// Number of packs and single shards that were adopted since the node started.
    pub adopted: u64,
    /// Whether a requested scan has not finished yet.
    pub is_scanning: bool,
    /// The reason why a scan was incomplete.
    pub error: Option<String>,
}

impl QuarantineReport {
    #[must_use]
    pub fn amount(&self, kind: UnknownKind) -> Amount {
        self.held.get(&kind).copied().unwrap_or_default()
    }

    pub fn merge(&mut self, other: Self) {
        for (kind, amount) in other.held {
            *self.held.entry(kind).or_default() += amount;
        }
        self.adopted = self.adopted.saturating_add(other.adopted);
        self.is_scanning |= other.is_scanning;
        self.error = self.error.take().or(other.error);
    }
}
