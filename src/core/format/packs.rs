//! Formats of the pack catalog, and the requests with which a region's nodes maintain packs.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::ids::NodeId;
use crate::model::limits;
use crate::model::objects::{
    ChunkId, ChunkOwner, ChunkRelease, Demand, PackChange, PackDescription, PackId, QuarantineAction, Shard,
    ShardId, SlotQuery, SlotSet, Tier,
};
use crate::model::partitions::PartitionSet;

const CATALOG_FORMAT: u8 = 1;
/// Maximum number of packs in each set of [`PackHints`], which limits a message to 80 KiB.
const HINTS_MAX: usize = 4096;

/// Encodes a value of the catalog. The key determines the type.
#[must_use]
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode_versioned(CATALOG_FORMAT, value)
}

/// Decodes the output of [`encode`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    codec::decode_versioned("an entry of the pack catalog", CATALOG_FORMAT, bytes)
}

/// A request to another node of the same region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PackRequest {
    /// Commits a change. Sent to the leader of the system partition.
    Commit(PackChange),
    /// Stores a shard durably, and verifies it against its checksum.
    PutShard(Shard, Tier, Bytes),
    /// Returns a byte range of a shard.
    ReadShard(ShardId, Range<u32>),
    /// Returns the state of each shard.
    ProbeShards(Vec<ShardId>),
    /// Deletes a shard that the sender has removed from the catalog.
    DeleteShard(ShardId),
    /// Returns a [`ReferenceSurvey`] of the chunks.
    Survey {
        chunks: Vec<ChunkId>,
        /// Whether the node must first apply everything that the region has committed.
        is_linearizable: bool,
    },
    /// Returns a [`StorageReport`](crate::model::objects::StorageReport).
    Report,
    /// Like `PutShard`, but stores the description with the shard. The receiver must support
    /// feature level 3, as for all later variants.
    PutDescribedShard(Shard, PackDescription, Bytes),
    /// Returns the IDs of the shards in a [bucket](crate::model::objects::PackId::bucket).
    ListShards(u8),
    /// Returns the [`Evidence`](crate::model::objects::Evidence) for each chunk.
    Evidence(Vec<ChunkId>),
    /// Returns a [`QuarantineReport`](crate::model::objects::QuarantineReport).
    Quarantine(QuarantineAction),
    /// Like `ReferenceSurvey`, but returns a [`ReleaseSurvey`].
    SurveyReleases {
        chunks: Vec<ChunkId>,
        is_linearizable: bool,
    },
    /// Returns the node's [`Reclaimable`](crate::model::objects::Reclaimable) space.
    Reclaimable,
    /// Releases the chunks of an upload that started at most `age_ms` ago and has failed. Also sent
    /// before level 3 is active, to nodes that support that level.
    ReleaseUpload { chunks: Vec<ChunkId>, age_ms: u64 },
    /// Returns whether the node's rows reference a chunk that it has yet to fetch. Starts
    /// after the cursor, and also returns the next cursor unless the scan has reached its end.
    HasMissingChunks(Option<ChunkId>),
    /// Reads from catalog slots that include the batch with this number. The response may cover only
    /// the first queries, and has `None` for a slot of which the node has no such copy.
    ReadSlots(u64, Vec<SlotQuery>),
    /// Stores the sealed batch of the catalog, and returns the node's slots that are up to date at
    /// this revision of the sharding state, and whether the node is still rebuilding lost slots.
    SyncSlots(u64),
    /// Schedules the inspection of packs.
    Hint(PackHints),
    /// Like `HasMissingChunks`, but scans catalog slots for an active stripe with too few shards.
    HasLostStripes(SlotSet, Option<PackId>),
    /// Returns the totals of some of the packs in these slots that follow the cursor, and the next
    /// cursor unless all of them have been counted.
    CountPacks(SlotSet, Option<PackId>),
    /// Starts the scans that the node's report is missing, waits briefly for them, and returns the
    /// [`ScanProgress`](crate::model::objects::ScanProgress).
    RefreshReport,
}

impl PackRequest {
    /// Returns whether the request is within all limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Commit(change) => change.is_valid(),
            Self::PutShard(_, _, bytes) => (1..=limits::SHARD_BYTES_MAX).contains(&bytes.len()),
            Self::PutDescribedShard(_, description, bytes) => {
                description.is_valid() && bytes.len() == description.stripe.shard_bytes as usize
            }
            Self::ReadShard(_, range) => !range.is_empty() && range.end as usize <= limits::SHARD_BYTES_MAX,
            Self::Hint(hints) => hints.changed.len().max(hints.unreadable.len()) <= HINTS_MAX,
            Self::ProbeShards(shards) => shards.len() <= limits::CHUNK_PAGE_MAX,
            Self::Survey { chunks, .. }
            | Self::SurveyReleases { chunks, .. }
            | Self::ReleaseUpload { chunks, .. }
            | Self::Evidence(chunks) => chunks.len() <= limits::CHUNK_PAGE_MAX,
            Self::ReadSlots(_, queries) => queries.len() <= limits::CHUNK_PAGE_MAX,
            Self::DeleteShard(_)
            | Self::SyncSlots(_)
            | Self::Report
            | Self::RefreshReport
            | Self::CountPacks(..)
            | Self::Reclaimable
            | Self::HasMissingChunks(_)
            | Self::HasLostStripes(..)
            | Self::ListShards(_)
            | Self::Quarantine(_) => true,
        }
    }
}

/// The packs that a custodian should inspect (decision 0148).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackHints {
    /// Packs with chunks whose references, storage class or last access have changed.
    pub changed: BTreeSet<PackId>,
    /// Whether `changed` is truncated.
    pub has_overflowed: bool,
    /// Whether earlier hints may have been lost.
    pub is_uncertain: bool,
    /// Packs with a shard that the sender cannot read.
    pub unreadable: BTreeSet<PackId>,
    /// A node that may have lost any of its shards.
    pub suspect: Option<NodeId>,
}

impl PackHints {
    pub fn add_changed(&mut self, pack: PackId) {
        if self.changed.len() < HINTS_MAX {
            self.changed.insert(pack);
        } else {
            self.has_overflowed = true;
        }
    }

    pub fn add_unreadable(&mut self, pack: PackId, holder: NodeId) {
        if self.unreadable.len() < HINTS_MAX {
            self.unreadable.insert(pack);
        } else {
            self.suspect = Some(holder);
        }
    }
}

/// One node's references to a list of chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferenceSurvey {
    /// The partitions for which the node's reference index is complete.
    pub complete: PartitionSet,
    /// One entry per requested chunk.
    pub demands: Vec<Demand>,
}

/// A [`ReferenceSurvey`] that also explains the unreferenced chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseSurvey {
    pub survey: ReferenceSurvey,
    /// The partitions that are complete except for lost manifests.
    pub settled: PartitionSet,
    /// The owners of the lost manifests.
    pub lost_owners: BTreeSet<ChunkOwner>,
    /// The subset of `lost_owners` whose deleted chunks are still kept.
    pub quarantined_owners: BTreeSet<ChunkOwner>,
    /// One entry per requested chunk. The age is zero while a backup may need the chunk.
    pub releases: Vec<Option<ChunkRelease>>,
}
