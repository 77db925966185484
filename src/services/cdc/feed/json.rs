//! The JSON form of feed events, as documented in docs/guides/change-feeds.md.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::ids::{RegionId, SubKey};
use atoll_core::model::records::change::Content;
use atoll_core::model::records::rows::Collection;
use atoll_core::model::records::{RecordType, Version};
use atoll_core::model::results::ObjectView;
use atoll_core::model::services::{Event, Resolution, Value};
use atoll_core::model::time::Hlc;
use atoll_runtime::env::format_wall_time;
use data_encoding::BASE64;
use serde::Serialize;
use serde_json::value::to_raw_value;

use crate::JsonText;

/// Formats the physical part of a timestamp in RFC 3339 with microseconds, which sorts as text.
pub(crate) fn format_timestamp(timestamp: Hlc) -> String {
    humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(timestamp.wall().as_micros()))
        .to_string()
}

/// The point from which a consumer resumes after it has processed all earlier events.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename = "checkpoint")]
pub struct CheckpointJson {
    pub cursor: String,
    /// Every change before this time has been delivered.
    resolved: Option<String>,
    /// Whether the initial snapshot is still in progress.
    pub snapshot: bool,
}

impl CheckpointJson {
    pub(super) fn new(cursor: String, resolved: Hlc, snapshot: bool) -> Self {
        let resolved = (resolved > Hlc::ZERO).then(|| format_timestamp(resolved));
        Self {
            cursor,
            resolved,
            snapshot,
        }
    }
}

/// A change event.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename = "change")]
pub struct ChangeJson<'a> {
    op: &'static str,
    namespace: &'a str,
    r#type: &'static str,
    key: &'a str,
    #[serde(flatten)]
    part: Option<Part<'a>>,
    #[serde(flatten)]
    contents: Contents<'a>,
    #[serde(flatten)]
    source: Source,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Part<'a> {
    Member(&'a SubKey),
    Field(&'a SubKey),
    VersionId(&'a SubKey),
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Source {
    Snapshot {
        snapshot: bool,
    },
    Log {
        id: String,
        region: RegionId,
        hlc: String,
        time: String,
        conflict: Option<&'static str>,
    },
}

#[derive(Debug, Default, Serialize)]
struct Contents<'a> {
    #[serde(flatten)]
    data: Option<Data<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    floor: Option<i64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<Self>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Data<'a> {
    Value(JsonText<'a>),
    Score(JsonText<'a>),
    ValueBase64(String),
    Object(Object<'a>),
}

#[derive(Debug, Serialize)]
struct Object<'a> {
    delete_marker: bool,
    size: u64,
    etag: &'a str,
    last_modified: String,
    headers: BTreeMap<&'a str, &'a str>,
    metadata: BTreeMap<&'a str, &'a str>,
}

impl<'a> ChangeJson<'a> {
    /// Converts an event. `namespace` is the name by which the recipient refers to the namespace.
    pub fn new(event: &'a Event, namespace: &'a str, placement: Option<PlacementId>) -> Self {
        let record = &event.row.record;
        let source = event.change.map(|change| Source::Log {
            id: change.event_id(placement),
            region: change.dot.replica.region,
            hlc: change.hlc.to_string(),
            time: format_timestamp(change.hlc),
            conflict: event
                .resolution
                .filter(|resolution| *resolution != Resolution::Purged)
                .map(Into::into),
        });
        let is_collection = event.row.sub_key.is_none() && Collection::for_type(record.record_type).is_some();
        let op = match event.value {
            _ if is_collection => "expire",
            Some(_) => "put",
            None => "delete",
        };
        let mut contents = event.value.as_ref().map(Contents::new).unwrap_or_default();
        if record.record_type == RecordType::SortedSet
            && let Some(Data::Value(score)) = contents.data.take()
        {
            contents.data = Some(Data::Score(score));
        }
        Self {
            op,
            namespace,
            r#type: record.record_type.name(),
            key: record.key.as_str(),
            part: event.row.sub_key.as_ref().map(match record.record_type {
                RecordType::Set | RecordType::SortedSet => Part::Member,
                RecordType::Map => Part::Field,
                _ => Part::VersionId,
            }),
            contents,
            source: source.unwrap_or(Source::Snapshot { snapshot: true }),
        }
    }
}

fn to_json<'a>(value: impl Serialize) -> Option<JsonText<'a>> {
    to_raw_value(&value).ok().map(JsonText::from)
}

impl<'a> Contents<'a> {
    fn new(value: &'a Value) -> Self {
        let (value, expires_at) = match value {
            Value::Register(versions) => {
                let siblings = versions
                    .iter()
                    .filter(|_| versions.len() > 1)
                    .map(Self::register)
                    .collect();
                return Self {
                    siblings,
                    ..versions.first().map(Self::register).unwrap_or_default()
                };
            }
            Value::Object(object) => return Self::object(object),
            Value::Bounded { value, floor } => {
                return Self {
                    data: to_json(value).map(Data::Value),
                    floor: Some(*floor),
                    ..Self::default()
                };
            }
            Value::CollectionTtl { expires_at } => (None, &Some(*expires_at)),
            Value::Member { expires_at } => (None, expires_at),
            Value::Counter { value, expires_at } => (to_json(value), expires_at),
            Value::Flag { enabled, expires_at } => (to_json(enabled), expires_at),
            // An event must fit on one line.
            Value::Field { json, expires_at } => {
                (JsonText::new(json).map(JsonText::into_single_line), expires_at)
            }
        };
        Self {
            data: value.map(Data::Value),
            expires_at: expires_at.map(format_wall_time),
            ..Self::default()
        }
    }

    fn register((version, content): &'a (Version, Content)) -> Self {
        let text = str::from_utf8(&content.payload)
            .ok()
            .filter(|text| !text.contains('\0'));
        let text = text.and_then(to_json);
        Self {
            data: Some(text.map_or_else(|| Data::ValueBase64(BASE64.encode(&content.payload)), Data::Value)),
            content_type: Some(&content.content_type),
            version: Some(version.to_string()),
            expires_at: content.expires_at.map(format_wall_time),
            floor: None,
            siblings: Vec::new(),
        }
    }

    fn object(ObjectView { version, written, .. }: &'a ObjectView) -> Self {
        let pair = |(name, value): &'a (String, String)| (name.as_str(), value.as_str());
        let object = Object {
            delete_marker: version.is_delete_marker,
            size: version.size,
            etag: &version.etag,
            last_modified: format_timestamp(written.hlc),
            headers: version.visible_headers().map(pair).collect(),
            metadata: version.metadata.iter().map(pair).collect(),
        };
        Self {
            data: Some(Data::Object(object)),
            version: Some(written.to_string()),
            ..Self::default()
        }
    }
}
