//! Keys in the `meta` family: a tag byte followed by tag-specific fields. Tags are never
//! renumbered. 0x01 is the data directory identity, which `storage` reads before anything else.

use std::time::Duration;

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::model::ids::{Incarnation, PartitionId, RegionId};
use crate::model::objects::PackId;
use crate::model::security::AccessKeyId;
use crate::model::services::ErasureId;
use crate::model::time::{SteadyTimeCheckpoint, WallTime};

/// Key tag for partition states.
const PARTITION_TAG: u8 = 0x02;
/// Key tag for digest leaves. See [`crate::format::keys::digest`].
pub const DIGEST_TAG: u8 = 0x03;
/// Key tag for the link pause states set by operators.
const PAUSED_LINK_TAG: u8 = 0x04;
/// Key tag for the bootstrap state of a multi-node region.
const BOOTSTRAP_TAG: u8 = 0x05;
/// Key tag for namespace usage. See [`crate::format::keys::usage`].
pub(crate) const USAGE_TAG: u8 = 0x0a;
/// Key tag for the index of expiring values. See [`crate::format::keys::purge`].
pub const EXPIRATION_TAG: u8 = 0x11;
/// Key tag for the index of tombstones. See [`crate::format::keys::purge`].
pub const TOMBSTONE_TAG: u8 = 0x12;
/// Tag of the purge index entries for the drop markers of sets and maps.
pub(crate) const DROP_TAG: u8 = 0x13;
/// Tag of the purge index entries for counters that need folding.
pub(crate) const FOLD_TAG: u8 = 0x14;
/// Key tag for partition lineages.
const LINEAGE_TAG: u8 = 0x15;

const CLOSED_TIMESTAMP_FLOOR_TAG: u8 = 0x06;

/// Returns the key of the closed timestamp floor. Whenever this node later becomes a leader, it
/// assigns only timestamps above the floor.
#[must_use]
pub fn closed_timestamp_floor() -> [u8; 1] {
    [CLOSED_TIMESTAMP_FLOOR_TAG]
}

const SPLIT_LEVEL_TAG: u8 = 0x0b;

/// Returns the key of the split level of this node's Raft groups. The key is absent at level 0.
#[must_use]
pub fn split_level() -> [u8; 1] {
    [SPLIT_LEVEL_TAG]
}

const REGION_LIST_TAG: u8 = 0x0c;

/// Returns the key of the latest region list that this node has adopted.
#[must_use]
pub fn region_list() -> [u8; 1] {
    [REGION_LIST_TAG]
}

const DECLARED_LOSS_TAG: u8 = 0x16;

/// Returns the key of the latest incarnation that an operator has declared to have lost data.
#[must_use]
pub fn declared_loss() -> [u8; 1] {
    [DECLARED_LOSS_TAG]
}

/// Decodes the value of [`declared_loss`].
///
/// # Errors
/// [`DecodeError`] if the value is not a 32-bit big-endian integer.
pub fn decode_declared_loss(bytes: &[u8]) -> Result<Incarnation, DecodeError> {
    let error = |_| KeyReader::new("a declared loss", bytes).error("it does not have four bytes");
    Ok(Incarnation(u32::from_be_bytes(bytes.try_into().map_err(error)?)))
}

const ERASURE_TAG: u8 = 0x1e;

/// Returns the key of an empty marker that exists once this node has an [`erasure_marker`] for every
/// earlier erasure.
#[must_use]
pub fn erasure_tracking() -> [u8; 1] {
    [ERASURE_TAG]
}

/// Returns the key of an empty marker that exists if this node does not have to repeat an erasure.
#[must_use]
pub fn erasure_marker(id: ErasureId) -> Vec<u8> {
    [&[ERASURE_TAG], id.to_string().as_bytes()].concat()
}

const STEADY_TIME_TAG: u8 = 0x20;

/// Returns the key of this node's steady time. Written from feature level 3.
#[must_use]
pub fn steady_time() -> [u8; 1] {
    [STEADY_TIME_TAG]
}

/// Encodes the value of [`steady_time`].
#[must_use]
pub fn encode_steady_time(checkpoint: SteadyTimeCheckpoint) -> Vec<u8> {
    [checkpoint.time.as_micros(), checkpoint.waited.as_secs()]
        .map(u64::to_be_bytes)
        .concat()
}

