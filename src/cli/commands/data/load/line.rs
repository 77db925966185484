//! The typed JSON Lines format that `atoll export` writes and `atoll load` reads. Performs no I/O.
//!
//! Each line becomes one batch that can be repeated without changing the result.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

/// The causal context that lists no versions. A write with it replaces nothing.
const EMPTY_CONTEXT: &str = "-";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LineType {
    Register,
    Counter,
    Flag,
    Set,
    Map,
    SortedSet,
    BoundedCounter,
}

/// A record, one of its siblings, or some of its members or fields.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecordLine {
    pub(crate) r#type: LineType,
    pub(crate) key: String,
    /// The text of a register, the value of a counter or the state of a flag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<Box<RawValue>>,
    /// The floor of a bounded counter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) floor: Option<i64>,
    /// The value of a register that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
    /// Whether this register version is concurrent with the version on the previous line.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) sibling: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fields: Option<BTreeMap<String, Box<RawValue>>>,
    /// Members of a sorted set, with their scores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scores: Option<BTreeMap<String, Box<RawValue>>>,
    /// Expiration time of the values on this line (RFC 3339).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<String>,
    /// Expiration time of the whole set, map or sorted set. Every line of the collection repeats
    /// it, so that an interrupted load leaves no collection without its TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) collection_expires_at: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum LineError {
    #[error("the fields do not match the type: {0}")]
    Fields(&'static str),
    #[error("an expiration time is not a UTC time such as 2030-01-31T12:00:00Z: {0}")]
    Time(#[from] humantime::TimestampError),
}

/// Command-line options that take precedence over the fields of a line.
#[derive(Debug, Default)]
pub struct Overrides {
    pub content_type: Option<String>,
    pub ttl_seconds: Option<u64>,
}

/// An operation of the batch API.
#[derive(Default, Serialize)]
struct Operation<'a> {
    r#type: Option<LineType>,
    op: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    add: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    floor: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    set: Option<&'a BTreeMap<String, Box<RawValue>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_seconds: Option<u64>,
}

impl Overrides {
    /// Returns the TTL for an expiration time, which is 0 if that time has passed.
    fn ttl_until(&self, time: Option<&str>, now: SystemTime) -> Result<Option<u64>, LineError> {
        let (None, Some(time)) = (self.ttl_seconds, time) else {
            return Ok(self.ttl_seconds);
        };
        let left = humantime::parse_rfc3339(time)?
            .duration_since(now)
            .unwrap_or_default();
        // Round up, so that a value never expires early.
        Ok(Some(left.as_secs() + u64::from(left.subsec_nanos() > 0)))
    }
}

impl RecordLine {
    /// Creates a line without a value.
    pub(crate) fn new(r#type: LineType, key: &str) -> Self {
        Self {
            r#type,
            key: key.to_owned(),
            value: None,
            floor: None,
            value_base64: None,
            content_type: None,
            sibling: false,
            members: None,
            fields: None,
            scores: None,
            expires_at: None,
            collection_expires_at: None,
        }
    }

    /// Creates a register line, which has the value as text if it is UTF-8.
    pub(crate) fn register(key: &str, value: &[u8], content_type: Option<String>) -> Self {
        let text = std::str::from_utf8(value).ok();
        Self {
            value: text.map(|text| to_raw_value(text).expect("strings always serialize")),
            value_base64: text.is_none().then(|| STANDARD.encode(value)),
            content_type,
            ..Self::new(LineType::Register, key)
        }
    }

