//! Client-facing errors: RFC 9457 problem details with a stable `code`.
//!
//! Problems must not expose internal details. The cause of an internal error goes only to the
//! node's log.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::headers::IDEMPOTENT_REPLAYED;
use crate::parsing;

/// The media type of problem details.
pub(crate) const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// Stable API error codes. Each code has an HTTP status and a title.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The request is malformed.
    InvalidRequest,
    /// Credentials are required but missing or invalid.
    Unauthenticated,
    /// The caller does not have permission.
    Forbidden,
    /// The resource does not exist.
    NotFound,
    /// The path exists, but not with this method.
    MethodNotAllowed,
    /// The body did not arrive in time.
    RequestTimeout,
    /// The caller exceeded its rate limit.
    TooManyRequests,
    /// The request conflicts with the stored state.
    Conflict,
    /// A change feed cannot resume from the given position.
    CursorExpired,
    /// The precondition does not hold.
    PreconditionFailed,
    /// The body or the requested data exceeds a size limit.
    TooLarge,
    UriTooLong,
    HeadersTooLarge,
    /// The request arrived in a region other than the one in `Atoll-Expect-Region`.
    WrongRegion,
    /// The region is outside a placement that forbids transit.
    OutsidePlacement,
    /// An internal error occurred on this node.
    Internal,
    /// The node is at capacity.
    Overloaded,
    /// The request cannot currently be served with the required guarantee, such as its consistency
    /// level.
    Unavailable,
    /// The request timed out before its outcome was known.
    Timeout,
    /// The namespace or tenant has reached its storage quota.
    QuotaExceeded,
    /// A bounded counter would drop below its floor.
    SoldOut,
    /// The remaining rights of a bounded counter are unreachable or frozen.
    RightsUnavailable,
}

impl Code {
    /// Returns the value of the `code` field.
    pub fn name(self) -> &'static str {
        let (name, ..) = self.parts();
        name
    }

    /// Returns the HTTP status for this code.
    pub fn status(self) -> StatusCode {
        let (_, status, _) = self.parts();
        status
    }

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
            Self::CursorExpired => (
                "cursor_expired",
                StatusCode::GONE,
                "The change feed cannot resume from this position",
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
            Self::WrongRegion => (
                "wrong_region",
                StatusCode::MISDIRECTED_REQUEST,
                "The request arrived in another region",
            ),
            Self::OutsidePlacement => (
                "outside_placement",
                StatusCode::TEMPORARY_REDIRECT,
                "The data is placed in other regions",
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
            Self::SoldOut => ("sold_out", StatusCode::CONFLICT, "Sold out"),
            Self::RightsUnavailable => (
                "rights_unavailable",
                StatusCode::SERVICE_UNAVAILABLE,
                "The remaining rights are unavailable",
            ),
            Self::QuotaExceeded => (
                "quota_exceeded",
                StatusCode::INSUFFICIENT_STORAGE,
                "Quota exceeded",
            ),
        }
    }
}

/// The result of handling a request.
pub(crate) type HttpResult = Result<Response<Body>, Problem>;

/// An error response. Boxed to keep `Result` types small.
#[derive(Debug)]
pub struct Problem(Box<ProblemInner>);

