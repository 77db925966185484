//! Storage format of agreement state: one system record per subject and region (decision 0065).

use bytes::Bytes;

use crate::model::ids::{Key, Namespace, RegionId};
use crate::model::paxos::Acceptor;
use crate::model::record::{RecordId, RecordType};
use crate::wire::codec::{self, DecodeError};

const FORMAT: u8 = 1;
/// The leading colon keeps a key from being read as a setting of a namespace.
const PREFIX: &str = ":agreement:";

/// Returns the ID of the record that stores a region's state for a subject. Only that region
/// writes the record.
///
/// # Panics
/// Panics if the subject does not fit in a key. See
/// [`AGREEMENT_SUBJECT_BYTES_MAX`](crate::model::limits::AGREEMENT_SUBJECT_BYTES_MAX).
#[must_use]
pub fn record_of(subject: &str, region: RegionId) -> RecordId {
    let key = Key::new(&format!("{PREFIX}{region}:{subject}")).expect("a subject is shorter than a key");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Returns whether a record stores a region's agreement state.
#[must_use]
pub fn is_vote(namespace: &Namespace, key: &Key) -> bool {
    *namespace == Namespace::system() && key.as_str().starts_with(PREFIX)
}

#[must_use]
pub fn encode(acceptor: &Acceptor) -> Bytes {
    codec::encode_versioned(FORMAT, acceptor).into()
}

/// Decodes the output of [`encode`].
pub fn decode(bytes: &[u8]) -> Result<Acceptor, DecodeError> {
    codec::decode_versioned("a region's agreement state", FORMAT, bytes)
}
