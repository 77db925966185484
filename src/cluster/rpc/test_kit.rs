//! Fixtures for peer connection tests: a scripted service, QUIC nodes on the loopback interface,
//! and in-memory streams.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_core::format::{Introduction, Message, PROTOCOL_VERSION};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{Incarnation, NodeId, PartitionCount, PartitionId};
use atoll_core::model::limits;
use atoll_net::test_network::TestNetwork;
use atoll_runtime::env::link_conformance::{memory_stream, within};
use atoll_runtime::env::{
    CloseCode, Connection, DialTarget, Entropy as _, LinkError, Network, PeerIdentity, Stream, SystemClock,
    SystemEntropy, error_chain,
};
use atoll_runtime::supervision::Supervisor;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc};

use crate::rpc::connection::PeerConnection;
use crate::rpc::error::{ConnectionError, HandlerError};
use crate::rpc::streams::{next, unexpected};
use crate::rpc::{Handshaker, PeerConnections, PeerService, Peers, query};

pub const REGION: &str = "eu";

/// A timeout that is longer than any test.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(60);

pub fn node_id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Returns the handshake introduction for a node in the test region.
pub fn introduction(node: &str) -> Introduction {
    Introduction {
        protocol_min: PROTOCOL_VERSION,
        protocol_max: PROTOCOL_VERSION,
        software: String::new(),
        cluster: "dev".parse().unwrap(),
        region: REGION.parse().unwrap(),
        node: node_id(node),
        partitions: PartitionCount::new(64).unwrap(),
        incarnation: Incarnation(7),
        boot_id: 1,
        auth_key: None,
        regions: None,
    }
}

/// A service whose behavior is selected by the request body: `hang`, `held` (blocks until
/// released), `fail`, `panic` or `large`. Any other body is echoed, prefixed with the partition ID.
pub struct TestService {
    pub is_paused: AtomicBool,
    /// Result of the latest outbound connection to each peer.
    pub dial_results: Mutex<BTreeMap<NodeId, Result<(), String>>>,
    /// Rejection reason for each peer whose inbound connection was rejected.
    pub rejections: Mutex<BTreeMap<NodeId, String>>,
    /// Number of requests currently being handled.
    pub in_flight: AtomicUsize,
    pub peak_in_flight: AtomicUsize,
    pub released: Semaphore,
    /// The node's outbound connections.
    connections: OnceLock<PeerConnections>,
}

/// Decrements the in-flight request count when dropped.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl TestService {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            is_paused: AtomicBool::new(false),
            dial_results: Mutex::default(),
            rejections: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            peak_in_flight: AtomicUsize::new(0),
            released: Semaphore::new(0),
            connections: OnceLock::new(),
        })
    }

    /// Handles a query. The body `huge` produces a response that spans several frames.
    async fn handle_query(&self, node: NodeId, request: Bytes) -> Result<Bytes, HandlerError> {
        if request.as_ref() == b"huge" {
            return Ok(vec![7; 3 * limits::FRAME_BYTES_MAX].into());
        }
        self.handle_call(node, PartitionId(0), request).await
    }
}

/// Waits on the control stream and fails if any message arrives.
async fn expect_no_message(mut control: Stream) -> Result<Infallible, ConnectionError> {
    let message = next(control.receiver.as_mut(), "no message").await?;
    Err(unexpected(&message, "no message"))
}

impl PeerService for TestService {
    fn is_paused(&self, _: &PeerNode) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    fn run_outbound<'a>(
        &'a self,
        remote: &'a Introduction,
        _: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            // The connection must not carry requests until the service has received the peer's
            // introduction.
            let is_usable = |peers: &PeerConnections| peers.connection(remote.node).is_ok();
            let state = if self.connections.get().is_some_and(is_usable) {
                Err("the connection became usable too early".to_owned())
            } else {
                Ok(())
            };
            self.dial_results.lock().unwrap().insert(remote.node, state);
            expect_no_message(control).await
        })
    }

    fn on_outbound_error(&self, node: &PeerNode, reason: &ConnectionError) {
        let reason = Err(error_chain(reason));
        self.dial_results.lock().unwrap().insert(node.node, reason);
    }

    fn run_inbound<'a>(
        &'a self,
        _: &'a Introduction,
        _: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move { expect_no_message(control).await })
    }

    fn on_inbound_error(&self, node: &PeerNode, reason: &str) {
        self.rejections
            .lock()
            .unwrap()
            .insert(node.node, reason.to_owned());
    }

    fn serve<'a>(
        &'a self,
        remote: &'a Introduction,
        first: Message,
        stream: Stream,
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async move {
            match first {
                Message::StreamRequest(request) => {
                    query::respond(self.handle_query(remote.node, request), stream).await;
                    Ok(())
                }
                other => Err(unexpected(&other, "a query")),
            }
        })
    }

    fn handle_call(
        &self,
        _: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move {
            let count = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
            let _in_flight = InFlightGuard(&self.in_flight);
            self.peak_in_flight.fetch_max(count, Ordering::SeqCst);
            match body.as_ref() {
                b"hang" => std::future::pending().await,
                b"held" => {
                    self.released.acquire().await.unwrap().forget();
                    Ok(body)
                }
                b"fail" => Err(HandlerError("injected failure".to_owned())),
                b"panic" => panic!("injected panic"),
                b"large" => Ok(Bytes::from(vec![7; limits::CALL_RESPONSE_BYTES_MAX + 1])),
                _ => {
                    // Yield so that responses complete out of order.
                    for _ in 0..partition.0 % 8 {
                        tokio::task::yield_now().await;
                    }
                    Ok([partition.to_string().as_bytes(), b" ", &body].concat().into())
                }
            }
        })
    }
}