#[derive(Debug)]
struct ProblemInner {
    code: Code,
    detail: String,
    fields: Vec<(&'static str, Value)>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Problem {
    /// Creates a problem. `detail` should state what failed, on which resource, and what to do
    /// next.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(Box::new(ProblemInner {
            code,
            detail: parsing::shorten(detail.into()),
            fields: Vec::new(),
            headers: Vec::new(),
        }))
    }

    /// Creates a 400 problem.
    pub fn invalid(detail: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, detail)
    }

    /// Creates a 401 problem with a `WWW-Authenticate` challenge.
    pub(crate) fn unauthenticated(detail: impl Into<String>) -> Self {
        let challenge = HeaderValue::from_static("Bearer realm=\"atoll\"");
        Self::new(Code::Unauthenticated, detail).with_header(header::WWW_AUTHENTICATE, challenge)
    }

    /// Creates a 404 problem.
    pub fn not_found(detail: impl Into<String>) -> Self {
        Self::new(Code::NotFound, detail)
    }

    /// Creates a 413 problem that includes the limit.
    pub fn too_large(label: &str, bytes_max: usize) -> Self {
        Self::new(
            Code::TooLarge,
            format!("{label} is larger than the limit of {bytes_max} bytes"),
        )
        .with("limit_bytes", bytes_max.into())
    }

    /// Creates a 500 problem with a generic message. The caller should log the cause.
    pub fn internal() -> Self {
        Self::new(
            Code::Internal,
            "internal error: see this node's log for the cause, or try another node",
        )
    }

    /// Creates a 503 problem for a request that cannot currently be served with the required
    /// guarantee.
    pub fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, detail)
    }

    /// Adds an extension member to the JSON body.
    pub fn with(mut self, name: &'static str, value: Value) -> Self {
        self.0.fields.push((name, value));
        self
    }

    /// Adds a header.
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.push((name, value));
        self
    }

    /// Adds a `Retry-After` header.
    pub fn retry_after(self, seconds: u64) -> Self {
        self.with_header(header::RETRY_AFTER, seconds.into())
    }

    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Appends `more` to the detail message.
    pub(crate) fn append_detail(mut self, more: &str) -> Self {
        self.0.detail = format!("{}; {more}", self.0.detail);
        self
    }

    /// Attributes the problem to the batch operation at `position`.
    pub(crate) fn for_operation(mut self, position: usize) -> Self {
        self.0.detail = format!("operations[{position}]: {}", self.0.detail);
        self.with("operation", position.into())
    }

    /// Adds `Idempotent-Replayed: true` if this error is the stored outcome of an earlier request
    /// with the same idempotency key.
    pub(crate) fn replayed(self, is_replay: bool) -> Self {
        if !is_replay {
            return self;
        }
        self.with_header(IDEMPOTENT_REPLAYED.clone(), HeaderValue::from_static("true"))
    }

    /// Returns the status, JSON body and extra headers.
    pub fn into_parts(self) -> (StatusCode, String, Vec<(HeaderName, HeaderValue)>) {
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

    /// Returns the human-readable message.
    pub(crate) fn detail(&self) -> &str {
        &self.0.detail
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response<Body> {
        let (status, text, headers) = self.into_parts();
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = status;
        let response_headers = response.headers_mut();
        response_headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
        response_headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response_headers.extend(headers);
        response
    }
}

/// Problem details (RFC 9457). `code` is stable; `detail` is human-readable and may change.
#[derive(Debug, ToSchema)]
#[schema(as = Problem)]
#[expect(dead_code, reason = "only describes the response in the OpenAPI document")]
pub(crate) struct ProblemSchema {
    /// The problem type: `urn:atoll:problem:` followed by the code.
    #[schema(example = "urn:atoll:problem:invalid_request")]
    r#type: String,
    /// A short summary of the problem type.
    title: String,
    /// The HTTP status.
    #[schema(example = 400)]
    status: u16,
    /// `invalid_request`, `unauthenticated`, `forbidden`, `not_found`, `method_not_allowed`,
    /// `request_timeout`, `conflict`, `precondition_failed`, `too_large`, `too_many_requests`,
    /// `sold_out`, `rights_unavailable`, `outside_placement`,
    /// `internal`, `overloaded`, `unavailable`, `timeout` or `quota_exceeded`.
    code: String,
    /// A description of the failure and how to resolve it.
    detail: String,
    /// For `precondition_failed`: the current entity tag in `ETag` format, or null if the resource
    /// does not exist.
    current_etag: Option<String>,
    /// For `outside_placement`: the name of the placement.
    placement: Option<String>,
    /// For `outside_placement`: the regions that serve the placement, nearest first.
    regions: Option<Vec<String>>,
    /// For `outside_placement`: the base URLs of those regions.
    endpoints: Option<Vec<String>>,
    /// For batches: the zero-based index of the failed operation.
    operation: Option<u64>,
    /// For traced requests: the trace ID, for searching traces and logs.
    trace_id: Option<String>,
    /// For `too_large`: the limit in bytes.
    limit_bytes: Option<u64>,
    /// For invalid JSON: the line of the error, starting at 1.
    line: Option<u64>,
    /// For invalid JSON: the column of the error, starting at 1.
    column: Option<u64>,
    /// For writes that fail with `timeout` or `unavailable`: whether the write was committed in
    /// this region, or "unknown" if it may have been.
    #[schema(value_type = Option<serde_json::Value>)]
    committed_locally: Option<Value>,
    /// With `timeout`: the version of the write, if it is known.
    version: Option<String>,
    /// With `timeout`: a session token that covers the write, if it is known.
    session: Option<String>,
}
