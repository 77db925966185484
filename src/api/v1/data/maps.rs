//! Map endpoints. Fields are set and removed independently, and their JSON values are stored
//! verbatim.

use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use atoll_core::model::records::RecordType::Map;
use atoll_core::model::records::rows::Collection;
use atoll_core::model::request::Operation;
use atoll_core::model::results::{FieldPage, QueryResult};
use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, PAGE, Parameter, json};
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::v1::data::batch::OperationEffect;
use crate::v1::data::json_fields::{self, JsonFields};
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::{ReadContext, expiration_texts, keys_endpoint};
use crate::v1::data::sets;
use crate::{body, responses};

/// Estimated size of the JSON syntax around one field.
const FIELD_SYNTAX_BYTES: usize = 8;
/// Estimated size of a page without its fields.
const PAGE_SYNTAX_BYTES: usize = 64;

const KEY: &str = "/v1/data/{namespace}/maps/{key}";
const FIELD: &str = "/v1/data/{namespace}/maps/{key}/{field}";
const TTL: &[Parameter] = &[Parameter::Number(
    "ttl_seconds",
    "Expires each written field after this many seconds, at most ten years",
)];

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Atomically sets and removes fields of a map. A field that is both set and removed \
         remains in the map.",
        Handler::Write(Map, Some("update"), update),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .request_body(
        "the body",
        limits::REQUEST_BODY_BYTES_MAX,
        json::<MapUpdate<'_>>(),
    )
    .responses(
        200,
        "The number of fields set and removed",
        json::<OperationEffect>(),
    ),
    Endpoint::new(
        Get,
        KEY,
        "Lists the fields of a map in byte order. A map that was never written is empty. Pages \
         may be shorter if values are large.",
        Handler::Read(Map, render),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(PAGE)
    .responses(200, "A page of fields", json::<Fields>()),
    Endpoint::new(
        Delete,
        KEY,
        "Drops a map of any size by removing all fields that this region has observed. Concurrent \
         writes in other regions are preserved.",
        Handler::Write(Map, Some("delete"), delete),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Dropped, or was empty", BodyContentType::Empty),
    Endpoint::new(
        Get,
        FIELD,
        "Reads a field of a map.",
        Handler::Read(Map, render_field),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(
        200,
        "The value, exactly as written",
        BodyContentType::Other("application/json"),
    ),
    Endpoint::new(
        Put,
        FIELD,
        "Sets a field of a map to a JSON value, at most 100 levels deep.",
        Handler::Write(Map, None, put_field),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .request_body(
        "the value",
        limits::VALUE_BYTES_MAX,
        BodyContentType::Other("application/json"),
    )
    .responses(204, "Set", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        FIELD,
        "Removes a field from a map. Succeeds even if the field does not exist.",
        Handler::Write(Map, None, delete_field),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Removed, or was absent", BodyContentType::Empty),
    keys_endpoint("/v1/data/{namespace}/maps", Map),
];

/// A map update of at most 1000 operations.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MapUpdate<'a> {
    /// Fields and their values: any JSON, each at most 1 MiB and 100 levels deep.
    #[serde(borrow, default)]
    #[schema(value_type = std::collections::BTreeMap<String, serde_json::Value>)]
    set: JsonFields<'a>,
    /// Fields to remove.
    #[serde(default)]
    #[schema(example = json!(["g"]))]
    remove: Vec<String>,
}

/// A page of a map.
#[derive(Debug, ToSchema)]
#[expect(
    dead_code,
    reason = "only provides the schema; the response is assembled from raw JSON"
)]
struct Fields {
    /// Fields and their values, in byte order.
    fields: std::collections::BTreeMap<String, serde_json::Value>,
    /// Expiration times (RFC 3339) of the fields that have a TTL. Omitted if there are none.
    expirations: Option<std::collections::BTreeMap<String, String>>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
}

fn update(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    operation(&input.json()?, input.http.body)
}

/// Parses the body of a standalone (non-batch) map update.
///
/// # Errors
/// Returns 400 if the body is invalid, or 413 if a value is too large.
#[cfg(feature = "testing")]
pub fn parse_update(body: &Bytes) -> Result<Operation, Problem> {
    operation(&body::parse_object(body)?, body)
}

/// Converts a parsed map update to an operation. The values in `update` must borrow from `body`.
fn operation(update: &MapUpdate<'_>, body: &Bytes) -> Result<Operation, Problem> {
    let fields = update.set.fields().iter();
    let set = fields.map(|(name, value)| {
        let field =
            SubKey::new(name).map_err(|error| Problem::invalid(format!("in the body, set: {error}")))?;
        Ok((field, json_fields::value_text(body, name, value)?))
    });
    Ok(Operation::UpdateMap {
        set: set.collect::<Result<_, Problem>>()?,
        remove: sets::parse_sub_keys("remove", &update.remove)?,
    })
}

fn delete(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::Drop(Collection::Map))
}

fn put_field(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let field = input.part()?;
    let body = input.http.body;
    let value = json_fields::value_text(body, field.as_str(), body::parse_json(body)?)?;
    let set = vec![(field, value)];
    let remove = Vec::new();
    Ok(Operation::UpdateMap { set, remove })
}

fn delete_field(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let set = Vec::new();
    let remove = vec![input.part()?];
    Ok(Operation::UpdateMap { set, remove })
}

fn render(_: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    Ok(json_text(page_text(&result.into_fields()?)))
}

fn render_field(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_field()?;
    let (Some(winner), Some(tag)) = (row.visible(), row.entity_tag()) else {
        return Err(read.not_found());
    };
    read.respond(
        Some(&tag),
        Some(winner.version()),
        json_text(winner.value.clone()),
    )
}

/// Serializes a page as JSON, embedding the values verbatim.
fn page_text(page: &FieldPage) -> Vec<u8> {
    let size: usize = page
        .fields
        .iter()
        .map(|(name, value)| name.len() + value.len() + FIELD_SYNTAX_BYTES)
        .sum();
    let mut text = Vec::with_capacity(size + PAGE_SYNTAX_BYTES);
    text.extend_from_slice(b"{\"fields\":{");
    for (position, (name, value)) in page.fields.iter().enumerate() {
        if position > 0 {
            text.push(b',');
        }
        write_json(&mut text, name);
        text.push(b':');
        text.extend_from_slice(value);
    }
    text.push(b'}');
    if !page.expirations.is_empty() {
        text.extend_from_slice(b",\"expirations\":");
        write_json(&mut text, &expiration_texts(&page.expirations));
    }
    text.extend_from_slice(b",\"next\":");
    write_json(&mut text, &page.next);
    text.push(b'}');
    text
}

fn write_json<T: Serialize>(text: &mut Vec<u8>, value: &T) {
    serde_json::to_writer(text, value).expect("serializing strings to memory cannot fail");
}

fn json_text(text: impl Into<Body>) -> Response<Body> {
    responses::raw(StatusCode::OK, HeaderValue::from_static("application/json"), text)
}
