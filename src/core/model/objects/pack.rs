//! Records of the pack catalog (decision 0092).
//!
//! A *pack* is an immutable group of chunks. It is stored either as one erasure-coded *stripe* on
//! the region's nodes, or as one object in the cold store. The catalog changes through the system
//! partition's Raft log. It is local to the region, and appears in no row or digest.
//!
//! ```text
//! Writing ──> Active <──> Retired ──> deleted
//!    └──────────────────────────────────^
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::NodeId;
use crate::model::limits;
use crate::model::objects::catalog_slots::ShardingStep;
use crate::model::objects::chunk::ChunkId;
use crate::model::objects::storage_class::Tier;
use crate::model::objects::striping::Scheme;
use crate::model::time::WallTime;

/// A random pack identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{_0:016x}")]
pub struct PackId(pub u64);

impl PackId {
    /// Parses the exact output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = u64::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text)
    }

    /// Returns the first byte, which divides the shards on a disk into 256 directories.
    #[must_use]
    pub fn bucket(self) -> u8 {
        self.0.to_be_bytes()[0]
    }
}

/// Identifies one stored shard. A shard that is rebuilt or moved gets a new ID, so deleting an
/// obsolete copy cannot race with writing its replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{pack}-{index}-{revision}")]
pub struct ShardId {
    pub pack: PackId,
    /// Position in the stripe. Data shards come before parity shards.
    pub index: u8,
    /// Revision of the pack's record at which the shard was written.
    pub revision: u32,
}

impl ShardId {
    /// Parses the output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (pack, rest) = text.split_once('-')?;
        let (index, revision) = rest.split_once('-')?;
        Some(Self {
            pack: PackId::parse(pack)?,
            index: index.parse().ok()?,
            revision: revision.parse().ok()?,
        })
    }
}

/// The state of a shard according to the node that should hold it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardState {
    Present,
    /// At least one block failed verification. The other blocks may still be readable.
    Corrupt,
    Missing,
}

/// The location of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    pub id: ShardId,
    pub node: NodeId,
    /// CRC-64 of the whole shard, against which a rebuilt shard is verified.
    pub checksum: u64,
}

/// The erasure-coded form of a pack. The data shards, in order, hold the pack's bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stripe {
    pub scheme: Scheme,
    /// Size of every shard, a multiple of [`limits::SHARD_ALIGNMENT_BYTES`].
    pub shard_bytes: u32,
    pub shards: Vec<Shard>,
}

impl Stripe {
    fn is_valid(&self) -> bool {
        self.scheme.is_valid()
            && self.shards.len() == self.scheme.width()
            && (1..=limits::SHARD_BYTES_MAX).contains(&(self.shard_bytes as usize))
            && self.shard_bytes.is_multiple_of(limits::SHARD_ALIGNMENT_BYTES)
    }

    /// Maps a byte range of the pack to the data shards that hold it, and to a range in each.
    pub fn pieces(&self, range: Range<u32>) -> impl Iterator<Item = (usize, Range<u32>)> {
        let size = self.shard_bytes;
        (0..u32::from(self.scheme.data)).filter_map(move |index| {
            let start = index * size;
            let from = range.start.max(start);
            let to = range.end.min(start + size);
            (from < to).then(|| (index as usize, from - start..to - start))
        })
    }

    /// Returns the total size of all shards.
    #[must_use]
    pub fn physical_bytes(&self) -> u64 {
        u64::from(self.shard_bytes) * self.shards.len() as u64
    }
}

/// A stage in the life of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PackState {
    /// The node is writing the pack's data, which must not be mistaken for garbage.
    Writing(NodeId),
    /// The pack is durable, and nodes may release their replicas of its chunks.
    Active,
    /// The pack is still readable, but nodes must keep or fetch replicas of the chunks they use.
    Retired {
        since: WallTime,
        /// Whether too few shards remain, or the cold object is missing or corrupt. Such a pack
        /// becomes active again if its data returns.
        is_lost: bool,
    },
}

/// The catalog's record of a pack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    pub id: PackId,
    /// Starts at 1 and increases by one with every change.
    pub revision: u32,
    pub tier: Tier,
    pub state: PackState,
    /// Whether a node is writing replacement shards with the current revision.
    pub is_moving: bool,
    /// `None` in the cold tier, and in the state [`PackState::Writing`].
    pub stripe: Option<Stripe>,
}

impl Pack {
    /// Returns the next revision of the record, in the given state.
    #[must_use]
    pub fn with_state(&self, state: PackState) -> Self {
        Self {
            revision: self.revision + 1,
            state,
            is_moving: false,
            ..self.clone()
        }
    }

    #[must_use]
    pub fn is_active(&self) -> bool {
        self.state == PackState::Active
    }

    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self.state, PackState::Retired { is_lost: true, .. })
    }

    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        self.stripe.as_ref().map_or(&[], |stripe| &stripe.shards)
    }

    /// Returns whether the record lists a shard on `node`, or reserves its ID for a write.
    #[must_use]
    pub fn claims(&self, id: ShardId, node: NodeId) -> bool {
        let is_in_flight = self.is_moving || matches!(self.state, PackState::Writing(_));
        (is_in_flight && id.revision == self.revision)
            || self
                .shards()
                .iter()
                .any(|shard| shard.id == id && shard.node == node)
    }
}

/// The position of a chunk in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub offset: u32,
    /// Size in the pack. In a stripe, the chunk is compressed if this is less than `len`.
    pub stored_len: u32,
    pub len: u32,
}

