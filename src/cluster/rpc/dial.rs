//! Maintains the outbound connection to one node, reconnecting when it is lost.
//!
//! When a restarted peer dials this node, this node dials back immediately. Otherwise the peer
//! could not count toward a quorum for several seconds, for any of these reasons:
//!
//! - The dialer is backing off.
//! - A dial attempt that started while the peer was down is waiting to retransmit.
//! - The old connection has not timed out yet. A killed process does not close its connections.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::Introduction;
use atoll_core::model::cluster::{PeerNode, Route};
use atoll_core::model::time::Backoff;
use atoll_runtime::env::{Clock, Connection, DialTarget, Entropy, Stream, error_chain};
use atoll_runtime::supervision::{Activity, Failure};
use futures_util::future::join;
use tokio::time::{Instant, sleep, timeout};

use crate::rpc::boot_ids::BootIds;
use crate::rpc::connection::PeerConnection;
use crate::rpc::error::ConnectionError;
use crate::rpc::handshake::Handshaker;
use crate::rpc::serve::Listener;
use crate::rpc::service::PeerService;
use crate::rpc::tunnel::Tunnels;
use crate::rpc::{callbacks, region_lists};

/// Time that a connection must stay up before the reconnect backoff resets.
const BACKOFF_RESET_MS: u64 = 10_000;
/// Initial backoff. Short, because a restarting node returns within seconds and its peers are
/// waiting for it.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Backoff within a region, where one handshake per second is cheap.
const BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, Duration::from_secs(1));
const CROSS_REGION_BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, Duration::from_secs(5));
/// Time for a node to reconnect to a reachable peer: the longest backoff and a typical handshake.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// Minimum time that a dial attempt runs before it can be aborted and retried because the peer has
/// restarted. Prevents nodes that start together from aborting each other's attempts.
const DIAL_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Minimum time that a cross-region dial attempt runs before it can be aborted and retried because
/// the peer has restarted.
const CROSS_REGION_DIAL_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Delay before redialing a peer that has paused the link.
const REMOTE_PAUSE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of whether a link paused by the local region has been resumed.
const LOCAL_PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the time until which a request waits for peers to reconnect. At least half of the time
/// before the request's `deadline` remains for its work.
#[must_use]
pub fn reconnect_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();
    let remaining = deadline.saturating_duration_since(now);
    now + RECONNECT_TIMEOUT.min(remaining / 2)
}

/// Dials one node.
pub(super) struct Dialer {
    pub(super) handshaker: Arc<Handshaker>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) listener: Arc<Listener>,
    pub(super) boot_ids: Arc<BootIds>,
    pub(super) service: Arc<dyn PeerService>,
    pub(super) target: DialTarget,
    /// Set if the target is reached through hubs.
    pub(super) tunnels: Option<Arc<Tunnels>>,
    pub(super) peer: Arc<PeerConnection>,
}

/// Closes the connection and fails its calls when the session ends, even on cancellation or panic.
struct SessionGuard<'a> {
    dialer: &'a Dialer,
    connection: Arc<dyn Connection>,
    error: ConnectionError,
}

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        let reason = error_chain(&self.error);
        self.connection.close(self.error.close_code(), &reason);
        if !self.error.is_local_close() {
            let PeerNode { region, node } = self.dialer.node();
            tracing::warn!(local = %self.dialer.handshaker.local.node, peer = %region, %node, error = %reason, "link to peer is down");
        }
        self.dialer.on_disconnected(&self.error, &reason);
    }
}

impl Dialer {
    fn node(&self) -> PeerNode {
        PeerNode::from(&self.target)
    }

    /// Connects and reconnects until canceled. Connection errors are reported to the service and do
    /// not count as failures of the activity.
    pub(super) async fn run(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let local = self.handshaker.local.node;
        let PeerNode { region, node } = self.node();
        let (backoff, grace_period) = if region == self.handshaker.local.region {
            (BACKOFF, DIAL_GRACE_PERIOD)
        } else {
            (CROSS_REGION_BACKOFF, CROSS_REGION_DIAL_GRACE_PERIOD)
        };
        // Track consecutive failures, and the last logged error to suppress duplicates.
        let mut failures = 0_u32;
        let mut logged = None;
        loop {
            while self.service.is_paused(&self.node()) {
                sleep(LOCAL_PAUSE_POLL_INTERVAL).await;
            }
            let boot = self.boot_ids.get(self.node());
            let restarted = || self.boot_ids.wait_for_restart(self.node(), boot);
            let route = self
                .tunnels
                .as_ref()
                .and_then(|tunnels| tunnels.route(self.node()));
            let rerouted = || self.wait_for_route(|current| current != route);
            let connected = tokio::select! {
                biased;
                connected = self.dial(route.as_ref()) => connected,
                () = rerouted() => continue,
                _ = join(restarted(), sleep(grace_period)) => continue,
            };
            let is_paused_by_peer = match self.handshake(connected).await {
                Ok((connection, control, remote)) => {
                    tracing::info!(%local, peer = %region, %node, "link to peer is up");
                    logged = None;
                    let since = self.clock.tick();
                    let is_paused = self
                        .run_session(connection, control, &remote, boot, route.as_ref())
                        .await;
                    // Keep backing off if connections repeatedly fail right after the handshake.
                    if self.clock.tick().millis_since(since) >= BACKOFF_RESET_MS {
                        failures = 0;
                    }
                    is_paused
                }
                Err(error) => {
                    let reason = error_chain(&error);
                    self.on_disconnected(&error, &reason);
                    // Deduplicate by message, not by attempt count: a peer that was unreachable at
                    // first may later give a reason for rejecting the connection.
                    if logged.as_ref() != Some(&reason) {
                        tracing::warn!(%local, peer = %region, %node, error = %reason, "failed to connect to peer; retrying");
                        logged = Some(reason);
                    }
                    error.is_paused_by_peer()
                }
            };
            let pause = if is_paused_by_peer {
                REMOTE_PAUSE_RETRY_INTERVAL
            } else {
                backoff.delay_with_jitter(failures.saturating_add(1), self.entropy.next_u64())
            };
            failures = tokio::select! {
                biased;
                () = rerouted() => 0,
                _ = timeout(pause, restarted()) => failures.saturating_add(1),
            };
        }
    }

