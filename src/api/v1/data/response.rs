//! Renders coordinator responses as HTTP: common headers, entity tags, listings and write results.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::endpoints::{Handler, Verb};
use crate::api::headers::{
    ATOLL_CONSISTENCY, ATOLL_CONTEXT, ATOLL_LEADER, ATOLL_SESSION, ATOLL_STALENESS_MS, ATOLL_VERSION,
    IDEMPOTENT_REPLAYED,
};
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::v1::data::batch::{self, OperationEffect};
use crate::api::v1::data::preconditions::{self, ReadConditions};
use crate::api::v1::data::write_only::WriteOnly;
use crate::api::v1::data::{errors, siblings};
use crate::api::{Api, answer};
use crate::context::views::{Answer, ListedKey};
use crate::coordinator;
use crate::model::change::ConflictPolicy;
use crate::model::hlc::WallTime;
use crate::model::idempotency::WriteResult;
use crate::model::ids::SubKey;
use crate::model::record::Version;
use crate::model::request::{Action, Request, Transaction};
use crate::model::session::SessionToken;

/// A function that renders the result of a read.
pub(crate) type Show = fn(&Read<'_>, Answer) -> Result<Response<Body>, Problem>;

/// Renders the coordinator's response, which may come from another node.
pub(super) fn show(
    api: &Api,
    http: &HttpRequest<'_>,
    request: &Request,
    conditions: &ReadConditions,
    write_only: Option<WriteOnly>,
    mut response: coordinator::Response,
) -> Response<Body> {
    if let Some(write_only) = write_only {
        write_only.redact(&mut response);
    }
    let coordinator::Response {
        region,
        leader,
        level,
        result,
        ..
    } = response;
    let mut response = match result {
        Err(error) => errors::problem(error).into_response(),
        Ok(answered) => {
            let read = Read {
                api,
                request,
                conditions,
                policy: answered.policy,
            };
            let shown = shown(http, &read, write_only, answered.answer);
            let problem = |problem| preconditions::explained(problem, http.headers).into_response();
            let mut response = shown.unwrap_or_else(problem);
            let status = response.status();
            let headers = response.headers_mut();
            if !write_only.is_some_and(WriteOnly::hides_session) {
                headers.insert(&ATOLL_SESSION, token_header(api, &answered.session));
            }
            if let Some(ms) = answered.staleness_ms {
                headers.insert(&ATOLL_STALENESS_MS, HeaderValue::from(ms));
            }
            // A 404 is also a result obtained at this consistency level.
            let is_met = status.is_success() || status.is_redirection() || status == StatusCode::NOT_FOUND;
            if let Some(level) = level.filter(|_| is_met) {
                headers.insert(&ATOLL_CONSISTENCY, HeaderValue::from_static(level.name()));
            }
            response
        }
    };
    if let Some(leader) = leader {
        // The client can save a hop by sending its next request to the leader.
        let leader = HeaderValue::from_str(leader.as_str());
        let leader = leader.expect("a node's name has only letters, digits and hyphens");
        response.headers_mut().insert(&ATOLL_LEADER, leader);
    }
    answer::of_region(api, region, response)
}

fn shown(
    http: &HttpRequest<'_>,
    read: &Read<'_>,
    write_only: Option<WriteOnly>,
    answer: Answer,
) -> Result<Response<Body>, Problem> {
    match (http.endpoint.handler, &read.request.action, answer) {
        (Handler::Read(_, show), _, answer) => show(read, answer),
        (_, Action::Write(transaction), Answer::Written(result)) => {
            written(http, transaction, result, read.policy, write_only)
        }
        _ => Err(errors::mismatched()),
    }
}

/// Encodes a session token as a header value.
pub(crate) fn token_header(api: &Api, token: &SessionToken) -> HeaderValue {
    HeaderValue::try_from(api.region.session_text(token)).expect("base64 is visible ASCII")
}

/// Renders the result of a write.
fn written(
    http: &HttpRequest<'_>,
    transaction: &Transaction,
    result: WriteResult,
    policy: ConflictPolicy,
    write_only: Option<WriteOnly>,
) -> Result<Response<Body>, Problem> {
    let is_batch = matches!(http.endpoint.handler, Handler::Batch);
    let version = result.version();
    let WriteResult { outcome, is_repeat } = result;
    let answers = outcome.map_err(|refused| {
        let mut problem = match write_only {
            Some(write_only) => write_only.rejection(&refused.refusal),
            None => errors::refused(&refused.refusal),
        };
        if is_batch {
            problem = problem.of_operation(refused.position);
        }
        problem.replayed(is_repeat)
    })?;
    let (write, first) = (&transaction.writes[0], &answers[0]);
    let mut response = match http.verb {
        _ if is_batch => batch::answered(transaction, &answers),
        Verb::Post => answer::json(&OperationEffect::of(&write.operation, &first.effect)),
        _ => answer::no_content(),
    };
    let headers = response.headers_mut();
    if let Some(tag) = first.tag.as_deref().filter(|_| http.endpoint.has_entity_tag()) {
        headers.insert(header::ETAG, preconditions::entity_tag(tag));
    }
    if let Some(version) = version {
        headers.insert(&ATOLL_VERSION, version_header(version));
    }
    if is_repeat {
        headers.insert(&IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    // The context covers only the version just written, not any siblings.
    if http.endpoint.is_register() && policy != ConflictPolicy::Lww {
        let context = siblings::text_of(first.version);
        headers.insert(&ATOLL_CONTEXT, siblings::context_header(context));
    }
    Ok(response)
}

fn version_header(version: Version) -> HeaderValue {
    HeaderValue::try_from(version.to_string()).expect("versions are hexadecimal digits and region names")
}

/// The request and preconditions needed to render the result of a read.
pub(crate) struct Read<'a> {
    api: &'a Api,
    request: &'a Request,
    conditions: &'a ReadConditions,
    /// The namespace's conflict policy.
    pub(crate) policy: ConflictPolicy,
}

impl Read<'_> {
    /// Returns the current time, used to hide expired values.
    pub(crate) fn now(&self) -> WallTime {
        self.api.settings.clock.now()
    }

    /// Adds a row's entity tag and version to its response, or returns 304 if `If-None-Match`
    /// fails.
    ///
    /// # Errors
    /// Returns 412 if `If-Match` fails.
    pub(crate) fn show(
        &self,
        tag: Option<&str>,
        version: Option<Version>,
        shown: Response<Body>,
    ) -> Result<Response<Body>, Problem> {
        let mut response = self.conditions.answer(tag, shown)?;
        if let Some(version) = version {
            let headers = response.headers_mut();
            headers.insert(&ATOLL_VERSION, version_header(version));
        }
        Ok(response)
    }

    /// Returns the requested member or field, if any.
    pub(crate) fn part(&self) -> Option<&str> {
        match &self.request.action {
            Action::Get(row) => row.sub_key.as_ref().map(SubKey::as_str),
            _ => None,
        }
    }

    /// Returns a 404 problem for the requested row.
    pub(crate) fn missing(&self) -> Problem {
        let Action::Get(row) = &self.request.action else {
            return errors::mismatched();
        };
        let (kind, key) = (row.record.record_type.name(), row.record.key.as_str());
        Problem::not_found(match (row.record.record_type.part_name(), self.part()) {
            (Some(what), Some(part)) => {
                format!("the {kind} {key:?} has no {what} {part:?}")
            }
            _ => format!("there is no {kind} {key:?} in this namespace"),
        })
    }
}

/// A page of keys of one type.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Keys {
    /// The records, in byte order of their keys.
    keys: Vec<ListedRecord>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A record in a listing. For a register with siblings, describes the highest version.
#[derive(Debug, Serialize, ToSchema)]
struct ListedRecord {
    /// The record key.
    key: String,
    /// Value size in bytes for a register, member count for a set, or field count for a map; 0 for
    /// other types.
    size: u64,
    /// The stored content type. Registers only.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// An opaque version that sorts lexicographically. Registers only.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

/// Renders a page of keys.
pub(crate) fn keys(_: &Read<'_>, answer: Answer) -> Result<Response<Body>, Problem> {
    let Answer::Keys(page) = answer else {
        return Err(errors::mismatched());
    };
    let listed = |listed: ListedKey| ListedRecord {
        key: listed.key,
        size: listed.size,
        content_type: listed.content_type,
        version: listed.version.map(|version| version.to_string()),
    };
    Ok(answer::json(&Keys {
        keys: page.keys.into_iter().map(listed).collect(),
        next: page.next,
    }))
}
