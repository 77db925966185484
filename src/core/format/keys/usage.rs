//! Namespace usage keys in the `meta` family: (tag, partition, namespace).

use crate::format::codec::DecodeError;
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, meta, push_namespace};
use crate::model::ids::{Namespace, PartitionId};

/// The key of a namespace's usage in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageKey {
    pub partition: PartitionId,
    pub namespace: Namespace,
}

fn key_prefix(partition: PartitionId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32);
    bytes.push(meta::USAGE_TAG);
    bytes.extend_from_slice(&partition.0.to_be_bytes());
    bytes
}

impl UsageKey {
    #[must_use]
    pub fn encode(partition: PartitionId, namespace: &Namespace) -> Vec<u8> {
        let mut bytes = key_prefix(partition);
        push_namespace(&mut bytes, namespace);
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a namespace usage key", bytes);
        reader.tag(meta::USAGE_TAG)?;
        let partition = PartitionId(reader.u16()?);
        let namespace = reader.namespace()?;
        reader.end()?;
        Ok(Self { partition, namespace })
    }

    /// Returns the range of a partition's usage keys.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(key_prefix(partition))
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::format::values::{decode_usage, encode_usage};
    use crate::model::namespaces::usage::Usage;

    #[test]
    fn usage_value_matches_golden_bytes() {
        let usage = Usage {
            records: 300,
            bytes: 70_000,
            footprint: 70_000,
        };
        assert_eq!(
            HEXLOWER.encode(&encode_usage(&usage)),
            "01fb2c01fc70110100fc70110100"
        );
        assert_eq!(decode_usage(&encode_usage(&usage)), Ok(usage));
    }

    #[test]
    fn keys_are_stable_and_contiguous_per_partition() {
        let key = |partition, namespace: &str| {
            UsageKey::encode(PartitionId(partition), &namespace.parse().unwrap())
        };
        assert_eq!(key(258, "shop"), b"\x0a\x01\x02\x04shop");
        assert_eq!(
            UsageKey::decode(b"\x0a\x01\x02\x04shop").map(|key| key.namespace.to_string()),
            Ok("shop".to_owned())
        );
        assert!(UsageKey::decode(b"\x0a\x01\x02\x04shops").is_err());
        let range = UsageKey::partition_range(PartitionId(255));
        let inside = |partition| {
            let key = key(partition, "shop");
            range.from <= key && key < range.to
        };
        assert!(inside(255) && !inside(254) && !inside(256));
    }
}
