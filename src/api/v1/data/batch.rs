//! Atomic batches of writes. All keys in a batch must be in one group, meaning that they share the
//! same `{tag}`. No reader in any region observes a partial batch.
//!
//! The whole body is validated before execution, and errors report the index of the offending
//! operation. This module parses the fields common to all operations. The module for each record
//! type parses the type-specific fields.

use std::collections::BTreeMap;

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::limits;
use atoll_core::model::partitions::{are_colocated, hashed_part};
use atoll_core::model::records::RecordType;
use atoll_core::model::request::{Applied, Operation, Precondition, Transaction, WriteEffect, WriteRequest};
use atoll_core::model::time::WallTime;
use axum::body::Body;
use axum::http::Response;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::endpoints::{Endpoint, EngineChoice, Handler, RECLAIM, Verb, json};
use crate::http_request::HttpRequest;
use crate::problem::Problem;
use crate::reveals::Reveals;
use crate::v1::data::operation_input::{BuildOperation, OperationInput, check_parsed};
use crate::v1::data::values::raw_number;
use crate::v1::data::{self, expiration, preconditions, siblings};
use crate::{body, headers, responses};

pub(super) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Verb::Post,
    "/v1/data/{namespace}/batch",
    "Applies several writes atomically.\n\nAll keys must be in one group, meaning they share the \
     same `{tag}`. The writes become visible together in every region. If any precondition fails, \
     the whole batch is rejected.",
    Handler::Batch,
    Reveals::Addressed,
    EngineChoice::Namespace,
)
.request_body(
    "the body",
    limits::BATCH_BODY_BYTES_MAX,
    json::<BatchRequest<'_>>(),
)
.responses(200, "The result of each operation", json::<BatchResponse>())];

/// An atomic batch of writes to keys in one group, limited to 1000 changes and 4 MiB.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BatchRequest<'a> {
    /// The operations, in execution order. Each sees the effects of earlier operations.
    #[serde(borrow)]
    #[schema(value_type = Vec<BatchOperation>)]
    operations: Vec<&'a RawValue>,
}

/// One operation in a batch. It also accepts the body fields of the equivalent standalone request.
/// A register `put` takes `value` (text) or `value_base64`, and optionally `content_type`.
#[derive(Deserialize, ToSchema)]
struct BatchOperation {
    /// The type of the record.
    #[schema(example = "counter")]
    r#type: String,
    /// The operation: `put` or `delete` for a register, `add` or `delete` for a counter, `update`
    /// or `delete` for a set, map or sorted set, and so on. `expire` sets the TTL to `ttl_seconds`, or
    /// removes it if that is null, and takes `member` or `field` to address part of a collection.
    #[schema(example = "add")]
    op: String,
    /// The record key. All keys in a batch must have the same `{tag}`.
    #[schema(example = "{user42}:visits")]
    key: String,
    /// Equivalent to the `If-Match` header. For a set or map, the operation must target exactly one
    /// member or field.
    if_match: Option<String>,
    /// Equivalent to the `If-None-Match` header, with the same restrictions as `if_match`.
    #[schema(example = "*")]
    if_none_match: Option<String>,
    /// For registers, the causal context from a previous read, as in the `Atoll-Context` header.
    /// The `version` of a result is also accepted.
    context: Option<String>,
    /// Equivalent to the `ttl_seconds` query parameter of the standalone request.
    ttl_seconds: Option<u64>,
}

/// The response to a batch.
#[derive(Debug, Serialize, ToSchema)]
struct BatchResponse {
    /// The result of each operation, in request order.
    results: Vec<OperationResult>,
}

/// The result of one batch operation: the standalone request's response fields, plus the version.
#[derive(Debug, Serialize, ToSchema)]
struct OperationResult {
    /// Version of the operation's last change; null if there was nothing to change.
    version: Option<String>,
    /// The quoted entity tag. Omitted if the register has siblings that the client has not read.
    /// For sets and maps, present only if the operation targets a single member or field that
    /// exists afterwards.
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    #[serde(flatten)]
    effect: OperationEffect,
}

