//! Renders coordinator responses as HTTP: common headers, entity tags and write results.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use atoll_coordinator::consistency::Sessions;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::ids::SubKey;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::records::{RecordId, Version};
use atoll_core::model::request::{Action, Operation, Request, Transaction};
use atoll_core::model::results::{CollectionPage, QueryResult};
use atoll_core::model::time::WallTime;
use atoll_core::model::{Committed, RequestError};
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use serde::Serialize;
use utoipa::ToSchema;

use crate::endpoints::{Handler, Verb};
use crate::headers::{
    ATOLL_CONSISTENCY, ATOLL_CONTEXT, ATOLL_EXPIRES_AT, ATOLL_LEADER, ATOLL_SESSION, ATOLL_STALENESS_MS,
    ATOLL_VERSION, IDEMPOTENT_REPLAYED, continue_session,
};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::state::DataApi;
use crate::v1::data::batch::{self, OperationEffect};
use crate::v1::data::merging::Merged;
use crate::v1::data::preconditions::{self, ReadConditions};
use crate::v1::data::write_only::WriteOnly;
use crate::v1::data::{read_many, siblings};
use crate::{errors, responses};

/// A function that renders the result of a read.
pub(crate) type RenderRead = fn(&ReadContext<'_>, QueryResult) -> HttpResult;

/// Renders the coordinator's response, which may come from another node.
pub(super) fn render(
    api: &DataApi,
    http: &HttpRequest<'_>,
    request: &Request,
    conditions: &ReadConditions,
    write_only: Option<WriteOnly>,
    merged: &[Option<Merged>],
    mut response: atoll_coordinator::request::response::Response,
) -> Response<Body> {
    if let Err(RequestError::TimedOut {
        committed: Committed::Locally { session, .. },
        ..
    }) = &mut response.result
    {
        continue_session(&api.sessions, http.headers, session);
    }
    if let Some(write_only) = write_only {
        write_only.redact(&mut response);
    }
    let atoll_coordinator::request::response::Response {
        region,
        leader,
        level,
        result,
        ..
    } = response;
    let mut response = match result {
        Err(error) => Problem::from(error).into_response(),
        Ok(output) => {
            let read = ReadContext {
                api,
                request,
                conditions,
                policy: output.policy,
                merged,
            };
            let rendered = render_result(http, &read, write_only, output.value);
            let problem = |problem| preconditions::with_weak_tag_hint(problem, http.headers).into_response();
            let mut response = rendered.unwrap_or_else(problem);
            let status = response.status();
            let headers = response.headers_mut();
            if !write_only.is_some_and(|write_only| write_only.hides_version) {
                headers.insert(
                    &ATOLL_SESSION,
                    token_header(&api.sessions, http.headers, &output.session),
                );
            }
            if let Some(ms) = output.staleness_ms {
                headers.insert(&ATOLL_STALENESS_MS, HeaderValue::from(ms));
            }
            // Report the consistency level for a 404 too, since "not found" is a valid read result.
            let is_met = status.is_success() || status.is_redirection() || status == StatusCode::NOT_FOUND;
            if let Some(level) = level.filter(|_| is_met) {
                headers.insert(&ATOLL_CONSISTENCY, HeaderValue::from_static(level.name()));
            }
            response
        }
    };
    if let Some(leader) = leader {
        // The client can save a hop by sending its next request to the leader.
        let leader = HeaderValue::from_str(leader.as_str())
            .expect("a node's name has only letters, digits and hyphens");
        response.headers_mut().insert(&ATOLL_LEADER, leader);
    }
    responses::with_region(api.identity.region, region, response)
}

fn render_result(
    http: &HttpRequest<'_>,
    read: &ReadContext<'_>,
    write_only: Option<WriteOnly>,
    query_result: QueryResult,
) -> HttpResult {
    match (http.endpoint.handler, &read.request.action) {
        (Handler::Read(_, render_read), _) => {
            let expires_at = match &query_result {
                QueryResult::Row(row) => row.expires_at(),
                _ => None,
            };
            let mut response = render_read(read, query_result)?;
            if let Some(expires_at) = expires_at {
                let value =
                    HeaderValue::try_from(time_text(expires_at)).expect("a timestamp is visible ASCII");
                response.headers_mut().insert(&ATOLL_EXPIRES_AT, value);
            }
            Ok(response)
        }
        (Handler::ReadMany, _) => read_many::render(read, query_result),
        (_, Action::Write(transaction)) => {
            let result = query_result.into_written()?;
            render_write(http, transaction, result, read.policy, write_only)
        }
        _ => Err(RequestError::internal("the endpoint neither reads nor writes records").into()),
    }
}

/// Formats a time according to RFC 3339.
pub(super) fn time_text(time: WallTime) -> String {
    // The format ends with the year 9999, but another region can send any time.
    const MICROS_MAX: u64 = 253_402_300_799_000_000;
    let since_epoch = Duration::from_micros(time.as_micros().min(MICROS_MAX));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since_epoch).to_string()
}

/// The fields that every response about a set, map or sorted set has.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PageEnd {
    /// Expiration time (RFC 3339) of the whole collection. Omitted if it has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
}

impl PageEnd {
    pub(super) fn of(page: &CollectionPage) -> Self {
        Self {
            expires_at: page.expires_at.map(time_text),
            next: page.next.clone(),
        }
    }
}

