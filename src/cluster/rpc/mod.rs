//! Connections between nodes, within and across regions: authentication, requests and responses.
//!
//! Every node maintains a connection to every other node, so each pair has two connections, one per
//! request direction. Each peer has a supervised dialer, and the listener spawns one task per
//! accepted connection. A connection starts with a handshake on its control stream and is then
//! handed to a `PeerService`. `multiraft` implements the service for the local region, and
//! `geo` for remote regions.
//!
//! - `PeerConnection::call`: short requests, multiplexed on one stream for small bodies and one for
//!   large bodies.
//! - `query::call`: a request from `calls`, on a dedicated stream because its response may be large.
//! - `broadcast`: concurrent calls to several nodes or regions.
//! - `fetch_rows`, `serve_rows`: partition digests and rows, for anti-entropy and resync.
//! - `region_lists`: the region list, which every connection keeps up to date.
//! - `levels`: the feature level, during the finalization of an upgrade.
//! - `callbacks`: connections to nodes that cannot be dialed.
//! - `tunnel`: connections that pass through hubs.
//! - `placements`: connections between the engines of a placement.
//! - `streams::open`: a stream for anything else, such as commits.
//!
//! Connections within a region start first, because the region bootstraps over them. Cross-region
//! connections start once this node has loaded its partitions.

mod boot_ids;
mod callbacks;
pub mod calls;
mod connection;
mod dial;
mod error;
mod fan_out;
mod fencing;
mod fetch_rows;
mod handshake;
pub mod levels;
mod local_peers;
mod placements;
pub mod query;
pub mod region_lists;
mod request_handler;
mod responses;
mod serve;
mod serve_rows;
mod service;
pub mod streams;
mod tunnel;
mod typed;

#[cfg(test)]
mod peers_test;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;

use std::sync::{Arc, Once, OnceLock};

use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::{Clock, DialTarget, Entropy, Network};
use atoll_runtime::supervision::{Spec, Supervisor};
use parking_lot::Mutex;

use crate::rpc::callbacks::Callbacks;
use crate::rpc::connection::PeerConnection;
use crate::rpc::dial::Dialer;
use crate::rpc::serve::Listener;
use crate::rpc::tunnel::Tunnels;

pub use dial::{RECONNECT_TIMEOUT, reconnect_deadline};
pub use error::{CallError, HANDSHAKE_TIMEOUT};
pub use error::{ConnectionError, HandlerError};
pub use fan_out::{Broadcast, broadcast};
pub use fencing::Fencing;
pub use fetch_rows::{FetchRowsError, RowFetcher, fetch_digest, report_corruption};
pub use handshake::Handshaker;
pub use local_peers::PeerConnections;
pub use placements::{
    EngineReadiness, PlacementListeners, PlacementNetwork, PlacementNetworks, query_readiness,
};
pub use request_handler::{PeerRequestHandler, RequestHandlerSlot, reject_proxied};
pub use serve_rows::RowServer;
pub use service::PeerService;
pub use typed::{EncodedRpc, Rpc, RpcError, RpcResult};

/// Starts dialers. Cheap to clone.
#[derive(Clone)]
pub struct Dialers {
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    listener: Arc<Listener>,
}

impl Dialers {
    /// Starts a dialer for each target. The returned handles remain valid across dialer restarts.
    pub fn start<'a>(
        &self,
        targets: impl IntoIterator<Item = &'a DialTarget>,
        service: &Arc<dyn PeerService>,
        supervisor: &Supervisor,
    ) -> PeerConnections {
        let dial = |target: &DialTarget| {
            let peer = Arc::new(PeerConnection::new(target.node));
            let tunnels = self.listener.tunnels.clone();
            let dialer = Arc::new(Dialer {
                tunnels: tunnels.filter(|tunnels| tunnels.is_needed(PeerNode::from(target))),
                handshaker: Arc::clone(&self.listener.handshaker),
                clock: Arc::clone(&self.clock),
                entropy: Arc::clone(&self.entropy),
                listener: Arc::clone(&self.listener),
                boot_ids: Arc::clone(&self.listener.boot_ids),
                service: Arc::clone(service),
                target: target.clone(),
                peer: Arc::clone(&peer),
            });
            let spec = Spec::new("dialer").key(target.node);
            supervisor.spawn_task(spec, dialer, Dialer::run);
            (target.node, peer)
        };
        PeerConnections(Arc::new(targets.into_iter().map(dial).collect()))
    }
}

/// All connections of one node. Dropping it stops dialing and accepting.
pub struct Peers {
    dialers: Dialers,
    listening: Once,
    local_peers: PeerConnections,
    supervisor: Supervisor,
}

impl Peers {
    /// Starts connecting to the other nodes in the local region, reconnecting as needed. `service`
    /// handles those connections. The dialers and the listener run under `supervisor`.
    pub fn start(
        handshaker: Handshaker,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
        network: Arc<dyn Network>,
        service: Arc<dyn PeerService>,
        supervisor: Supervisor,
    ) -> Self {
        let region = handshaker.local.region;
        let node = handshaker.local.node;
        let callbacks = Arc::new(Callbacks::new(Arc::clone(&network)));
        let tunnels = handshaker.regions.as_ref().map(|table| Tunnels {
            local: PeerNode { region, node },
            peers: Arc::clone(&table.peers),
            network: Arc::clone(&network),
            callbacks: Arc::clone(&callbacks),
            clock: Arc::clone(&clock),
        });
        let listener = Arc::new(Listener {
            tunnels: tunnels.map(Arc::new),
            handshaker: Arc::new(handshaker),
            network,
            callbacks,
            boot_ids: Arc::default(),
            placements: Arc::default(),
            local_service: service,
            remote_service: OnceLock::new(),
            rejections: Mutex::default(),
        });
        let dialers = Dialers {
            clock,
            entropy,
            listener,
        };
        let listener = &dialers.listener;
        let local_peers = dialers.start(
            &listener.handshaker.local_peers,
            &listener.local_service,
            &supervisor,
        );
        Self {
            dialers,
            listening: Once::new(),
            local_peers,
            supervisor,
        }
    }

    /// Returns the means to dial remote regions, and a subtree for those dialers.
    pub fn remote_dialers(&self) -> (Dialers, Supervisor) {
        (self.dialers.clone(), self.supervisor.unnamed_subtree())
    }

    /// Returns the connections to the other nodes in the local region.
    pub fn local_peers(&self) -> PeerConnections {
        self.local_peers.clone()
    }

    pub fn placement_listeners(&self) -> Arc<PlacementListeners> {
        Arc::clone(&self.dialers.listener.placements)
    }

    /// Returns the factory for the networks of placement engines. `None` only in tests.
    pub fn placement_networks(&self) -> Option<PlacementNetworks> {
        Some(PlacementNetworks {
            tunnels: self.dialers.listener.tunnels.clone()?,
            listeners: self.placement_listeners(),
        })
    }

    /// Starts accepting inbound connections. Idempotent.
    pub fn accept(&self) {
        self.listening.call_once(|| {
            let spec = Spec::new("listener").critical();
            let listener = Arc::clone(&self.dialers.listener);
            self.supervisor.spawn_task(spec, listener, Listener::run);
        });
    }

    /// Starts accepting nodes in remote regions. Must be called only once.
    pub fn accept_regions(&self, service: Arc<dyn PeerService>) {
        let _ = self.dialers.listener.remote_service.set(service);
        self.accept();
    }

    /// Closes outbound connections and stops dialing and accepting. Inbound connections close when
    /// the network shuts down.
    pub async fn stop(&self) {
        self.supervisor.stop().await;
    }
}
