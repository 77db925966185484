//! Data of namespaces: records, batches of them, and the namespaces themselves (`/v1/data`).
//!
//! A request for records is read once, into a [`Request`](crate::model::request::Request) (`request`), which the coordinator
//! executes; `response` shows its answer. Each type of record has a file with its endpoints and what is special about it.

mod batch;
mod counters;
pub(in crate::api) mod errors;
mod flags;
mod idempotency;
mod json_fields;
pub(in crate::api) mod maps;
mod namespaces;
pub(in crate::api) mod preconditions;
mod registers;
mod request;
mod response;
mod sets;
pub(in crate::api) mod siblings;
mod write_only;

#[cfg(test)]
mod batch_test;
#[cfg(test)]
mod counters_test;
#[cfg(test)]
mod guarantees_test;
#[cfg(test)]
mod idempotency_test;
#[cfg(test)]
mod maps_test;
#[cfg(test)]
mod namespaces_test;
#[cfg(test)]
mod records_test;
#[cfg(test)]
mod registers_test;
#[cfg(test)]
mod sets_test;
#[cfg(test)]
mod siblings_test;

use axum::body::Body;
use axum::http::{HeaderValue, Response, header};
use bytes::Bytes;

use crate::api::body::RequestBody;
use crate::api::endpoints::{Endpoint, Handler};
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::{Api, answer};
use crate::context::admissions::Admission;
use write_only::WriteOnly;

pub(in crate::api) use request::Make;
pub(in crate::api) use response::{Keys, Show, keys, token_header};

/// What is asked for most comes first.
pub(in crate::api) static ENDPOINTS: [&[Endpoint]; 7] = [
    registers::ENDPOINTS,
    counters::ENDPOINTS,
    sets::ENDPOINTS,
    maps::ENDPOINTS,
    flags::ENDPOINTS,
    batch::ENDPOINTS,
    namespaces::ENDPOINTS,
];

/// For caches, which may keep what is read but have to ask each time whether it has changed: some keep what says nothing for
/// minutes. And for proxies, since one that compresses spoils the entity tag for `If-Match`.
const ASK_AGAIN: HeaderValue = HeaderValue::from_static("no-cache, no-transform");

/// Answers a request for data. It is admitted for as long as it is waited for, worked on, and answered.
pub(crate) async fn handle(
    api: &Api,
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response<Body>, Problem> {
    let admission = api.region.admit(0, http.caller.usage.as_ref());
    let admission = admission.map_err(errors::problem)?;
    let mut response = match http.endpoint.handler {
        Handler::Namespaces(_, handle) => {
            let body = read_body(http, body, &admission).await?;
            let http = &HttpRequest {
                body: &body,
                admission: Some(&admission),
                ..*http
            };
            handle(api, http).await?
        }
        _ => {
            let (mut request, conditions) = request::read(api, http, body, &admission).await?;
            let write_only = WriteOnly::restrict(api, http, &mut request)?;
            let response = api.region.execute(&request, &admission).await;
            if let Some(level) = response.level {
                // It is not known yet: a request comes here once.
                let _ = http.level.set(level);
            }
            response::show(api, http, &request, &conditions, write_only, response)
        }
    };
    if http.verb.writes() {
        // It is short, and not to be refused: what it tells of was done.
        return Ok(response);
    }
    response
        .headers_mut()
        .entry(header::CACHE_CONTROL)
        .or_insert(ASK_AGAIN);
    answer::counted(response, &admission).await
}

/// Reads the body of a request that has one; what none is expected of has none.
async fn read_body(
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
    admission: &Admission,
) -> Result<Bytes, Problem> {
    match http.endpoint.payload {
        Some(payload) => body.read(admission, payload.what, payload.bytes_max).await,
        None => Ok(Bytes::new()),
    }
}