/// Decodes the output of [`encode_steady_time`].
///
/// # Errors
/// [`DecodeError`] if the input is too short.
pub fn decode_steady_time(bytes: &[u8]) -> Result<SteadyTimeCheckpoint, DecodeError> {
    let mut reader = KeyReader::new("the steady time", bytes);
    let time = WallTime::from_micros(u64::from_be_bytes(reader.array()?));
    let waited = Duration::from_secs(u64::from_be_bytes(reader.array()?));
    Ok(SteadyTimeCheckpoint { time, waited })
}

const COLD_SCRUB_TAG: u8 = 0x28;

/// Returns the key of this node's progress in scrubbing the cold store. Written from feature level 3.
#[must_use]
pub fn cold_scrub() -> [u8; 1] {
    [COLD_SCRUB_TAG]
}

const SHARD_SCRUB_TAG: u8 = 0x2c;

/// Returns the key of this node's progress in scrubbing its shards, which has the same format as
/// [`cold_scrub`]. Written from feature level 3.
#[must_use]
pub fn shard_scrub() -> [u8; 1] {
    [SHARD_SCRUB_TAG]
}

/// Encodes the last pack that the scrubber has passed, and the time up to which its work is done.
#[must_use]
pub fn encode_cold_scrub(cursor: PackId, covered_at: WallTime) -> Vec<u8> {
    [cursor.0, covered_at.as_micros()].map(u64::to_be_bytes).concat()
}

/// Decodes the output of [`encode_cold_scrub`].
///
/// # Errors
/// [`DecodeError`] if the input is too short.
pub fn decode_cold_scrub(bytes: &[u8]) -> Result<(PackId, WallTime), DecodeError> {
    let mut reader = KeyReader::new("the progress of the cold scrubber", bytes);
    let cursor = PackId(u64::from_be_bytes(reader.array()?));
    Ok((cursor, WallTime::from_micros(u64::from_be_bytes(reader.array()?))))
}

const EXPELLED_TAG: u8 = 0x08;

/// Returns the key of an empty marker that exists if this node was removed from its region.
#[must_use]
pub fn expelled() -> [u8; 1] {
    [EXPELLED_TAG]
}

const FENCED_TAG: u8 = 0x10;

/// Returns the key of the nodes, in any region, that were declared lost.
#[must_use]
pub fn fenced() -> [u8; 1] {
    [FENCED_TAG]
}

/// Key tag for this node's most recently accepted version of each access key.
const ACCEPTED_KEY_TAG: u8 = 0x09;

/// Returns the storage key for this node's most recently accepted version of access key `id`. The
/// stored value is signed in the same way as the replicated access key record.
#[must_use]
pub fn accepted_key(id: AccessKeyId) -> Vec<u8> {
    let mut bytes = vec![ACCEPTED_KEY_TAG];
    bytes.extend_from_slice(id.to_string().as_bytes());
    bytes
}

/// Returns the range of all [`accepted_key`] keys.
#[must_use]
pub fn accepted_keys() -> crate::format::keys::row::KeyRange {
    crate::format::keys::row::KeyRange::from_prefix(vec![ACCEPTED_KEY_TAG])
}

/// Extracts the access key ID from an [`accepted_key`] key.
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_accepted_key(bytes: &[u8]) -> Result<AccessKeyId, DecodeError> {
    let mut reader = KeyReader::new("an accepted access key", bytes);
    reader.tag(ACCEPTED_KEY_TAG)?;
    let id = AccessKeyId::parse(reader.remaining_text()?);
    id.ok_or_else(|| reader.error("its access key ID is not valid"))
}

/// Key tag for the per-partition flags that record whether the initial resync is complete.
const SYNCED_TAG: u8 = 0x07;

/// Returns the key of the flag that records whether a partition has completed its initial resync.
/// That resync copies the data that other regions held when this data directory was created. A
/// partition without the flag counts as synced.
#[must_use]
pub fn synced(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [SYNCED_TAG, high, low]
}

/// Returns whether `key` was produced by [`synced`].
#[must_use]
pub fn is_synced_key(key: &[u8]) -> bool {
    key.first() == Some(&SYNCED_TAG)
}

