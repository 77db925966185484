//! Keys and values of the `search` family.
//!
//! | entry | key | value |
//! |---|---|---|
//! | state | `01`, partition, bucket | building, ready or removing |
//! | document | `02`, partition, bucket, object key | the object's terms |
//! | posting | `03`, bucket, term, object key | empty |
//!
//! A term is an attribute and a value, each escaped and followed by a zero byte. Postings omit the
//! partition, so a condition is a single range. Tag `04` belongs to [`super::lifecycle`].

use std::collections::BTreeSet;

use crate::format::codec::{self, DecodeError};
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, end_of_prefix, push_namespace};
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::limits;
use crate::model::objects::{Attribute, Comparison, FoundObject, IndexState, SearchCondition};
use crate::model::records::{RecordId, RecordType};
use crate::model::time::WallTime;

const SUBJECT: &str = "a search index entry";
const STATE_TAG: u8 = 1;
const DOCUMENT_TAG: u8 = 2;
pub(super) const POSTING_TAG: u8 = 3;
const DOCUMENT_FORMAT: u8 = 1;

// The stored states of an index.
const STATE_BUILDING: u8 = 1;
const STATE_READY: u8 = 2;
const STATE_REMOVING: u8 = 3;

/// The only term of an object whose postings would exceed their size limit. Such an object is a
/// candidate in every search.
pub const OVERSIZED_TERM: &[u8] = &[0, 0];

/// The encoded terms of one object.
pub type Terms = BTreeSet<Vec<u8>>;

fn partition_prefix(tag: u8, partition: PartitionId, bucket: Option<&Namespace>) -> Vec<u8> {
    let [high, low] = partition.0.to_be_bytes();
    let mut bytes = vec![tag, high, low];
    if let Some(bucket) = bucket {
        push_namespace(&mut bytes, bucket);
    }
    bytes
}

#[must_use]
pub fn state_key(partition: PartitionId, bucket: &Namespace) -> Vec<u8> {
    partition_prefix(STATE_TAG, partition, Some(bucket))
}

#[must_use]
pub fn state_range(partition: PartitionId) -> KeyRange {
    KeyRange::from_prefix(partition_prefix(STATE_TAG, partition, None))
}

#[must_use]
pub fn encode_state(state: &IndexState) -> [u8; 1] {
    match state {
        IndexState::Building { .. } => [STATE_BUILDING],
        IndexState::Ready { .. } => [STATE_READY],
        IndexState::Removing { .. } => [STATE_REMOVING],
    }
}

/// Decodes a state entry. An unfinished build or removal starts over.
///
/// # Errors
/// [`DecodeError`] if the entry is malformed.
pub fn decode_state(key: &[u8], value: &[u8]) -> Result<(Namespace, IndexState), DecodeError> {
    let mut reader = KeyReader::new(SUBJECT, key);
    reader.tag(STATE_TAG)?;
    reader.u16()?;
    let state = match value {
        [STATE_BUILDING] => IndexState::Building { from: Vec::new() },
        [STATE_READY] => IndexState::Ready {
            since: WallTime::default(),
        },
        [STATE_REMOVING] => IndexState::Removing { from: Vec::new() },
        _ => return Err(reader.error("its state is unknown")),
    };
    Ok((reader.namespace()?, state))
}

#[must_use]
pub fn document_key(partition: PartitionId, object: &RecordId) -> Vec<u8> {
    let mut bytes = partition_prefix(DOCUMENT_TAG, partition, Some(&object.namespace));
    bytes.extend_from_slice(object.key.as_str().as_bytes());
    bytes
}

/// Returns the range of a partition's documents for one bucket, or for all buckets.
#[must_use]
pub fn document_range(partition: PartitionId, bucket: Option<&Namespace>) -> KeyRange {
    KeyRange::from_prefix(partition_prefix(DOCUMENT_TAG, partition, bucket))
}

/// Extracts the object from the output of [`document_key`].
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_document_key(key: &[u8]) -> Result<RecordId, DecodeError> {
    let mut reader = KeyReader::new(SUBJECT, key);
    reader.tag(DOCUMENT_TAG)?;
    reader.u16()?;
    let bucket = reader.namespace()?;
    Ok(RecordId::new(
        bucket,
        RecordType::Object,
        object_key(reader.rest)?,
    ))
}

fn object_key(bytes: &[u8]) -> Result<Key, DecodeError> {
    let mut reader = KeyReader::new(SUBJECT, bytes);
    Key::new(reader.remaining_text()?).map_err(|error| reader.error(&error.to_string()))
}

#[must_use]
pub fn encode_document(terms: &Terms) -> Vec<u8> {
    codec::encode_versioned(DOCUMENT_FORMAT, terms)
}

/// Decodes the output of [`encode_document`].
///
/// # Errors
/// [`DecodeError`] if the value is malformed.
pub fn decode_document(value: &[u8]) -> Result<Terms, DecodeError> {
    codec::decode_versioned(SUBJECT, DOCUMENT_FORMAT, value)
}

