//! Serves inbound peer connections.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::model::ids::NodeId;
use crate::model::limits;
use crate::peers::error::ConnectionError;
use crate::peers::responses::Responder;
use crate::peers::{PeerSet, Shared, handshake};
use crate::ports::error_chain;
use crate::ports::link::{CloseCode, Connection, LinkError, Stream};
use crate::topology::peer_node::PeerNode;
use crate::wire::messages::{Introduction, Message};

impl Shared {
    /// Serves one connection until it closes.
    pub(super) async fn serve(self: Arc<Self>, connection: Arc<dyn Connection>) {
        let peer = PeerNode::from(connection.peer());
        let PeerNode { region, node } = peer;
        let Some(peer_set) = self.peer_set(region) else {
            let reason = "this node is waiting for its region to bootstrap; try again";
            return connection.close(CloseCode::Done, reason);
        };
        let Err(error) = self.serve_with(peer_set, &peer, &connection).await;
        let error = error.with_close_reason(connection.as_ref()).await;
        let failure_text = error_chain(&error);
        connection.close(error.close_code(), &failure_text);
        let local = self.local.node;
        // A peer that closes the connection logs the reason itself.
        if error.is_local_close() || matches!(error, ConnectionError::Link(LinkError::ClosedByPeer { .. })) {
            tracing::debug!(%local, peer = %region, %node, error = %failure_text, "link from peer closed");
            return;
        }
        peer_set.service.on_inbound_error(&peer, &failure_text);
        if self.record_rejection(node, &failure_text) {
            tracing::warn!(%local, peer = %region, %node, error = %failure_text, "link from peer ended");
        }
    }

    async fn serve_with(
        &self,
        peer_set: &PeerSet,
        peer: &PeerNode,
        connection: &Arc<dyn Connection>,
    ) -> Result<Infallible, ConnectionError> {
        let hello = handshake::accept(&self.local, &peer_set.targets, connection.as_ref()).await;
        let (mut control, remote) = hello?;
        if peer_set.service.is_paused(peer) {
            return Err(ConnectionError::Paused(self.local.region));
        }
        let welcome = Message::Welcome(self.local.clone()).encode();
        control.sender.send(welcome).await?;
        self.lock_rejections().remove(&peer.node);
        self.record_boot_id(*peer, remote.boot_id);

        let remote = Arc::new(remote);
        let responder = Responder {
            service: Arc::clone(&peer_set.service),
            from: peer.node,
            partitions: self.local.partitions,
            permits: Arc::new(Semaphore::new(limits::CALL_SLOTS_MAX)),
        };
        let mut control = peer_set.service.run_inbound(&remote, connection, control);
        // Dropping the set aborts all stream tasks when the session ends.
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                // A fixed order keeps simulations deterministic. No branch is always ready, so none
                // starves.
                biased;
                result = &mut control => return result,
                stream = connection.accept_stream() => {
                    streams.spawn(serve_stream(responder.clone(), Arc::clone(&remote), stream?));
                }
                Some(result) = streams.join_next() => match result {
                    Ok(result) => result?,
                    Err(error) => tracing::error!(%error, "serving a stream failed"),
                },
            }
        }
    }

    /// Records the reason for rejecting `node` and returns whether it differs from the previous
    /// reason. The caller logs only new reasons, so that retries do not flood the log.
    fn record_rejection(&self, node: NodeId, reason: &str) -> bool {
        let mut rejections = self.lock_rejections();
        if rejections.get(&node).is_some_and(|previous| previous == reason) {
            return false;
        }
        // Evict an entry to make room. With more nodes than the limit, some rejections are logged
        // again.
        if rejections.len() >= limits::NODES_PER_REGION_MAX {
            rejections.pop_first();
        }
        rejections.insert(node, reason.to_owned());
        true
    }
}

/// Dispatches a stream based on its first message.
async fn serve_stream(
    responder: Responder,
    remote: Arc<Introduction>,
    mut stream: Stream,
) -> Result<(), ConnectionError> {
    let frame = match stream.receiver.receive().await {
        Ok(Some(frame)) => frame,
        // The peer abandoned the stream, possibly partway through a large request. The connection
        // remains usable.
        Ok(None) | Err(LinkError::Failed(_)) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    match Message::decode(&frame)? {
        Message::Requests(first) => responder.serve(first, stream).await,
        first => responder.service.serve(&remote, first, stream).await,
    }
}

#[cfg(test)]
#[path = "serve_test.rs"]
mod tests;