/// Encodes the value stored under [`synced`].
#[must_use]
pub fn encode_synced(is_synced: bool) -> [u8; 1] {
    [u8::from(is_synced)]
}

/// Decodes the output of [`encode_synced`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_synced(bytes: &[u8]) -> Result<bool, DecodeError> {
    match bytes {
        [0] => Ok(false),
        [1] => Ok(true),
        _ => Err(DecodeError::new(
            "a partition's synced flag",
            "it is not a valid boolean",
        )),
    }
}

/// Returns the key of a partition's state.
#[must_use]
pub fn partition_state(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [PARTITION_TAG, high, low]
}

/// Returns the key of a partition's lineage. The key is absent while the lineage is empty.
#[must_use]
pub fn lineage(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [LINEAGE_TAG, high, low]
}

const RELEASES_TAG: u8 = 0x30;

/// Returns the key of the summary of a partition's releases. Written from feature level 3.
#[must_use]
pub fn releases(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [RELEASES_TAG, high, low]
}

const LOST_DEPENDENCIES_TAG: u8 = 0x31;

/// Returns the key of the dependencies of releases that no region has. Written from feature level 3.
#[must_use]
pub fn lost_dependencies() -> [u8; 1] {
    [LOST_DEPENDENCIES_TAG]
}

/// Returns the key of this node's region bootstrap state.
#[must_use]
pub fn bootstrap() -> [u8; 1] {
    [BOOTSTRAP_TAG]
}

/// Returns the key of the operator-set pause state for the links to `region`.
#[must_use]
pub fn paused_link(region: &RegionId) -> Vec<u8> {
    let mut bytes = vec![PAUSED_LINK_TAG];
    bytes.extend_from_slice(region.as_str().as_bytes());
    bytes
}

/// Returns the range of all [`paused_link`] keys.
#[must_use]
pub fn paused_links() -> crate::format::keys::row::KeyRange {
    crate::format::keys::row::KeyRange::from_prefix(vec![PAUSED_LINK_TAG])
}

/// Extracts the region from a [`paused_link`] key.
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_paused_link(bytes: &[u8]) -> Result<RegionId, DecodeError> {
    let mut reader = KeyReader::new("a paused link", bytes);
    reader.tag(PAUSED_LINK_TAG)?;
    reader
        .remaining_text()?
        .parse()
        .map_err(|_| reader.error("its region is not valid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys() {
        assert_eq!(partition_state(PartitionId(258)), [2, 1, 2]);
        assert_eq!(bootstrap(), [5]);
        let region = "eu".parse().unwrap();
        assert_eq!(paused_link(&region), b"\x04eu");
        assert_eq!(decode_paused_link(b"\x04eu"), Ok(region));
        assert!(decode_paused_link(b"\x05eu").is_err());
        assert!(decode_paused_link(b"\x04").is_err());
        assert!(decode_paused_link(b"\x04EU").is_err());
        assert_eq!(closed_timestamp_floor(), [6]);
        assert_eq!(cold_scrub(), [0x28]);
        let progress = encode_cold_scrub(PackId(1), WallTime::from_micros(2));
        assert_eq!(progress, [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(expelled(), [8]);
        assert_eq!(fenced(), [0x10]);
        assert_eq!(split_level(), [11]);
        let id = AccessKeyId::new(0x1f << 48);
        assert_eq!(accepted_key(id), b"\x090000000000000000001f");
        assert_eq!(decode_accepted_key(&accepted_key(id)), Ok(id));
        assert!(decode_accepted_key(b"\x09").is_err() && decode_accepted_key(b"\x04eu").is_err());
        assert_eq!(synced(PartitionId(258)), [7, 1, 2]);
        assert!(is_synced_key(&synced(PartitionId(1))) && !is_synced_key(&bootstrap()));
        for is_synced in [false, true] {
            assert_eq!(decode_synced(&encode_synced(is_synced)), Ok(is_synced));
        }
        assert!(decode_synced(&[2]).is_err() && decode_synced(&[]).is_err());
        let range = paused_links();
        assert!(range.from.as_slice() < b"\x04eu".as_slice() && b"\x04zz".as_slice() < range.to.as_slice());
        assert!(range.from.as_slice() > partition_state(PartitionId(u16::MAX)).as_slice());
    }
}
