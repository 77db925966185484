//! Errors as clients see them: RFC 9457 problem details with a stable `code`.
//!
//! Must not carry what is internal: the detail of a fault of this node stays in its log.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::api::headers::IDEMPOTENT_REPLAYED;

/// The media type of problem details.
pub(crate) const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// The stable codes, each with its status and title.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    /// The request is wrong in itself.
    InvalidRequest,
    /// Nobody knows who asks, and that matters.
    Unauthenticated,
    /// Who asks may not do it.
    Forbidden,
    /// What is named does not exist.
    NotFound,
    /// The path exists, but not with this method.
    MethodNotAllowed,
    /// The body did not arrive in time.
    RequestTimeout,
    /// Who asks does so more often than they may.
    TooManyRequests,
    /// The request contradicts what is stored.
    Conflict,
    /// The precondition does not hold.
    PreconditionFailed,
    /// The body or what it asks for is larger than the limit.
    TooLarge,
    /// The same of its target.
    UriTooLong,
    /// The same of its headers.
    HeadersTooLarge,
    /// This node failed.
    Internal,
    /// This node works on as much as it may.
    Overloaded,
    /// A guarantee cannot be met.
    Unavailable,
    /// The outcome was not known in time.
    Timeout,
    /// There is room, but not for this namespace or tenant.
    QuotaExceeded,
}

impl Code {
    /// The status of the answer.
    pub(crate) fn status(self) -> StatusCode {
        self.parts().1
    }

    #[expect(clippy::too_many_lines, reason = "a table with an entry for each code")]
    fn parts(self) -> (&'static str, StatusCode, &'static str) {
        match self {
            Self::InvalidRequest => (
                "invalid_request",
                StatusCode::BAD_REQUEST,
                "The request is not valid",
            ),
            Self::Unauthenticated => (
                "unauthenticated",
                StatusCode::UNAUTHORIZED,
                "Authentication required",
            ),
            Self::Forbidden => ("forbidden", StatusCode::FORBIDDEN, "Permission denied"),
            Self::NotFound => ("not_found", StatusCode::NOT_FOUND, "Resource not found"),
            Self::MethodNotAllowed => (
                "method_not_allowed",
                StatusCode::METHOD_NOT_ALLOWED,
                "Method not allowed",
            ),
            Self::RequestTimeout => (
                "request_timeout",
                StatusCode::REQUEST_TIMEOUT,
                "The request took too long to arrive",
            ),
            Self::TooManyRequests => (
                "too_many_requests",
                StatusCode::TOO_MANY_REQUESTS,
                "Rate limit exceeded",
            ),
            Self::Conflict => (
                "conflict",
                StatusCode::CONFLICT,
                "The request conflicts with the stored state",
            ),
            Self::PreconditionFailed => (
                "precondition_failed",
                StatusCode::PRECONDITION_FAILED,
                "The precondition does not hold",
            ),
            Self::TooLarge => (
                "too_large",
                StatusCode::PAYLOAD_TOO_LARGE,
                "The request is too large",
            ),
            Self::UriTooLong => (
                "too_large",
                StatusCode::URI_TOO_LONG,
                "The request URI is too long",
            ),
            Self::HeadersTooLarge => (
                "too_large",
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "The request headers are too large",
            ),
            Self::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR, "Internal error"),
            Self::Overloaded => (
                "overloaded",
                StatusCode::SERVICE_UNAVAILABLE,
                "The node is overloaded",
            ),
            Self::Unavailable => (
                "unavailable",
                StatusCode::SERVICE_UNAVAILABLE,
                "A guarantee cannot be met",
            ),
            Self::Timeout => (
                "timeout",
                StatusCode::GATEWAY_TIMEOUT,
                "The outcome is not known yet",
            ),
            Self::QuotaExceeded => (
                "quota_exceeded",
                StatusCode::INSUFFICIENT_STORAGE,
                "Quota exceeded",
            ),
        }
    }
}

/// An error answer. Small, since it is the error side of many results.
#[derive(Debug)]
pub(crate) struct Problem(Box<Content>);

#[derive(Debug)]
struct Content {
    code: Code,
    detail: String,
    fields: Vec<(&'static str, Value)>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Problem {
    /// A problem that says what happened, to what, and what to do.
    pub(crate) fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(Box::new(Content {
            code,
            detail: detail.into(),
            fields: Vec::new(),
            headers: Vec::new(),
        }))
    }

