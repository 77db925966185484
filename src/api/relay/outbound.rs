//! Sends an authorized request to its target and returns the target's response.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::CallError;
use atoll_coordinator::request::response::no_response_error;
use atoll_coordinator::routing::RelayTarget;
use atoll_core::format::{ProxiedRequest, RelayedRequest, RelayedResponse};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::security::Principal;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admissions, Queue};
use atoll_runtime::env::Connection;
use axum::body::{Body, to_bytes};
use axum::http::Response;
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::body::RequestBody;
use crate::endpoints::Handler;
use crate::http_request::HttpRequest;
use crate::peer_http::channel::{Incoming, Permits};
use crate::peer_http::client::{self, PeerHttpError};
use crate::peer_http::server::{ArrivalPath, encode_complete};
use crate::peer_http::{TARGET_MARKER, buffered};
use crate::problem::{HttpResult, Problem};
use crate::relay::{BODY_BYTES_MAX, inbound};
use crate::v1::data::data_headers::DataHeaders;
use crate::{NativeApi, responses};

/// Time added to the request's timeout, so that the target's own timeout error arrives first. That
/// error reports whether a write was committed.
const ROUND_TRIP_MARGIN: Duration = Duration::from_secs(2);

/// Executes a request on `target`. The future is boxed because, under `atoll dev`, it calls the
/// request pipeline recursively.
pub(crate) fn forward<'a>(
    api: &'a NativeApi,
    target: RelayTarget,
    http: &'a HttpRequest<'a>,
    parts: &'a Parts,
    body: &'a mut RequestBody,
) -> BoxFuture<'a, HttpResult> {
    Box::pin(async move {
        // Cluster administrators are exempt from load shedding, as for local requests.
        let admission = if is_administrative(http) && http.tenant().is_none() {
            Admissions::default().admit(0, None)?
        } else {
            api.data.admitter.admit(0, http.caller.usage.as_ref())?
        };
        let body = match http.endpoint.payload {
            Some(payload) => body.read(&admission, payload.label, payload.bytes_max).await?,
            None => Bytes::new(),
        };
        let request = RelayedRequest {
            // This sends HEAD as GET, so that the local pipeline can compute `Content-Length`.
            method: http.endpoint.verb.name().to_owned(),
            uri: http.target.to_owned(),
            ..client::encode_request(&api.security, parts, body)
        };
        let routes = &api.data.relay;
        let queue = Queue::ForwardedRequests;
        let _permit = admission.try_acquire(queue).ok_or_else(|| queue.exhausted())?;
        let response = match routes.dev_node(target) {
            Some(node) => {
                let response = inbound::execute(node, routes.local(), request, ArrivalPath::InProcess).await;
                Some(encode_complete(response))
            }
            None => exchange(api, target, http, request).await?,
        };
        let response = response
            .and_then(into_http)
            .ok_or_else(|| RequestError::Unavailable {
                reason: format!("{target} returned an invalid response: send the request there directly"),
                outcome_unknown: http.endpoint.writes(),
            })?;
        if http.endpoint.writes() {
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
    request: RelayedRequest,
) -> Result<Option<RelayedResponse>, Problem> {
    let routes = &api.data.relay;
    let is_write = http.endpoint.writes();
    let default_timeout = if is_administrative(http) && is_write {
        Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX)
    } else {
        api.settings.write_timeout
    };
    let timeout = DataHeaders::parse(&api.data.sessions, http)?
        .timeout
        .unwrap_or(default_timeout)
        + ROUND_TRIP_MARGIN;
    let connection = routes.router.connection(target)?;
    let result = if routes.active_level() >= FeatureLevel::V3 {
        stream(api, connection.as_ref(), request, http.caller.principal, timeout)
            .await
            .map(Some)
    } else {
        buffered::exchange(api, connection.as_ref(), &request, timeout).await
    };
    result.map_err(|error| describe(error, target, is_write).into())
}

/// Sends a request on its own stream, and waits up to `timeout` for the complete response.
async fn stream(
    api: &NativeApi,
    connection: &dyn Connection,
    mut request: RelayedRequest,
    principal: Principal,
    timeout: Duration,
) -> Result<RelayedResponse, PeerHttpError> {
    let node = connection.peer().node;
    let deadline = Instant::now() + timeout;
    request.headers.push((TARGET_MARKER.to_owned(), Bytes::new()));
    let mut proxied = ProxiedRequest {
        // The target selects the engine.
        engine: None,
        request,
        principal,
        is_s3_port: false,
        is_streamed: false,
        length: None,
        stream_key: None,
    };
    let permits = Permits::exempt().map_err(|_| PeerHttpError::Overloaded)?;
    let (_, incoming) = client::send(api, connection, &mut proxied, Arc::new(permits), timeout).await?;
    match timeout_at(deadline, collect(incoming)).await {
        Ok(response) => response.ok_or_else(|| PeerHttpError::interrupted(node)),
        Err(_) => Err(CallError::timed_out(node, timeout).into()),
    }
}

/// Receives a whole response, so that a failed link results in an error instead of a truncated body.
async fn collect(mut incoming: Incoming) -> Option<RelayedResponse> {
    let head = incoming.response().await?;
    let body = to_bytes(incoming.into_body(head.length), BODY_BYTES_MAX)
        .await
        .ok()?;
    Some(RelayedResponse {
        status: head.status,
        headers: head.headers,
        body,
    })
}

fn describe(error: PeerHttpError, target: RelayTarget, is_write: bool) -> RequestError {
    match error {
        PeerHttpError::NotServing => target.unreachable("it is starting or shutting down"),
        PeerHttpError::Overloaded => target.unreachable("it is overloaded"),
        PeerHttpError::KeyMismatch => target.unreachable("the two nodes do not have the same auth.key"),
        PeerHttpError::NoResponse(error) => {
            let outcome_unknown = is_write && error.may_have_run;
            let advice = if outcome_unknown {
                "the request may have taken effect there, so check before you repeat it"
            } else {
                "nothing was changed; try again"
            };
            let reason = format!("{} did not respond ({error}): {advice}", target.region);
            no_response_error(reason, error.is_timeout, outcome_unknown)
        }
    }
}

/// Builds the client's response. The target cannot set cookies, redirect or affect the connection.
fn into_http(relayed: RelayedResponse) -> Option<Response<Body>> {
    let keep = |name: &str| {
        name.starts_with("atoll-")
            || matches!(
                name,
                "content-type" | "etag" | "idempotent-replayed" | "retry-after" | "www-authenticate"
            )
    };
    let response = client::build_response(relayed.status, relayed.headers, keep, Body::from(relayed.body))?;
    // Caches would otherwise mix the responses of different targets for the same URL.
    Some(responses::uncached(response))
}
