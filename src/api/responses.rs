//! Helpers for building non-error responses.

use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_runtime::admission::Admission;
use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderValue, Response, StatusCode, header};
use serde::Serialize;

use crate::headers::ATOLL_REGION;
use crate::problem::{HttpResult, Problem};
use crate::server::CountedResponse;

/// Number of headers in a value response. Reserving space for them avoids rehashing.
const VALUE_RESPONSE_HEADERS: usize = 12;

/// Builds a 200 response with a JSON body.
pub(crate) fn json<T: Serialize>(value: &T) -> Response<Body> {
    json_with_status(StatusCode::OK, value)
}

/// Builds a JSON response with the given status.
pub(crate) fn json_with_status<T: Serialize>(status: StatusCode, value: &T) -> Response<Body> {
    let text = serde_json::to_vec(value).expect("response types are plain data with string keys");
    raw(status, HeaderValue::from_static("application/json"), text)
}

/// Builds a 204 response.
pub(crate) fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Builds a response that sends `body` unchanged.
pub(crate) fn raw(status: StatusCode, content_type: HeaderValue, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.reserve(VALUE_RESPONSE_HEADERS);
    headers.insert(header::CONTENT_TYPE, content_type);
    response
}

/// Counts a large response against the admission limits until the client has read it.
///
/// # Errors
/// 503 if too much response data is already buffered for slow clients.
pub(crate) async fn counted(response: Response<Body>, admission: &Admission) -> HttpResult {
    // Responses are built in memory, so the size hint is exact.
    let length = response.body().size_hint().lower();
    if length <= limits::SMALL_RESPONSE_BYTES_MAX as u64 {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    parts.extensions.insert(CountedResponse);
    let bytes = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(|_| Problem::internal())?;
    let counted = admission.count_response(bytes)?;
    Ok(Response::from_parts(parts, Body::from(counted)))
}

/// Sets `Atoll-Region` if another region served the request. The dispatcher defaults the header to
/// the local region.
pub(crate) fn with_region(local: RegionId, region: RegionId, mut response: Response<Body>) -> Response<Body> {
    if region != local {
        response
            .headers_mut()
            .insert(&ATOLL_REGION, region_header(region));
    }
    response
}

/// Converts a region name to a header value.
pub(crate) fn region_header(region: RegionId) -> HeaderValue {
    HeaderValue::from_str(region.as_str()).expect("region names contain only letters, digits and hyphens")
}

/// Sets `Cache-Control: no-store`, for point-in-time responses such as status and health.
pub(crate) fn uncached(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
