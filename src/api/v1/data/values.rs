//! The JSON form of a record's value, which reads of many keys and listings share.

use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_core::model::records::rows::{Number, RegisterRow, Row};
use atoll_services::JsonText;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use utoipa::ToSchema;

use crate::headers;
use crate::v1::data::batch::text_if_large;
use crate::v1::data::response::{ReadContext, time_text};
use crate::v1::data::siblings::{self, Siblings};

/// The value of a record, member or field. Fields that do not apply to its type are omitted.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(super) struct RecordValue {
    /// The text of a register, the value of a counter or the JSON of a map field.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    value: Option<JsonText<'static>>,
    /// The bytes of a register that is not UTF-8 text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// A counter's value as a string. Present beyond ±(2^53 - 1).
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
    /// The state of a flag.
    #[serde(skip_serializing_if = "Option::is_none")]
    enabled: Option<bool>,
    /// The score of a sorted set member.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>)]
    score: Option<Box<RawValue>>,
    /// The stored content type of a register.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) content_type: Option<String>,
    /// The version of a register or an assigned field. Opaque, and sortable as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<String>,
    /// The quoted entity tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    /// Expiration time (RFC 3339).
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// A register's causal context, as in the `Atoll-Context` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    /// The merge handler that produced a register's value, as in the `Atoll-Merged-By` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    merged_by: Option<String>,
    /// The versions of a register that are in conflict. The register then has no `value`.
    #[serde(flatten)]
    siblings: Option<Siblings>,
}

impl RecordValue {
    /// Converts `row`, the visible row at `index` in the result of a read.
    pub(super) fn new(read: &ReadContext<'_>, index: usize, row: &Row) -> Self {
        let tag = row.entity_tag(read.now(index));
        let mut value = match row {
            Row::Register(register) => Self::register(read, index, register),
            Row::Counter(counter) => Self::counter(counter.value()),
            Row::Bounded(bounded) => bounded
                .ledger()
                .map(|ledger| Self::counter(ledger.value()))
                .unwrap_or_default(),
            Row::Flag(flag) => Self {
                enabled: tag.is_some().then(|| flag.is_enabled()),
                ..Self::default()
            },
            Row::Field(field) => Self {
                value: field.value().map(|json| raw_json(&json).into_owned()),
                version: field.version().map(|version| version.to_string()),
                ..Self::default()
            },
            _ => Self {
                score: row.score().map(raw_number),
                ..Self::default()
            },
        };
        value.expires_at = value.expires_at.or_else(|| row.expires_at().map(time_text));
        // A register can expire between two readings of the clock, so it provides its own tag.
        if !matches!(row, Row::Register(_)) {
            value.etag = tag.as_deref().map(headers::quoted);
        }
        value
    }

    pub(super) fn exists(&self) -> bool {
        self.etag.is_some()
    }

    fn counter(value: i128) -> Self {
        Self {
            value: Some(raw_number(Number::Integer(value)).into()),
            value_text: text_if_large(value),
            ..Self::default()
        }
    }

    fn register(read: &ReadContext<'_>, index: usize, row: &RegisterRow) -> Self {
        let now = read.now(index);
        let visible: Vec<_> = row.visible(now).collect();
        let conflict = |error| Self {
            siblings: Some(Siblings::from_row(row, &visible, error)),
            ..Self::default()
        };
        let merged = read.merged(index).map(|merged| (&merged.handler, &merged.result));
        let mut value = match (merged, visible.as_slice()) {
            (_, []) => Self::default(),
            (Some((handler, Ok(merged))), _) => Self {
                merged_by: handler.to_str().ok().map(str::to_owned),
                ..Self::content(merged)
            },
            (Some((_, Err(error))), _) => conflict(Some(error.clone())),
            (None, [(_, content)]) => Self::content(content),
            (None, _) => conflict(None),
        };
        let has_context = value.siblings.is_none() && read.policy != ConflictPolicy::Lww;
        value.context = has_context.then(|| siblings::row_context(row));
        value.version = visible.first().map(|(version, _)| version.version().to_string());
        value.etag = row.entity_tag(now).as_deref().map(headers::quoted);
        value
    }

    fn content(content: &Content) -> Self {
        let text = str::from_utf8(&content.payload).ok();
        let text = text.filter(|text| !text.contains('\0'));
        Self {
            value: text.and_then(|text| to_raw_value(text).ok()).map(JsonText::from),
            value_base64: text.is_none().then(|| STANDARD.encode(&content.payload)),
            content_type: Some(content.content_type.clone()),
            expires_at: content.expires_at.map(time_text),
            ..Self::default()
        }
    }
}

/// Wraps stored JSON text for embedding in a response. Text that only a faulty peer can have
/// written becomes `null`, so that it cannot make the whole response unreadable.
pub(super) fn raw_json(json: &[u8]) -> JsonText<'_> {
    JsonText::new(json).unwrap_or(JsonText::NULL)
}

pub(super) fn raw_number(number: Number) -> Box<RawValue> {
    RawValue::from_string(number.to_string()).unwrap_or_default()
}
