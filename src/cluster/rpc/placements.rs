//! Connections between the engines of a placement, over the node's QUIC port (decision 0085).
//!
//! Such a connection is direct or a tunnel of the global engine. Its first stream names the
//! placement, and the global listener then passes the connection to that engine. The engine
//! therefore operates as a full mesh, and hubs store none of its data.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use atoll_core::format::Message;
use atoll_core::model::cluster::placement::{PlacementId, Transit};
use atoll_core::model::cluster::{PeerNode, Route};
use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, Connection, DialTarget, LinkError, Network, Stream, error_chain};
use atoll_runtime::wait::{ChangeNotifier, Subscription, wait_until};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::rpc::error::{ConnectionError, HANDSHAKE_TIMEOUT};
use crate::rpc::streams::{next, open, unexpected};
use crate::rpc::tunnel::Tunnels;

/// Maximum number of connections that wait for a starting engine. Further peers dial again.
const BACKLOG_MAX: usize = limits::NODES_PER_REGION_MAX;

/// Reports whether the engine of a placement can serve requests.
pub trait EngineReadiness: Send + Sync {
    fn is_ready(&self) -> bool;

    /// Subscribes to the inputs of [`Self::is_ready`].
    fn subscribe(&self) -> Subscription;
}

/// The networks of the placement engines on this node.
#[derive(Default)]
pub struct PlacementListeners {
    networks: Mutex<BTreeMap<PlacementId, Weak<PlacementNetwork>>>,
    engine_started: ChangeNotifier,
}

impl PlacementListeners {
    fn get(&self, id: PlacementId) -> Option<Arc<PlacementNetwork>> {
        let network = self.networks.lock().get(&id)?.upgrade();
        network.filter(|network| !network.stopped.is_cancelled())
    }

    /// Returns whether this node can serve requests for the placement.
    pub fn is_ready(&self, id: PlacementId) -> bool {
        self.engine(id).is_some_and(|engine| engine.is_ready())
    }

    /// Waits until [`Self::is_ready`] holds.
    pub async fn wait_until_ready(&self, id: PlacementId) {
        let changes = || {
            let starts = self.engine_started.subscribe();
            let readiness = self.engine(id).map(|engine| engine.subscribe());
            starts.or(readiness.unwrap_or_default())
        };
        wait_until(changes, || self.is_ready(id)).await;
    }

    fn engine(&self, id: PlacementId) -> Option<Arc<dyn EngineReadiness>> {
        self.get(id)?.readiness.get()?.upgrade()
    }

    /// Responds to [`query_readiness`].
    pub(super) async fn respond(&self, id: PlacementId, mut stream: Stream) {
        let _ = stream
            .sender
            .send(Message::PlacementReady(self.is_ready(id)).encode())
            .await;
    }

    /// Passes an inbound connection to the placement's engine, if the peer belongs to the placement.
    pub(super) async fn accept(&self, id: PlacementId, connection: Arc<dyn Connection>, stream: Stream) {
        let Some(network) = self.get(id) else {
            return connection.close(
                CloseCode::Done,
                &format!("placement {} is not running on this node", id.name),
            );
        };
        let peer = PeerNode::from(connection.peer());
        if !network.admits(peer, &[]) {
            return connection.close(
                CloseCode::Rejected,
                &format!("region {} is not in placement {}", peer.region, id.name),
            );
        }
        if network.backlog.try_send(Arc::clone(&connection)).is_err() {
            return connection.close(
                CloseCode::Done,
                &format!("placement {} is starting on this node", id.name),
            );
        }
        self.respond(id, stream).await;
        network.watch(connection, Route::new()).await;
    }
}

/// Returns whether the peer can serve requests for the placement. On a new connection, this request
/// also assigns the connection to the placement's engine.
pub async fn query_readiness(connection: &dyn Connection, id: PlacementId) -> Result<bool, ConnectionError> {
    let exchange = async {
        let mut stream = open(connection, &Message::Placement(id)).await?;
        next(stream.receiver.as_mut(), "a placement status").await
    };
    let response = timeout(HANDSHAKE_TIMEOUT, exchange).await;
    match response.map_err(|_| ConnectionError::TimedOut("placement status"))?? {
        Message::PlacementReady(is_ready) => Ok(is_ready),
        other => Err(unexpected(&other, "a placement status")),
    }
}

/// Creates the networks of placement engines on top of the global engine's network.
pub struct PlacementNetworks {
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) listeners: Arc<PlacementListeners>,
}

impl PlacementNetworks {
    pub fn open(&self, id: PlacementId) -> Arc<PlacementNetwork> {
        let (backlog, accepted) = mpsc::channel(BACKLOG_MAX);
        let network = Arc::new_cyclic(|this| PlacementNetwork {
            id,
            this: Weak::clone(this),
            tunnels: Arc::clone(&self.tunnels),
            backlog,
            accepted: accepted.into(),
            readiness: OnceLock::new(),
            engine_started: self.listeners.engine_started.clone(),
            stopped: CancellationToken::new(),
        });
        let mut listeners = self.listeners.networks.lock();
        listeners.retain(|_, network| network.strong_count() > 0);
        listeners.insert(id, Arc::downgrade(&network));
        network
    }
}

