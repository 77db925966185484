//! Storage format of agreement state: one system record per subject and region (decision 0065).

use bytes::Bytes;

use crate::format::codec::{self, DecodeError};
use crate::model::cluster::Acceptor;
use crate::model::ids::{Key, Namespace, RegionId};
use crate::model::records::{RecordId, RecordType};

const FORMAT: u8 = 1;
/// The leading colon keeps a key from being read as a setting of a namespace.
const PREFIX: &str = ":agreement:";
const HOME_PREFIX: &str = "home:";
/// The subject of changes to the region list.
pub const REGIONS: &str = "regions";
/// The subject of changes to the region list that a minority of the regions decides.
pub const REGIONS_FORCED: &str = "regions-forced";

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

/// Returns whether `record` is a vote on the region list.
#[must_use]
pub fn is_region_list_vote(record: &RecordId) -> bool {
    let vote = record
        .key
        .as_str()
        .strip_prefix(PREFIX)
        .and_then(|key| key.split_once(':'));
    matches!(vote, Some((_, REGIONS | REGIONS_FORCED)))
}

/// Returns the subject of the election of a namespace's first home region. `stored` includes the
/// generation. Repeated elections append a colon and a suffix.
#[must_use]
pub fn home_subject(stored: &Namespace) -> String {
    format!("{HOME_PREFIX}{stored}")
}

/// Returns the stored name of the namespace if `record` is a vote on a [`home_subject`].
#[must_use]
pub fn namespace_of(record: &RecordId) -> Option<Namespace> {
    let key = is_vote(&record.namespace, &record.key).then(|| record.key.as_str())?;
    let (_region, subject) = key.strip_prefix(PREFIX)?.split_once(':')?;
    Namespace::from_stored(subject.strip_prefix(HOME_PREFIX)?.split(':').next()?).ok()
}

#[must_use]
pub fn encode(acceptor: &Acceptor) -> Bytes {
    codec::encode_versioned(FORMAT, acceptor).into()
}

/// Decodes the output of [`encode`].
pub fn decode(bytes: &[u8]) -> Result<Acceptor, DecodeError> {
    codec::decode_versioned("a region's agreement state", FORMAT, bytes)
}
