//! Data endpoints for records, batches and namespaces (`/v1/data`).
//!
//! The `request` module parses a record request into a [`Request`](atoll_core::model::request::Request),
//! the coordinator executes it, and the `response` module renders the result. Each record type has
//! a module with its endpoints and type-specific logic.

mod batch;
mod bounded_counters;
pub(crate) mod changes;
mod counters;
pub(crate) mod data_headers;
mod event_stream;
mod expiration;
mod flags;
mod idempotency;
mod json_fields;
mod listings;
pub(crate) mod maps;
mod merging;
mod namespaces;
mod operation_input;
mod placed;
mod preconditions;
mod read_many;
mod registers;
mod request;
mod response;
mod search;
mod search_syntax;
mod sets;
pub(crate) mod siblings;
mod sorted_sets;
mod values;
mod write_only;

use atoll_core::model::request::Precondition;
use atoll_runtime::admission::{Admission, Scratch};
use axum::http::{HeaderValue, header};
use bytes::Bytes;

use crate::body::RequestBody;
use crate::endpoints::{Endpoint, Handler};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::state::DataApi;
use crate::{parsing, responses};
use write_only::WriteOnly;

pub(crate) use operation_input::BuildOperation;
pub(crate) use response::RenderRead;
pub(crate) use response::token_header;

/// All data endpoints, with the most frequently used first.
pub(crate) static ENDPOINTS: [&[Endpoint]; 12] = [
    registers::ENDPOINTS,
    counters::ENDPOINTS,
    sets::ENDPOINTS,
    maps::ENDPOINTS,
    sorted_sets::ENDPOINTS,
    flags::ENDPOINTS,
    read_many::ENDPOINTS,
    batch::ENDPOINTS,
    bounded_counters::ENDPOINTS,
    namespaces::ENDPOINTS,
    changes::ENDPOINTS,
    search::ENDPOINTS,
];

/// `Cache-Control` value for reads.
///
/// `no-cache` forces revalidation, since some caches otherwise reuse a response for minutes.
/// `no-transform` stops proxies from compressing the body, which would invalidate the entity tag
/// for `If-Match`.
const CACHE_REVALIDATE: HeaderValue = HeaderValue::from_static("no-cache, no-transform");

/// Handles a data request. The request holds its admission control permit while it is received and
/// executed, and while the response is sent.
pub(crate) async fn handle(api: &DataApi, http: &HttpRequest<'_>, body: &mut RequestBody) -> HttpResult {
    let admission = api.admitter.admit_client(0, http.caller.usage.as_ref())?;
    let mut response = match http.endpoint.handler {
        Handler::Namespaces(_, handle) | Handler::Feeds(_, handle) => {
            let (body, _scratch) = read_body(http, body, &admission).await?;
            let http = &HttpRequest {
                body: &body,
                admission: Some(&admission),
                ..*http
            };
            handle(api, http).await?
        }
        _ => {
            let (mut request, mut conditions) = request::read(api, http, body, &admission).await?;
            let wants_siblings = http.query.flag("siblings")?;
            let write_only = WriteOnly::restrict(api, http, &mut request)?;
            if let Some(earlier) = http.headers.get("atoll-retry") {
                Box::pin(idempotency::prepare_retry(api, &mut request, earlier, &admission)).await?;
            }
            let session = request::start_session(api, http, &mut request, &admission).await;
            let mut response = api.executor.execute(&request, &admission).await;
            if let Some(session) = session {
                session.finish(&mut response);
            }
            if let Some(level) = response.level {
                // Cannot fail, because the level is set only once per request.
                let _ = http.level.set(level);
            }
            listings::authorize_values(api, http, &request, &response)?;
            let mut merged = Vec::new();
            if merging::has_handler(&response) && !wants_siblings {
                // Boxed to keep the futures of other requests small.
                merged = Box::pin(merging::merge_all(api, &request, &response, &admission)).await?;
            }
            if merged.iter().any(Option::is_some) {
                // A new handler changes the value but not the entity tag, so 304 could be wrong.
                conditions.none_matches = Precondition::None;
            }
            response::render(api, http, &request, &conditions, write_only, &merged, response)
        }
    };
    if http.endpoint.writes() {
        // Skip memory accounting. Write responses are small and must not be rejected, since the
        // write has already been applied.
        return Ok(response);
    }
    response
        .headers_mut()
        .entry(header::CACHE_CONTROL)
        .or_insert(CACHE_REVALIDATE);
    responses::counted(response, &admission).await
}

/// Reads the request body and charges its parsed size. Returns an empty buffer if the endpoint
/// takes no body.
async fn read_body(
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
    admission: &Admission,
) -> Result<(Bytes, Scratch), Problem> {
    let Some(payload) = http.endpoint.payload else {
        return Ok((Bytes::new(), Scratch::default()));
    };
    let bytes = body.read(admission, payload.label, payload.bytes_max).await?;
    let scratch = parsing::charge_body(http.endpoint, &bytes, admission)?;
    Ok((bytes, scratch))
}
