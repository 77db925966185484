//! Keys for staging chunked transfers until they are complete: (partition, kind, …).
//!
//! A snapshot, which replaces a partition's contents, has a progress marker and numbered chunks.
//! Rows from another region, which are joined into the partition, have numbered chunks and a
//! join-in-progress marker.

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::ids::PartitionId;

/// Snapshot progress marker.
const PROGRESS_TAG: u8 = 0x01;
/// Chunks of a snapshot.
const SNAPSHOT_TAG: u8 = 0x02;
/// Chunks of another region's rows.
const ROWS_TAG: u8 = 0x03;
/// Join-in-progress marker.
const JOINING_TAG: u8 = 0x04;

/// The kind of transfer that a staged chunk belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Staged {
    /// A snapshot from another node in the region.
    Snapshot = SNAPSHOT_TAG,
    /// Rows from another region.
    Rows = ROWS_TAG,
}

/// Returns the key of a partition's snapshot progress marker.
#[must_use]
pub fn progress(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, PROGRESS_TAG)
}

/// Returns the key of the marker that exists while staged rows are being joined.
#[must_use]
pub fn join_marker(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, JOINING_TAG)
}

/// Returns the range of a transfer's chunks and its marker.
#[must_use]
pub fn staged_range(partition: PartitionId, staged: Staged) -> KeyRange {
    let (first, end) = match staged {
        Staged::Snapshot => (PROGRESS_TAG, ROWS_TAG),
        Staged::Rows => (ROWS_TAG, JOINING_TAG + 1),
    };
    KeyRange {
        from: key_prefix(partition, first).to_vec(),
        to: key_prefix(partition, end).to_vec(),
    }
}

/// The key of a staged chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkKey {
    pub partition: PartitionId,
    pub staged: Staged,
    /// Position of the chunk in the transfer.
    pub number: u32,
}

impl ChunkKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(7);
        bytes.extend_from_slice(&key_prefix(self.partition, self.staged as u8));
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a staged chunk key", bytes);
        let partition = PartitionId(reader.u16()?);
        let staged = match reader.u8()? {
            SNAPSHOT_TAG => Staged::Snapshot,
            ROWS_TAG => Staged::Rows,
            _ => return Err(reader.error("unexpected tag")),
        };
        let number = u32::from_be_bytes(reader.array()?);
        reader.end()?;
        Ok(Self {
            partition,
            staged,
            number,
        })
    }

    /// Returns the range of a transfer's chunks.
    #[must_use]
    pub fn range(partition: PartitionId, staged: Staged) -> KeyRange {
        KeyRange::from_prefix(key_prefix(partition, staged as u8).to_vec())
    }
}

fn key_prefix(partition: PartitionId, tag: u8) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [high, low, tag]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(partition: u16, staged: Staged, number: u32) -> Vec<u8> {
        let partition = PartitionId(partition);
        ChunkKey {
            partition,
            staged,
            number,
        }
        .encode()
    }

    #[test]
    fn snapshot_and_row_ranges_are_disjoint() {
        let partition = PartitionId(255);
        assert_eq!(
            (progress(partition)[2], join_marker(partition)[2]),
            (1, 4),
            "tags must never change"
        );
        for (staged, marker, other) in [
            (Staged::Snapshot, progress(partition), Staged::Rows),
            (Staged::Rows, join_marker(partition), Staged::Snapshot),
        ] {
            let whole = staged_range(partition, staged);
            let chunks = ChunkKey::range(partition, staged);
            for key in [chunk(255, staged, 0), chunk(255, staged, u32::MAX)] {
                assert!(whole.from <= key && key < whole.to);
                assert!(chunks.from <= key && key < chunks.to);
            }
            let marker = marker.to_vec();
            assert!(whole.from <= marker && marker < whole.to);
            for key in [
                chunk(255, other, 0),
                chunk(255, other, u32::MAX),
                chunk(254, staged, u32::MAX),
                chunk(256, staged, 0),
            ] {
                assert!(key < whole.from || key >= whole.to);
            }
        }
    }
}
