//! Keys of the chunk index. Chunks are keyed by ID and segment files by number.

use crate::format::chunks::SegmentNumber;
use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::ids::PartitionId;
use crate::model::objects::ChunkOwner;
use crate::model::objects::object::ChunkId;

pub(super) const CHUNK_TAG: u8 = 0x01;
const SEGMENT_TAG: u8 = 0x02;
const OWNER_TAG: u8 = 0x03;
pub(super) const UNEXPANDED_TAG: u8 = 0x04;
pub(super) const ACCESS_TAG: u8 = 0x05;

/// Returns the key of the marker for a row that references a manifest. The marker can be deleted
/// once the manifest has arrived.
#[must_use]
pub fn unexpanded(manifest: &ChunkId, row_key: &[u8]) -> Vec<u8> {
    [&[UNEXPANDED_TAG][..], &manifest.to_bytes(), row_key].concat()
}

/// Returns the range of all keys from [`unexpanded`].
#[must_use]
pub fn unexpanded_manifests() -> KeyRange {
    KeyRange::from_prefix(vec![UNEXPANDED_TAG])
}

/// Extracts the manifest and the row's partition from a key.
///
/// # Errors
/// [`DecodeError`] if `bytes` is not a key from [`unexpanded`].
pub fn decode_unexpanded(bytes: &[u8]) -> Result<(ChunkId, PartitionId), DecodeError> {
    let mut reader = KeyReader::new("a manifest marker", bytes);
    reader.tag(UNEXPANDED_TAG)?;
    Ok((ChunkId::from_bytes(reader.array()?), PartitionId(reader.u16()?)))
}

/// Returns the key of the time at which a chunk of an `INTELLIGENT_TIERING` object was last read.
#[must_use]
pub fn access(id: &ChunkId) -> Vec<u8> {
    [&[ACCESS_TAG][..], &id.to_bytes()].concat()
}

/// Returns the range of all keys from [`access`].
#[must_use]
pub fn accesses() -> KeyRange {
    KeyRange::from_prefix(vec![ACCESS_TAG])
}

/// Returns the key that stores the total size of the chunks belonging to `owner`.
#[must_use]
pub fn owner(owner: ChunkOwner) -> Vec<u8> {
    [&[OWNER_TAG][..], &owner.0].concat()
}

/// Returns the index key of a chunk.
#[must_use]
pub fn chunk(id: &ChunkId) -> [u8; 1 + ChunkId::BYTES] {
    let mut key = [CHUNK_TAG; 1 + ChunkId::BYTES];
    key[1..].copy_from_slice(&id.to_bytes());
    key
}

/// Returns the range of all chunk keys, or only the keys following `after` if it is set.
#[must_use]
pub fn chunks_after(after: Option<&ChunkId>) -> KeyRange {
    let mut range = KeyRange::from_prefix(vec![CHUNK_TAG]);
    if let Some(after) = after {
        range.from = chunk(after).to_vec();
        // Appending a zero byte gives the smallest greater key.
        range.from.push(0);
    }
    range
}

/// Extracts the chunk ID from a key.
///
/// # Errors
/// [`DecodeError`] if `bytes` is not a chunk key.
pub fn decode_chunk(bytes: &[u8]) -> Result<ChunkId, DecodeError> {
    let mut reader = KeyReader::new("a chunk index key", bytes);
    reader.tag(CHUNK_TAG)?;
    let id = reader.array()?;
    reader.end()?;
    Ok(ChunkId::from_bytes(id))
}

/// Returns the index key of a segment.
#[must_use]
pub fn segment(number: SegmentNumber) -> [u8; 5] {
    let [a, b, c, d] = number.0.to_be_bytes();
    [SEGMENT_TAG, a, b, c, d]
}

/// Returns the range of all segment keys.
#[must_use]
pub fn segments() -> KeyRange {
    KeyRange::from_prefix(vec![SEGMENT_TAG])
}

/// Extracts the segment number from a key.
///
/// # Errors
/// [`DecodeError`] if `bytes` is not a segment key.
pub fn decode_segment(bytes: &[u8]) -> Result<SegmentNumber, DecodeError> {
    let mut reader = KeyReader::new("a segment key", bytes);
    reader.tag(SEGMENT_TAG)?;
    let number = u32::from_be_bytes(reader.array()?);
    reader.end()?;
    Ok(SegmentNumber(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_fall_in_their_ranges() {
        let first = ChunkId::from_bytes([0; ChunkId::BYTES]);
        let last = ChunkId::from_bytes([0xff; ChunkId::BYTES]);
        assert_eq!(
            (chunk(&first)[0], segment(SegmentNumber(1))[0]),
            (1, 2),
            "tags must never change"
        );
        for id in [first, last, ChunkId::in_default_scope(b"x")] {
            let key = chunk(&id);
            assert_eq!(decode_chunk(&key), Ok(id));
            assert!(decode_segment(&key).is_err() && decode_chunk(&key[..32]).is_err());
            let all = chunks_after(None);
            let following = chunks_after(Some(&id));
            assert!(all.from.as_slice() <= &key[..] && &key[..] < all.to.as_slice());
            assert!(&key[..] < following.from.as_slice() && following.to == all.to);
        }
        for number in [SegmentNumber(0), SegmentNumber(300), SegmentNumber(u32::MAX)] {
            let key = segment(number);
            assert_eq!(decode_segment(&key), Ok(number));
            let all = segments();
            assert!(all.from.as_slice() <= &key[..] && &key[..] < all.to.as_slice());
        }
    }
}
