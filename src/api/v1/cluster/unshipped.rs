//! Endpoints that export the writes that a removed region never shipped.

use atoll_client::admin::unshipped::UnshippedPage;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::tables::iam::{AUDIT_HEADS, DELETED_COPIES};
use atoll_coordinator::consistency::proxied::record::DEPENDENCIES;
use atoll_core::format::agreement;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{Incarnation, Namespace, PartitionId, RegionId, ReplicaId};
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectValue, ObjectVersion};
use atoll_core::model::records::change::{Change, Commit, Content, Delta};
use atoll_core::model::records::rows::{FieldDelta, TtlDelta};
use atoll_core::model::records::{BoundedDelta, Version};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use axum::http::{HeaderValue, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use serde_json::{Map, Value, json};

use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::state::ClusterApi;
use crate::{path, responses};

pub(super) async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = local_region(api, http)?;
    let invalid = || Problem::invalid("in the query: `after` must be the `next` value of a previous page");
    let cursor = http
        .query
        .text("after")
        .map(|text| parse_cursor(region, text))
        .map(|cursor| cursor.ok_or_else(invalid))
        .transpose()?;
    let (first, mut after) = cursor.map_or((PartitionId(0), None), |(first, after)| (first, Some(after)));
    let mut page = UnshippedPage::default();
    for partition in api.identity.partitions.ids().filter(|id| *id >= first) {
        let (range, unreachable) = api.departure_survey.unshipped(partition, after.take()).await?;
        page.unreachable
            .extend(unreachable.iter().map(ToString::to_string));
        let Some(range) = range else { continue };
        if range.commits.is_empty() {
            page.truncated = range.last.seq.saturating_sub(range.first.seq) + 1;
        }
        page.writes = range
            .commits
            .iter()
            .flat_map(|encoded| writes(&encoded.commit, &api.namespaces))
            .collect();
        page.next = Some(format!(
            "{partition}.{}.{}",
            range.last.replica.incarnation.0, range.last.seq
        ));
        break;
    }
    Ok(responses::json(&page))
}

pub(super) async fn chunk(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    local_region(api, http)?;
    let bytes = HEXLOWER.decode(http.params[1].as_bytes()).ok();
    let id = bytes
        .and_then(|bytes| bytes.try_into().ok())
        .map(ChunkId::from_bytes)
        .ok_or_else(|| Problem::invalid("in the path: expected a chunk from the list of unshipped writes"))?;
    let bytes = api.departure_survey.read_chunk(id).await?;
    let content_type = HeaderValue::from_static("application/octet-stream");
    Ok(responses::raw(StatusCode::OK, content_type, bytes))
}

/// Checks that the path names this node's region, and returns that region.
fn local_region(api: &ClusterApi, http: &HttpRequest<'_>) -> Result<RegionId, Problem> {
    let region = path::region(http.params[0])?;
    let local = api.identity.region;
    if region == local {
        return Ok(region);
    }
    let reason = format!("this node belongs to {local}: send the request to a node of {region}");
    Err(RequestError::Conflict(reason).into())
}

fn parse_cursor(region: RegionId, text: &str) -> Option<(PartitionId, Dot)> {
    let (partition, rest) = text.split_once('.')?;
    let (incarnation, seq) = rest.split_once('.')?;
    let incarnation = Incarnation(incarnation.parse().ok()?);
    let after = Dot {
        replica: ReplicaId { region, incarnation },
        seq: seq.parse().ok()?,
    };
    Some((PartitionId(partition.parse().ok()?), after))
}

/// Renders the changes of a commit, except for internal bookkeeping and dropped namespaces.
/// Replaying the changes to a dropped namespace would modify its successor.
fn writes(commit: &Commit, namespaces: &NamespaceCatalog) -> impl Iterator<Item = Map<String, Value>> {
    let changes = commit
        .changes
        .iter()
        .enumerate()
        .filter(|(_, change)| !namespaces.is_dropped(&change.record.namespace));
    changes.filter_map(|(position, change)| write(change, commit.change_meta(position).version()))
}

fn write(Change { record, delta }: &Change, version: Version) -> Option<Map<String, Value>> {
    let (change, fields) = if record.namespace == Namespace::iam() {
        if AUDIT_HEADS.contains(record) || DELETED_COPIES.contains(record) || DEPENDENCIES.contains(record) {
            return None;
        }
        // The operator needs to know that an access key changed, but not its stored form.
        ("update", json!({}))
    } else if agreement::is_vote(&record.namespace, &record.key) {
        return None;
    } else {
        describe(delta)?
    };
    let mut common = json!({
        "namespace": record.namespace.without_generation().as_str(),
        "type": record.record_type.name(),
        "key": record.key.as_str(),
        "version": version.to_string(),
        "change": change,
    });
    if let Some(expires_at) = expiration(delta) {
        common["expires_at"] = json!(format_wall_time(expires_at));
    }
    let objects = [common, fields].into_iter().filter_map(|value| match value {
        Value::Object(fields) => Some(fields),
        _ => None,
    });
    Some(objects.flatten().collect())
}