    async fn dial(&self, route: Option<&Route>) -> Result<Arc<dyn Connection>, ConnectionError> {
        match &self.tunnels {
            Some(tunnels) => Box::pin(tunnels.dial(self.node(), route)).await,
            None => Ok(Box::pin(self.listener.callbacks.dial(&self.target)).await?),
        }
    }

    /// Waits until the route to the target satisfies `condition`. Never completes for a neighbor.
    async fn wait_for_route(&self, condition: impl Fn(Option<Route>) -> bool) {
        match &self.tunnels {
            Some(tunnels) => tunnels.wait_until(|| condition(tunnels.route(self.node()))).await,
            None => std::future::pending().await,
        }
    }

    async fn handshake(
        &self,
        connected: Result<Arc<dyn Connection>, ConnectionError>,
    ) -> Result<(Arc<dyn Connection>, Stream, Introduction), ConnectionError> {
        let connection = connected?;
        match self.handshaker.initiate(connection.as_ref()).await {
            Ok((control, remote)) => Ok((connection, control, remote)),
            Err(error) => {
                let error = error.with_close_reason(connection.as_ref()).await;
                connection.close(error.close_code(), &error_chain(&error));
                Err(error)
            }
        }
    }

    /// Drives a connection until it closes. Returns whether an operator of the remote region paused
    /// the link. `boot` is the boot ID from the peer's last inbound connection, read before this
    /// connection was dialed.
    async fn run_session(
        &self,
        connection: Arc<dyn Connection>,
        control: Stream,
        remote: &Introduction,
        mut boot: Option<u64>,
        route: Option<&Route>,
    ) -> bool {
        // Without an alternative, keep the tunnel, because its hubs may only be slow.
        let rerouted = self.wait_for_route(|current| current.is_some() && current.as_ref() != route);
        let peer_restarted = async {
            loop {
                boot = self.boot_ids.wait_for_restart(self.node(), boot).await;
                if boot != Some(remote.boot_id) {
                    break;
                }
            }
        };
        let pushing_lists = async {
            match (&self.handshaker.regions, &remote.regions) {
                (Some(table), Some(list)) => {
                    region_lists::push(table, connection.as_ref(), list.epoch()).await
                }
                _ => std::future::pending().await,
            }
        };
        let mut guard = SessionGuard {
            dialer: self,
            connection: Arc::clone(&connection),
            error: ConnectionError::Stopping,
        };
        let result = tokio::select! {
            // The order matters. The connection's close reason is more informative than a stream
            // error. The service must also see the peer's identity before any request is sent, so
            // that a node with a replaced disk cannot respond as its former Raft member.
            biased;
            error = connection.closed() => Err(error.into()),
            () = peer_restarted => Err(ConnectionError::Restarted),
            () = rerouted => Err(ConnectionError::Rerouted),
            result = self.service.run_outbound(remote, &connection, control) => result,
            result = self.peer.run(&connection) => result,
            result = callbacks::serve(&self.listener, &self.target, connection.as_ref()) => result,
            never = pushing_lists => Ok(never),
            never = Box::pin(self.probe_address()) => Ok(never),
        };
        let Err(error) = result;
        guard.error = error.with_close_reason(connection.as_ref()).await;
        guard.error.is_paused_by_peer()
    }

    /// Keeps the status of a link that depends on callbacks up to date.
    async fn probe_address(&self) -> Infallible {
        if let (Some(table), None) = (&self.handshaker.regions, &self.tunnels)
            && let Some(link) = table.peers.link(&self.node())
        {
            self.listener.callbacks.probe(link).await;
        }
        std::future::pending().await
    }

    /// Reports a lost connection or a failed connection attempt.
    fn on_disconnected(&self, error: &ConnectionError, reason: &str) {
        self.service.on_outbound_error(&self.node(), error);
        self.peer.set_disconnected(reason);
    }
}
