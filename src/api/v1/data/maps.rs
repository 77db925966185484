//! Map endpoints. Fields are set and removed independently, and their JSON values are stored
//! verbatim.

use std::collections::BTreeMap;

use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use atoll_core::model::records::RecordType::Map;
use atoll_core::model::records::rows::{Collection, FieldUpdate, Number};
use atoll_core::model::request::Operation;
use atoll_core::model::results::{CollectionEntry, QueryResult};
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, PAGE, Parameter, json};
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::v1::data::batch::OperationEffect;
use crate::v1::data::expiration::{part_ttl_endpoint, record_ttl_endpoint};
use crate::v1::data::json_fields::{self, JsonFields};
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::{PageEnd, ReadContext, expiration_texts, render_collection};
use crate::v1::data::sets;
use crate::v1::data::values::raw_json;
use crate::{body, responses};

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
        "Atomically removes, sets and increments fields of a map, in that order. Concurrent \
         increments in different regions are summed.",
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
        "The number of fields set and removed, and the incremented values",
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
    .responses(200, "A page of fields", json::<Fields<'_>>()),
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
    record_ttl_endpoint(KEY, Map),
    part_ttl_endpoint(FIELD, Map),
    keys_endpoint("/v1/data/{namespace}/maps", Map),
];

/// A map update of at most 1000 operations.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MapUpdate<'a> {
    /// Fields and their values: any JSON, each at most 1 MiB and 100 levels deep.
    #[serde(borrow, default)]
    #[schema(value_type = BTreeMap<String, serde_json::Value>)]
    set: JsonFields<'a>,
    /// Fields to remove.
    #[serde(default)]
    #[schema(example = json!(["g"]))]
    remove: Vec<String>,
    /// Fields and the numbers to add to them. A missing field counts as 0, and `ttl_seconds`
    /// applies only to a missing field.
    #[serde(borrow, default)]
    #[schema(value_type = BTreeMap<String, f64>)]
    increment: JsonFields<'a>,
}

/// A page of a map.
#[derive(Debug, Serialize, ToSchema)]
struct Fields<'a> {
    /// Fields and their values, in the order of the listing.
    #[serde(serialize_with = "serialize_fields")]
    #[schema(value_type = BTreeMap<String, serde_json::Value>)]
    fields: &'a [CollectionEntry],
    /// Expiration times (RFC 3339) of the fields that have a TTL. Omitted if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    expirations: BTreeMap<String, String>,
    #[serde(flatten)]
    end: PageEnd,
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
    let update = FieldUpdate {
        set: set.collect::<Result<_, Problem>>()?,
        remove: sets::parse_sub_keys("remove", &update.remove)?,
        increment: parse_numbers("increment", &update.increment, Number::parse)?,
    };
    Ok(Operation::update_fields(Collection::Map, update))
}

/// Parses the object `list` in a body, whose values are numbers.
///
/// # Errors
/// Returns 400 if a name is invalid, or if `parse` rejects a value.
pub(super) fn parse_numbers(
    list: &str,
    fields: &JsonFields<'_>,
    parse: impl Fn(&[u8]) -> Option<Number>,
) -> Result<Vec<(SubKey, Number)>, Problem> {
    let numbers = fields.fields().iter().map(|(name, value)| {
        let part =
            SubKey::new(name).map_err(|error| Problem::invalid(format!("in the body, {list}: {error}")))?;
        let number = parse(value.get().as_bytes()).ok_or_else(|| {
            Problem::invalid(format!(
                "in the body, {list}[{name:?}] is not a finite number: use a JSON number"
            ))
        })?;
        Ok((part, number))
    });
    numbers.collect()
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
    render_collection(result, |page| {
        responses::json(&Fields {
            fields: &page.entries,
            expirations: expiration_texts(page),
            end: PageEnd::of(page),
        })
    })
}

fn serialize_fields<S: Serializer>(fields: &[CollectionEntry], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(fields.iter().map(|field| (&field.name, raw_json(&field.json))))
}

fn render_field(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_field()?;
    let (Some(value), Some(tag)) = (row.value(), row.entity_tag()) else {
        return Err(read.not_found());
    };
    let response = responses::raw(
        StatusCode::OK,
        HeaderValue::from_static("application/json"),
        value,
    );
    read.respond(Some(&tag), row.version(), response)
}
