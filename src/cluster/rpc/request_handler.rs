//! Passes requests from other nodes up to the coordinator.

use std::sync::{OnceLock, Weak};

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{RelayOutcome, encode_response};
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::{Stream, error_chain};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::rpc::error::HandlerError;

/// Handles requests from nodes of any region in the same way as client requests.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Executes an encoded request within its timeout and returns the encoded response. Dropping
    /// the future does not undo its writes.
    fn handle_peer_request<'a>(
        &'a self,
        from: PeerNode,
        request: &'a Bytes,
    ) -> BoxFuture<'a, Result<Bytes, DecodeError>>;

    /// Serves the stream of an HTTP request that another node relays or proxies.
    fn serve_proxied<'a>(&'a self, from: PeerNode, sealed: &'a [u8], stream: Stream) -> BoxFuture<'a, ()>;
}

/// Holds the node's [`PeerRequestHandler`] once the node is serving. The reference is weak because
/// the handler owns components that own this slot.
#[derive(Default)]
pub struct RequestHandlerSlot(OnceLock<Weak<dyn PeerRequestHandler>>);

impl RequestHandlerSlot {
    /// Installs the handler. Only the first call has an effect.
    pub fn set(&self, handler: Weak<dyn PeerRequestHandler>) {
        let _ = self.0.set(handler);
    }

    /// Passes a proxied request to the handler, or rejects the request if there is no handler.
    pub async fn serve_proxied(&self, from: PeerNode, sealed: &[u8], stream: Stream) {
        match self.0.get().and_then(Weak::upgrade) {
            Some(handler) => handler.serve_proxied(from, sealed, stream).await,
            None => reject_proxied(stream, RelayOutcome::NotServing).await,
        }
    }

    /// Passes an encoded request to the handler. Used for requests on both multiplexed and
    /// dedicated streams.
    pub async fn execute(&self, from: PeerNode, request: &Bytes) -> Result<Bytes, HandlerError> {
        let handler = self
            .0
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(|| HandlerError("this node is starting or shutting down".to_owned()))?;
        let result = handler.handle_peer_request(from, request).await;
        result.map_err(|error| HandlerError(error_chain(&error)))
    }
}

/// Notifies the sender of an HTTP request that this node does not execute the request.
pub async fn reject_proxied(mut stream: Stream, outcome: RelayOutcome) {
    // The sender may have stopped waiting.
    let _ = stream.sender.send(encode_response(&outcome)).await;
}
