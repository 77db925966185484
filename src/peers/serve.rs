//! Serves inbound peer connections.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::context::peer_node::PeerNode;
use crate::model::ids::NodeId;
use crate::model::limits;
use crate::peers::answers::Answering;
use crate::peers::error::ConnectionError;
use crate::peers::{Neighbours, Shared, handshake};
use crate::ports::error_chain;
use crate::ports::link::{CloseCode, Connection, LinkError, Stream};
use crate::wire::messages::{Introduction, Message};

impl Shared {
    /// Serves one connection until it closes.
    pub(super) async fn serve(self: Arc<Self>, connection: Arc<dyn Connection>) {
        let peer = PeerNode::from(connection.peer());
        let PeerNode { region, node } = peer;
        let Some(neighbours) = self.neighbours(region) else {
            let reason = "this node is waiting for its region to bootstrap; try again";
            return connection.close(CloseCode::Done, reason);
        };
        let Err(error) = self.serve_with(neighbours, &peer, &connection).await;
        let error = error.with_last_words(connection.as_ref()).await;
        let why = error_chain(&error);
        connection.close(error.close_code(), &why);
        let own = self.own.node;
        // A peer that closes the connection logs the reason itself.
        if error.is_own_doing() || matches!(error, ConnectionError::Link(LinkError::ClosedByPeer { .. })) {
            tracing::debug!(%own, peer = %region, %node, error = %why, "link from peer closed");
            return;
        }
        neighbours.service.not_accepted(&peer, &why);
        if self.is_news(node, &why) {
            tracing::warn!(%own, peer = %region, %node, error = %why, "link from peer ended");
        }
    }

    async fn serve_with(
        &self,
        neighbours: &Neighbours,
        peer: &PeerNode,
        connection: &Arc<dyn Connection>,
    ) -> Result<Infallible, ConnectionError> {
        let met = handshake::meet(&self.own, &neighbours.targets, connection.as_ref()).await;
        let (mut control, theirs) = met?;
        if neighbours.service.is_paused(peer) {
            return Err(ConnectionError::Paused(self.own.region));
        }
        let welcome = Message::Welcome(self.own.clone()).encode();
        control.sender.send(welcome).await?;
        self.lock_refused().remove(&peer.node);
        self.note_boot(*peer, theirs.boot_id);

        let theirs = Arc::new(theirs);
        let answering = Answering {
            service: Arc::clone(&neighbours.service),
            from: peer.node,
            partitions: self.own.partitions,
            free: Arc::new(Semaphore::new(limits::CALL_PLACES_MAX)),
        };
        let mut control = neighbours.service.accepted(&theirs, connection, control);
        // Dropping the set aborts all stream tasks when the session ends.
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                // A fixed order keeps simulations deterministic. No branch is always ready, so none
                // starves.
                biased;
                ended = &mut control => return ended,
                stream = connection.accept_stream() => {
                    streams.spawn(serve_stream(answering.clone(), Arc::clone(&theirs), stream?));
                }
                Some(ended) = streams.join_next() => match ended {
                    Ok(ended) => ended?,
                    Err(error) => tracing::error!(%error, "serving a stream failed"),
                },
            }
        }
    }

    /// Records the reason for rejecting `node`. Returns `false` if the reason is unchanged, so that
    /// retries do not flood the log.
    fn is_news(&self, node: NodeId, why: &str) -> bool {
        let mut refused = self.lock_refused();
        if refused.get(&node).is_some_and(|before| before == why) {
            return false;
        }
        // Evict an entry to make room. With more nodes than the limit, some rejections are logged
        // again.
        if refused.len() >= limits::NODES_PER_REGION_MAX {
            refused.pop_first();
        }
        refused.insert(node, why.to_owned());
        true
    }
}

/// Dispatches a stream based on its first message.
async fn serve_stream(
    answering: Answering,
    theirs: Arc<Introduction>,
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
        Message::Requests(first) => answering.serve(first, stream).await,
        first => answering.service.serve(&theirs, first, stream).await,
    }
}

#[cfg(test)]
#[path = "serve_test.rs"]
mod tests;
