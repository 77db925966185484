//! Keys of digest leaves in `meta`: (tag, partition, leaf).

use crate::format::codec::DecodeError;
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, meta};
use crate::model::ids::PartitionId;
use crate::model::partitions::digest::LEAF_COUNT;
use crate::model::partitions::{DigestSum, LeafId};

/// The key of a digest leaf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestKey {
    pub partition: PartitionId,
    pub leaf: LeafId,
}

impl DigestKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(5);
        bytes.push(meta::DIGEST_TAG);
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.extend_from_slice(&self.leaf.0.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a digest key", bytes);
        reader.tag(meta::DIGEST_TAG)?;
        let key = Self {
            partition: PartitionId(reader.u16()?),
            leaf: LeafId(reader.u16()?),
        };
        if usize::from(key.leaf.0) >= LEAF_COUNT {
            return Err(reader.error("its leaf ID is out of range"));
        }
        reader.end()?;
        Ok(key)
    }

    /// Returns the range of a partition's leaf keys.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        let mut prefix = vec![meta::DIGEST_TAG];
        prefix.extend_from_slice(&partition.0.to_be_bytes());
        KeyRange::from_prefix(prefix)
    }
}

/// Encodes the sum stored under a [`DigestKey`].
#[must_use]
pub fn encode_sum(sum: DigestSum) -> [u8; 16] {
    sum.0.to_be_bytes()
}

/// Decodes the output of [`encode_sum`].
///
/// # Errors
/// [`DecodeError`] if the input is not 16 bytes long.
pub fn decode_sum(bytes: &[u8]) -> Result<DigestSum, DecodeError> {
    let bytes = bytes
        .try_into()
        .map_err(|_| DecodeError::new("a digest leaf", "it is not 16 bytes long"))?;
    Ok(DigestSum(u128::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_leaf_keys_are_rejected() {
        let key = |leaf| DigestKey {
            partition: PartitionId(1),
            leaf: LeafId(leaf),
        };
        assert!(DigestKey::decode(&key(1023).encode()).is_ok());
        assert!(DigestKey::decode(&key(1024).encode()).is_err());
        assert!(DigestKey::decode(&[meta::DIGEST_TAG, 0, 1, 0]).is_err());
        assert!(DigestKey::decode(&[meta::DIGEST_TAG, 0, 1, 0, 0, 0]).is_err());
        assert!(DigestKey::decode(&[meta::DIGEST_TAG + 1, 0, 1, 0, 0]).is_err());
    }

    #[test]
    fn partition_range_contains_only_its_leaves() {
        let range = DigestKey::partition_range(PartitionId(255));
        let inside = |partition, leaf| {
            let key = DigestKey {
                partition: PartitionId(partition),
                leaf: LeafId(leaf),
            }
            .encode();
            range.from <= key && key < range.to
        };
        assert!(inside(255, 0) && inside(255, 1023));
        assert!(!inside(254, 1023) && !inside(256, 0));
    }
}