/// Returns the kind of change and the fields that describe it, or `None` for internal changes.
fn describe(delta: &Delta) -> Option<(&'static str, Value)> {
    Some(match delta {
        Delta::Register { content, .. } => match content {
            Some(content) => ("put", register(content)),
            None => ("delete", json!({})),
        },
        Delta::CounterTotals {
            increments,
            decrements,
            ..
        } => (
            "totals",
            json!({"increments": increments, "decrements": decrements}),
        ),
        Delta::CounterFloors { .. } | Delta::FlagRemove | Delta::Drop(_) => ("delete", json!({})),
        Delta::MemberAdd { member } | Delta::MemberAddUntil { member, .. } => {
            ("put", json!({"members": [member]}))
        }
        Delta::MemberRemove { member } => ("delete", json!({"members": [member]})),
        Delta::FieldPut { field, value } | Delta::FieldPutUntil { field, value, .. } => {
            let value: Value = serde_json::from_slice(value).unwrap_or_default();
            ("put", json!({"fields": {field.as_str(): value}}))
        }
        Delta::FieldRemove { field } => ("delete", json!({"fields": {field.as_str(): null}})),
        Delta::FlagPut { enabled } | Delta::FlagPutUntil { enabled, .. } => {
            ("put", json!({"value": enabled}))
        }
        Delta::ObjectPut { part, value } | Delta::ObjectRestore { part, value, .. } => match value {
            ObjectValue::Version(version) if !version.is_delete_marker => ("put", object(version)),
            ObjectValue::Tags(tags) => ("update", json!({"part": part, "tags": tags.tags})),
            ObjectValue::Version(_) | ObjectValue::Tombstone { .. } => ("delete", json!({})),
        },
        Delta::ObjectRemove { part } => ("delete", json!({"part": part})),
        Delta::Bounded(delta) => match **delta {
            BoundedDelta::Create { rights, floor } => (
                "put",
                json!({"value": floor.saturating_add_unsigned(rights), "floor": floor}),
            ),
            BoundedDelta::Update { added: 0, .. } => return None,
            BoundedDelta::Update { added, .. } => ("add", json!({"add": i64::try_from(added).ok()})),
            BoundedDelta::Remove(_) => ("delete", json!({})),
        },
        Delta::Counter(counter) => match counter.totals() {
            Some((increments, decrements)) => (
                "totals",
                json!({"increments": increments, "decrements": decrements}),
            ),
            None if delta.is_removal() => ("delete", json!({})),
            None => ("expire", json!({})),
        },
        Delta::Field(field) => describe_field(field)?,
        Delta::RegisterRenewal(_) => ("expire", json!({})),
        Delta::CollectionTtl(_, ttl) => match **ttl {
            TtlDelta::Set { .. } => ("expire", json!({})),
            _ => return None,
        },
        // A completed upload appears as an object.
        Delta::UploadPut { .. } | Delta::UploadRemove { .. } | Delta::Purge(_) | Delta::CounterFold(_) => {
            return None;
        }
    })
}

/// Describes a change to a map field or to a sorted set member, whose value is its score.
fn describe_field(delta: &FieldDelta) -> Option<(&'static str, Value)> {
    let (change, json) = match (delta.increment(), &delta.value) {
        (Some(amount), _) => ("add", Some(amount.to_string().into())),
        (None, Some(json)) if delta.is_assignment() => ("put", Some(json.clone())),
        (None, None) if delta.is_assignment() => ("delete", None),
        // A sweep or a purge.
        _ if delta.is_removal() => return None,
        _ => ("expire", None),
    };
    let value: Option<Value> = json.and_then(|json| serde_json::from_slice(&json).ok());
    Some((change, json!({"fields": {delta.part.as_str(): value}})))
}

fn expiration(delta: &Delta) -> Option<WallTime> {
    match delta {
        Delta::Register { content, .. } => content.as_ref()?.expires_at,
        Delta::MemberAddUntil { expires_at, .. }
        | Delta::FieldPutUntil { expires_at, .. }
        | Delta::FlagPutUntil { expires_at, .. } => Some(*expires_at),
        Delta::RegisterRenewal(renewal) => renewal.content.expires_at,
        Delta::Counter(counter) => counter.expires_at(),
        Delta::Field(field) => field.expires_at,
        Delta::CollectionTtl(_, ttl) => match **ttl {
            TtlDelta::Set { expires_at, .. } => expires_at,
            _ => None,
        },
        _ => None,
    }
}

fn register(content: &Content) -> Value {
    // Escaping control characters would make the text six times as long.
    let is_plain = |text: &&str| {
        text.chars()
            .all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t'))
    };
    let mut fields = match std::str::from_utf8(&content.payload).ok().filter(is_plain) {
        Some(text) => json!({"value": text}),
        None => json!({"value_base64": STANDARD.encode(&content.payload)}),
    };
    fields["content_type"] = json!(content.content_type);
    fields
}

fn object(version: &ObjectVersion) -> Value {
    let headers: Vec<_> = version.visible_headers().collect();
    let mut fields = json!({
        "size": version.size,
        "etag": version.etag,
        "headers": headers,
        "metadata": version.metadata,
        "tags": version.tags,
    });
    let ids: Vec<String> = version.chunks().iter().map(ToString::to_string).collect();
    match &version.bytes {
        _ if version.encryption.envelope().is_some() => fields["encrypted"] = json!(true),
        ObjectBytes::Inline(bytes) => fields["value_base64"] = json!(STANDARD.encode(bytes)),
        ObjectBytes::Chunks(_) => fields["chunks"] = json!(ids),
        ObjectBytes::Manifests(_) => fields["manifests"] = json!(ids),
    }
    fields
}
