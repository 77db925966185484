//! Converts HTTP requests for records to the protocol-independent `Request` type. Each path segment
//! and header is parsed once.

use atoll_coordinator::consistency::SessionRequest;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::{RecordId, RecordType, RowId};
use atoll_core::model::request::{Action, Operation, Query, Request, Selection, Transaction, WriteRequest};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;

use crate::body::RequestBody;
use crate::endpoints::Handler;
use crate::http_request::HttpRequest;
use crate::path;
use crate::problem::Problem;
use crate::state::DataApi;
use crate::v1::data::data_headers::DataHeaders;
use crate::v1::data::idempotency::{invocation_idempotency, request_idempotency};
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::preconditions::ReadConditions;
use crate::v1::data::{batch, expiration, listings, read_body, read_many};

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
        Handler::Read(record_type, _) => read_action(api, http, record_type, target)?,
        Handler::ReadMany => Action::Read(Query::Rows(namespace.clone(), read_many::parse(http)?)),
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
    check_level(api, &request)?;
    Ok((request, data_headers.conditions))
}

/// Rejects a request that some nodes could not execute or replicate, because they may run an
/// earlier release.
fn check_level(api: &DataApi, request: &Request) -> Result<(), RequestError> {
    let required = request.required_level();
    if is_level_available(api, required) {
        return Ok(());
    }
    Err(RequestError::unavailable(format!(
        "this request requires feature level {required}, so nothing was changed: upgrade all nodes, \
         and run `atoll upgrade finalize`"
    )))
}

/// Returns whether `level` is active, or will be before the coordinator executes a request.
fn is_level_available(api: &DataApi, level: FeatureLevel) -> bool {
    let levels = &api.peers.levels;
    levels.active() >= level || levels.expects_activation()
}

/// Prepares the request's session for execution.
///
/// The client libraries receive no footprints. They track tokens per key, and would send a separate
/// token for each partition with every listing. A library identifies itself with `User-Agent`, or with
/// `Atoll-Client` because browsers do not let it set `User-Agent`.
pub(super) async fn start_session<'a>(
    api: &'a DataApi,
    http: &HttpRequest<'_>,
    request: &mut Request,
    admission: &Admission,
) -> Option<SessionRequest<'a>> {
    let agent = http.headers.get("user-agent").map(|agent| agent.as_bytes());
    let is_library = http.headers.contains_key("atoll-client")
        || agent.is_some_and(|agent| agent.starts_with(b"atoll-rust/") || agent.starts_with(b"atoll-python"));
    if is_library {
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
            let input = OperationInput {
                http,
                record_type: record.record_type,
                entry: None,
                context: data_headers.context.take(),
                part: sub_key,
            };
            let operation = build(&input)?;
            let ttl_seconds = match operation {
                Operation::Expire(..) => expiration::ttl_seconds(&input)?,
                _ => http.query.number("ttl_seconds")?,
            };
            let expires_at = expiration::expires_at(&operation, ttl_seconds, now)?;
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
    api: &DataApi,
    http: &HttpRequest<'_>,
    record_type: RecordType,
    target: Option<RowId>,
) -> Result<Action, Problem> {
    let record = match target {
        None => return listings::parse(http, record_type).map(Action::Read),
        Some(row) if record_type.has_parts() && row.sub_key.is_none() => row.record,
        Some(row) => return Ok(Action::Get(row)),
    };
    let query = &http.query;
    let selection = if query.flag("size")? {
        if query.sorted().len() > 1 {
            return Err(Problem::invalid(
                "size=true counts the whole collection: omit the other query parameters",
            ));
        }
        Selection::Size
    } else if record_type == RecordType::SortedSet && !query.flag("by_member")? {
        Selection::Scores(query.score_range()?)
    } else if query.text("min").or(query.text("max")).is_some() {
        return Err(Problem::invalid(
            "min and max apply only to reads in score order: omit by_member",
        ));
    } else {
        Selection::Names(query.name_range()?)
    };
    let may_reach_old_nodes =
        record_type != RecordType::SortedSet && api.peers.levels.active() < FeatureLevel::V3;
    Ok(Action::Read(match selection {
        // Nodes of earlier releases have only this query.
        Selection::Names(names) if names.is_plain_page() && may_reach_old_nodes => {
            Query::Parts(record, names.page)
        }
        selection => Query::Collection(record, Box::new(selection)),
    }))
}
