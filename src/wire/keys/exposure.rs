//! Keys and values that track replication to a second region (decision 0111). They belong to the
//! chunk index, are local to a node, and are ignored by earlier versions.

use std::collections::BTreeMap;

use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::object::ObjectBytes;
use crate::model::record::Version;
use crate::model::vector::VersionVector;
use crate::wire::codec::{self, DecodeError};
use crate::wire::keys::KeyReader;
use crate::wire::keys::row::KeyRange;

const UNCONFIRMED_TAG: u8 = 0x21;
const ACKNOWLEDGED_TAG: u8 = 0x22;
const VALUE_FORMAT: u8 = 1;
const MARKER: &str = "a replication marker";

/// Key of the [`Acknowledged`] changes.
pub const ACKNOWLEDGED: [u8; 1] = [ACKNOWLEDGED_TAG];

/// The local changes that at least one other region has acknowledged.
pub type Acknowledged = BTreeMap<PartitionId, VersionVector>;

#[must_use]
pub fn encode_acknowledged(acknowledged: &Acknowledged) -> Vec<u8> {
    codec::encode_versioned(VALUE_FORMAT, acknowledged)
}

/// Decodes the output of [`encode_acknowledged`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_acknowledged(bytes: &[u8]) -> Result<Acknowledged, DecodeError> {
    codec::decode_versioned("the acknowledged changes", VALUE_FORMAT, bytes)
}

/// Marks a version or upload part whose data is not yet known to be both on this node and in another
/// region. Markers are ordered by time.
#[derive(Debug)]
pub struct Unconfirmed {
    pub partition: PartitionId,
    pub written: Version,
    pub data: ObjectBytes,
}

impl Unconfirmed {
    #[must_use]
    pub fn key(partition: PartitionId, written: Version) -> Vec<u8> {
        let mut key = vec![UNCONFIRMED_TAG];
        key.extend_from_slice(&written.hlc.0.to_be_bytes());
        key.extend_from_slice(&partition.0.to_be_bytes());
        key.extend_from_slice(written.region.as_str().as_bytes());
        key
    }

    #[must_use]
    pub fn value(data: &ObjectBytes) -> Vec<u8> {
        codec::encode_versioned(VALUE_FORMAT, data)
    }

    /// Returns the range of the markers that follow `last`, or of all markers.
    #[must_use]
    pub fn range_after(last: Option<&Self>) -> KeyRange {
        let mut range = KeyRange::from_prefix(vec![UNCONFIRMED_TAG]);
        if let Some(last) = last {
            range.from = Self::key(last.partition, last.written);
            range.from.push(0);
        }
        range
    }

    /// Decodes the outputs of [`Self::key`] and [`Self::value`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new(MARKER, key);
        reader.tag(UNCONFIRMED_TAG)?;
        let hlc = Hlc(reader.u64()?);
        let partition = PartitionId(reader.u16()?);
        let region = reader
            .remaining_text()?
            .parse()
            .map_err(|_| reader.error("its region is not valid"))?;
        Ok(Self {
            partition,
            written: Version { hlc, region },
            data: codec::decode_versioned(MARKER, VALUE_FORMAT, value)?,
        })
    }
}
