//! Maps records to partitions. The mapping must never change, and golden tests pin it.

use std::cell::RefCell;

use crate::model::ids::{Key, Namespace, PartitionCount, PartitionId};

/// BLAKE3 domain separation context for partition hashes.
const CONTEXT: &str = "atoll 2026 partition placement v1";

thread_local! {
    /// Per-thread hasher. It is reused because creating a hasher costs more than hashing a key.
    static HASHER: RefCell<blake3::Hasher> = RefCell::new(blake3::Hasher::new_derive_key(CONTEXT));
}

/// Returns the part of a key that determines its partition. As in Redis Cluster, this is the hash
/// tag: the text between the first `{` and the next `}`. If the tag is missing or empty, the whole
/// key is used.
#[must_use]
pub fn hashed_part(key: &str) -> &str {
    split_at_hash_tag(key).map_or(key, |(tag, _)| tag)
}

/// Returns the text after a key's hash tag, which does not affect the partition. Returns `None` if
/// the key has no tag.
#[must_use]
pub fn after_hash_tag(key: &str) -> Option<&str> {
    split_at_hash_tag(key).map(|(_, suffix)| suffix)
}

fn split_at_hash_tag(key: &str) -> Option<(&str, &str)> {
    let (_, rest) = key.split_once('{')?;
    // An empty tag would put all such keys into one partition by accident.
    rest.split_once('}').filter(|(tag, _)| !tag.is_empty())
}

/// Returns whether two keys are partitioned by the same text, such as a shared hash tag. Such keys
/// share a partition for any partition count, so one batch may write both.
#[must_use]
pub fn are_colocated(one: &Key, other: &Key) -> bool {
    hashed_part(one.as_str()) == hashed_part(other.as_str())
}

/// The partition that holds all system records, regardless of key. Every node in a region has a
/// replica of it, because all nodes need the namespace configurations.
pub const SYSTEM_PARTITION: PartitionId = PartitionId(0);

/// Returns the partition of a record. The record type is not hashed, so records of all types with
/// the same key are colocated. Neither is the generation, so routing does not depend on drops.
#[must_use]
pub fn partition_of(namespace: &Namespace, key: &Key, count: PartitionCount) -> PartitionId {
    if namespace.is_system() {
        return SYSTEM_PARTITION;
    }
    let hash = HASHER.with_borrow_mut(|hasher| {
        hasher.reset();
        let name = namespace.plain_name().as_bytes();
        hasher.update(&[u8::try_from(name.len()).expect("namespaces have at most 88 bytes")]);
        hasher.update(name);
        hasher.update(hashed_part(key.as_str()).as_bytes());
        hasher.finalize()
    });
    let [low, high, ..] = *hash.as_bytes();
    // The count is a power of two and at most 2^10, so masking two bytes gives a uniform
    // distribution.
    PartitionId(u16::from_le_bytes([low, high]) & (count.get() - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition_number(namespace: &str, key: &str) -> u16 {
        let count = PartitionCount::new(64).unwrap();
        partition_of(&namespace.parse().unwrap(), &Key::new(key).unwrap(), count).0
    }

    #[test]
    fn tags_follow_the_redis_cluster_rule() {
        for (key, part) in [
            ("plain", "plain"),
            ("{user1}:cart", "user1"),
            ("a{user1}b{other}", "user1"),
            ("{}empty", "{}empty"),
            ("{open", "{open"),
            ("}{", "}{"),
            ("a{{b}}", "{b"),
        ] {
            assert_eq!(hashed_part(key), part, "{key}");
        }
        assert_eq!(
            partition_number("shop", "{user1}:cart"),
            partition_number("shop", "{user1}:orders")
        );
    }

    #[test]
    fn golden_partitions_never_change() {
        let partitions = [
            partition_number("shop", "a"),
            partition_number("shop", "b"),
            partition_number("shop", "{user1}:cart"),
            partition_number("other", "a"),
        ];
        assert_eq!(partitions, GOLDEN);
    }

    const GOLDEN: [u16; 4] = [33, 4, 0, 28];

    #[test]
    fn system_records_are_in_region_group() {
        let count = PartitionCount::new(64).unwrap();
        for name in ["a", "shop", "{user1}:cart"] {
            let partition = partition_of(&Namespace::system(), &Key::new(name).unwrap(), count);
            assert_eq!(partition, crate::model::consensus::REGION_GROUP.first);
        }
    }

    #[test]
    fn keys_spread_evenly() {
        let mut counts = [0_u32; 64];
        for n in 0..64_000 {
            counts[usize::from(partition_number("shop", &format!("key-{n}")))] += 1;
        }
        assert!(
            counts.iter().all(|count| (800..1200).contains(count)),
            "{counts:?}"
        );
    }
}
