//! Converts HTTP requests for records to the protocol-independent `Request` type. Each path segment
//! and header is parsed once.

use atoll_coordinator::consistency::SessionRequest;
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::records::{RecordId, RecordType, RowId};
use atoll_core::model::request::{Action, Query, Request, Transaction, WriteRequest};
use atoll_runtime::admission::Admission;

use crate::body::RequestBody;
use crate::endpoints::Handler;
use crate::http_request::HttpRequest;
use crate::path;
use crate::problem::Problem;
use crate::state::DataApi;
use crate::v1::data::data_headers::DataHeaders;
use crate::v1::data::idempotency::{invocation_idempotency, request_idempotency};
use crate::v1::data::operation_input::{OperationInput, expiration};
use crate::v1::data::preconditions::ReadConditions;
use crate::v1::data::{batch, read_body};

/// Parses an HTTP request that reads or writes records. Also returns the preconditions to evaluate
/// against the result of a read.
///
/// # Errors
/// Returns 400 if the request is invalid, or 413 if it does not fit in one commit. Returns 503 for
/// a low-priority request that is shed while the region is not healthy.
pub(super) async fn read(
    api: &DataApi,
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
    admission: &Admission,
) -> Result<(Request, ReadConditions), Problem> {
    // Validate the path and headers first, so that errors are reported before the body is uploaded.
    let namespace = http.namespace()?;
    let target = target_row(http, namespace)?;
    let mut data_headers = DataHeaders::parse(&api.sessions, http)?;
    data_headers.check_priority(api)?;
    // Read the whole body before starting the request timeout or waiting on anything else.
    let (body, _scratch) = read_body(http, body, admission).await?;
    let http = &HttpRequest {
        body: &body,
        admission: Some(admission),
        ..*http
    };
    let action = match http.endpoint.handler {
        Handler::Read(record_type, _) => read_action(http, namespace, record_type, target)?,
        _ => {
            let transaction = transaction(api, http, namespace, target, &mut data_headers)?;
            check_limits(&transaction)?;
            Action::Write(transaction)
        }
    };
    let request = Request {
        consistency: data_headers.level,
        session: data_headers.session,
        may_serve_remotely: data_headers.may_forward,
        staleness_max: data_headers.staleness_max,
        timeout: data_headers.timeout.unwrap_or(api.settings.write_timeout),
        trace: http.trace.copied(),
        is_low_priority: data_headers.is_low_priority == Some(true),
        ..http.request(api, namespace.clone(), action)?
    };
    Ok((request, data_headers.conditions))
}

/// Prepares the request's session for execution.
///
/// The client libraries receive no footprints. They track tokens per key, and would send a separate
/// token for each partition with every listing.
pub(super) async fn start_session<'a>(
    api: &'a DataApi,
    http: &HttpRequest<'_>,
    request: &mut Request,
    admission: &Admission,
) -> Option<SessionRequest<'a>> {
    let agent = http.headers.get("user-agent").map(|agent| agent.as_bytes());
    if agent.is_some_and(|agent| agent.starts_with(b"atoll-rust/") || agent.starts_with(b"atoll-python")) {
        request.session.take_footprint();
        return None;
    }
    SessionRequest::start(&api.executor, request, admission).await
}

/// Returns the row addressed by the path, or `None` for key listings and batches.
fn target_row(http: &HttpRequest<'_>, namespace: &Namespace) -> Result<Option<RowId>, Problem> {
    let endpoint = http.endpoint;
    let (Handler::Read(record_type, _) | Handler::Write(record_type, ..)) = endpoint.handler else {
        return Ok(None);
    };
    if endpoint.param_count == 1 {
        return Ok(None);
    }
    let key = path::key(http.params[1])?;
    let part = record_type
        .part_name()
        .filter(|_| endpoint.param_count > 2)
        .map(|part| path::sub_key(part, http.params[2]));
    Ok(Some(RowId {
        record: RecordId::new(namespace.clone(), record_type, key),
        sub_key: part.transpose()?,
    }))
}

/// Builds the transaction for a single write or a batch.
fn transaction(
    api: &DataApi,
    http: &HttpRequest<'_>,
    namespace: &Namespace,
    target: Option<RowId>,
    data_headers: &mut DataHeaders,
) -> Result<Transaction, Problem> {
    let now = api.clock.latest_time();
    let idempotency = match &data_headers.idempotency_key {
        Some(key) => Some(request_idempotency(key, http, &data_headers.conditions)?),
        None => invocation_idempotency(api, http, &data_headers.conditions)?,
    };
    let writes = match (http.endpoint.handler, target) {
        (Handler::Write(_, _, build), Some(RowId { record, sub_key })) => {
            let operation = build(&OperationInput {
                http,
                entry: None,
                context: data_headers.context.take(),
                part: sub_key,
            })?;
            let expires_at = expiration(&operation, http.query.number("ttl_seconds")?, now)?;
            let precondition = std::mem::take(&mut data_headers.conditions).into_precondition();
            let write = WriteRequest::new(record.namespace, record.key, precondition, operation);
            vec![write.expiring_at(expires_at)]
        }
        _ => batch::parse_writes(namespace, http, now)?,
    };
    Ok(Transaction {
        writes,
        idempotency,
        bucket: None,
    })
}

/// Rejects a transaction that has too many changes or too many bytes for one commit.
fn check_limits(transaction: &Transaction) -> Result<(), Problem> {
    batch::check_count(transaction.changes_max())?;
    // The limit is inclusive.
    if transaction.size_bytes() > limits::COMMIT_BYTES_MAX {
        return Err(Problem::too_large(
            "the data to write, keys included,",
            limits::COMMIT_BYTES_MAX,
        ));
    }
    Ok(())
}

/// Builds the action for reading a row or a listing.
fn read_action(
    http: &HttpRequest<'_>,
    namespace: &Namespace,
    record_type: RecordType,
    target: Option<RowId>,
) -> Result<Action, Problem> {
    Ok(Action::Read(match target {
        // The path names a whole set or map, so list its members or fields.
        Some(row) if record_type.has_parts() && row.sub_key.is_none() => {
            Query::Parts(row.record, http.query.page()?)
        }
        Some(row) => return Ok(Action::Get(row)),
        None => Query::Keys {
            namespace: namespace.clone(),
            record_type,
            prefix: http.query.key_text("prefix")?.unwrap_or_default().to_owned(),
            page: http.query.page()?,
        },
    }))
}
