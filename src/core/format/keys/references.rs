//! Keys of the chunk reference index: (chunk, kind, referrer). The index is node-local and derived
//! from the node's rows and manifests. Values are empty except for [`Referrer::Unreferenced`].

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::{KeyRange, RowKey};
use crate::model::objects::object::ChunkId;

/// Key tag for the marker on an unreferenced chunk. The marker sorts before any references to the
/// chunk.
const UNREFERENCED_TAG: u8 = 0x00;
const ROW_TAG: u8 = 0x01;
const MANIFEST_TAG: u8 = 0x02;

/// The source of a chunk reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Referrer {
    /// An object version or a multipart upload part.
    Row(RowKey),
    /// A manifest that lists the chunk. Each manifest also has a reference to itself, whose only
    /// purpose is to identify it as a manifest.
    Manifest(ChunkId),
    /// Marks a chunk that may be garbage. A committed change that removes a reference writes an
    /// empty value, which the next scan replaces with its time. A scan that finds an unreferenced
    /// chunk without a marker writes a [`HeldChunk`](crate::model::objects::HeldChunk).
    Unreferenced,
}

/// The key of a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferenceKey {
    pub chunk: ChunkId,
    pub referrer: Referrer,
}

fn encode_parts(chunk: &ChunkId, tag: u8, referrer: &[u8]) -> Vec<u8> {
    [&chunk.to_bytes()[..], &[tag], referrer].concat()
}

impl ReferenceKey {
    /// Encodes a reference from the row with the encoded key `row_key`.
    #[must_use]
    pub fn for_row(chunk: &ChunkId, row_key: &[u8]) -> Vec<u8> {
        encode_parts(chunk, ROW_TAG, row_key)
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match &self.referrer {
            Referrer::Row(key) => Self::for_row(&self.chunk, &RowKey::encode(key.partition, &key.row)),
            Referrer::Manifest(manifest) => encode_parts(&self.chunk, MANIFEST_TAG, &manifest.to_bytes()),
            Referrer::Unreferenced => encode_parts(&self.chunk, UNREFERENCED_TAG, &[]),
        }
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a chunk reference", bytes);
        let chunk = ChunkId::from_bytes(reader.array()?);
        let referrer = match reader.u8()? {
            ROW_TAG => Referrer::Row(RowKey::decode(reader.rest)?),
            MANIFEST_TAG => {
                let manifest = ChunkId::from_bytes(reader.array()?);
                reader.end()?;
                Referrer::Manifest(manifest)
            }
            UNREFERENCED_TAG => {
                reader.end()?;
                Referrer::Unreferenced
            }
            _ => return Err(reader.error("its tag is unknown")),
        };
        Ok(Self { chunk, referrer })
    }

    /// Returns the range of all references to `chunk`.
    #[must_use]
    pub fn range(chunk: &ChunkId) -> KeyRange {
        KeyRange {
            from: chunk.to_bytes().to_vec(),
            // Sorts after every tag.
            to: encode_parts(chunk, u8::MAX, &[]),
        }
    }

    /// Returns the range of the entire index.
    #[must_use]
    pub fn full_range() -> KeyRange {
        KeyRange {
            from: Vec::new(),
            to: vec![u8::MAX; ChunkId::BYTES + 1],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Key, PartitionId};
    use crate::model::objects::object::null_version;
    use crate::model::records::{RecordId, RecordType};

    #[test]
    fn references_are_found_by_their_chunk() {
        let key = Key::new("k").unwrap();
        let record = RecordId::new("photos".parse().unwrap(), RecordType::Object, key);
        let row = RowKey {
            partition: PartitionId(258),
            row: record.sub_row(null_version()),
        };
        for hash in [
            [0; ChunkId::BYTES],
            [7; ChunkId::BYTES],
            [u8::MAX; ChunkId::BYTES],
        ] {
            let chunk = ChunkId::from_bytes(hash);
            let range = ReferenceKey::range(&chunk);
            let all = ReferenceKey::full_range();
            let manifest = Referrer::Manifest(ChunkId::in_default_scope(b"m"));
            for referrer in [Referrer::Row(row.clone()), manifest, Referrer::Unreferenced] {
                let key = ReferenceKey { chunk, referrer };
                let bytes = key.encode();
                assert_eq!(ReferenceKey::decode(&bytes), Ok(key));
                assert!(range.from <= bytes && bytes < range.to);
                assert!(all.from <= bytes && bytes < all.to);
                let truncated = &bytes[..bytes.len().min(ChunkId::BYTES + 2) - 1];
                assert!(ReferenceKey::decode(truncated).is_err());
            }
        }
    }
}