    /// 400.
    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, detail)
    }

    /// 401, which asks for a key.
    pub(crate) fn unauthenticated(detail: impl Into<String>) -> Self {
        let wanted = HeaderValue::from_static("Bearer realm=\"atoll\"");
        Self::new(Code::Unauthenticated, detail).with_header(header::WWW_AUTHENTICATE, wanted)
    }

    /// 404.
    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(Code::NotFound, detail)
    }

    /// 413, which names the limit.
    pub(crate) fn too_large(what: &str, bytes_max: usize) -> Self {
        Self::new(
            Code::TooLarge,
            format!("{what} is larger than the limit of {bytes_max} bytes"),
        )
        .with("limit_bytes", bytes_max.into())
    }

    /// 500. What happened is in the log; the client learns that it was not its fault.
    pub(crate) fn internal() -> Self {
        Self::new(
            Code::Internal,
            "internal error: see this node's log for the cause, or try another node",
        )
    }

    /// 503 for a guarantee that cannot be given.
    pub(crate) fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, detail)
    }

    /// Adds a field of its own.
    pub(crate) fn with(mut self, name: &'static str, value: Value) -> Self {
        self.0.fields.push((name, value));
        self
    }

    /// Adds a header.
    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.push((name, value));
        self
    }

    /// What kind it is.
    pub(crate) fn code(&self) -> Code {
        self.0.code
    }

    /// The same, which says more.
    pub(crate) fn and(mut self, more: &str) -> Self {
        self.0.detail = format!("{}; {more}", self.0.detail);
        self
    }

    /// The same, said to be of operation `position` of a batch.
    pub(crate) fn of_operation(mut self, position: usize) -> Self {
        self.0.detail = format!("operations[{position}]: {}", self.0.detail);
        self.with("operation", position.into())
    }

    /// The same, marked where it was decided when the request was first sent.
    pub(crate) fn replayed(self, is_repeat: bool) -> Self {
        if !is_repeat {
            return self;
        }
        self.with_header(IDEMPOTENT_REPLAYED.clone(), HeaderValue::from_static("true"))
    }

    /// Its status, its JSON, and the headers that are its own.
    pub(crate) fn into_parts(self) -> (StatusCode, String, Vec<(HeaderName, HeaderValue)>) {
        let (name, status, title) = self.0.code.parts();
        let mut members = Map::new();
        members.insert("type".to_owned(), format!("urn:atoll:problem:{name}").into());
        members.insert("title".to_owned(), title.into());
        members.insert("status".to_owned(), status.as_u16().into());
        members.insert("code".to_owned(), name.into());
        members.insert("detail".to_owned(), self.0.detail.into());
        for (field, value) in self.0.fields {
            members.insert(field.to_owned(), value);
        }
        (status, Value::Object(members).to_string(), self.0.headers)
    }

    /// What it says.
    pub(crate) fn detail(&self) -> &str {
        &self.0.detail
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response<Body> {
        let (status, text, headers) = self.into_parts();
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = status;
        let answer = response.headers_mut();
        answer.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
        answer.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        answer.extend(headers);
        response
    }
}

/// Problem details (RFC 9457). `code` is stable; `detail` is for people and may change.
#[derive(Debug, ToSchema)]
#[schema(as = Problem)]
#[expect(dead_code, reason = "only describes the response in the OpenAPI document")]
pub(crate) struct ProblemSchema {
    /// A name of the kind of problem: `urn:atoll:problem:` and the code.
    #[schema(example = "urn:atoll:problem:invalid_request")]
    r#type: String,
    /// The kind of problem in words.
    title: String,
    /// The HTTP status.
    #[schema(example = 400)]
    status: u16,
    /// `invalid_request`, `unauthenticated`, `forbidden`, `not_found`, `method_not_allowed`, `request_timeout`, `conflict`,
    /// `precondition_failed`, `too_large`, `too_many_requests`, `internal`, `overloaded`, `unavailable`, `timeout` or `quota_exceeded`.
    code: String,
    /// What happened, to what, and what to do.
    detail: String,
    /// With `precondition_failed`: the entity tag as the `ETag` header has it; null if it does not exist.
    current_etag: Option<String>,
    /// With a batch: which of its operations it is about, counting from 0.
    operation: Option<u64>,
    /// Of a request that is part of a trace: its id, to look for in the trace and in logs.
    trace_id: Option<String>,
    /// With `too_large`: the limit.
    limit_bytes: Option<u64>,
    /// With JSON that is not as expected: where, counting from 1.
    line: Option<u64>,
    /// See `line`.
    column: Option<u64>,
    /// With `timeout` and `unavailable` after a write: false, or "unknown" when the write may have been made.
    #[schema(value_type = Option<serde_json::Value>)]
    committed_locally: Option<Value>,
    /// With `timeout`: the version of the write, if it is known.
    version: Option<String>,
    /// With `timeout`: a session token that covers the write, if it is known.
    session: Option<String>,
}