/// Encodes a term. The escaping removes zero bytes and preserves both order and prefixes.
#[must_use]
pub fn term(attribute: &Attribute, value: &[u8]) -> Vec<u8> {
    let (tag, name) = match attribute {
        Attribute::Tag(name) => (1, name.as_str()),
        Attribute::Metadata(name) => (2, name.as_str()),
        Attribute::ContentType => (3, ""),
        Attribute::Size => (4, ""),
        Attribute::Modified => (5, ""),
    };
    let mut bytes: Vec<u8> = vec![tag];
    for part in [name.as_bytes(), value] {
        for &byte in part {
            match byte {
                0 | 1 => bytes.extend_from_slice(&[1, byte + 1]),
                _ => bytes.push(byte),
            }
        }
        bytes.push(0);
    }
    bytes
}

/// Returns the terms under which an object is indexed.
#[must_use]
pub fn terms_of(bucket: &Namespace, object: &FoundObject) -> Terms {
    let terms: Terms = object
        .values()
        .map(|(attribute, value)| term(&attribute, &value))
        .collect();
    let overhead = posting_key(bucket, &[], object.key.as_str()).len();
    let bytes: usize = terms.iter().map(|term| term.len() + overhead).sum();
    if bytes <= limits::SEARCH_POSTINGS_BYTES_MAX {
        terms
    } else {
        Terms::from([OVERSIZED_TERM.to_vec()])
    }
}

#[must_use]
pub fn posting_key(bucket: &Namespace, term: &[u8], key: &str) -> Vec<u8> {
    let mut bytes = vec![POSTING_TAG];
    push_namespace(&mut bytes, bucket);
    [bytes.as_slice(), term, key.as_bytes()].concat()
}

/// Extracts the object key from the output of [`posting_key`].
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_posting_key(key: &[u8]) -> Result<Key, DecodeError> {
    // No zero byte precedes the two terminators of the term.
    object_key(key.splitn(3, |byte| *byte == 0).nth(2).unwrap_or_default())
}

/// Returns the range of the postings of all buckets.
#[must_use]
pub fn posting_range() -> KeyRange {
    KeyRange::from_prefix(vec![POSTING_TAG])
}

/// Returns the postings of one term whose object keys start with `prefix` and follow `after`.
#[must_use]
pub fn term_range(bucket: &Namespace, term: &[u8], prefix: &str, after: Option<&Key>) -> KeyRange {
    let mut range = KeyRange::from_prefix(posting_key(bucket, term, prefix));
    if let Some(after) = after {
        range.from = range.from.max(posting_key(bucket, term, &format!("{after}\0")));
    }
    range
}

/// Returns the range of the postings that satisfy a condition.
#[must_use]
pub fn condition_range(bucket: &Namespace, condition: &SearchCondition) -> KeyRange {
    let start = |value: &[u8]| posting_key(bucket, &term(&condition.attribute, value), "");
    let end_of_extensions = |start: &[u8]| end_of_prefix(&start[..start.len() - 1]);
    let first = start(&[]);
    let equal = start(&condition.operand);
    let greater = end_of_prefix(&equal);
    let end = end_of_extensions(&first);
    let (from, to) = match condition.comparison {
        Comparison::Equal => (equal, greater),
        Comparison::StartsWith => (equal.clone(), end_of_extensions(&equal)),
        Comparison::Less => (first, equal),
        Comparison::AtMost => (first, greater),
        Comparison::Greater => (greater, end),
        Comparison::AtLeast => (equal, end),
    };
    KeyRange { from, to }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::objects::Comparison::{AtLeast, AtMost, Equal, Greater, Less, StartsWith};

    #[test]
    fn range_contains_exactly_the_postings_that_satisfy_the_condition() {
        let bucket: Namespace = "photos".parse().unwrap();
        let bytes = [0, 1, 2, u8::MAX];
        let mut values = vec![Vec::new()];
        values.extend(bytes.map(|byte| vec![byte]));
        values.extend(
            bytes
                .into_iter()
                .flat_map(|first| bytes.map(|second| vec![first, second])),
        );
        for comparison in [Equal, StartsWith, Less, AtMost, Greater, AtLeast] {
            for operand in &values {
                let attribute = Attribute::Tag("a".to_owned());
                let operand = operand.clone();
                let condition = SearchCondition {
                    attribute,
                    comparison,
                    operand,
                };
                let range = condition_range(&bucket, &condition);
                for name in ["", "a", "a\0", "ab"] {
                    for value in &values {
                        let key = posting_key(&bucket, &term(&Attribute::Tag(name.to_owned()), value), "\0k");
                        let expected = name == "a" && condition.accepts(value);
                        assert_eq!(
                            range.from <= key && key < range.to,
                            expected,
                            "{condition:?} {key:?}"
                        );
                        assert_eq!(decode_posting_key(&key).unwrap().as_str(), "\0k");
                    }
                }
            }
        }
    }
}
