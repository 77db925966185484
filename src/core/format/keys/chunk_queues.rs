//! Keys of a node's queues of changed chunks (decision 0149). They share the column family of the
//! chunk index, where earlier releases ignore them.

use std::ops::RangeInclusive;

use crate::format::keys::row::KeyRange;
use crate::model::objects::object::ChunkId;

/// The key tags that are reserved for queues.
pub(super) const TAGS: RangeInclusive<u8> = 0x30..=0x37;

/// A persistent set of chunks, ordered by ID. The discriminant is the key tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkQueue {
    /// Changes that have yet to be copied to the other queues.
    Inbox = 0x30,
    /// Chunks that may be unreferenced.
    Garbage = 0x31,
    /// Chunks that may be missing on this node.
    Pull = 0x32,
    /// Chunks that may have too few copies in the region.
    Census = 0x33,
    /// Chunks that may have to be packed, or whose packs may have to change.
    Packs = 0x34,
    /// Like `Inbox`, for references that have only moved between nodes with their partition.
    Moved = 0x35,
}

impl ChunkQueue {
    /// The queues that receive every change.
    pub const CONSUMERS: &[Self] = &[Self::Garbage, Self::Pull, Self::Census, Self::Packs];

    #[must_use]
    pub fn key(self, id: &ChunkId) -> Vec<u8> {
        [&[self as u8][..], &id.to_bytes()].concat()
    }

    /// Returns the range of the whole queue, or only of the entries following `after`.
    #[must_use]
    pub fn range_after(self, after: Option<ChunkId>) -> KeyRange {
        let mut range = KeyRange::from_prefix(vec![self as u8]);
        if let Some(after) = after {
            range.from = self.key(&after);
            // Appending a zero byte gives the smallest greater key.
            range.from.push(0);
        }
        range
    }

    /// Extracts the chunk ID from the key of any queue.
    #[must_use]
    pub fn decode(key: &[u8]) -> Option<ChunkId> {
        let (_, id) = key.split_first().filter(|(tag, _)| TAGS.contains(*tag))?;
        id.try_into().ok().map(ChunkId::from_bytes)
    }
}
