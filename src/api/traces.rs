//! Propagates a request's trace context from the `traceparent` header to logs, spans and errors.

use atoll_core::model::{TraceContext, TraceId, limits};
use atoll_runtime::telemetry::{RequestTrace, SpanOutcome, Tracer};
use axum::body::Body;
use axum::http::{HeaderMap, Response, StatusCode, header};
use serde_json::{Map, Value};

use crate::RequestKind;
use crate::headers::TRACEPARENT;
use crate::problem::PROBLEM_MEDIA_TYPE;

/// Parses `traceparent`. As W3C Trace Context requires, an invalid or repeated header is ignored
/// and never fails the request.
pub(crate) fn from_headers(headers: &HeaderMap) -> Option<TraceContext> {
    let mut values = headers.get_all(&TRACEPARENT).iter();
    let only = values.next()?;
    if values.next().is_some() {
        return None;
    }
    only.to_str().ok()?.parse().ok()
}

/// Returns a span that adds the trace ID to log lines, or a disabled span if the request is not
/// traced.
pub(crate) fn log_span(trace: Option<&RequestTrace>) -> tracing::Span {
    trace.map_or_else(tracing::Span::none, |trace| {
        let context = trace.context;
        tracing::info_span!("request", trace_id = %context.trace, span_id = %context.span)
    })
}

/// Ends a request's span, and logs server errors.
pub(crate) fn end(tracer: &Tracer, trace: &RequestTrace, kind: RequestKind, status: StatusCode) {
    if status.is_server_error() {
        let method = kind.method();
        let route = kind.route();
        log_span(Some(trace)).in_scope(|| {
            tracing::warn!(status = status.as_u16(), method, route, "traced request failed");
        });
    }
    let name = format!("{} {}", kind.method(), kind.route());
    let attributes = vec![
        ("http.request.method", kind.method().to_owned().into()),
        ("http.route", kind.route().to_owned().into()),
        ("http.response.status_code", status.as_u16().into()),
        ("atoll.consistency", kind.level().to_owned().into()),
    ];
    let outcome = if status.is_server_error() {
        SpanOutcome::Failed
    } else {
        SpanOutcome::Succeeded
    };
    tracer.end(trace, name, outcome, attributes);
}

/// Adds `trace_id` to a problem response so that the client can search for it. Applies to traced
/// requests and to any request with a valid `traceparent`.
pub(crate) async fn add_to_problem(
    response: Response<Body>,
    headers: &HeaderMap,
    trace: Option<&RequestTrace>,
) -> Response<Body> {
    let trace = trace.map(|trace| trace.context).or_else(|| from_headers(headers));
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_problem = content_type.is_some_and(|value| value.as_bytes() == PROBLEM_MEDIA_TYPE.as_bytes());
    match trace {
        Some(context) if is_problem => with_trace_id(response, context.trace).await,
        _ => response,
    }
}

async fn with_trace_id(response: Response<Body>, trace: TraceId) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    // Problem bodies are small and already in memory.
    let bytes = axum::body::to_bytes(body, limits::FORWARDED_RESPONSE_BYTES_MAX)
        .await
        .unwrap_or_default();
    let Ok(mut members) = serde_json::from_slice::<Map<String, Value>>(&bytes) else {
        return Response::from_parts(parts, Body::from(bytes));
    };
    members.insert("trace_id".to_owned(), trace.to_string().into());
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, Body::from(Value::Object(members).to_string()))
}
