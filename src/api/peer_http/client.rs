//! Sends a client's request to another node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::StreamCipher;
use atoll_cluster::rpc::CallError;
use atoll_core::format::{
    Message, ProxiedRequest, ProxyFrame, RelayOutcome, RelayedHeaders, RelayedRequest, codec, decode_response,
};
use atoll_core::model::ids::NodeId;
use atoll_runtime::env::{Connection, Stream, error_chain};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Response, StatusCode, header};
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::NativeApi;
use crate::body::RequestBody;
use crate::peer_http::channel::{self, Incoming, Outgoing, Permits, Side};
use crate::peer_http::{ciphers, decode_headers, encode_headers, request_context};
use crate::problem::Problem;
use crate::s3::S3Port;
use crate::server::Encrypted;
use crate::state::Security;

/// The reason that a node returned no HTTP response.
pub(crate) enum PeerHttpError {
    NotServing,
    Overloaded,
    /// The nodes have no common version of `auth.key`.
    KeyMismatch,
    /// The stream failed or timed out. Only in this case may the request have been executed.
    NoResponse(CallError),
}

impl PeerHttpError {
    /// Returns the error for a stream that failed after the request was sent.
    pub(crate) fn interrupted(node: NodeId) -> Self {
        let reason = format!("request to node {node} failed: the response is incomplete");
        Self::NoResponse(CallError::after_send(reason))
    }
}

impl From<CallError> for PeerHttpError {
    fn from(error: CallError) -> Self {
        Self::NoResponse(error)
    }
}

/// Converts a request to its wire form. Removes bearer credentials if they cannot be encrypted.
pub(crate) fn encode_request(security: &Security, parts: &Parts, body: Bytes) -> RelayedRequest {
    let mut headers = parts.headers.clone();
    let is_s3_port = parts.extensions.get::<S3Port>().is_some();
    if security.auth_key().is_none() && !is_s3_port {
        headers.remove(header::AUTHORIZATION);
        headers.remove(header::COOKIE);
    }
    RelayedRequest {
        method: parts.method.to_string(),
        uri: parts.uri.to_string(),
        headers: encode_headers(&headers),
        body,
        address: parts.extensions.get::<IpAddr>().copied(),
        is_encrypted: parts.extensions.get::<Encrypted>().is_some(),
    }
}

/// Sends the head of a request, and waits up to `timeout` for the other node to accept the request.
pub(crate) async fn send(
    api: &NativeApi,
    connection: &dyn Connection,
    request: &mut ProxiedRequest,
    permits: Arc<Permits>,
    timeout: Duration,
) -> Result<(Outgoing, Incoming), PeerHttpError> {
    let node = connection.peer().node;
    let deadline = Instant::now() + timeout;
    let context = request_context(api.data.relay.local(), connection.peer().into());
    for cipher in ciphers(&api.security) {
        request.stream_key = cipher.new_stream_key();
        let head = Message::Proxy(cipher.seal(&context, codec::encode(&*request)).into());
        // Waits while the connection is at its stream limit. The request has not been sent yet.
        let mut stream = match timeout_at(deadline, connection.open_stream()).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                let reason = format!("request to node {node} failed: {}", error_chain(&error));
                return Err(CallError::not_sent(reason).into());
            }
            Err(_) => return Err(CallError::timed_out_unsent(node, timeout).into()),
        };
        let Ok(outcome) = timeout_at(deadline, send_head(&mut stream, head.encode())).await else {
            return Err(CallError::timed_out(node, timeout).into());
        };
        match outcome.ok_or_else(|| PeerHttpError::interrupted(node))? {
            RelayOutcome::Response(_) => {
                let cipher = StreamCipher::new(request.stream_key);
                return Ok(channel::open(stream, cipher, Side::Client, permits));
            }
            RelayOutcome::NotServing => return Err(PeerHttpError::NotServing),
            RelayOutcome::Overloaded => return Err(PeerHttpError::Overloaded),
            RelayOutcome::KeyMismatch => {}
        }
    }
    Err(PeerHttpError::KeyMismatch)
}

async fn send_head(stream: &mut Stream, head: Bytes) -> Option<RelayOutcome> {
    stream.sender.send(head).await.ok()?;
    let frame = stream.receiver.receive().await.ok()??;
    decode_response(&frame).ok()
}

/// Sends the client's body once the other node requests it. The first read triggers `100 Continue`.
pub(crate) async fn upload(outgoing: &Outgoing, body: &mut RequestBody) -> Result<(), Problem> {
    let mut sent = outgoing.wait_for_credit().await;
    while sent.is_some() {
        let Some(data) = body.next_frame("the body").await? else {
            outgoing.send(ProxyFrame::End).await;
            break;
        };
        sent = outgoing.send_data(data).await;
    }
    Ok(())
}

/// Builds the client's response, with the headers whose names satisfy `keep`. Returns `None` if the
/// status or a header is invalid.
pub(crate) fn build_response(
    status: u16,
    headers: RelayedHeaders,
    keep: fn(&str) -> bool,
    body: Body,
) -> Option<Response<Body>> {
    let status = StatusCode::from_u16(status).ok()?;
    if status.is_informational() {
        return None;
    }
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = decode_headers(headers, keep)?;
    Some(response)
}
