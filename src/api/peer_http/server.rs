//! Receives the HTTP requests of other nodes, and sends the responses.

use std::net::IpAddr;
use std::sync::Arc;

use atoll_auth::{RelayCipher, StreamCipher};
use atoll_cluster::rpc::{PeerRequestHandler, reject_proxied};
use atoll_core::format::codec::{self, DecodeError};
use atoll_core::format::{
    ProxiedRequest, ProxiedResponse, ProxyFrame, RelayOutcome, RelayedHeaders, RelayedRequest,
    RelayedResponse, encode_response,
};
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::Stream;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;

use crate::peer_http::channel::{self, Incoming, Outgoing, Permits, Side};
use crate::peer_http::{
    RelayedBy, TARGET_MARKER, buffered, ciphers, decode_headers, encode_headers, request_context, take_header,
};
use crate::problem::{Code, Problem};
use crate::server::{Encrypted, OpenEndedResponse};
use crate::state::Security;
use crate::{EngineApi, NativeApi, placements, relay};

/// The path on which another node's request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArrivalPath {
    Link,
    /// A function call between the nodes of `atoll dev`.
    InProcess,
}

impl PeerRequestHandler for EngineApi {
    fn handle_peer_request<'a>(
        &'a self,
        from: PeerNode,
        sealed: &'a Bytes,
    ) -> BoxFuture<'a, Result<Bytes, DecodeError>> {
        Box::pin(async move { Ok(buffered::serve(&self.native, from, sealed).await) })
    }

    fn serve_proxied<'a>(&'a self, from: PeerNode, sealed: &'a [u8], stream: Stream) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let api = &self.native;
            let context = request_context(from, api.data.relay.local());
            let Some((mut proxied, _)) = unseal::<ProxiedRequest>(&api.security, &context, sealed) else {
                return reject_proxied(stream, RelayOutcome::KeyMismatch).await;
            };
            if take_header(&mut proxied.request.headers, TARGET_MARKER).is_some() {
                relay::inbound::serve(api, from, proxied, stream).await;
            } else {
                placements::serve(api, from, proxied, stream).await;
            }
        })
    }
}

/// Decrypts a request with any version of `auth.key`, and also returns that version's cipher.
pub(super) fn unseal<'a, T: DeserializeOwned>(
    security: &'a Security,
    context: &[u8],
    sealed: &[u8],
) -> Option<(T, RelayCipher<'a>)> {
    ciphers(security).into_iter().find_map(|cipher| {
        let opened = cipher.open(context, sealed)?;
        let request = codec::decode("a relayed request", &opened).ok()?;
        Some((request, cipher))
    })
}

/// Notifies the sender that this node executes the request. Returns `None` if the stream has closed.
pub(crate) async fn accept(
    mut stream: Stream,
    request: &ProxiedRequest,
    permits: Permits,
) -> Option<(Outgoing, Incoming)> {
    let accepted = encode_response(&RelayOutcome::Response(Bytes::new()));
    stream.sender.send(accepted).await.ok()?;
    let cipher = StreamCipher::new(request.stream_key);
    Some(channel::open(stream, cipher, Side::Server, Arc::new(permits)))
}

/// Converts a request from its wire form. Drops `Atoll-Target`, so a request is relayed only once.
pub(crate) fn into_http(from: PeerNode, relayed: RelayedRequest) -> Option<Request> {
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
pub(crate) fn check_trust(
    api: &NativeApi,
    from: PeerNode,
    request: &Request,
    arrival: ArrivalPath,
) -> Result<(), Problem> {
    let path = request.uri().path();
    let local = api.data.relay.local();
    let is_cross_region = arrival == ArrivalPath::Link && from.region != local.region;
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
    let rules = api.security.rules();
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

/// Sends a response. If its body fails, the missing end marker makes the other node fail too.
pub(crate) async fn respond(
    outgoing: &Outgoing,
    response: Response<Body>,
    internal_headers: RelayedHeaders,
) -> Option<()> {
    let (parts, mut body) = response.into_parts();
    let mut headers = encode_headers(&parts.headers);
    headers.extend(internal_headers);
    let head = ProxiedResponse {
        status: parts.status.as_u16(),
        headers,
        length: body.size_hint().exact(),
        is_open_ended: parts.extensions.get::<OpenEndedResponse>().is_some(),
    };
    outgoing.send(ProxyFrame::Response(head)).await?;
    while let Some(frame) = body.frame().await {
        let data = frame.ok()?.into_data().unwrap_or_default();
        outgoing.send_data(data).await?;
    }
    outgoing.send(ProxyFrame::End).await
}

/// Converts a complete response to its wire form.
pub(crate) fn encode_complete(response: Response<Bytes>) -> RelayedResponse {
    RelayedResponse {
        status: response.status().as_u16(),
        headers: encode_headers(response.headers()),
        body: response.into_body(),
    }
}
