//! Keys of a node's records about unknown and deleted data. They share the column family of the
//! chunk index, where earlier releases ignore them.

use crate::format::chunks::SegmentNumber;
use crate::format::keys::row::KeyRange;
use crate::model::objects::{PackId, UnknownKind};

/// Key of the node's [`Uptime`](crate::model::objects::Uptime).
pub const UPTIME: [u8; 1] = [0x18];
const HELD_TAG: u8 = 0x19;
const CATALOG_TAG: u8 = 0x1a;
const DELETED_SEGMENT_TAG: u8 = 0x1b;

/// Returns the key of a [`HeldPack`](crate::model::objects::HeldPack).
#[must_use]
pub fn held(kind: UnknownKind, id: PackId) -> Vec<u8> {
    [&[HELD_TAG, kind as u8][..], &id.0.to_be_bytes()].concat()
}

#[must_use]
pub fn all_held(kind: UnknownKind) -> KeyRange {
    KeyRange::from_prefix(vec![HELD_TAG, kind as u8])
}

/// Returns the key that records that the node has had a catalog with this ID.
#[must_use]
pub fn catalog(id: PackId) -> Vec<u8> {
    [&[CATALOG_TAG][..], &id.0.to_be_bytes()].concat()
}

#[must_use]
pub fn catalogs() -> KeyRange {
    KeyRange::from_prefix(vec![CATALOG_TAG])
}

/// Extracts the ID from the result of [`held`] or [`catalog`].
#[must_use]
pub fn decode_id(key: &[u8]) -> Option<PackId> {
    key.last_chunk().map(|id| PackId(u64::from_be_bytes(*id)))
}

/// Returns the key of the deletion record of a segment whose file may still exist. The size
/// distinguishes that file from a segment with the same number on an adopted disk.
#[must_use]
pub fn deleted_segment(number: SegmentNumber, bytes: u64) -> Vec<u8> {
    [
        &[DELETED_SEGMENT_TAG][..],
        &number.0.to_be_bytes(),
        &bytes.to_be_bytes(),
    ]
    .concat()
}