/// Type-specific results of an operation.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(super) struct OperationEffect {
    /// For a counter `add`, the resulting value in this region. May exceed 64 bits.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<i64>)]
    value: Option<i128>,
    /// The value as a string. Present beyond ±(2^53 - 1), where many JSON parsers lose precision.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
    /// For sets, the number of new members.
    #[serde(skip_serializing_if = "Option::is_none")]
    added: Option<usize>,
    /// For maps and sorted sets, the number of fields or scores set.
    #[serde(skip_serializing_if = "Option::is_none")]
    set: Option<usize>,
    /// For sets and maps, the number of existing members or fields removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    removed: Option<usize>,
    /// For maps and sorted sets, the value of each incremented field or score in this region.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, f64>, required = false)]
    values: BTreeMap<String, Box<RawValue>>,
}

impl OperationEffect {
    pub(super) fn new(operation: &Operation, effect: &WriteEffect) -> Self {
        let mut result = Self::default();
        match (effect, operation) {
            (WriteEffect::Counter { value }, Operation::AddCounter { .. } | Operation::Bounded(_)) => {
                result.value = Some(*value);
                result.value_text = text_if_large(*value);
            }
            (WriteEffect::Parts { added, removed }, Operation::UpdateSet { .. }) => {
                result.added = Some(*added);
                result.removed = Some(*removed);
            }
            (WriteEffect::Parts { added, removed }, _) => {
                result.set = Some(*added);
                result.removed = Some(*removed);
            }
            (
                WriteEffect::Incremented {
                    added,
                    removed,
                    values,
                },
                Operation::UpdateFields(_, update),
            ) => {
                result.set = Some(*added);
                result.removed = Some(*removed);
                for ((part, _), value) in update.increment.iter().zip(values) {
                    result.values.insert(part.as_str().to_owned(), raw_number(*value));
                }
            }
            (
                WriteEffect::Written
                | WriteEffect::Counter { .. }
                | WriteEffect::Incremented { .. }
                | WriteEffect::DeleteMarkerRemoved
                | WriteEffect::Object(_),
                _,
            ) => {}
        }
        result
    }
}

/// Returns `value` as a decimal string if its magnitude exceeds 2^53 - 1.
///
/// JSON parsers that store all numbers as doubles, such as JavaScript and older versions of `jq`,
/// silently round such values.
pub(super) fn text_if_large(value: i128) -> Option<String> {
    const EXACT_MAX: u128 = (1 << 53) - 1;
    (value.unsigned_abs() > EXACT_MAX).then(|| value.to_string())
}

/// Builds the response to a successful batch.
pub(super) fn render(transaction: &Transaction, applied_writes: &[Applied]) -> Response<Body> {
    let results = transaction
        .writes
        .iter()
        .zip(applied_writes)
        .map(|(write, applied)| OperationResult {
            version: applied.version.map(|version| version.to_string()),
            etag: applied.tag.as_deref().map(headers::quoted),
            effect: OperationEffect::new(&write.operation, &applied.effect),
        });
    responses::json(&BatchResponse {
        results: results.collect(),
    })
}

/// Parses the writes in a batch and runs the checks that do not depend on stored data.
///
/// # Errors
/// Returns 400 with the index of an invalid operation, or 413 if a value is too large.
pub(super) fn parse_writes(
    namespace: &Namespace,
    http: &HttpRequest<'_>,
    now: WallTime,
) -> Result<Vec<WriteRequest>, Problem> {
    let batch: BatchRequest<'_> = body::parse_object(http.body)?;
    if batch.operations.is_empty() {
        return Err(Problem::invalid(
            "in the body, operations is empty: a batch requires at least one operation",
        ));
    }
    check_count(batch.operations.len())?;
    let mut writes: Vec<WriteRequest> = Vec::with_capacity(batch.operations.len());
    for (position, entry) in batch.operations.iter().enumerate() {
        let write = parse_write(namespace, http, entry, now).and_then(|write| {
            let first = writes.first().unwrap_or(&write);
            check_group(&first.key, &write.key)?;
            Ok(write)
        });
        writes.push(write.map_err(|problem| problem.for_operation(position))?);
    }
    Ok(writes)
}

