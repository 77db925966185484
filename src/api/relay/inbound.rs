//! Executes relayed requests in the target's request pipeline.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use atoll_auth::relay::RelayCipher;
use atoll_cluster::rpc::request_handler::PeerRequestHandler;
use atoll_core::format::codec::{self, DecodeError};
use atoll_core::format::relay::{RelayOutcome, RelayedRequest, RelayedResponse};
use atoll_core::format::requests::encode_response;
use atoll_core::model::cluster::hubs::routes::PeerNode;
use atoll_core::model::limits;
use atoll_runtime::env::link::Stream;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Response;
use axum::response::IntoResponse as _;
use bytes::Bytes;

use crate::problem::{Code, Problem};
use crate::relay::{
    RelayedBy, check_path, decode_headers, encode_headers, request_context, response_context,
};
use crate::server::Encrypted;
use crate::{EngineApi, NativeApi, dispatch, placements};

/// Maximum size of a relayed response body. Leaves room for the headers in a forwarded response.
const BODY_BYTES_MAX: usize = limits::FORWARDED_RESPONSE_BYTES_MAX - 2 * limits::HEAD_BYTES_MAX;

/// An encoded outcome that keeps the response body, and thus its admission control charge, alive
/// until the peer has read the outcome.
struct ChargedOutcome {
    encoded: Bytes,
    _body: Bytes,
}

impl AsRef<[u8]> for ChargedOutcome {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

#[async_trait]
impl PeerRequestHandler for EngineApi {
    async fn handle_peer_request(&self, from: PeerNode, sealed: &[u8]) -> Result<Bytes, DecodeError> {
        let api = &self.native;
        let context = request_context(from, api.data.relay.local());
        for cipher in RelayCipher::all(api.security.access.rules.auth_key.as_deref()) {
            let opened = cipher.open(&context, sealed);
            let Some(request) = opened.and_then(|bytes| codec::decode("a relayed request", &bytes).ok())
            else {
                continue;
            };
            let response = execute(Arc::clone(api), from, request, true).await;
            let sealed = cipher.seal(&response_context(sealed), codec::encode(&response));
            return Ok(Bytes::from_owner(ChargedOutcome {
                encoded: encode_response(&RelayOutcome::Response(sealed.into())),
                _body: response.body,
            }));
        }
        Ok(encode_response(&RelayOutcome::KeyMismatch))
    }

    async fn serve_proxied(&self, from: PeerNode, sealed: &[u8], stream: Stream) {
        placements::serve(&self.native, from, sealed, stream).await;
    }
}

/// Executes a request as if the client had sent it to this node. `is_over_link` is false for a
/// request from the same process.
pub async fn execute(
    api: Arc<NativeApi>,
    from: PeerNode,
    relayed: RelayedRequest,
    is_over_link: bool,
) -> RelayedResponse {
    let request =
        into_http(from, relayed).ok_or_else(|| Problem::invalid("the relayed request is malformed"));
    let request = request.and_then(|request| check_path(request.uri().path()).map(|()| request));
    let response =
        match request.and_then(|request| check_trust(&api, from, &request, is_over_link).map(|()| request)) {
            Ok(request) => {
                let Ok(response) = Box::pin(dispatch::dispatch(api, request)).await;
                response
            }
            Err(problem) => problem.into_response(),
        };
    if let Some(response) = buffer(response).await {
        return response;
    }
    let problem = Problem::too_large("the relayed response", BODY_BYTES_MAX);
    let problem = problem.append_detail("send the request directly to the target");
    buffer(problem.into_response())
        .await
        .expect("a problem response is small")
}

pub fn into_http(from: PeerNode, relayed: RelayedRequest) -> Option<Request> {
    let builder = Request::builder()
        .method(relayed.method.as_str())
        .uri(relayed.uri);
    let mut request = builder.body(Body::from(relayed.body)).ok()?;
    *request.headers_mut() = decode_headers(relayed.headers, |name| name != "atoll-target")?;
    let extensions = request.extensions_mut();
    extensions.insert(RelayedBy(from));
    if let Some(address) = relayed.address {
        extensions.insert(address);
    }
    if relayed.is_encrypted {
        extensions.insert(Encrypted);
    }
    Some(request)
}

/// Applies the restrictions that are specific to relayed and proxied requests.
pub fn check_trust(
    api: &NativeApi,
    from: PeerNode,
    request: &Request,
    is_over_link: bool,
) -> Result<(), Problem> {
    let path = request.uri().path();
    let local = api.data.relay.local();
    let is_cross_region = is_over_link && from.region != local.region;
    if is_cross_region && path == format!("/v1/cluster/links/{}/pause", from.region) {
        let detail = format!(
            "this request would pause the link that carries it, so the link could not be resumed \
             from {}: pause the link to {} without Atoll-Target",
            from.region, local.region
        );
        return Err(Problem::new(Code::Conflict, detail));
    }
    // Without `auth.key`, any peer can forge a relayed request, including its source address. A node
    // certificate must not suffice to administer another region (decision 0034).
    let rules = &api.security.access.rules;
    let changes_cluster = path.starts_with("/v1/cluster/") && !request.method().is_safe();
    if rules.auth_key.is_none() && is_cross_region && changes_cluster {
        let detail = format!(
            "{local} has no auth.key, so it rejects administrative changes from other regions: send \
             the request there directly, or create auth.key (docs/guides/security.md)"
        );
        return Err(Problem::new(Code::Forbidden, detail));
    }
    // A private node has no authentication only because other machines cannot reach its HTTP port.
    let is_private = rules.allowed_hosts.is_some();
    let address = request.extensions().get::<IpAddr>();
    if is_private && !address.is_some_and(IpAddr::is_loopback) {
        let detail = format!(
            "{local} has no authentication and accepts this request only from its own machine: \
             send the request there directly, or create auth.key (docs/guides/security.md)"
        );
        return Err(Problem::new(Code::Forbidden, detail));
    }
    Ok(())
}

/// Collects a response. Returns `None` if its body is too large.
async fn buffer(response: Response<Body>) -> Option<RelayedResponse> {
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.ok()?;
    Some(RelayedResponse {
        status: parts.status.as_u16(),
        headers: encode_headers(&parts.headers),
        body,
    })
}
