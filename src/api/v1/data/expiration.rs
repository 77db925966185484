//! TTLs: the `ttl_seconds` of a write, and the endpoints that change the TTL of an existing value.

use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::records::RecordType;
use atoll_core::model::records::rows::TtlTarget;
use atoll_core::model::request::Operation;
use atoll_core::model::time::WallTime;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::body;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Verb, json};
use crate::problem::Problem;
use crate::reveals::Reveals;
use crate::v1::data::operation_input::{OperationInput, check_parsed};
use crate::v1::data::read_many::parse_part;

/// Creates the endpoint that changes the TTL of a whole record. Batches name it `expire`.
pub(super) const fn record_ttl_endpoint(path: &'static str, record_type: RecordType) -> Endpoint {
    let description = "Sets or removes the TTL of the whole record without changing its value.\n\nOf \
                       concurrent changes in different regions, the longest TTL applies.";
    ttl_endpoint(
        path,
        description,
        Handler::Write(record_type, Some("expire"), expire),
    )
}

/// Creates the endpoint that changes the TTL of one member or field.
pub(super) const fn part_ttl_endpoint(path: &'static str, record_type: RecordType) -> Endpoint {
    let description = "Sets or removes the TTL of one member or field without changing its value.";
    ttl_endpoint(path, description, Handler::Write(record_type, None, expire))
}

const fn ttl_endpoint(path: &'static str, description: &'static str, handler: Handler) -> Endpoint {
    Endpoint::new(
        Verb::Patch,
        path,
        description,
        handler,
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .request_body("the body", limits::REQUEST_BODY_BYTES_MAX, json::<TtlChange>())
    .responses(204, "Changed", BodyContentType::Empty)
    .responses(
        404,
        "The value does not exist or has expired",
        BodyContentType::Other("application/problem+json"),
    )
}

/// A new TTL.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TtlChange {
    /// Seconds from now, at most ten years. Null removes the TTL.
    // A custom deserializer makes the field required, so that an omission cannot remove a TTL.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required, example = 3600)]
    ttl_seconds: Option<u64>,
}

/// The part that an `expire` operation in a batch addresses.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchTarget {
    member: Option<String>,
    field: Option<String>,
}

fn expire(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    if input.context.is_some() {
        return Err(Problem::invalid(
            "a TTL change replaces no versions: omit the context",
        ));
    }
    let mut part = input.part.clone();
    if input.entry.is_some() {
        let BatchTarget { member, field } = input.json()?;
        part =
            parse_part(input.record_type, member.as_deref(), field.as_deref()).map_err(Problem::invalid)?;
    }
    let target = part.map_or(TtlTarget::Record, TtlTarget::Part);
    Ok(Operation::Expire(input.record_type, target))
}

/// Returns the `ttl_seconds` of a TTL change, or `None` if the change removes the TTL.
///
/// # Errors
/// Returns 400 if the field is missing or invalid.
pub(super) fn ttl_seconds(input: &OperationInput<'_>) -> Result<Option<u64>, Problem> {
    #[derive(Deserialize)]
    struct BatchTtl {
        #[serde(deserialize_with = "Option::deserialize")]
        ttl_seconds: Option<u64>,
    }

    let Some(entry) = input.entry else {
        let change: TtlChange = body::parse_object(input.http.body)?;
        return Ok(change.ttl_seconds);
    };
    let change: BatchTtl = check_parsed(entry, serde_json::from_str(entry.get()))?;
    Ok(change.ttl_seconds)
}

/// Converts the TTL of `operation` to an expiration time.
///
/// # Errors
/// Returns 400 if the TTL is out of range, or if the operation is a delete.
pub(super) fn expires_at(
    operation: &Operation,
    ttl_seconds: Option<u64>,
    now: WallTime,
) -> Result<Option<WallTime>, Problem> {
    let Some(seconds) = ttl_seconds else {
        return Ok(None);
    };
    if let Operation::DeleteRegister { .. }
    | Operation::ResetCounter
    | Operation::DeleteFlag
    | Operation::Drop(_) = operation
    {
        return Err(Problem::invalid(
            "a delete does not accept ttl_seconds: remove the field",
        ));
    }
    if let Operation::Bounded(_) = operation {
        return Err(Problem::invalid(
            "a bounded counter cannot expire: remove ttl_seconds",
        ));
    }
    // A TTL of zero would be equivalent to a delete.
    if seconds == 0 || seconds > limits::TTL_SECONDS_MAX {
        let alternative = match operation {
            Operation::Expire(..) => "use null",
            _ => "omit it",
        };
        return Err(Problem::invalid(format!(
            "ttl_seconds is {seconds}: use 1 to {} (ten years), or {alternative} to keep the value \
             indefinitely",
            limits::TTL_SECONDS_MAX
        )));
    }
    Ok(Some(now.plus(Duration::from_secs(seconds))))
}
