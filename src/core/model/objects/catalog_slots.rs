//! The division of the pack catalog among a region's nodes (decision 0147).
//!
//! Changes are committed to the *buffer*, which is Raft state of the system partition. Batches of
//! rows then move from the buffer to 256 *slots*, each of which is stored only by its *owners*.
//! A row in the buffer takes precedence over the row in its slot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ids::NodeId;
use crate::model::objects::pack::CatalogTotals;

/// Keys of the catalog with their encoded values, in key order.
pub type CatalogRows = Vec<(Vec<u8>, Vec<u8>)>;

/// A set of catalog slots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotSet([u64; 4]);

impl SlotSet {
    pub const ALL: Self = Self([u64::MAX; 4]);

    #[must_use]
    pub fn contains(self, slot: u8) -> bool {
        self.0[usize::from(slot / 64)] & (1 << (slot % 64)) != 0
    }

    pub fn insert(&mut self, slot: u8) {
        self.0[usize::from(slot / 64)] |= 1 << (slot % 64);
    }

    pub fn remove(&mut self, slot: u8) {
        self.0[usize::from(slot / 64)] &= !(1 << (slot % 64));
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Returns the slots in ascending order.
    pub fn slots(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX).filter(move |slot| self.contains(*slot))
    }
}

/// Identifies the contents of all slots after a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotVersion {
    /// Number of batches so far.
    pub number: u64,
    /// A random value, because a region that was rolled back reuses numbers.
    pub nonce: u64,
}

/// The replicated state of a sharded catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardingState {
    /// Increases with every [`ShardingStep`].
    pub revision: u64,
    /// The last batch that has left the buffer.
    pub version: SlotVersion,
    /// The batch that the owners are storing. Its rows are still in the buffer.
    pub sealed: Option<SlotVersion>,
    /// The slots that have received rows. All other slots are empty, and need no copies.
    pub used: SlotSet,
    /// The revision at which each slot that lost all of its copies was emptied.
    pub resets: BTreeMap<u8, u64>,
    /// The highest number of parity shards of any pack in the slots.
    pub parity: u8,
    /// Whether the totals may count packs whose records were lost.
    pub needs_recount: bool,
    /// Whether the rows of lost slots are being restored, so that a packed chunk may be unlisted.
    pub is_rebuilding: bool,
}

impl ShardingState {
    /// Returns whether a copy with `version` has all rows that have left the buffer.
    #[must_use]
    pub fn is_current(&self, version: SlotVersion) -> bool {
        version == self.version || Some(version) == self.sealed
    }
}

/// Marks a node's copy of a slot as complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotCopy {
    pub version: SlotVersion,
    /// The slot's entry in [`ShardingState::resets`] when the copy was created.
    pub reset: Option<u64>,
    pub rows: u64,
}

/// A change to the [`ShardingState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardingStep {
    /// Replaces the owners of some slots, and empties the `lost` slots.
    Assign {
        owners: BTreeMap<u8, Vec<NodeId>>,
        lost: SlotSet,
    },
    /// Fixes the rows of the next batch.
    Seal { nonce: u64, rows: CatalogRows },
    /// Removes the rows of the sealed batch from the buffer, unless they have changed since.
    Evict,
    /// Replaces the totals.
    Recount(CatalogTotals),
    /// Records that all reachable nodes have restored the rows of the lost slots.
    FinishRebuild,
}

/// A read from one slot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotQuery {
    pub slot: u8,
    pub from: Vec<u8>,
    /// The exclusive end of a range and the maximum number of rows. `None` reads only `from`.
    pub until: Option<(Vec<u8>, u32)>,
}

/// The result of a [`SlotQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPage {
    pub rows: CatalogRows,
    /// Whether the range may continue after the last row.
    pub has_more: bool,
    /// The version of the copy that was read.
    pub version: SlotVersion,
}

impl SlotPage {
    /// Returns the first key of the rest of the range.
    #[must_use]
    pub fn next_key(&self) -> Option<Vec<u8>> {
        let (last, _) = self.rows.last().filter(|_| self.has_more)?;
        Some([last.as_slice(), &[0]].concat())
    }
}
