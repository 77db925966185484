//! Connections between nodes, within and across regions: authentication, requests and responses.
//!
//! Every node maintains a connection to every other node, so each pair has two connections, one per
//! request direction. They run as plain tasks: one `dial` task per peer and one `serve` task per
//! accepted connection. A connection starts with a handshake on its control stream and is then
//! handed to a `PeerService`. `region` implements the service for the local region, and
//! `replication` for remote regions.
//!
//! - `PeerConnection::call`: short requests, multiplexed on one stream for small bodies and one for
//!   large bodies.
//! - `query::send_request`: a query with a potentially large response, on a dedicated stream.
//! - `fetch_rows`, `serve_rows`: partition digests and rows, for anti-entropy and resync.
//! - `streams::open`: a stream for anything else, such as commits.
//!
//! Connections within a region start first, because the region bootstraps over them. Cross-region
//! connections start once this node has loaded its partitions.

mod connection;
mod dial;
pub(crate) mod error;
pub(crate) mod fetch_rows;
mod handshake;
pub(crate) mod query;
pub mod request_handler;
mod responses;
mod serve;
pub(crate) mod serve_rows;
pub(crate) mod service;
pub(crate) mod streams;

#[cfg(test)]
pub(crate) mod kit_test;
#[cfg(test)]
mod peers_test;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::peers::connection::PeerConnection;
use crate::peers::dial::Dialer;
use crate::ports::clock::Clock;
use crate::ports::entropy::Entropy;
use crate::ports::link::{Connection, DialTarget, Network};
use crate::topology::peer_node::PeerNode;
use crate::wire::messages::Introduction;

pub(crate) use error::CallError;
pub(crate) use service::PeerService;

/// Timeout for each message of the handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of peers handled by the same service.
pub(crate) struct PeerSet {
    /// The configured peers. No other node may connect.
    pub(crate) targets: Vec<DialTarget>,
    pub(crate) service: Arc<dyn PeerService>,
}

/// State shared by all connection tasks.
struct Shared {
    /// This node's handshake introduction.
    local: Introduction,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    network: Arc<dyn Network>,
    local_peers: PeerSet,
    /// Peers in remote regions. Set once this node has loaded its partitions.
    remote_peers: OnceLock<PeerSet>,
    /// Last logged rejection reason per node. Holds at most
    /// [`NODES_PER_REGION_MAX`](crate::model::limits::NODES_PER_REGION_MAX) entries.
    rejections: Mutex<BTreeMap<NodeId, String>>,
    /// Boot ID from each peer's last accepted connection.
    boot_ids: Mutex<BTreeMap<PeerNode, u64>>,
    /// Notified when a boot ID changes. A `watch` channel would wake tasks in random order and make
    /// simulations nondeterministic.
    boot_id_changed: Notify,
}

impl Shared {
    fn peer_set(&self, region: RegionId) -> Option<&PeerSet> {
        match region == self.local.region {
            true => Some(&self.local_peers),
            false => self.remote_peers.get(),
        }
    }

    fn lock_rejections(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.rejections.lock()
    }

    fn boot_id(&self, node: PeerNode) -> Option<u64> {
        self.boot_ids.lock().get(&node).copied()
    }

    fn record_boot_id(&self, node: PeerNode, boot_id: u64) {
        if self.boot_ids.lock().insert(node, boot_id) != Some(boot_id) {
            self.boot_id_changed.notify_waiters();
        }
    }

    /// Waits until `node` connects with a boot ID other than `known`, and returns the new ID.
    async fn wait_for_restart(&self, node: PeerNode, known: Option<u64>) -> Option<u64> {
        loop {
            // Register before checking, so that no change is missed.
            let changed = self.boot_id_changed.notified();
            let boot = self.boot_id(node);
            if boot != known {
                return boot;
            }
            changed.await;
        }
    }

    fn dial(
        self: &Arc<Self>,
        peer_set: &PeerSet,
        tasks: &mut JoinSet<()>,
    ) -> BTreeMap<NodeId, Arc<PeerConnection>> {
        let dial = |target: &DialTarget| {
            let peer = Arc::new(PeerConnection::new(target.node));
            let dialer = Dialer {
                shared: Arc::clone(self),
                service: Arc::clone(&peer_set.service),
                target: target.clone(),
                peer: Arc::clone(&peer),
            };
            tasks.spawn(dialer.run());
            (target.node, peer)
        };
        peer_set.targets.iter().map(dial).collect()
    }
}

/// All connections of one node.
pub(crate) struct Peers {
    shared: Arc<Shared>,
    local_peers: PeerConnections,
    is_accepting: AtomicBool,
    tasks: Mutex<JoinSet<()>>,
}

impl Peers {
    /// Starts connecting to the other nodes in the local region, reconnecting as needed. Spawns no
    /// tasks in a single-node region.
    pub(crate) fn start(
        local: Introduction,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
        network: Arc<dyn Network>,
        local_peers: PeerSet,
    ) -> Self {
        let shared = Arc::new(Shared {
            local,
            clock,
            entropy,
            network,
            local_peers,
            remote_peers: OnceLock::new(),
            rejections: Mutex::default(),
            boot_ids: Mutex::default(),
            boot_id_changed: Notify::new(),
        });
        let mut tasks = JoinSet::new();
        let local_peers = shared.dial(&shared.local_peers, &mut tasks);
        Self {
            shared,
            local_peers: PeerConnections(Arc::new(local_peers)),
            is_accepting: AtomicBool::new(false),
            tasks: Mutex::new(tasks),
        }
    }

    fn lock(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock()
    }

    /// Returns the connections to the other nodes in the local region.
    pub(crate) fn local_peers(&self) -> PeerConnections {
        self.local_peers.clone()
    }

    /// Starts accepting inbound connections. Idempotent.
    pub(crate) fn accept(&self) {
        if self.is_accepting.swap(true, Ordering::AcqRel) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        self.lock().spawn(async move {
            while let Some(connection) = shared.network.accept().await {
                tokio::spawn(Box::pin(Arc::clone(&shared).serve(connection)));
            }
        });
    }

    /// Starts dialing and accepting nodes in remote regions. Must be called only once.
    pub(crate) fn connect_regions(&self, remote_peers: PeerSet) {
        self.shared.dial(&remote_peers, &mut self.lock());
        let _ = self.shared.remote_peers.set(remote_peers);
        self.accept();
    }

    /// Closes outbound connections and stops dialing and accepting. Inbound connections close when
    /// the network shuts down.
    pub(crate) async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.lock());
        tasks.shutdown().await;
    }
}

/// Client handles for the other nodes in the local region. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerConnections(Arc<BTreeMap<NodeId, Arc<PeerConnection>>>);

impl PeerConnections {
    fn get(&self, node: NodeId) -> Result<&PeerConnection, CallError> {
        let peer = self.0.get(&node).map(Arc::as_ref);
        peer.ok_or_else(|| {
            let reason = format!(
                "node {node} is not a peer in the local region according to this node's regions.toml"
            );
            CallError::new(reason, false)
        })
    }

    /// Sends a short request to `node` with [`PeerConnection::call`].
    pub(crate) async fn call(
        &self,
        node: NodeId,
        partition: PartitionId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.get(node)?.call(partition, body, timeout).await
    }

    /// Sends a query to `node` on a dedicated stream with [`query::send_request`].
    pub(crate) async fn query(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let connection = self.connection(node)?;
        query::send_request(connection.as_ref(), request, timeout).await
    }

    /// Returns the connection to `node`, for opening other streams.
    pub(crate) fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.get(node)?.connection()
    }
}