impl Extent {
    #[must_use]
    pub fn range(self) -> Range<u32> {
        self.offset..self.offset.saturating_add(self.stored_len)
    }
}

/// The chunks of a pack, in stored order.
pub type PackContents = Vec<(ChunkId, Extent)>;

/// The information from which a stripe's catalog record can be rebuilt. Every shard stores a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackDescription {
    /// The [ID](CatalogTotals::id) of the catalog that listed the pack.
    pub catalog: PackId,
    pub tier: Tier,
    /// The holders are those at the time when the shard was written.
    pub stripe: Stripe,
    pub contents: PackContents,
}

impl PackDescription {
    /// Returns whether the description is within all limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.stripe.is_valid() && are_valid(&self.contents)
    }
}

fn are_valid(contents: &PackContents) -> bool {
    let is_valid = |(_, extent): &(ChunkId, Extent)| extent.len as usize <= limits::CHUNK_BYTES_MAX;
    contents.len() <= limits::PACK_CHUNKS_MAX && contents.iter().all(is_valid)
}

/// A conditional change to the catalog. It has no effect if the record's revision has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PackChange {
    /// Stores the next revision of a record. The change that first activates a pack carries its
    /// contents, and points the index entries of those chunks to the pack.
    Put(Pack, PackContents),
    /// Removes a record. Any data of the pack that remains is unknown, and is quarantined.
    Delete {
        id: PackId,
        revision: u32,
        /// Chunks that no node needs from the pack. The change has no effect if the index points to
        /// the pack for any other chunk.
        released: Vec<ChunkId>,
    },
    /// Like `Delete`, but leaves a deletion record, which permits nodes to delete the pack's data.
    /// Revision 0 stands for a pack that is not in the catalog. Requires feature level 3.
    Destroy {
        id: PackId,
        revision: u32,
        released: Vec<ChunkId>,
    },
    /// Removes keys whose values are corrupt on some node, and recomputes the totals. The change is
    /// unconditional, so that all replicas are equal afterward. Requires feature level 3.
    Discard { catalog: PackId, keys: Vec<Vec<u8>> },
    /// A change to a pack, with the rows that it reads from the slots of a sharded catalog. Has no
    /// effect if it reads any other row from a slot. Requires feature level 3.
    Resolved {
        pack: PackId,
        /// The batch number at which `rows` were read. A later batch invalidates them.
        version: u64,
        /// Keys with their values, or `None` for absent keys.
        rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        /// The encoded change. A recursive type would let a peer overflow the decoder's stack.
        change: Vec<u8>,
    },
    /// Changes the sharding state if it has this revision. Requires feature level 3.
    Shard { revision: u64, step: ShardingStep },
}

impl PackChange {
    /// Returns the pack whose record the change stores or removes.
    #[must_use]
    pub fn pack(&self) -> Option<PackId> {
        match self {
            Self::Put(pack, _) => Some(pack.id),
            Self::Delete { id, .. } | Self::Destroy { id, .. } => Some(*id),
            Self::Resolved { pack, .. } => Some(*pack),
            Self::Discard { .. } | Self::Shard { .. } => None,
        }
    }

    /// Returns a change whose only effect is to set the [ID](CatalogTotals::id) of an empty catalog.
    #[must_use]
    pub fn initialize(id: PackId) -> Self {
        Self::Delete {
            id,
            revision: 0,
            released: Vec::new(),
        }
    }

    /// Returns whether a change that was received from another node is within all limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let (pack, contents) = match self {
            Self::Put(pack, contents) => (pack, contents),
            // Only the leader creates these changes.
            Self::Resolved { .. } | Self::Shard { .. } => return false,
            Self::Discard { keys, .. } => return keys.len() <= limits::CHUNK_PAGE_MAX,
            Self::Delete { released, .. } | Self::Destroy { released, .. } => {
                return released.len() <= limits::PACK_CHUNKS_MAX;
            }
        };
        (1..u32::MAX).contains(&pack.revision)
            && pack.stripe.as_ref().is_none_or(Stripe::is_valid)
            && are_valid(contents)
    }
}

/// Counts over the whole catalog, updated with every change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogTotals {
    /// Names the catalog's directory in the cold store, so that a re-created region, or another
    /// cluster of the same name, never deletes these packs as orphans. The ID of the first pack.
    pub id: PackId,
    /// Number of active packs in the cold tier.
    pub cold_packs: u64,
    /// Number of shards of active packs on each node that has any.
    pub shards: BTreeMap<NodeId, u64>,
}

impl CatalogTotals {
    /// Adds a pack to the totals.
    pub fn add_pack(&mut self, pack: &Pack) {
        self.adjust(pack, 1);
    }

    /// Removes a pack from the totals.
    pub fn remove_pack(&mut self, pack: &Pack) {
        self.adjust(pack, -1);
    }

    /// Adds `sign` times the counts of a pack.
    fn adjust(&mut self, pack: &Pack, sign: i64) {
        if !pack.is_active() {
            return;
        }
        if pack.tier == Tier::Cold {
            self.cold_packs = self.cold_packs.saturating_add_signed(sign);
        }
        for shard in pack.shards() {
            let count = self.shards.entry(shard.node).or_default();
            *count = count.saturating_add_signed(sign);
        }
        self.shards.retain(|_, count| *count > 0);
    }
}
