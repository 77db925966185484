//! Keys and values that track replication to a second region (decision 0111). They belong to the
//! chunk index, are local to a node, and are ignored by earlier versions.

use crate::format::codec::{self, DecodeError};
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::causality::Dot;
use crate::model::cluster::Witnesses;
use crate::model::ids::PartitionId;
use crate::model::objects::object::ObjectBytes;
use crate::model::time::Hlc;

const UNCONFIRMED_TAG: u8 = 0x21;
const WITNESSES_TAG: u8 = 0x22;
const VALUE_FORMAT: u8 = 1;
const MARKER: &str = "a replication marker";

#[must_use]
pub fn witnesses_key(partition: PartitionId) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [WITNESSES_TAG, high, low]
}

#[must_use]
pub fn encode_witnesses(witnesses: &Witnesses) -> Vec<u8> {
    codec::encode_versioned(VALUE_FORMAT, witnesses)
}

/// Decodes the output of [`encode_witnesses`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_witnesses(bytes: &[u8]) -> Result<Witnesses, DecodeError> {
    codec::decode_versioned("the witnesses of a partition", VALUE_FORMAT, bytes)
}

/// Marks a version or upload part whose data is not yet known to be both on this node and in another
/// region. Markers are ordered by time.
#[derive(Debug)]
pub struct Unconfirmed {
    pub partition: PartitionId,
    pub hlc: Hlc,
    /// The change that wrote the version. Restored versions can share a timestamp.
    pub dot: Dot,
    pub data: ObjectBytes,
}

impl Unconfirmed {
    #[must_use]
    pub fn key_of(partition: PartitionId, hlc: Hlc, dot: Dot) -> Vec<u8> {
        let mut key = vec![UNCONFIRMED_TAG];
        key.extend_from_slice(&hlc.0.to_be_bytes());
        key.extend_from_slice(&partition.0.to_be_bytes());
        key.extend_from_slice(&dot.seq.to_be_bytes());
        key.extend_from_slice(dot.replica.region.as_str().as_bytes());
        key
    }

    #[must_use]
    pub fn key(&self) -> Vec<u8> {
        Self::key_of(self.partition, self.hlc, self.dot)
    }

    #[must_use]
    pub fn value_of(dot: Dot, data: &ObjectBytes) -> Vec<u8> {
        codec::encode_versioned(VALUE_FORMAT, &(dot, data))
    }

    /// Returns the range of the markers that follow `last`, or of all markers.
    #[must_use]
    pub fn range_after(last: Option<&Self>) -> KeyRange {
        let mut range = KeyRange::from_prefix(vec![UNCONFIRMED_TAG]);
        if let Some(last) = last {
            range.from = last.key();
            range.from.push(0);
        }
        range
    }

    /// Decodes the outputs of [`Self::key_of`] and [`Self::value_of`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new(MARKER, key);
        reader.tag(UNCONFIRMED_TAG)?;
        let hlc = Hlc(reader.u64()?);
        let partition = PartitionId(reader.u16()?);
        let (dot, data): (Dot, ObjectBytes) = codec::decode_versioned(MARKER, VALUE_FORMAT, value)?;
        Ok(Self {
            partition,
            hlc,
            dot,
            data,
        })
    }
}
