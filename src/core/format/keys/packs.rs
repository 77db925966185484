//! Keys of the pack catalog.

use crate::format::keys::chunks::CHUNK_TAG;
use crate::format::keys::row::KeyRange;
use crate::format::packs::decode;
use crate::model::ids::NodeId;
use crate::model::objects::{CatalogRows, CatalogTotals, Extent, Pack, PackContents, PackId, ShardingState};

/// The chunk index has the same key layout as the index of replicas.
pub use super::chunks::{chunk, chunks_after, decode_chunk};

/// Size of the key of a deletion list: the tag and the first two bytes of the pack ID.
const DELETIONS_KEY_BYTES: usize = 3;

const DELETIONS_TAG: u8 = 0x00;
const CONTENTS_TAG: u8 = 0x02;
const PACK_TAG: u8 = 0x03;
/// Sorts after all rows. If a snapshot installation has written this key, the rows are complete.
pub const TOTALS: [u8; 1] = [0x04];
/// Exists if the catalog is sharded. Sorts first, so that it also exists during an installation.
pub const SHARDED: [u8; 1] = [0x00];
/// The rows of the sealed batch.
pub const BATCH: [u8; 1] = [0x05];
const OWNERS_TAG: u8 = 0x06;
/// The [`ShardingState`]. A snapshot installation writes this key last.
pub const SHARDING: [u8; 1] = [0x07];
/// Prefix of this node's copies of slots, which are not Raft state.
pub(super) const SLOT_TAG: u8 = 0xff;

/// The value in the buffer of a deleted row that its slot may still contain.
pub const TOMBSTONE: &[u8] = &[0];

fn tagged(tag: u8, id: PackId) -> Vec<u8> {
    [&[tag][..], &id.0.to_be_bytes()].concat()
}

/// Returns the key of the list of a pack's chunks.
#[must_use]
pub fn contents(id: PackId) -> Vec<u8> {
    tagged(CONTENTS_TAG, id)
}

/// Returns the key of the deletion records of all packs whose IDs start with the same two bytes.
#[must_use]
pub fn deletions(id: PackId) -> Vec<u8> {
    tagged(DELETIONS_TAG, id)[..DELETIONS_KEY_BYTES].to_vec()
}

/// Returns the key of a pack's record.
#[must_use]
pub fn pack(id: PackId) -> Vec<u8> {
    tagged(PACK_TAG, id)
}

/// Returns the range of all pack records, or only of those following `after`.
#[must_use]
pub fn packs_after(after: Option<PackId>) -> KeyRange {
    let mut range = KeyRange::from_prefix(vec![PACK_TAG]);
    if let Some(after) = after {
        range.from = [pack(after), vec![0]].concat();
    }
    range
}

/// Returns the range of the catalog's Raft state.
#[must_use]
pub fn full_range() -> KeyRange {
    KeyRange {
        from: vec![0],
        to: vec![u8::MAX],
    }
}

/// Returns whether `value` cannot be decoded as the type that belongs to `key`.
#[must_use]
pub fn is_corrupt(key: &[u8], value: &[u8]) -> bool {
    match key.first().copied() {
        _ if key == SHARDED => false,
        _ if key == BATCH => decode::<CatalogRows>(value).is_err(),
        _ if key == SHARDING => decode::<ShardingState>(value).is_err(),
        Some(CHUNK_TAG | CONTENTS_TAG | PACK_TAG) if value == TOMBSTONE => false,
        Some(OWNERS_TAG) => decode::<Vec<NodeId>>(value).is_err(),
        Some(DELETIONS_TAG) => decode::<Vec<PackId>>(value).is_err(),
        Some(CHUNK_TAG) => decode::<(PackId, Extent)>(value).is_err(),
        Some(CONTENTS_TAG) => decode::<PackContents>(value).is_err(),
        Some(PACK_TAG) => decode::<Pack>(value).is_err(),
        _ => key == TOTALS && decode::<CatalogTotals>(value).is_err(),
    }
}

/// Returns the range of the rows that move to slots: index entries, contents and pack records.
#[must_use]
pub fn sharded_range() -> KeyRange {
    KeyRange {
        from: vec![CHUNK_TAG],
        to: TOTALS.to_vec(),
    }
}

/// Returns the slot of a row, or `None` if every node stores the row.
#[must_use]
pub fn slot_of(key: &[u8]) -> Option<u8> {
    match key {
        [CHUNK_TAG, .., slot] | [CONTENTS_TAG | PACK_TAG, slot, ..] => Some(*slot),
        _ => None,
    }
}

/// Returns the range of the pack records that belong to a slot.
#[must_use]
pub fn packs_in(slot: u8) -> KeyRange {
    KeyRange::from_prefix(vec![PACK_TAG, slot])
}

/// Returns the key of the list of a slot's owners.
#[must_use]
pub fn owners(slot: u8) -> [u8; 2] {
    [OWNERS_TAG, slot]
}

/// Returns the range of all keys from [`owners`].
#[must_use]
pub fn all_owners() -> KeyRange {
    KeyRange::from_prefix(vec![OWNERS_TAG])
}

/// Returns the key of a row in this node's copy of a slot. The empty key stores the
/// [`SlotCopy`](crate::model::objects::SlotCopy).
#[must_use]
pub fn in_slot(slot: u8, key: &[u8]) -> Vec<u8> {
    [&[SLOT_TAG, slot][..], key].concat()
}

/// Reverses [`in_slot`], and returns any other key unchanged.
#[must_use]
pub fn without_slot(key: &[u8]) -> &[u8] {
    match key {
        [SLOT_TAG, _, rest @ ..] => rest,
        _ => key,
    }
}

/// Returns the range of this node's copy of a slot.
#[must_use]
pub fn slot_range(slot: u8) -> KeyRange {
    KeyRange {
        from: in_slot(slot, &[]),
        to: in_slot(slot, &[u8::MAX]),
    }
}
