//! Hooks through which `multiraft` and `geo` use peer connections.

use std::convert::Infallible;
use std::sync::Arc;

use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_runtime::env::{Connection, Stream};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::rpc::error::{ConnectionError, HandlerError};

/// Handles the connections to a set of peers.
///
/// Each future is dropped when its connection closes or its caller stops waiting. Work that must
/// complete has to run in a separate task.
pub trait PeerService: Send + Sync + 'static {
    /// Returns whether an operator has paused the link to a node. Paused peers are neither dialed
    /// nor accepted.
    fn is_paused(&self, _: &PeerNode) -> bool {
        false
    }

    /// Drives the control stream of an outbound connection and returns the error that ended it.
    /// This future is polled at least once before any request is sent on the connection.
    fn run_outbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>>;

    /// Called when an outbound connection closes or cannot be established.
    fn on_outbound_error(&self, node: &PeerNode, error: &ConnectionError);

    /// Drives the control stream of an inbound connection and returns the error that ended it.
    fn run_inbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>>;

    /// Called when an inbound connection is rejected or fails.
    fn on_inbound_error(&self, _: &PeerNode, _: &str) {}

    /// Serves a stream other than the control stream on an inbound connection. The first message
    /// determines the stream's purpose. Returning an error closes the connection.
    fn serve<'a>(
        &'a self,
        remote: &'a Introduction,
        first: Message,
        stream: Stream,
    ) -> BoxFuture<'a, Result<(), ConnectionError>>;

    /// Handles a short request. The partition ID has already been validated.
    fn handle_call(&self, _: NodeId, _: PartitionId, _: Bytes) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move {
            Err(HandlerError(
                "this request type is not supported between regions".to_owned(),
            ))
        })
    }
}
