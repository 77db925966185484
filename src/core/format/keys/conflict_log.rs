//! Conflict log keys: (resolution time, partition, number). Time order allows purging the oldest
//! entries first and resuming a listing.

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::ids::PartitionId;
use crate::model::time::WallTime;

/// Size of a key: the time, the partition and the number.
const KEY_BYTES: usize = size_of::<u64>() + size_of::<u16>() + size_of::<u64>();

/// The key of a conflict log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConflictLogKey {
    /// When this region resolved the conflict.
    pub lost_at: WallTime,
    /// The partition in which the conflict occurred.
    pub partition: PartitionId,
    /// Sequence number among the partition's conflict log entries.
    pub number: u64,
}

impl ConflictLogKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(KEY_BYTES);
        bytes.extend_from_slice(&self.lost_at.as_micros().to_be_bytes());
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes
    }

    /// Returns the range of all entries across all partitions.
    #[must_use]
    pub fn full_range() -> KeyRange {
        // No key has more than 18 bytes.
        KeyRange {
            from: Vec::new(),
            to: vec![u8::MAX; KEY_BYTES + 1],
        }
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a conflict log key", bytes);
        let key = Self {
            lost_at: WallTime::from_micros(reader.u64()?),
            partition: PartitionId(reader.u16()?),
            number: reader.u64()?,
        };
        reader.end()?;
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_order_by_time() {
        let key = |micros| ConflictLogKey {
            lost_at: WallTime::from_micros(micros),
            partition: PartitionId(9),
            number: 1,
        };
        assert_eq!(
            key(258).encode(),
            [0, 0, 0, 0, 0, 0, 1, 2, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1]
        );
        assert_eq!(ConflictLogKey::decode(&key(258).encode()), Ok(key(258)));
        assert!(key(255).encode() < key(256).encode());
        let last = ConflictLogKey {
            lost_at: WallTime::from_micros(u64::MAX),
            partition: PartitionId(u16::MAX),
            number: u64::MAX,
        };
        let all = ConflictLogKey::full_range();
        assert!(all.from <= key(0).encode() && last.encode() < all.to);
        assert!(ConflictLogKey::decode(&[0; 17]).is_err());
        assert!(ConflictLogKey::decode(&[0; 19]).is_err());
    }
}
