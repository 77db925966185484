//! Counter endpoints. Every region can add to a counter, and concurrent additions are never lost.

use atoll_core::model::limits;
use atoll_core::model::records::RecordType::Counter;
use atoll_core::model::request::Operation;
use atoll_core::model::results::QueryResult;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::schema::{Object, ObjectBuilder, Type};

use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::v1::data::batch::{OperationEffect, text_if_large};
use crate::v1::data::expiration::record_ttl_endpoint;
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::ReadContext;

const KEY: &str = "/v1/data/{namespace}/counters/{key}";

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Adds to a counter and returns the new value.",
        Handler::Write(Counter, Some("add"), add),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(&[Parameter::Number(
        "ttl_seconds",
        "Expires the counter after this many seconds, unless it already has a TTL. An expired \
         counter restarts from zero",
    )])
    .request_body("the body", limits::REQUEST_BODY_BYTES_MAX, json::<Addition>())
    .responses(200, "The value in this region", json::<OperationEffect>()),
    Endpoint::new(
        Get,
        KEY,
        "Reads a counter. Returns 0 if it does not exist.",
        Handler::Read(Counter, render),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The value in this region", json::<CounterValue>()),
    Endpoint::new(
        Delete,
        KEY,
        "Resets a counter by removing all additions that this region has observed. Concurrent \
         additions in other regions are preserved.",
        Handler::Write(Counter, Some("delete"), reset),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Reset", BodyContentType::Empty),
    record_ttl_endpoint(KEY, Counter),
    keys_endpoint("/v1/data/{namespace}/counters", Counter),
];

/// An addition to a counter.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Addition {
    /// Amount to add. Use a negative value to subtract.
    #[schema(example = -3)]
    pub(super) add: i64,
}

/// A counter.
#[derive(Debug, Serialize, ToSchema)]
struct CounterValue {
    /// The value in this region.
    #[schema(schema_with = value_schema)]
    value: i128,
    /// The value as a string. Present beyond ±(2^53 - 1), where many JSON parsers lose precision.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
}

fn value_schema() -> Object {
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .description(Some(
            "The value in this region. May exceed 64 bits. Beyond ±(2^53 - 1), it is also \
             returned in `value_text`",
        ))
        .build()
}

fn add(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let Addition { add: amount } = input.json()?;
    Ok(Operation::AddCounter { amount })
}

fn reset(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::ResetCounter)
}

fn render(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_counter()?;
    let value = row.value();
    let response = responses::json(&CounterValue {
        value,
        value_text: text_if_large(value),
    });
    read.respond(row.entity_tag().as_deref(), None, response)
}
