//! Keys of the index of references to chunks: (chunk, kind, who refers to it). It is a node's own, and made of its rows and manifests. Values are
//! empty, but for that of [`Referrer::Nobody`].

use crate::model::object::ChunkId;
use crate::wire::codec::DecodeError;
use crate::wire::keys::KeyReader;
use crate::wire::keys::row::{KeyRange, RowKey};

/// That there are none: before all others.
const NOBODY_TAG: u8 = 0x00;
/// Rows.
const ROW_TAG: u8 = 0x01;
/// Manifests.
const MANIFEST_TAG: u8 = 0x02;

/// Who refers to a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Referrer {
    /// A version of an object, or the part of an upload.
    Row(RowKey),
    /// A chunk that names others. One that refers to itself says only that it is a manifest.
    Manifest(ChunkId),
    /// Nobody did when somebody looked; the value says when that was.
    Nobody,
}

/// The key of a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferenceKey {
    /// What is referred to.
    pub chunk: ChunkId,
    /// By whom.
    pub referrer: Referrer,
}

fn front(chunk: &ChunkId, tag: u8, referrer: &[u8]) -> Vec<u8> {
    [&chunk.to_bytes()[..], &[tag], referrer].concat()
}

impl ReferenceKey {
    /// The bytes of the reference of a row, by its encoded key.
    #[must_use]
    pub fn of_row(chunk: &ChunkId, row_key: &[u8]) -> Vec<u8> {
        front(chunk, ROW_TAG, row_key)
    }

    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match &self.referrer {
            Referrer::Row(key) => Self::of_row(&self.chunk, &RowKey::encode(key.partition, &key.row)),
            Referrer::Manifest(manifest) => front(&self.chunk, MANIFEST_TAG, &manifest.to_bytes()),
            Referrer::Nobody => front(&self.chunk, NOBODY_TAG, &[]),
        }
    }

    /// Takes bytes apart.
    ///
    /// # Errors
    /// [`DecodeError`] when they are not such a key.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a chunk reference", bytes);
        let chunk = chunk_of(&mut reader)?;
        let referrer = match reader.u8()? {
            ROW_TAG => Referrer::Row(RowKey::decode(reader.rest)?),
            MANIFEST_TAG => {
                let manifest = chunk_of(&mut reader)?;
                reader.end()?;
                Referrer::Manifest(manifest)
            }
            NOBODY_TAG => {
                reader.end()?;
                Referrer::Nobody
            }
            _ => return Err(reader.error("its tag is unknown")),
        };
        Ok(Self { chunk, referrer })
    }

    /// All references to a chunk.
    #[must_use]
    pub fn range(chunk: &ChunkId) -> KeyRange {
        KeyRange {
            from: chunk.to_bytes().to_vec(),
            // Behind all kinds.
            to: front(chunk, u8::MAX, &[]),
        }
    }

    /// All of them.
    #[must_use]
    pub fn whole_range() -> KeyRange {
        KeyRange {
            from: Vec::new(),
            to: vec![u8::MAX; ChunkId::BYTES + 1],
        }
    }
}

fn chunk_of(reader: &mut KeyReader<'_>) -> Result<ChunkId, DecodeError> {
    let bytes = reader.bytes(ChunkId::BYTES)?;
    let hash = bytes.try_into().expect("the length was checked");
    Ok(ChunkId::from_bytes(hash))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Key, PartitionId};
    use crate::model::object::null_version;
    use crate::model::record::{RecordId, RecordType};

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
            let all = ReferenceKey::whole_range();
            let manifest = Referrer::Manifest(ChunkId::of(b"m"));
            for referrer in [Referrer::Row(row.clone()), manifest, Referrer::Nobody] {
                let key = ReferenceKey { chunk, referrer };
                let bytes = key.encode();
                assert_eq!(ReferenceKey::decode(&bytes), Ok(key));
                assert!(range.from <= bytes && bytes < range.to);
                assert!(all.from <= bytes && bytes < all.to);
                let cut = &bytes[..bytes.len().min(ChunkId::BYTES + 2) - 1];
                assert!(ReferenceKey::decode(cut).is_err());
            }
        }
    }
}
