//! Keys and values of the lifecycle indexes, which are stored in the `search` family. Written from
//! feature level 3.
//!
//! Every key starts with `04` and the partition, and continues as follows:
//!
//! | entry | key | value |
//! |---|---|---|
//! | state | `00`, bucket | fingerprint of the rules, and progress |
//! | changed object | `01`, bucket, `01`, object key | empty |
//! | scheduled object | `01`, bucket, `02`, due time, object key | empty |
//! | due time | `01`, bucket, `03`, object key | due time |

use crate::format::codec::DecodeError;
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, end_of_prefix, push_namespace};
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::time::WallTime;

const SUBJECT: &str = "a lifecycle index entry";
const LIFECYCLE_TAG: u8 = 4;

// Tags that follow the partition.
const STATE_TAG: u8 = 0;
const OBJECTS_TAG: u8 = 1;

// Tags that follow the bucket.
const CHANGED_TAG: u8 = 1;
const SCHEDULED_TAG: u8 = 2;
const DUE_TIME_TAG: u8 = 3;

/// Returns the range of all lifecycle indexes of a partition.
#[must_use]
pub fn partition_range(partition: PartitionId) -> KeyRange {
    let [high, low] = partition.0.to_be_bytes();
    KeyRange::from_prefix(vec![LIFECYCLE_TAG, high, low])
}

fn section(partition: PartitionId, tag: u8) -> Vec<u8> {
    let [high, low] = partition.0.to_be_bytes();
    vec![LIFECYCLE_TAG, high, low, tag]
}

/// Returns the range of a partition's state entries.
#[must_use]
pub fn state_range(partition: PartitionId) -> KeyRange {
    KeyRange::from_prefix(section(partition, STATE_TAG))
}

/// Extracts the bucket from the key of a state entry.
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_bucket(key: &[u8]) -> Result<Namespace, DecodeError> {
    read_bucket(&mut KeyReader::new(SUBJECT, key), STATE_TAG)
}

fn read_bucket(reader: &mut KeyReader<'_>, tag: u8) -> Result<Namespace, DecodeError> {
    reader.tag(LIFECYCLE_TAG)?;
    reader.u16()?;
    reader.tag(tag)?;
    reader.namespace()
}

/// Extracts the object key from the key of a changed or scheduled object.
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_object(key: &[u8]) -> Result<Key, DecodeError> {
    let mut reader = KeyReader::new(SUBJECT, key);
    read_bucket(&mut reader, OBJECTS_TAG)?;
    if reader.u8()? == SCHEDULED_TAG {
        reader.u64()?;
    }
    Key::new(reader.remaining_text()?).map_err(|error| reader.error(&error.to_string()))
}

#[must_use]
pub fn encode_due_time(due: WallTime) -> [u8; 8] {
    due.as_micros().to_be_bytes()
}

/// Decodes the output of [`encode_due_time`].
///
/// # Errors
/// [`DecodeError`] if the input is too short.
pub fn decode_due_time(bytes: &[u8]) -> Result<WallTime, DecodeError> {
    KeyReader::new(SUBJECT, bytes).u64().map(WallTime::from_micros)
}

/// Builds the keys of one bucket's index in one partition.
#[derive(Debug, Clone, Copy)]
pub struct LifecycleKeys<'a> {
    pub partition: PartitionId,
    pub bucket: &'a Namespace,
}

impl LifecycleKeys<'_> {
    fn encode(self, tag: u8, fields: &[&[u8]]) -> Vec<u8> {
        let mut bytes = section(self.partition, tag);
        push_namespace(&mut bytes, self.bucket);
        bytes.extend(fields.concat());
        bytes
    }

    #[must_use]
    pub fn state(self) -> Vec<u8> {
        self.encode(STATE_TAG, &[])
    }

    /// Returns the range of all entries except the state.
    #[must_use]
    pub fn objects_range(self) -> KeyRange {
        KeyRange::from_prefix(self.encode(OBJECTS_TAG, &[]))
    }

    #[must_use]
    pub fn changed(self, key: &Key) -> Vec<u8> {
        self.encode(OBJECTS_TAG, &[&[CHANGED_TAG], key.as_str().as_bytes()])
    }

    #[must_use]
    pub fn changed_range(self) -> KeyRange {
        KeyRange::from_prefix(self.encode(OBJECTS_TAG, &[&[CHANGED_TAG]]))
    }

    #[must_use]
    pub fn scheduled(self, due: WallTime, key: &Key) -> Vec<u8> {
        let due = encode_due_time(due);
        self.encode(OBJECTS_TAG, &[&[SCHEDULED_TAG], &due, key.as_str().as_bytes()])
    }

    /// Returns the range of the objects that are scheduled at or before `now`.
    #[must_use]
    pub fn due_range(self, now: WallTime) -> KeyRange {
        let last = self.encode(OBJECTS_TAG, &[&[SCHEDULED_TAG], &encode_due_time(now)]);
        KeyRange {
            from: self.encode(OBJECTS_TAG, &[&[SCHEDULED_TAG]]),
            to: end_of_prefix(&last),
        }
    }

    #[must_use]
    pub fn due_time(self, key: &Key) -> Vec<u8> {
        self.encode(OBJECTS_TAG, &[&[DUE_TIME_TAG], key.as_str().as_bytes()])
    }
}

/// The value of a state entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LifecycleState {
    /// Identifies the rules from which the due times are computed.
    pub fingerprint: [u8; 32],
    /// Whether the objects that existed before the index have all been scheduled.
    pub is_built: bool,
    /// The storage key at which the pass over the rows or the changed objects continues. Empty
    /// between passes.
    pub from: Vec<u8>,
}

impl LifecycleState {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.fingerprint.to_vec();
        bytes.push(u8::from(self.is_built));
        bytes.extend_from_slice(&self.from);
        bytes
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is too short.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new(SUBJECT, bytes);
        Ok(Self {
            fingerprint: reader.array()?,
            is_built: reader.u8()? == 1,
            from: reader.rest.to_vec(),
        })
    }
}
