//! Keys of the partition log. Entries are keyed by (partition, index). A secondary index maps
//! (partition, replica, sequence number) to a log index and is used to find one replica's changes.

use crate::format::codec::{self, DecodeError};
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::ids::{Incarnation, LogIndex, PartitionId, ReplicaId, Seq};
use crate::model::services::Resolution;

/// The key of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogKey {
    pub partition: PartitionId,
    pub index: LogIndex,
}

impl LogKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(10);
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.extend_from_slice(&self.index.0.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a log key", bytes);
        let key = Self {
            partition: PartitionId(reader.u16()?),
            index: LogIndex(reader.u64()?),
        };
        reader.end()?;
        Ok(key)
    }

    /// Returns the range of a partition's log entries.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(partition.0.to_be_bytes().to_vec())
    }

    /// Returns the range of a partition's entries in `first..end`.
    #[must_use]
    pub fn range(partition: PartitionId, first: LogIndex, end: LogIndex) -> KeyRange {
        let key = |index| Self { partition, index }.encode();
        KeyRange {
            from: key(first),
            to: key(end),
        }
    }
}

/// The index key that maps a commit's origin and first sequence number to its log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSeqKey {
    pub partition: PartitionId,
    pub origin: ReplicaId,
    pub first_seq: Seq,
}

impl LogSeqKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let region = self.origin.region.as_str().as_bytes();
        let mut bytes = Vec::with_capacity(15 + region.len());
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.push(u8::try_from(region.len()).expect("region names have at most 24 bytes"));
        bytes.extend_from_slice(region);
        bytes.extend_from_slice(&self.origin.incarnation.0.to_be_bytes());
        bytes.extend_from_slice(&self.first_seq.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a log seq key", bytes);
        let partition = PartitionId(reader.u16()?);
        let len = usize::from(reader.u8()?);
        let region = reader
            .text(len)?
            .parse()
            .map_err(|_| reader.error("its region is not valid"))?;
        let incarnation = u32::from_be_bytes(reader.array()?);
        let first_seq = reader.u64()?;
        reader.end()?;
        let origin = ReplicaId {
            region,
            incarnation: Incarnation(incarnation),
        };
        Ok(Self {
            partition,
            origin,
            first_seq,
        })
    }

    /// Returns the range of a partition's sequence index.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(partition.0.to_be_bytes().to_vec())
    }

    /// Returns the range of commits from `origin` whose first sequence number is in `first..end`.
    #[must_use]
    pub fn range(partition: PartitionId, origin: ReplicaId, first: Seq, end: Seq) -> KeyRange {
        let key = |first_seq| Self {
            partition,
            origin,
            first_seq,
        };
        KeyRange {
            from: key(first).encode(),
            to: key(end).encode(),
        }
    }
}

/// Encodes the value of a [`LogSeqKey`]: the commit's log index, followed by the resolutions of its
/// changes if there are any.
#[must_use]
pub fn encode_log_index(index: LogIndex, resolutions: &[(Seq, Resolution)]) -> Vec<u8> {
    let mut bytes = index.0.to_be_bytes().to_vec();
    if !resolutions.is_empty() {
        codec::encode_into(&resolutions, &mut bytes);
    }
    bytes
}

/// Decodes the index in the output of [`encode_log_index`].
///
/// # Errors
/// [`DecodeError`] if the input is shorter than 8 bytes.
pub fn decode_log_index(bytes: &[u8]) -> Result<LogIndex, DecodeError> {
    let bytes = bytes
        .first_chunk()
        .ok_or_else(|| DecodeError::new("a log index", "it is too short"))?;
    Ok(LogIndex(u64::from_be_bytes(*bytes)))
}

/// Decodes the resolutions in the output of [`encode_log_index`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_resolutions(bytes: &[u8]) -> Result<Vec<(Seq, Resolution)>, DecodeError> {
    match bytes.get(size_of::<u64>()..) {
        Some([]) | None => Ok(Vec::new()),
        Some(rest) => codec::decode("the resolutions of a commit", rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_half_open() {
        let partition = PartitionId(3);
        let eu = "eu".parse().unwrap();
        let range = LogKey::range(partition, LogIndex(5), LogIndex(300));
        let inside = |partition, index| {
            let key = LogKey {
                partition,
                index: LogIndex(index),
            }
            .encode();
            range.from <= key && key < range.to
        };
        assert!(inside(partition, 5) && inside(partition, 299));
        assert!(!inside(partition, 4) && !inside(partition, 300) && !inside(PartitionId(2), 7));

        let origin = ReplicaId {
            region: eu,
            incarnation: Incarnation(1),
        };
        let range = LogSeqKey::range(partition, origin, 5, 300);
        let inside = |incarnation, first_seq| {
            let origin = ReplicaId {
                region: eu,
                incarnation: Incarnation(incarnation),
            };
            let key = LogSeqKey {
                partition,
                origin,
                first_seq,
            }
            .encode();
            range.from <= key && key < range.to
        };
        assert!(inside(1, 5) && inside(1, 299));
        assert!(!inside(1, 4) && !inside(1, 300) && !inside(2, 7) && !inside(0, 7));
    }
}