/// Checks that the number of changes fits in one commit.
///
/// # Errors
/// Returns 400, stating the limit, if there are too many changes.
pub(super) fn check_count(changes: usize) -> Result<(), Problem> {
    // The limit is inclusive.
    if changes > limits::OPERATIONS_PER_REQUEST_MAX {
        return Err(Problem::invalid(format!(
            "the request makes {changes} changes, more than the limit of {}: split it into \
             smaller requests; atomicity applies only within a request",
            limits::OPERATIONS_PER_REQUEST_MAX
        )));
    }
    Ok(())
}

fn check_group(first: &Key, key: &Key) -> Result<(), Problem> {
    if are_colocated(first, key) {
        return Ok(());
    }
    let group = hashed_part(key.as_str());
    let first_group = hashed_part(first.as_str());
    Err(Problem::invalid(format!(
        "key {:?} is in group {group:?}, but operations[0] is in group {first_group:?}: all keys \
         of a batch must be in one group; give them the same tag in braces, as in \
         {{{first_group}}}:name",
        key.as_str()
    )))
}

fn parse_write(
    namespace: &Namespace,
    http: &HttpRequest<'_>,
    entry: &RawValue,
    now: WallTime,
) -> Result<WriteRequest, Problem> {
    let common: BatchOperation = check_parsed(entry, serde_json::from_str(entry.get()))?;
    let key = Key::new(&common.key).map_err(|error| Problem::invalid(error.to_string()))?;
    let (record_type, _, build) = operations()
        .find(|(record_type, op, _)| record_type.name() == common.r#type && *op == common.op)
        .ok_or_else(|| unknown_operation(&common.r#type, &common.op))?;
    let context = common.context.as_deref().map(|text| {
        let context = siblings::parse_context(text).filter(|_| record_type == RecordType::Register);
        context.ok_or_else(|| {
            Problem::invalid(
                "context is invalid: use the Atoll-Context header returned by a read of this register",
            )
        })
    });
    let input = OperationInput {
        http,
        record_type,
        entry: Some(entry),
        context: context.transpose()?,
        part: None,
    };
    let operation = build(&input)?;
    let ttl_seconds = match operation {
        Operation::Expire(..) => expiration::ttl_seconds(&input)?,
        _ => common.ttl_seconds,
    };
    let precondition =
        preconditions::from_operation(common.if_match.as_deref(), common.if_none_match.as_deref())?;
    let expires_at = expiration::expires_at(&operation, ttl_seconds, now)?;
    let write = WriteRequest::new(namespace.clone(), key, precondition, operation).expiring_at(expires_at);
    if write.precondition != Precondition::None && write.row().is_none() {
        return Err(Problem::invalid(format!(
            "if_match and if_none_match apply to one member or field of a {}, but the operation \
             targets {}: use a separate operation for each",
            common.r#type,
            match write.operation {
                Operation::Drop(_) | Operation::Expire(..) => "all of them".to_owned(),
                _ => write.operation.changes_max().to_string(),
            }
        )));
    }
    Ok(write)
}

/// Returns the operations supported in batches.
fn operations() -> impl Iterator<Item = (RecordType, &'static str, BuildOperation)> {
    let endpoints = data::ENDPOINTS.iter().copied().flatten();
    endpoints.filter_map(|endpoint| match endpoint.handler {
        Handler::Write(record_type, Some(op), build) if op != RECLAIM => Some((record_type, op, build)),
        _ => None,
    })
}

fn unknown_operation(name: &str, op: &str) -> Problem {
    let known: Vec<_> = operations()
        .filter(|(record_type, ..)| record_type.name() == name)
        .map(|(_, op, _)| op)
        .collect();
    Problem::invalid(if known.is_empty() {
        let mut types: Vec<_> = operations().map(|(record_type, ..)| record_type.name()).collect();
        types.dedup();
        format!("type is {name:?}: use one of {}", types.join(", "))
    } else {
        format!("op is {op:?}: for a {name}, use {}", known.join(" or "))
    })
}
