//! The progress of a node's scrubbers, which is stored in the `meta` family. Written from feature
//! level 3.

use std::collections::BTreeSet;

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::model::ids::PartitionId;
use crate::model::objects::ChunkId;
use crate::model::time::WallTime;

const SUBJECT: &str = "the progress of a scrubber";
const ROW_SCRUB_TAG: u8 = 0x29;
const CHUNK_SCRUB_TAG: u8 = 0x2a;

/// Stored part of a chunk address, which includes four bytes of the hash. The whole hash would
/// confirm a guess of erased content.
const POSITION_BYTES: usize = ChunkId::BYTES - blake3::OUT_LEN + 4;

/// The position of the row scrubber in its round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowScrub {
    pub next: PartitionId,
    /// Start of the pause that precedes `next`.
    pub paused_at: WallTime,
    /// End of the last complete round.
    pub ended_at: Option<WallTime>,
    /// Partitions with findings that have not been resolved.
    pub unresolved: BTreeSet<PartitionId>,
}

impl RowScrub {
    #[must_use]
    pub fn key() -> [u8; 1] {
        [ROW_SCRUB_TAG]
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.next.0.to_be_bytes().to_vec();
        for time in [self.paused_at, self.ended_at.unwrap_or_default()] {
            bytes.extend(time.as_micros().to_be_bytes());
        }
        for partition in &self.unresolved {
            bytes.extend(partition.0.to_be_bytes());
        }
        bytes
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new(SUBJECT, bytes);
        let next = PartitionId(reader.u16()?);
        let paused_at = WallTime::from_micros(reader.u64()?);
        let ended_micros = reader.u64()?;
        let mut unresolved = BTreeSet::new();
        while !reader.rest.is_empty() {
            unresolved.insert(PartitionId(reader.u16()?));
        }
        Ok(Self {
            next,
            paused_at,
            ended_at: (ended_micros > 0).then_some(WallTime::from_micros(ended_micros)),
            unresolved,
        })
    }
}

/// The position of the chunk scrubber in its pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkScrub {
    /// The last verified chunk. Encoding rounds the address down.
    pub after: Option<ChunkId>,
    pub verified_batches: u64,
}

impl ChunkScrub {
    #[must_use]
    pub fn key() -> [u8; 1] {
        [CHUNK_SCRUB_TAG]
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.verified_batches.to_be_bytes().to_vec();
        if let Some(after) = self.after {
            bytes.extend_from_slice(&after.to_bytes()[..POSITION_BYTES]);
        }
        bytes
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is too short.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new(SUBJECT, bytes);
        let verified_batches = reader.u64()?;
        let after = reader.rest.get(..POSITION_BYTES).map(|position| {
            let mut address = [0; ChunkId::BYTES];
            address[..POSITION_BYTES].copy_from_slice(position);
            ChunkId::from_bytes(address)
        });
        Ok(Self {
            after,
            verified_batches,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_chunk_position_skips_nothing_and_omits_the_hash() {
        let chunks = [b"a", b"b"].map(|bytes| ChunkId::in_default_scope(bytes));
        let position = ChunkScrub {
            after: chunks.into_iter().max(),
            verified_batches: 7,
        };
        let restored = ChunkScrub::decode(&position.encode()).unwrap();
        assert!(chunks.into_iter().min() < restored.after && restored.after < position.after);
        assert_eq!(restored.verified_batches, 7);
    }
}
