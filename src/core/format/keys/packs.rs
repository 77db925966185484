//! Keys of the pack catalog.

use crate::format::keys::chunks::CHUNK_TAG;
use crate::format::keys::row::KeyRange;
use crate::format::packs::decode;
use crate::model::objects::{CatalogTotals, Extent, Pack, PackContents, PackId};

/// The chunk index has the same key layout as the index of replicas.
pub use super::chunks::{chunk, chunks_after, decode_chunk};

/// Size of the key of a deletion list: the tag and the first two bytes of the pack ID.
const DELETIONS_KEY_BYTES: usize = 3;

const DELETIONS_TAG: u8 = 0x00;
const CONTENTS_TAG: u8 = 0x02;
const PACK_TAG: u8 = 0x03;
/// Sorts last, so a snapshot installation writes this key last. If it exists, the catalog is
/// complete.
pub const TOTALS: [u8; 1] = [0x04];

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

/// Returns the range of the whole catalog.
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
        Some(DELETIONS_TAG) => decode::<Vec<PackId>>(value).is_err(),
        Some(CHUNK_TAG) => decode::<(PackId, Extent)>(value).is_err(),
        Some(CONTENTS_TAG) => decode::<PackContents>(value).is_err(),
        Some(PACK_TAG) => decode::<Pack>(value).is_err(),
        _ => key == TOTALS && decode::<CatalogTotals>(value).is_err(),
    }
}
