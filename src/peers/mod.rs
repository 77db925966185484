//! Connections between nodes, of this region and of others: who may connect, requests and their answers.
//!
//! Each node dials every other one and keeps that connection; so each pair has two, one for each direction of asking. These are plain
//! tasks: `dial` is one for each other node, `serve` one for each connection that was accepted. A connection begins with a handshake on
//! its control stream. What it is for says a `PeerService`: `region` has one for the nodes of this region, `replication` one for those of
//! others.
//!
//! - `PeerConnection::call`: a short request; many at a time share a stream, the large ones another.
//! - `question::ask`: a question whose answer may be large, on a stream of its own.
//! - `ask_rows`, `serve_rows`: digests and rows of a partition, to compare them or to get what no log has.
//! - `streams::open`: a stream for all else, such as commits.
//!
//! The nodes of a region bootstrap it over these connections, so they are there before; those to other regions come when this node has its
//! partitions.

mod answers;
pub(crate) mod ask_rows;
mod connection;
mod dial;
pub(crate) mod error;
mod handshake;
pub(crate) mod question;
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

use crate::context::peer_node::PeerNode;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::peers::connection::PeerConnection;
use crate::peers::dial::Dialler;
use crate::ports::clock::Clock;
use crate::ports::entropy::Entropy;
use crate::ports::link::{Connection, DialTarget, Network};
use crate::wire::messages::Introduction;

pub(crate) use error::CallError;
pub(crate) use service::PeerService;

/// How long a node may take for each answer while a connection is made.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Nodes whose connections are for the same.
pub(crate) struct Neighbours {
    /// By configuration; no others may connect.
    pub(crate) targets: Vec<DialTarget>,
    pub(crate) service: Arc<dyn PeerService>,
}

/// What all tasks share.
struct Shared {
    /// How this node introduces itself.
    own: Introduction,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    network: Arc<dyn Network>,
    inside: Neighbours,
    /// The nodes of other regions, from when this one has its partitions.
    outside: OnceLock<Neighbours>,
    /// Why each node was last refused, as it was logged; at most [`NODES_PER_REGION_MAX`](crate::model::limits::NODES_PER_REGION_MAX).
    refused: Mutex<BTreeMap<NodeId, String>>,
    /// The boot id with which each node was last let in.
    boots: Mutex<BTreeMap<PeerNode, u64>>,
    /// They have changed. No `watch`: that wakes in an order of chance, and a simulated run could not be repeated.
    booted: Notify,
}

impl Shared {
    fn neighbours(&self, region: RegionId) -> Option<&Neighbours> {
        match region == self.own.region {
            true => Some(&self.inside),
            false => self.outside.get(),
        }
    }

    fn lock_refused(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.refused.lock()
    }

    fn boot_of(&self, node: PeerNode) -> Option<u64> {
        self.boots.lock().get(&node).copied()
    }

    fn note_boot(&self, node: PeerNode, boot_id: u64) {
        if self.boots.lock().insert(node, boot_id) != Some(boot_id) {
            self.booted.notify_waiters();
        }
    }

    /// Waits until a node has been let in with another boot id than `known`, and returns the new one.
    async fn restart_of(&self, node: PeerNode, known: Option<u64>) -> Option<u64> {
        loop {
            // Before the look: a change after it is not missed.
            let booted = self.booted.notified();
            let boot = self.boot_of(node);
            if boot != known {
                return boot;
            }
            booted.await;
        }
    }

    fn dial(
        self: &Arc<Self>,
        neighbours: &Neighbours,
        tasks: &mut JoinSet<()>,
    ) -> BTreeMap<NodeId, Arc<PeerConnection>> {
        let dial = |target: &DialTarget| {
            let peer = Arc::new(PeerConnection::new(target.node));
            let dialler = Dialler {
                shared: Arc::clone(self),
                service: Arc::clone(&neighbours.service),
                target: target.clone(),
                peer: Arc::clone(&peer),
            };
            tasks.spawn(dialler.run());
            (target.node, peer)
        };
        neighbours.targets.iter().map(dial).collect()
    }
}

/// All connections of one node.
pub(crate) struct Peers {
    shared: Arc<Shared>,
    inside: PeerConnections,
    is_accepting: AtomicBool,
    tasks: Mutex<JoinSet<()>>,
}

impl Peers {
    /// Dials the other nodes of this node's region, and again whenever a connection is lost. Where there is none, this costs nothing.
    pub(crate) fn start(
        own: Introduction,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
        network: Arc<dyn Network>,
        inside: Neighbours,
    ) -> Self {
        let shared = Arc::new(Shared {
            own,
            clock,
            entropy,
            network,
            inside,
            outside: OnceLock::new(),
            refused: Mutex::default(),
            boots: Mutex::default(),
            booted: Notify::new(),
        });
        let mut tasks = JoinSet::new();
        let inside = shared.dial(&shared.inside, &mut tasks);
        Self {
            shared,
            inside: PeerConnections(Arc::new(inside)),
            is_accepting: AtomicBool::new(false),
            tasks: Mutex::new(tasks),
        }
    }

    fn lock(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock()
    }

    /// The connections to the other nodes of the region.
    pub(crate) fn inside(&self) -> PeerConnections {
        self.inside.clone()
    }

    /// Serves whoever dials this node, from now on.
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

    /// Dials the nodes of other regions, and lets them in. Once.
    pub(crate) fn connect_regions(&self, outside: Neighbours) {
        self.shared.dial(&outside, &mut self.lock());
        let _ = self.shared.outside.set(outside);
        self.accept();
    }

    /// Closes what this node has dialled; dials and accepts no more. What was accepted ends with the network.
    pub(crate) async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.lock());
        tasks.shutdown().await;
    }
}

/// The connections to the other nodes of a region, for those who ask them something. Cheap to clone.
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

    /// See [`PeerConnection::call`].
    pub(crate) async fn call(
        &self,
        node: NodeId,
        partition: PartitionId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.get(node)?.call(partition, body, timeout).await
    }

    /// See [`question::ask`].
    pub(crate) async fn ask(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let connection = self.connection(node)?;
        question::ask(connection.as_ref(), request, timeout).await
    }

    /// The connection to a node, for other streams.
    pub(crate) fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.get(node)?.connection()
    }
}