/// The network of one placement's engine.
pub struct PlacementNetwork {
    id: PlacementId,
    this: Weak<Self>,
    tunnels: Arc<Tunnels>,
    backlog: mpsc::Sender<Arc<dyn Connection>>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<Arc<dyn Connection>>>,
    readiness: OnceLock<Weak<dyn EngineReadiness>>,
    engine_started: ChangeNotifier,
    stopped: CancellationToken,
}

impl PlacementNetwork {
    /// Sets the engine whose readiness this node reports.
    pub fn set_readiness(&self, engine: Weak<dyn EngineReadiness>) {
        let _ = self.readiness.set(engine);
        self.engine_started.notify();
    }

    /// Closes the engine's connections. The node's port stays open.
    pub fn close(&self) {
        self.stopped.cancel();
    }

    /// Returns whether the definition allows a connection to `peer` through `hubs`.
    fn admits(&self, peer: PeerNode, hubs: &[PeerNode]) -> bool {
        self.tunnels
            .peers
            .list()
            .definition(self.id)
            .is_some_and(|placement| {
                let is_member = |node: &PeerNode| placement.is_linked(&node.region);
                is_member(&peer) && (placement.transit == Transit::Proxy || hubs.iter().all(is_member))
            })
    }

    /// Returns the global engine's route to `peer` if it is allowed, and otherwise a route through
    /// a hub in the placement.
    fn route(&self, peer: PeerNode) -> Option<Route> {
        let Tunnels {
            local, peers, clock, ..
        } = self.tunnels.as_ref();
        let selected = self.tunnels.route(peer)?;
        let hubs = peers.links().filter(|link| {
            peers
                .hub_layout()
                .connects(link.peer().region, local.region, peer.region)
                && link.is_up()
                && link.is_reachable(clock.tick(), peers.timeout_ms())
        });
        let mut routes = std::iter::once(selected).chain(hubs.map(|link| vec![link.peer()]));
        routes.find(|route| self.admits(peer, route))
    }

    /// Closes `connection` once the engine stops, the peer leaves the placement or the route changes.
    /// `route` is empty unless this node opened the connection as a tunnel.
    async fn watch(self: Arc<Self>, connection: Arc<dyn Connection>, route: Route) {
        let peer = PeerNode::from(connection.peer());
        let peers = &self.tunnels.peers;
        let mut lists = peers.subscribe();
        let mut routes = peers.subscribe_to_routes();
        let reason = loop {
            if !self.admits(peer, &route) {
                break "has changed";
            }
            if !route.is_empty() && self.route(peer).is_some_and(|current| current != route) {
                break "has a new route through the hubs";
            }
            tokio::select! {
                biased;
                _ = connection.closed() => return,
                () = self.stopped.cancelled() => break "is stopping on this node",
                () = lists.changed() => {}
                () = routes.changed() => {}
            }
        };
        connection.close(CloseCode::Done, &format!("placement {} {reason}", self.id.name));
    }

    async fn connect(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, ConnectionError> {
        let peer = PeerNode::from(target);
        let name = self.id.name;
        if !self.admits(peer, &[]) {
            return Err(
                LinkError::Failed(format!("region {} is not in placement {name}", peer.region)).into(),
            );
        }
        let (connection, route) = if self.tunnels.is_needed(peer) {
            let _ = timeout(
                HANDSHAKE_TIMEOUT,
                self.tunnels.wait_until(|| self.route(peer).is_some()),
            )
            .await;
            let route = self.route(peer);
            if route.is_none() && self.tunnels.route(peer).is_some() {
                return Err(ConnectionError::Tunnel(format!(
                    "placement {name} forbids transit, and none of its regions is a working hub for \
                     {peer}: restore the hub, change `hubs` in regions.toml, or set transit to proxy"
                )));
            }
            (
                self.tunnels.dial(peer, route.as_ref()).await?,
                route.unwrap_or_default(),
            )
        } else {
            // The global engine has the current address of a region that was readmitted.
            let target = self
                .tunnels
                .peers
                .link(&peer)
                .map_or(target, |link| link.target());
            (self.tunnels.network.dial(target).await?, Route::new())
        };
        if let Err(error) = query_readiness(connection.as_ref(), self.id).await {
            return Err(error.with_close_reason(connection.as_ref()).await);
        }
        let network = self.this.upgrade().ok_or(ConnectionError::Stopping)?;
        tokio::spawn(network.watch(Arc::clone(&connection), route));
        Ok(connection)
    }
}

#[async_trait]
impl Network for PlacementNetwork {
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        self.connect(target).await.map_err(|error| match error {
            ConnectionError::Link(error) => error,
            error => LinkError::Failed(error_chain(&error)),
        })
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        let mut accepted = self.accepted.lock().await;
        self.stopped.run_until_cancelled(accepted.recv()).await.flatten()
    }

    async fn shutdown(&self) {
        self.close();
    }
}
