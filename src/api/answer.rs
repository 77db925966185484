//! Answers that are not problems.

use axum::body::Body;
use axum::body::HttpBody as _;
use axum::http::{HeaderValue, Response, StatusCode, header};
use serde::Serialize;

use crate::api::Api;
use crate::api::headers::ATOLL_REGION;
use crate::api::problem::Problem;
use crate::api::server::CountedResponse;
use crate::api::v1::data::errors;
use crate::context::admissions::Admission;
use crate::model::ids::RegionId;
use crate::model::limits;

/// 200 with JSON.
pub(crate) fn json<T: Serialize>(value: &T) -> Response<Body> {
    json_with_status(StatusCode::OK, value)
}

/// JSON under another status.
pub(crate) fn json_with_status<T: Serialize>(status: StatusCode, value: &T) -> Response<Body> {
    let text = serde_json::to_vec(value).expect("response types are plain data with string keys");
    raw(status, HeaderValue::from_static("application/json"), text)
}

/// 204.
pub(crate) fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// A body as it is.
pub(crate) fn raw(status: StatusCode, content_type: HeaderValue, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    // All that a value has: more than there is room for would place them all anew.
    headers.reserve(12);
    headers.insert(header::CONTENT_TYPE, content_type);
    response
}

/// The same answer; a large one counts until its client has taken it.
///
/// # Errors
/// 503 where too many wait already for clients that do not read.
pub(crate) async fn counted(
    response: Response<Body>,
    admission: &Admission,
) -> Result<Response<Body>, Problem> {
    // Answers are made in memory, so their length is known.
    let length = response.body().size_hint().lower();
    if length <= limits::SMALL_ANSWER_BYTES_MAX as u64 {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    parts.extensions.insert(CountedResponse);
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(|_| Problem::internal())?;
    let counted = admission.count_answer(bytes).map_err(errors::problem)?;
    Ok(Response::from_parts(parts, Body::from(counted)))
}

/// Says which region has answered, where it is not this one, which says so of all its answers.
pub(crate) fn of_region(api: &Api, region: RegionId, mut response: Response<Body>) -> Response<Body> {
    if region != api.region.region() {
        response
            .headers_mut()
            .insert(&ATOLL_REGION, region_header(region));
    }
    response
}

/// The name of a region as a header.
pub(crate) fn region_header(region: RegionId) -> HeaderValue {
    HeaderValue::from_str(region.as_str()).expect("region names contain only letters, digits and hyphens")
}

/// Marks an answer that is true only now: state and health.
pub(crate) fn uncached(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
