//! Sends an authorized request to its target and returns the target's response.

use std::net::IpAddr;
use std::time::Duration;

use atoll_auth::relay::RelayCipher;
use atoll_coordinator::routing::relay::{self, RelayTarget};
use atoll_core::format::codec;
use atoll_core::format::relay::{RelayOutcome, RelayedRequest, RelayedResponse};
use atoll_core::model::errors::RequestError;
use atoll_core::model::limits;
use atoll_runtime::admission::Admissions;
use atoll_runtime::admission::pools::Queue;
use axum::body::Body;
use axum::http::{Extensions, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::body::RequestBody;
use crate::endpoints::Handler;
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::relay::{decode_headers, encode_headers, inbound, request_context, response_context};
use crate::server::Encrypted;
use crate::v1::data::data_headers::DataHeaders;
use crate::{NativeApi, responses};

/// Time added to the request's timeout, so that the target's own timeout error arrives first. That
/// error reports whether a write was committed.
const ROUND_TRIP_MARGIN: Duration = Duration::from_secs(2);

/// Executes a request on `target`. The future is boxed because, under `atoll dev`, it calls the
/// request pipeline recursively.
pub fn forward<'a>(
    api: &'a NativeApi,
    target: RelayTarget,
    http: &'a HttpRequest<'a>,
    extensions: &'a Extensions,
    body: &'a mut RequestBody,
) -> BoxFuture<'a, HttpResult> {
    Box::pin(async move {
        // Cluster administrators are exempt from load shedding, as for local requests.
        let admission = match is_administrative(http) && http.caller.grant.tenant.is_none() {
            true => Admissions::default().admit(0, None),
            false => api.data.admitter.admit(0, http.caller.usage.as_ref()),
        }?;
        let mut headers = http.headers.clone();
        if api.security.access.rules.auth_key.is_none() {
            headers.remove(header::AUTHORIZATION);
            headers.remove(header::COOKIE);
        }
        let body = match http.endpoint.payload {
            Some(payload) => body.read(&admission, payload.label, payload.bytes_max).await?,
            None => Bytes::new(),
        };
        let request = RelayedRequest {
            // This sends HEAD as GET, so that the local pipeline can compute `Content-Length`.
            method: http.endpoint.verb.name().to_owned(),
            uri: http.target.to_owned(),
            headers: encode_headers(&headers),
            body,
            address: extensions.get::<IpAddr>().copied(),
            is_encrypted: extensions.get::<Encrypted>().is_some(),
        };
        let routes = &api.data.relay;
        let queue = Queue::ForwardedRequests;
        let _permit = admission.try_acquire(queue).ok_or_else(|| queue.exhausted())?;
        let response = match routes.dev_node(target) {
            Some(node) => Some(inbound::execute(node, routes.local(), request, false).await),
            None => exchange(api, target, http, &request).await?,
        };
        let response = response
            .and_then(into_http)
            .ok_or_else(|| RequestError::Unavailable {
                reason: format!("{target} returned an invalid response: send the request there directly"),
                outcome_unknown: http.verb.writes(),
            })?;
        if http.verb.writes() {
            // The write has been applied, so its response must not be rejected.
            Ok(response)
        } else {
            responses::counted(response, &admission).await
        }
    })
}

fn is_administrative(http: &HttpRequest<'_>) -> bool {
    matches!(
        http.endpoint.handler,
        Handler::Operators(..) | Handler::Admins(..)
    )
}

/// Sends a request over a peer connection. Returns `None` if the response is invalid.
async fn exchange(
    api: &NativeApi,
    target: RelayTarget,
    http: &HttpRequest<'_>,
    request: &RelayedRequest,
) -> Result<Option<RelayedResponse>, Problem> {
    let routes = &api.data.relay;
    let is_write = http.verb.writes();
    let default_timeout = if is_administrative(http) && is_write {
        Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX)
    } else {
        api.settings.write_timeout
    };
    let timeout = DataHeaders::parse(&api.data.sessions, http)?.timeout;
    let timeout = timeout.unwrap_or(default_timeout) + ROUND_TRIP_MARGIN;
    let connection = routes.router.connection(target)?;
    let context = request_context(routes.local(), connection.peer().into());
    // During a rotation of `auth.key`, the target may have only some of this node's versions.
    for cipher in RelayCipher::all(api.security.access.rules.auth_key.as_deref()) {
        let sealed = Bytes::from(cipher.seal(&context, codec::encode(request)));
        match relay::send(connection.as_ref(), sealed.clone(), is_write, timeout).await? {
            RelayOutcome::Response(response) => {
                let opened = cipher.open(&response_context(&sealed), &response);
                return Ok(opened.and_then(|bytes| codec::decode("a relayed response", &bytes).ok()));
            }
            RelayOutcome::NotServing => {
                return Err(target.unreachable("it is starting or shutting down").into());
            }
            RelayOutcome::Overloaded => return Err(target.unreachable("it is overloaded").into()),
            RelayOutcome::KeyMismatch => {}
        }
    }
    Err(target
        .unreachable("the two nodes do not have the same auth.key")
        .into())
}

/// Builds the client's response. The target cannot set cookies, redirect or affect the connection.
fn into_http(relayed: RelayedResponse) -> Option<Response<Body>> {
    let mut response = Response::new(Body::from(relayed.body));
    let status = StatusCode::from_u16(relayed.status).ok();
    *response.status_mut() = status.filter(|status| !status.is_informational())?;
    *response.headers_mut() = decode_headers(relayed.headers, |name| {
        name.starts_with("atoll-")
            || matches!(
                name,
                "content-type" | "etag" | "idempotent-replayed" | "retry-after" | "www-authenticate"
            )
    })?;
    // Caches would otherwise mix the responses of different targets for the same URL.
    Some(responses::uncached(response))
}