    /// Returns the body of the batch that writes this line, or `None` if the line has expired.
    pub(crate) fn to_batch(
        &self,
        overrides: &Overrides,
        now: SystemTime,
    ) -> Result<Option<Vec<u8>>, LineError> {
        let mut write = self.operation(overrides)?;
        write.ttl_seconds = overrides.ttl_until(self.expires_at.as_deref(), now)?;
        let is_collection = matches!(self.r#type, LineType::Set | LineType::Map | LineType::SortedSet);
        // The TTL follows the update, because an empty collection cannot have a TTL.
        let expire = match self.collection_expires_at.as_deref() {
            None => None,
            Some(time) if is_collection => Some(Operation {
                ttl_seconds: overrides.ttl_until(Some(time), now)?,
                ..self.blank("expire")
            }),
            Some(_) => {
                return Err(LineError::Fields(
                    "only a set, map or sorted set can have `collection_expires_at`",
                ));
            }
        };
        if expire
            .iter()
            .chain([&write])
            .any(|operation| operation.ttl_seconds == Some(0))
        {
            return Ok(None);
        }
        // Resetting the counter first makes the addition safe to repeat.
        let reset =
            matches!(self.r#type, LineType::Counter | LineType::BoundedCounter).then(|| self.blank("delete"));
        let operations: Vec<_> = reset.into_iter().chain([write]).chain(expire).collect();
        let body = serde_json::to_vec(&BTreeMap::from([("operations", operations)]));
        Ok(Some(body.expect("operations are plain data with string keys")))
    }

    fn blank(&self, op: &'static str) -> Operation<'_> {
        Operation {
            r#type: Some(self.r#type),
            op,
            key: &self.key,
            ..Operation::default()
        }
    }

    fn operation<'a>(&'a self, overrides: &'a Overrides) -> Result<Operation<'a>, LineError> {
        let values = [
            self.value.is_some(),
            self.value_base64.is_some(),
            self.members.is_some(),
            self.fields.is_some(),
            self.scores.is_some(),
        ];
        let has_one_value = values.into_iter().filter(|is_present| *is_present).count() == 1;
        let (operation, expected) = match self.r#type {
            LineType::Register => (
                self.register_operation(overrides),
                "a register needs either the string `value` or `value_base64`",
            ),
            LineType::Counter => (
                self.parsed::<i64>().map(|value| Operation {
                    add: Some(value.into()),
                    ..self.blank("add")
                }),
                "a counter needs only `value`, a signed 64-bit integer",
            ),
            LineType::BoundedCounter => (
                self.parsed().map(|value| Operation {
                    value: Some(value),
                    floor: self.floor,
                    ..self.blank("create")
                }),
                "a bounded counter needs `value`, a signed 64-bit integer",
            ),
            LineType::Flag => (
                self.parsed().map(|value| Operation {
                    enabled: Some(value),
                    ..self.blank("put")
                }),
                "a flag needs only `value`, true or false",
            ),
            LineType::Set => (
                self.members.clone().map(|members| Operation {
                    add: Some(members.into()),
                    ..self.blank("update")
                }),
                "a set needs only `members`",
            ),
            LineType::Map => (
                self.fields.as_ref().map(|fields| Operation {
                    set: Some(fields),
                    ..self.blank("update")
                }),
                "a map needs only `fields`",
            ),
            LineType::SortedSet => (
                self.scores.as_ref().map(|scores| Operation {
                    set: Some(scores),
                    ..self.blank("update")
                }),
                "a sorted set needs only `scores`",
            ),
        };
        operation
            .filter(|_| has_one_value)
            .ok_or(LineError::Fields(expected))
    }

    fn register_operation<'a>(&'a self, overrides: &'a Overrides) -> Option<Operation<'a>> {
        // Base64 keeps the body small, whereas JSON escapes can expand text sixfold.
        let text = self.parsed::<String>().map(|text| STANDARD.encode(text));
        let content_type = overrides.content_type.as_ref().or(self.content_type.as_ref());
        let default_type = text.is_some().then_some(super::record::TEXT);
        Some(Operation {
            value_base64: Some(text.or_else(|| self.value_base64.clone())?),
            content_type: content_type.map(String::as_str).or(default_type),
            context: self.sibling.then_some(EMPTY_CONTEXT),
            ..self.blank("put")
        })
    }

    fn parsed<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.value.as_ref()?.get()).ok()
    }
}
