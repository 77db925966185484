//! Connections to nodes that can dial out but cannot be dialed (decision 0112).
//!
//! If a dial does not succeed, the node sends `Callback` over the peer's inbound connection. The peer
//! then dials this node and repeats the message on the new connection. From then on, both nodes treat
//! that connection as if this node had dialed it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_runtime::env::{CloseCode, Connection, DialTarget, LinkError, Network, Stream};
use atoll_runtime::wait::RetryPolicy;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::rpc::error::{ConnectionError, HANDSHAKE_TIMEOUT};
use crate::rpc::serve::Listener;
use crate::rpc::streams::{next, open, unexpected};
use crate::state::link::Link;

/// Head start of the direct dial, which takes two round trips if the peer can be dialed.
const CALLBACK_DELAY: Duration = Duration::from_secs(1);
/// Interval between checks of whether a peer that has called back can be dialed again.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of concurrent dials on behalf of one peer. A hub needs a connection per tunnel.
const DIALS_MAX: usize = 32;

type Waiter = (PeerNode, oneshot::Sender<Arc<dyn Connection>>);

/// Dials nodes, and requests a callback from nodes that do not respond.
pub(super) struct Callbacks {
    network: Arc<dyn Network>,
    /// The latest admitted connection from each node that supports callbacks.
    inbound: Mutex<BTreeMap<PeerNode, Weak<dyn Connection>>>,
    /// The pending requests, oldest first. Connections from the same node are interchangeable.
    waiters: Mutex<Vec<Waiter>>,
    /// The nodes that have called back since their last successful probe.
    callers: Mutex<BTreeSet<PeerNode>>,
}

impl Callbacks {
    pub(super) fn new(network: Arc<dyn Network>) -> Self {
        Self {
            network,
            inbound: Mutex::default(),
            waiters: Mutex::default(),
            callers: Mutex::default(),
        }
    }

    /// Records an admitted connection from another region. The supported level decides, because a new
    /// cluster needs its links to activate a level.
    pub(super) fn on_admitted(&self, remote: &Introduction, connection: &Arc<dyn Connection>) {
        let mut inbound = self.inbound.lock();
        inbound.retain(|_, connection| connection.strong_count() > 0);
        if remote.supported_level() >= FeatureLevel::V3 {
            inbound.insert(PeerNode::from(connection.peer()), Arc::downgrade(connection));
        }
    }

    /// Connects to `target` in either direction.
    ///
    /// # Errors
    /// Returns the error of the direct dial if no callback arrives.
    pub(super) async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        let called_back = async {
            let mut retrier = RetryPolicy::every(CALLBACK_DELAY).start();
            loop {
                retrier.pause().await;
                if let Some(connection) = self.request(target).await {
                    break connection;
                }
            }
        };
        let dialed = tokio::select! {
            biased;
            dialed = self.network.dial(target) => dialed,
            connection = called_back => Ok(connection),
        };
        match dialed {
            Ok(connection) => Ok(connection),
            Err(error) => self.request(target).await.ok_or(error),
        }
    }

    /// Requests a callback. Returns `None` if the node is not connected or does not call in time.
    async fn request(&self, target: &DialTarget) -> Option<Arc<dyn Connection>> {
        let peer = PeerNode::from(target);
        let inbound = self.inbound.lock().get(&peer)?.upgrade()?;
        let called = self.add_waiter(peer);
        let exchange = async {
            let _stream = open(inbound.as_ref(), &Message::Callback).await.ok()?;
            called.await.ok()
        };
        let connection = tokio::select! {
            biased;
            result = timeout(HANDSHAKE_TIMEOUT, exchange) => result.ok().flatten()?,
            _ = inbound.closed() => return None,
        };
        tracing::info!(node = %peer.node, address = %target.address, "peer has called back");
        self.callers.lock().insert(peer);
        Some(connection)
    }

    /// Reports in the link's status why a peer that has called back cannot be dialed, until a dial
    /// succeeds. The callback alone is no evidence, because it can overtake a dial after an outage.
    pub(super) async fn probe(&self, link: &Link) {
        if !self.callers.lock().contains(&link.peer()) {
            return;
        }
        let mut retrier = RetryPolicy::every(PROBE_INTERVAL).start();
        loop {
            match self.network.dial(link.target()).await {
                Ok(connection) => {
                    connection.close(CloseCode::Done, "the address is reachable");
                    self.callers.lock().remove(&link.peer());
                    link.set_dial_error(None);
                    return;
                }
                Err(LinkError::Unreachable { address, .. }) => {
                    link.set_dial_error(Some(format!("connected by callback: cannot dial {address}")));
                }
                Err(error) => link.set_dial_error(Some(format!("connected by callback: {error}"))),
            }
            retrier.pause().await;
        }
    }

    fn add_waiter(&self, peer: PeerNode) -> oneshot::Receiver<Arc<dyn Connection>> {
        let (sender, receiver) = oneshot::channel();
        let mut waiters = self.waiters.lock();
        waiters.retain(|(_, sender)| !sender.is_closed());
        waiters.push((peer, sender));
        receiver
    }

    /// Passes a connection that started with `Callback` to a request for the node in its certificate.
    pub(super) fn accept(&self, mut connection: Arc<dyn Connection>) {
        let peer = PeerNode::from(connection.peer());
        let mut waiters = self.waiters.lock();
        for (_, sender) in waiters.extract_if(.., |(node, _)| *node == peer) {
            match sender.send(connection) {
                Ok(()) => return,
                Err(unused) => connection = unused,
            }
        }
        connection.close(CloseCode::Done, "the callback is no longer needed");
    }
}

/// Serves the callback requests on an outbound connection until it fails.
pub(super) async fn serve(
    listener: &Arc<Listener>,
    target: &DialTarget,
    connection: &dyn Connection,
) -> Result<Infallible, ConnectionError> {
    let mut dials = JoinSet::<Result<(), ConnectionError>>::new();
    loop {
        tokio::select! {
            biased;
            Some(result) = dials.join_next() => {
                if let Ok(Err(error)) = result {
                    tracing::debug!(node = %target.node, %error, "failed to call a peer back");
                }
            }
            stream = connection.accept_stream(), if dials.len() < DIALS_MAX => {
                dials.spawn(call_back(Arc::clone(listener), target.clone(), stream?));
            }
        }
    }
}

/// Dials the configured address of `target`, and serves the connection like an inbound connection.
async fn call_back(
    listener: Arc<Listener>,
    target: DialTarget,
    mut request: Stream,
) -> Result<(), ConnectionError> {
    let message = next(request.receiver.as_mut(), "a callback request").await?;
    if !matches!(message, Message::Callback) {
        return Err(unexpected(&message, "a callback request"));
    }
    let connection = listener.network.dial(&target).await?;
    open(connection.as_ref(), &message).await?;
    tokio::spawn(Box::pin(listener.serve(connection)));
    Ok(())
}