/// A region under test.
pub struct Region {
    pub network: TestNetwork,
}

/// A node in the test region.
pub struct TestNode {
    pub id: NodeId,
    pub peers: Peers,
    pub service: Arc<TestService>,
    network: Arc<dyn Network>,
}

impl Default for Region {
    fn default() -> Self {
        Self::new()
    }
}

impl Region {
    pub fn new() -> Self {
        Self {
            network: TestNetwork::new("dev"),
        }
    }

    /// Starts a node that is configured with the given peers.
    pub fn start(&self, node: &str, known: &[&str]) -> TestNode {
        let network = self.network.join(REGION, node);
        let service = TestService::new();
        let targets = known.iter().map(|node| DialTarget {
            region: REGION.parse().unwrap(),
            node: node_id(node),
            address: "resolved at dial time".to_owned(),
        });
        let handshaker = Handshaker {
            local: Introduction {
                boot_id: SystemEntropy.next_u64(),
                ..introduction(node)
            },
            local_peers: targets.collect(),
            regions: None,
        };
        let clock = Arc::new(SystemClock::default());
        let peers = Peers::start(
            handshaker,
            clock,
            Arc::new(SystemEntropy),
            Arc::clone(&network),
            Arc::<TestService>::clone(&service),
            Supervisor::root(node),
        );
        // No spawned task has run yet.
        let _ = service.connections.set(peers.local_peers());
        peers.accept();
        TestNode {
            id: node_id(node),
            peers,
            service,
            network,
        }
    }

    /// Starts two nodes and waits until the first has connected to the second.
    pub async fn with_two_nodes() -> (Self, [TestNode; 2]) {
        let region = Self::new();
        let nodes = [region.start("n1", &["n2"]), region.start("n2", &["n1"])];
        nodes[0].wait_connected(nodes[1].id).await;
        (region, nodes)
    }
}

impl TestNode {
    /// Waits until this node is connected to `node`.
    pub async fn wait_connected(&self, node: NodeId) {
        eventually(|| self.service.dial_results.lock().unwrap().get(&node) == Some(&Ok(()))).await;
    }

    /// Waits until the connection to `node` has failed with a reason that contains `expected`.
    pub async fn wait_disconnected(&self, node: NodeId, expected: &str) {
        let has_failed =
            |state: &Result<(), String>| state.as_ref().is_err_and(|reason| reason.contains(expected));
        eventually(|| {
            let dial_results = self.service.dial_results.lock().unwrap();
            dial_results.get(&node).is_some_and(has_failed)
        })
        .await;
    }

    /// Sends a request to `node` with a long timeout.
    pub async fn call(&self, node: NodeId, partition: u16, body: &'static str) -> Result<Bytes, String> {
        let peers = self.peers.local_peers();
        let body = Bytes::from_static(body.as_bytes());
        let request = peers.call(node, PartitionId(partition), body, LONG_TIMEOUT);
        request.await.map_err(|error| error.reason)
    }

    /// Shuts down the node and its socket, as a process exit would.
    pub async fn stop(self) {
        self.peers.stop().await;
        self.network.shutdown().await;
    }
}

/// Polls until the condition holds. Panics on timeout.
pub async fn eventually(mut condition: impl FnMut() -> bool) {
    within(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// An in-memory connection whose remote end is driven by the test.
pub struct MemoryConnection {
    peer: PeerIdentity,
    opened: mpsc::UnboundedSender<Stream>,
}

impl MemoryConnection {
    /// Returns a connection to `peer` and a channel that yields the remote end of each stream
    /// opened on it.
    pub fn to(peer: PeerNode) -> (Arc<Self>, mpsc::UnboundedReceiver<Stream>) {
        let (opened, accepted) = mpsc::unbounded_channel();
        let peer = PeerIdentity {
            cluster: "test".parse().unwrap(),
            region: peer.region,
            node: peer.node,
            certificate_expires: SystemTime::UNIX_EPOCH,
        };
        (Arc::new(Self { peer, opened }), accepted)
    }
}

#[async_trait]
impl Connection for MemoryConnection {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        let (near, far) = memory_stream();
        self.opened.send(far).map_err(|_| LinkError::TimedOut)?;
        Ok(near)
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        std::future::pending().await
    }

    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    fn close(&self, _: CloseCode, _: &str) {}

    async fn closed(&self) -> LinkError {
        std::future::pending().await
    }
}

/// The remote end of a peer connection, from which a test reads requests.
pub struct RemoteEnd {
    /// Stream for small requests.
    pub calls: Stream,
    /// Stream for large requests.
    pub large_calls: Stream,
    /// Yields one stream per query.
    pub queries: mpsc::UnboundedReceiver<Stream>,
}

/// Creates in-memory connections to `nodes` and returns their remote ends in the same order.
pub async fn connect_to(nodes: &[PeerNode]) -> (PeerConnections, Vec<RemoteEnd>) {
    let mut connections = BTreeMap::new();
    let mut ends = Vec::new();
    for node in nodes {
        let (connection, mut queries) = MemoryConnection::to(*node);
        let peer = Arc::new(PeerConnection::new(node.node));
        connections.insert(node.node, Arc::clone(&peer));
        tokio::spawn(async move {
            let connection: Arc<dyn Connection> = connection;
            // Runs until the test ends.
            let _ = peer.run(&connection).await;
        });
        // The connection accepts requests once both call streams are open.
        let calls = queries.recv().await.unwrap();
        let large_calls = queries.recv().await.unwrap();
        ends.push(RemoteEnd {
            calls,
            large_calls,
            queries,
        });
    }
    (PeerConnections(Arc::new(connections)), ends)
}
