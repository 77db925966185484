//! Keys in `meta`: a tag byte, then what it is about. Tags are never renumbered; 0x01 is the folder's identity, which
//! `storage` reads before anything else.

use crate::model::access::AccessKeyId;
use crate::model::ids::{PartitionId, RegionId};
use crate::wire::codec::DecodeError;
use crate::wire::keys::KeyReader;

/// Partition states.
const PARTITION_TAG: u8 = 0x02;
/// Digest leaves: see [`crate::wire::keys::digest`].
pub(crate) const DIGEST_TAG: u8 = 0x03;
/// What operators have decided about links.
const PAUSED_LINK_TAG: u8 = 0x04;
/// The bootstrap of a region of several nodes.
const BOOTSTRAP_TAG: u8 = 0x05;
/// How much namespaces take: see [`crate::wire::keys::usage`].
pub(crate) const USAGE_TAG: u8 = 0x0a;

/// The stamps that this node's groups have promised.
const CLOSED_TIMESTAMP_FLOOR_TAG: u8 = 0x06;

/// The key of the stamp up to which this node gives none in leaderships that begin later.
#[must_use]
pub fn closed_timestamp_floor() -> [u8; 1] {
    [CLOSED_TIMESTAMP_FLOOR_TAG]
}

/// The region has removed this node.
const EXPELLED_TAG: u8 = 0x08;

/// The key that is there, without a value, when the region has removed this node.
#[must_use]
pub fn expelled() -> [u8; 1] {
    [EXPELLED_TAG]
}

/// What keys of clients are, as this node has accepted it.
const ACCEPTED_KEY_TAG: u8 = 0x09;

/// The key of what a key of a client is, as this node has accepted it last. The value is signed like the key's record.
#[must_use]
pub fn accepted_key(id: AccessKeyId) -> Vec<u8> {
    let mut bytes = vec![ACCEPTED_KEY_TAG];
    bytes.extend_from_slice(id.to_string().as_bytes());
    bytes
}

/// All keys of [`accepted_key`].
#[must_use]
pub fn accepted_keys() -> crate::wire::keys::row::KeyRange {
    crate::wire::keys::row::KeyRange::of_prefix(vec![ACCEPTED_KEY_TAG])
}

/// The client's key of an [`accepted_key`] key.
///
/// # Errors
/// [`DecodeError`] when it is not one.
pub fn decode_accepted_key(bytes: &[u8]) -> Result<AccessKeyId, DecodeError> {
    let mut reader = KeyReader::new("an accepted access key", bytes);
    if reader.u8()? != ACCEPTED_KEY_TAG {
        return Err(reader.error("unexpected tag"));
    }
    let rest = reader.rest.len();
    let id = AccessKeyId::parse(reader.text(rest)?);
    id.ok_or_else(|| reader.error("its access key ID is not valid"))
}

/// Whether partitions have what other regions had when the data folder was made.
const FILLED_TAG: u8 = 0x07;

/// The key of whether a partition has what the other regions had when its data folder was made. Without it, it has.
#[must_use]
pub fn filled(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [FILLED_TAG, high, low]
}

/// Whether a key is a [`filled`] one.
#[must_use]
pub fn is_filled_key(key: &[u8]) -> bool {
    key.first() == Some(&FILLED_TAG)
}

/// The value of [`filled`].
#[must_use]
pub fn encode_filled(is_filled: bool) -> [u8; 1] {
    [u8::from(is_filled)]
}

/// Reads what [`encode_filled`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_filled(bytes: &[u8]) -> Result<bool, DecodeError> {
    match bytes {
        [0] => Ok(false),
        [1] => Ok(true),
        _ => Err(DecodeError::new(
            "a partition's synced flag",
            "it is not a valid boolean",
        )),
    }
}

/// The key of a partition's state.
#[must_use]
pub fn partition_state(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [PARTITION_TAG, high, low]
}

/// The key of what this node knows of the bootstrap of its region.
#[must_use]
pub fn bootstrap() -> [u8; 1] {
    [BOOTSTRAP_TAG]
}

/// The key of what an operator has decided about the links to a region.
#[must_use]
pub fn paused_link(region: &RegionId) -> Vec<u8> {
    let mut bytes = vec![PAUSED_LINK_TAG];
    bytes.extend_from_slice(region.as_str().as_bytes());
    bytes
}

/// All keys of [`paused_link`].
#[must_use]
pub fn paused_links() -> crate::wire::keys::row::KeyRange {
    crate::wire::keys::row::KeyRange::of_prefix(vec![PAUSED_LINK_TAG])
}

/// The region of a [`paused_link`] key.
///
/// # Errors
/// [`DecodeError`] when it is not one.
pub fn decode_paused_link(bytes: &[u8]) -> Result<RegionId, DecodeError> {
    let mut reader = KeyReader::new("a paused link", bytes);
    if reader.u8()? != PAUSED_LINK_TAG {
        return Err(reader.error("unexpected tag"));
    }
    let rest = reader.rest.len();
    reader
        .text(rest)?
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
        assert_eq!(expelled(), [8]);
        let id = AccessKeyId::new(0x1f << 48);
        assert_eq!(accepted_key(id), b"\x090000000000000000001f");
        assert_eq!(decode_accepted_key(&accepted_key(id)), Ok(id));
        assert!(decode_accepted_key(b"\x09").is_err() && decode_accepted_key(b"\x04eu").is_err());
        assert_eq!(filled(PartitionId(258)), [7, 1, 2]);
        assert!(is_filled_key(&filled(PartitionId(1))) && !is_filled_key(&bootstrap()));
        for is_filled in [false, true] {
            assert_eq!(decode_filled(&encode_filled(is_filled)), Ok(is_filled));
        }
        assert!(decode_filled(&[2]).is_err() && decode_filled(&[]).is_err());
        let range = paused_links();
        assert!(range.from.as_slice() < b"\x04eu".as_slice() && b"\x04zz".as_slice() < range.to.as_slice());
        assert!(range.from.as_slice() > partition_state(PartitionId(u16::MAX)).as_slice());
    }
}
