//! Manifests are chunks that list other chunks. They are used for objects with more chunks than fit
//! in a row.
//!
//! A manifest is identified by its magic prefix alone. Client data is split so that no data chunk
//! starts with that prefix.

use bytes::Bytes;

use crate::model::limits;
use crate::model::objects::object::{ChunkId, ChunkRef};

/// The magic prefix of a manifest. The last byte is the format version.
const MAGIC: [u8; 16] = *b"\0atoll-manifest\x01";
/// Size of one entry: a chunk ID and the chunk's length.
const ENTRY_BYTES: usize = ChunkId::BYTES + 4;

/// Returns whether `bytes` starts with the manifest's magic prefix. Removing the first byte from
/// matching data always yields data that does not match.
#[must_use]
pub fn has_manifest_prefix(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Encodes a manifest that lists `chunks`.
#[must_use]
pub fn encode(chunks: &[ChunkRef]) -> Bytes {
    let mut bytes = Vec::with_capacity(MAGIC.len() + chunks.len() * ENTRY_BYTES);
    bytes.extend_from_slice(&MAGIC);
    for chunk in chunks {
        bytes.extend_from_slice(&chunk.id.to_bytes());
        bytes.extend_from_slice(&chunk.len.to_be_bytes());
    }
    bytes.into()
}

/// Returns the chunks listed in a manifest, in order, or `None` if `bytes` is not a manifest.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<Vec<ChunkRef>> {
    let (entries, rest) = bytes.strip_prefix(&MAGIC)?.as_chunks::<ENTRY_BYTES>();
    if !rest.is_empty() || !(1..=limits::MANIFEST_CHUNKS_MAX).contains(&entries.len()) {
        return None;
    }
    let chunk = |entry: &[u8; ENTRY_BYTES]| {
        let (id, len) = entry.split_first_chunk::<{ ChunkId::BYTES }>()?;
        let len = u32::from_be_bytes(len.try_into().ok()?);
        let id = ChunkId::from_bytes(*id);
        Some(ChunkRef { id, len })
    };
    entries.iter().map(chunk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunks(count: usize) -> Vec<ChunkRef> {
        let chunk = ChunkRef {
            id: ChunkId::from_bytes([7; ChunkId::BYTES]),
            len: 258,
        };
        vec![chunk; count]
    }

    #[test]
    fn golden_bytes_of_a_manifest() {
        let bytes = encode(&chunks(1));
        let expected = [&b"\0atoll-manifest\x01"[..], &[7; ChunkId::BYTES], &[0, 0, 1, 2]].concat();
        assert_eq!(bytes, expected);
        assert_eq!(decode(&bytes), Some(chunks(1)));
    }

    #[test]
    fn largest_manifest_fits_in_a_chunk_and_invalid_input_is_rejected() {
        let largest = encode(&chunks(limits::MANIFEST_CHUNKS_MAX));
        assert!(largest.len() <= limits::CHUNK_BYTES_MAX && decode(&largest).is_some());
        let whole = encode(&chunks(2));
        for other in [
            encode(&[]),
            encode(&chunks(limits::MANIFEST_CHUNKS_MAX + 1)),
            whole.slice(1..),
            whole.slice(..whole.len() - 1),
            Bytes::new(),
        ] {
            assert_eq!(decode(&other), None);
        }
        assert!(has_manifest_prefix(&whole) && !has_manifest_prefix(&whole[1..]));
    }
}
