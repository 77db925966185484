//! Results of reads that return many records: `read_many` and listings with values.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::node::types::MergeError;
use crate::values::from_base64;
use crate::{ClientError, RecordKind, Register, Sibling};

/// A record, member or field that exists.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Entry {
    pub value: EntryValue,
    /// Entity tag for [`Write::if_match`](crate::Write::if_match).
    pub etag: Option<String>,
    /// Expiration time (RFC 3339).
    pub expires_at: Option<String>,
}

/// The value of an [`Entry`], which depends on the record type.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum EntryValue {
    Register(Register),
    /// A counter or a bounded counter.
    Counter(i128),
    Flag(bool),
    /// A member of a set.
    Member,
    /// A field of a map.
    Field(Value),
    /// The score of a member of a sorted set.
    Score(f64),
}

impl Entry {
    /// Fails if the entry is a register for which the merge handler failed.
    pub(crate) fn check_merge(&self, key: &str) -> Result<(), ClientError> {
        match &self.value {
            EntryValue::Register(register) => register.check_merge(key),
            _ => Ok(()),
        }
    }
}

/// The JSON fields that an entry of any type can have.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct EntryBody {
    /// Present only in listings.
    pub(crate) key: String,
    /// Present only in the results of `read_many`.
    pub(crate) found: bool,
    etag: Option<String>,
    expires_at: Option<String>,
    #[serde(alias = "enabled", alias = "score")]
    value: Option<Box<RawValue>>,
    #[serde(deserialize_with = "from_base64")]
    value_base64: Option<Bytes>,
    content_type: Option<String>,
    context: Option<String>,
    siblings: Vec<Sibling>,
    merged_by: Option<String>,
    merge_error: Option<MergeError>,
}

impl EntryBody {
    pub(crate) fn parse(mut self, kind: RecordKind) -> serde_json::Result<Entry> {
        let etag = self.etag.clone();
        let expires_at = self.expires_at.take();
        let value = match kind {
            RecordKind::Registers => EntryValue::Register(self.register()?),
            RecordKind::Counters | RecordKind::BoundedCounters => EntryValue::Counter(self.value()?),
            RecordKind::Flags => EntryValue::Flag(self.value()?),
            RecordKind::Sets => EntryValue::Member,
            RecordKind::Maps => EntryValue::Field(self.value()?),
            RecordKind::SortedSets => EntryValue::Score(self.value()?),
        };
        Ok(Entry {
            value,
            etag,
            expires_at,
        })
    }

    fn value<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(self.value.as_deref().map_or("null", RawValue::get))
    }

    fn register(self) -> serde_json::Result<Register> {
        let newest = self.siblings.first();
        let text: Option<String> = self.value()?;
        let value = newest
            .map(|sibling| sibling.value.clone())
            .or(self.value_base64)
            .or(text.map(Bytes::from))
            .ok_or_else(|| serde_json::Error::custom("a register has no value"))?;
        let content_type = newest.map(|sibling| sibling.content_type.clone());
        Ok(Register {
            value,
            content_type: content_type.or(self.content_type).unwrap_or_default(),
            etag: self.etag,
            context: self.context,
            siblings: self.siblings,
            merged_by: self.merged_by,
            merge_error: self.merge_error,
        })
    }
}
