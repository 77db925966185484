//! Flag endpoints. A flag is a boolean CRDT in which an enable wins over a concurrent disable.

use atoll_core::model::limits;
use atoll_core::model::records::RecordType::Flag;
use atoll_core::model::request::Operation;
use atoll_core::model::results::QueryResult;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::v1::data::expiration::record_ttl_endpoint;
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::ReadContext;

const KEY: &str = "/v1/data/{namespace}/flags/{key}";

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Put,
        KEY,
        "Enables or disables a flag.",
        Handler::Write(Flag, Some("put"), put),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(&[Parameter::Number(
        "ttl_seconds",
        "Expires the flag after this many seconds, at most ten years",
    )])
    .request_body("the body", limits::REQUEST_BODY_BYTES_MAX, json::<State>())
    .responses(204, "Written", BodyContentType::Empty),
    Endpoint::new(
        Get,
        KEY,
        "Reads a flag.",
        Handler::Read(Flag, render),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The flag's state in this region", json::<State>()),
    Endpoint::new(
        Delete,
        KEY,
        "Deletes a flag. Succeeds even if the flag does not exist.",
        Handler::Write(Flag, Some("delete"), delete),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Deleted, or was absent", BodyContentType::Empty),
    record_ttl_endpoint(KEY, Flag),
    keys_endpoint("/v1/data/{namespace}/flags", Flag),
];

/// A flag.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Flag)]
#[serde(deny_unknown_fields)]
struct State {
    /// Whether the flag is enabled.
    enabled: bool,
}

fn put(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let State { enabled } = input.json()?;
    Ok(Operation::PutFlag { enabled })
}

fn delete(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::DeleteFlag)
}

fn render(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_flag()?;
    let Some(tag) = row.entity_tag() else {
        return Err(read.not_found());
    };
    let enabled = row.is_enabled();
    read.respond(Some(&tag), None, responses::json(&State { enabled }))
}
