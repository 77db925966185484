//! Serves inbound peer connections.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, Connection, LinkError, Network, Stream, error_chain};
use atoll_runtime::supervision::{Activity, Failure};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::rpc::boot_ids::BootIds;
use crate::rpc::callbacks::Callbacks;
use crate::rpc::error::ConnectionError;
use crate::rpc::handshake::Handshaker;
use crate::rpc::placements::PlacementListeners;
use crate::rpc::responses::Responder;
use crate::rpc::streams::priority;
use crate::rpc::tunnel::Tunnels;
use crate::rpc::{PeerService, levels, region_lists};
use crate::state::RegionTable;

/// Accepts and serves the connections of configured peers.
pub(super) struct Listener {
    pub(super) handshaker: Arc<Handshaker>,
    pub(super) network: Arc<dyn Network>,
    pub(super) callbacks: Arc<Callbacks>,
    /// `None` only in tests of one region.
    pub(super) tunnels: Option<Arc<Tunnels>>,
    pub(super) placements: Arc<PlacementListeners>,
    pub(super) boot_ids: Arc<BootIds>,
    pub(super) local_service: Arc<dyn PeerService>,
    /// Serves remote regions. Set once this node has loaded its partitions.
    pub(super) remote_service: OnceLock<Arc<dyn PeerService>>,
    /// Last logged rejection reason per node, for at most [`limits::NODES_PER_REGION_MAX`] nodes.
    pub(super) rejections: Mutex<BTreeMap<NodeId, String>>,
}

impl Listener {
    /// Accepts connections until the network shuts down. Each connection runs as an independent
    /// task, so that it stays open when the listener restarts or stops.
    pub(super) async fn run(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        while let Some(connection) = self.network.accept().await {
            tokio::spawn(Box::pin(Arc::clone(&self).serve(connection)));
        }
        Ok(())
    }

    /// Serves one connection until it closes.
    pub(super) async fn serve(self: Arc<Self>, mut connection: Arc<dyn Connection>) {
        let service = if connection.peer().region == self.handshaker.local.region {
            Some(&self.local_service)
        } else {
            self.remote_service.get()
        };
        let Some(service) = service else {
            let reason = "this node is waiting for its region to bootstrap; try again";
            return connection.close(CloseCode::Done, reason);
        };
        let first = match (
            Handshaker::first_message(connection.as_ref()).await,
            &self.tunnels,
        ) {
            (Ok((stream, Message::OpenTunnel(path))), Some(tunnels)) => {
                let Some(tunnel) = Box::pin(tunnels.accept(connection, stream, &path)).await else {
                    return;
                };
                connection = tunnel;
                Handshaker::first_message(connection.as_ref()).await
            }
            (Ok((_, Message::Callback)), _) => return self.callbacks.accept(connection),
            (first, _) => first,
        };
        let peer = PeerNode::from(connection.peer());
        let PeerNode { region, node } = peer;
        let Err(error) = match first {
            Ok((stream, Message::Placement(id))) => {
                return self.placements.accept(id, connection, stream).await;
            }
            Ok(first) => self.serve_with(service, &peer, &connection, first).await,
            Err(error) => Err(error),
        };
        let error = error.with_close_reason(connection.as_ref()).await;
        let failure_text = error_chain(&error);
        connection.close(error.close_code(), &failure_text);
        let local = self.handshaker.local.node;
        // A peer that closes the connection logs the reason itself.
        if error.is_local_close() || matches!(error, ConnectionError::Link(LinkError::ClosedByPeer { .. })) {
            tracing::debug!(%local, peer = %region, %node, error = %failure_text, "link from peer closed");
            return;
        }
        service.on_inbound_error(&peer, &failure_text);
        if self.record_rejection(node, &failure_text) {
            tracing::warn!(%local, peer = %region, %node, error = %failure_text, "link from peer ended");
        }
    }

    async fn serve_with(
        &self,
        service: &Arc<dyn PeerService>,
        peer: &PeerNode,
        connection: &Arc<dyn Connection>,
        first: (Stream, Message),
    ) -> Result<Infallible, ConnectionError> {
        let hello = self.handshaker.accept(connection.as_ref(), first).await;
        let (mut control, remote) = hello?;
        if service.is_paused(peer) {
            return Err(ConnectionError::Paused(self.handshaker.local.region));
        }
        let welcome = Message::Welcome(self.handshaker.introduction()).encode();
        control.sender.send(welcome).await?;
        self.rejections.lock().remove(&peer.node);
        if peer.region != self.handshaker.local.region {
            self.callbacks.on_admitted(&remote, connection);
        }
        self.boot_ids.record(*peer, remote.boot_id);

        let remote = Arc::new(remote);
        let responder = Responder {
            service: Arc::clone(service),
            from: peer.node,
            partitions: self.handshaker.local.partitions,
            permits: Arc::new(Semaphore::new(limits::CALL_SLOTS_MAX)),
        };
        let mut control = service.run_inbound(&remote, connection, control);
        // Dropping the set aborts all stream tasks when the session ends.
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                // A fixed order keeps simulations deterministic. No branch is always ready, so none
                // starves.
                biased;
                result = &mut control => return result,
                stream = connection.accept_stream() => {
                    let regions = self.handshaker.regions.clone().map(|table| (table, Arc::clone(&self.placements)));
                    streams.spawn(serve_stream(responder.clone(), regions, Arc::clone(&remote), stream?));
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
        let mut rejections = self.rejections.lock();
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
    regions: Option<(Arc<RegionTable>, Arc<PlacementListeners>)>,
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
    let first = Message::decode_shared(&frame)?;
    stream.sender.set_priority(priority(&first));
    match (first, regions) {
        (Message::Requests(first), _) => responder.serve(first, stream).await,
        (Message::Regions(list), Some((table, _))) => {
            let region = remote.region;
            let node = remote.node;
            region_lists::respond(&table, PeerNode { region, node }, &list, stream).await;
            Ok(())
        }
        (Message::Level(level), Some((table, _))) => {
            levels::respond(&table, level, stream).await;
            Ok(())
        }
        (Message::Placement(id), Some((_, placements))) => {
            placements.respond(id, stream).await;
            Ok(())
        }
        (first, _) => responder.service.serve(&remote, first, stream).await,
    }
}

#[cfg(test)]
#[path = "serve_test.rs"]
mod tests;
