//! Endpoints for bounded counters, which never drop below their floor.

use std::collections::BTreeMap;

use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::REQUEST_BODY_BYTES_MAX;
use atoll_core::model::records::BoundedOperation;
use atoll_core::model::records::RecordType::BoundedCounter;
use atoll_core::model::request::Operation;
use atoll_core::model::results::QueryResult;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, RECLAIM, json};
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::v1::data::batch::{OperationEffect, text_if_large};
use crate::v1::data::counters::Addition;
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::ReadContext;

const KEY: &str = "/v1/data/{namespace}/bounded_counters/{key}";

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Adds to or subtracts from a bounded counter.\n\nFails with 409 `sold_out` if the value \
         would drop below the floor, with 503 `rights_unavailable` if the remaining rights cannot \
         be fetched from other regions, and with 404 if the counter does not exist.",
        Handler::Write(BoundedCounter, Some("add"), add),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .request_body("the body", REQUEST_BODY_BYTES_MAX, json::<Addition>())
    .responses(200, "The value in this region", json::<OperationEffect>()),
    Endpoint::new(
        Get,
        KEY,
        "Reads a bounded counter.",
        Handler::Read(BoundedCounter, |read, result| {
            render(read, result, BoundedDetail::Value)
        }),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The value in this region", json::<BoundedValue>()),
    Endpoint::new(
        Put,
        KEY,
        "Creates a bounded counter. Fails with 409 if it exists.\n\nThe home region of the namespace \
         executes the request. A namespace without a home region is assigned one.",
        Handler::Write(BoundedCounter, Some("create"), create),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .request_body("the body", REQUEST_BODY_BYTES_MAX, json::<NewBoundedCounter>())
    .responses(204, "Created", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        KEY,
        "Deletes a bounded counter, including concurrent additions in other regions.",
        Handler::Write(BoundedCounter, Some("delete"), delete),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Deleted", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/data/{namespace}/bounded_counters/{key}/rights",
        "Reads a bounded counter with the rights of each region.",
        Handler::Read(BoundedCounter, |read, result| {
            render(read, result, BoundedDetail::Rights)
        }),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The value and the rights", json::<BoundedValue>()),
    Endpoint::new(
        Post,
        "/v1/data/{namespace}/bounded_counters/{key}/reclaim",
        "Releases the frozen rights of a region that was evicted or lost data.\n\nAll remaining \
         regions must be reachable. Fails with 409 and changes nothing if `sold` exceeds the frozen \
         rights, which includes repeating a successful request.",
        Handler::Write(BoundedCounter, Some(RECLAIM), reclaim),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .request_body("the body", REQUEST_BODY_BYTES_MAX, json::<Reclamation>())
    .responses(200, "The resulting value", json::<OperationEffect>()),
    keys_endpoint("/v1/data/{namespace}/bounded_counters", BoundedCounter),
];

/// The initial state of a bounded counter.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewBoundedCounter {
    /// The initial value.
    #[schema(example = 1000)]
    value: i64,
    /// The lowest allowed value. Defaults to 0.
    #[serde(default)]
    floor: i64,
}

/// The frozen rights to release.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Reclamation {
    /// The region that was evicted or lost data.
    #[schema(value_type = String, example = "eu-west")]
    region: RegionId,
    /// Number of rights that the region spent in lost writes. These are subtracted from the value.
    #[serde(default)]
    sold: u64,
}

/// A bounded counter.
#[derive(Debug, Serialize, ToSchema)]
struct BoundedValue {
    /// The value in this region. May exceed 64 bits.
    #[schema(value_type = i64)]
    value: i128,
    /// The value as a string. Present beyond ±(2^53 - 1), where many JSON parsers lose precision.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
    /// The lowest allowed value.
    floor: i64,
    /// The rights of each region, including frozen rights. Returned only by `/rights`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<BTreeMap<String, i64>>)]
    rights: Option<BTreeMap<RegionId, i128>>,
}

fn add(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let Addition { add } = input.json()?;
    Ok(Operation::Bounded(BoundedOperation::Add(add)))
}

fn create(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let NewBoundedCounter { value, floor } = input.json()?;
    if value < floor {
        return Err(Problem::invalid(format!(
            "value is {value}: use at least the floor, which is {floor}"
        )));
    }
    let rights = value.abs_diff(floor);
    Ok(Operation::Bounded(BoundedOperation::Create { rights, floor }))
}

fn delete(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::Bounded(BoundedOperation::Delete))
}

fn reclaim(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let Reclamation { region, sold } = input.json()?;
    Ok(Operation::Bounded(BoundedOperation::Reclaim { region, sold }))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BoundedDetail {
    Value,
    Rights,
}

fn render(read: &ReadContext<'_>, result: QueryResult, detail: BoundedDetail) -> HttpResult {
    let has_rights = detail == BoundedDetail::Rights;
    let row = result.into_bounded()?;
    let ledger = row.ledger().ok_or_else(|| read.not_found())?;
    let response = responses::json(&BoundedValue {
        value: ledger.value(),
        value_text: text_if_large(ledger.value()),
        floor: ledger.floor,
        rights: has_rights.then(|| ledger.rights()),
    });
    // The entity tag does not cover the rights.
    read.respond(
        row.entity_tag().filter(|_| !has_rights).as_deref(),
        None,
        response,
    )
}