#[derive(Serialize)]
struct CollectionSize {
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

/// Renders the size of a collection if that was requested, and otherwise calls `render_page`.
pub(super) fn render_collection(
    result: QueryResult,
    render_page: impl FnOnce(&CollectionPage) -> Response<Body>,
) -> HttpResult {
    let page = result.into_collection()?;
    let Some(size) = page.size else {
        return Ok(render_page(&page));
    };
    let expires_at = page.expires_at.map(time_text);
    Ok(responses::json(&CollectionSize { size, expires_at }))
}

/// Formats the expiration times of the members or fields in a page.
pub(super) fn expiration_texts(page: &CollectionPage) -> BTreeMap<String, String> {
    let expirations = page.expirations().into_iter();
    expirations.map(|(name, at)| (name, time_text(at))).collect()
}

/// Encodes a session token as a header value, together with the request's sessions in other engines.
pub(crate) fn token_header(sessions: &Sessions, request: &HeaderMap, token: &SessionToken) -> HeaderValue {
    let mut text = sessions.encode_session(token);
    continue_session(sessions, request, &mut text);
    HeaderValue::try_from(text).expect("base64 is visible ASCII")
}

/// Renders the result of a write.
fn render_write(
    http: &HttpRequest<'_>,
    transaction: &Transaction,
    result: WriteResult,
    policy: ConflictPolicy,
    write_only: Option<WriteOnly>,
) -> HttpResult {
    let is_batch = matches!(http.endpoint.handler, Handler::Batch);
    let version = result.version();
    let WriteResult {
        outcome,
        is_repeat: is_replay,
    } = result;
    let applied = outcome.map_err(|rejected| {
        let mut problem = match write_only {
            Some(write_only) => write_only.rejection(&rejected.rejection),
            None => errors::rejected(&rejected.rejection),
        };
        if is_batch {
            problem = problem.for_operation(rejected.position);
        }
        problem.replayed(is_replay)
    })?;
    let write = &transaction.writes[0];
    let first = &applied[0];
    let was_absent = matches!(write.operation, Operation::Expire(..)) && first.version.is_none();
    if was_absent && !is_batch && write_only.is_none() {
        let part = write.operation.only_part().map(SubKey::as_str);
        return Err(not_found(&write.record(), part).replayed(is_replay));
    }
    let mut response = match http.verb {
        _ if is_batch => batch::render(transaction, &applied),
        Verb::Post => responses::json(&OperationEffect::new(&write.operation, &first.effect)),
        _ => responses::no_content(),
    };
    let headers = response.headers_mut();
    if let Some(tag) = first.tag.as_deref().filter(|_| http.endpoint.has_entity_tag()) {
        headers.insert(header::ETAG, preconditions::entity_tag(tag));
    }
    if let Some(version) = version {
        headers.insert(&ATOLL_VERSION, version_header(version));
    }
    if is_replay {
        headers.insert(&IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    // The context covers only the version just written, not any siblings.
    if http.endpoint.is_register() && policy != ConflictPolicy::Lww {
        let context = siblings::encode_context(first.version);
        headers.insert(&ATOLL_CONTEXT, siblings::context_header(context));
    }
    Ok(response)
}

fn version_header(version: Version) -> HeaderValue {
    HeaderValue::try_from(version.to_string()).expect("versions are hexadecimal digits and region names")
}

/// The request and preconditions needed to render the result of a read.
pub struct ReadContext<'a> {
    api: &'a DataApi,
    request: &'a Request,
    conditions: &'a ReadConditions,
    /// The namespace's conflict policy.
    pub policy: ConflictPolicy,
    /// The outcome of the merge handler for each row of the result. Empty without a handler.
    merged: &'a [Option<Merged>],
}

impl ReadContext<'_> {
    /// Returns the outcome of the merge handler for the row at `index` in the result, if it ran.
    pub(super) fn merged(&self, index: usize) -> Option<&Merged> {
        self.merged.get(index)?.as_ref()
    }

    /// Returns the time by which to hide the expired values of the row at `index` in the result.
    pub(super) fn now(&self, index: usize) -> WallTime {
        self.merged(index)
            .map_or_else(|| self.api.clock.expiry_time(), |merged| merged.now)
    }

    /// Adds a row's entity tag and version to its response, or returns 304 if `If-None-Match`
    /// fails.
    ///
    /// # Errors
    /// Returns 412 if `If-Match` fails.
    pub fn respond(
        &self,
        tag: Option<&str>,
        version: Option<Version>,
        rendered: Response<Body>,
    ) -> HttpResult {
        let mut response = self.conditions.evaluate(tag, rendered)?;
        if let Some(version) = version {
            let headers = response.headers_mut();
            headers.insert(&ATOLL_VERSION, version_header(version));
        }
        Ok(response)
    }

    /// Returns the requested member or field, if any.
    pub fn part(&self) -> Option<&str> {
        match &self.request.action {
            Action::Get(row) => row.sub_key.as_ref().map(SubKey::as_str),
            _ => None,
        }
    }

    /// Returns a 404 problem for the requested row.
    pub fn not_found(&self) -> Problem {
        let Action::Get(row) = &self.request.action else {
            return RequestError::internal("the request does not read a row").into();
        };
        not_found(&row.record, self.part())
    }
}

fn not_found(record: &RecordId, part: Option<&str>) -> Problem {
    let kind = record.record_type.name();
    let key = record.key.as_str();
    Problem::not_found(match (record.record_type.part_name(), part) {
        (Some(part_name), Some(part)) => format!("the {kind} {key:?} has no {part_name} {part:?}"),
        _ => format!("there is no {kind} {key:?} in this namespace"),
    })
}
