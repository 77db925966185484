//! Maintains the outbound connection to one node, reconnecting when it is lost.
//!
//! When a restarted peer dials this node, this node dials back immediately. Otherwise the peer
//! could not count toward a quorum for several seconds, because of backoff or the retransmission
//! timers of an attempt that started while it was down. A stale connection would cause the same
//! delay: a killed process does not close its connections, and the transport takes seconds to time
//! out.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tokio::time::{sleep, timeout};

use crate::context::peer_node::PeerNode;
use crate::peers::connection::PeerConnection;
use crate::peers::error::ConnectionError;
use crate::peers::service::PeerService;
use crate::peers::{Shared, handshake};
use crate::ports::error_chain;
use crate::ports::link::{Connection, DialTarget, LinkError, Stream};
use crate::wire::messages::Introduction;

/// Connection lifetime after which the backoff resets.
const STEADY_MS: u64 = 10_000;
/// Initial backoff. Short, because a restarting node returns within seconds and its peers are
/// waiting for it.
const PAUSE_MS_MIN: u64 = 100;
/// Maximum backoff within a region, where one handshake per second is cheap.
const PAUSE_MS_MAX: u64 = 1000;
/// Maximum backoff between regions.
const PAUSE_TO_REGION_MS_MAX: u64 = 5000;
/// Minimum age of a dial attempt before it can be restarted. Prevents nodes that start together
/// from aborting each other's attempts.
const ANSWER_TIME: Duration = Duration::from_millis(100);
/// Minimum age of a cross-region dial attempt before it can be restarted.
const ANSWER_TIME_OF_REGION: Duration = Duration::from_millis(500);
/// Delay before redialing a peer that has paused the link.
const PAUSED_THERE: Duration = Duration::from_secs(1);
/// Interval between checks of a locally paused link.
const PAUSED_HERE: Duration = Duration::from_millis(100);

/// Dials one node.
pub(super) struct Dialler {
    pub(super) shared: Arc<Shared>,
    pub(super) service: Arc<dyn PeerService>,
    pub(super) target: DialTarget,
    pub(super) peer: Arc<PeerConnection>,
}

/// Closes the connection and fails its calls when the session ends, even if the task is aborted.
struct Up<'a> {
    dialler: &'a Dialler,
    connection: Arc<dyn Connection>,
    error: ConnectionError,
}

impl Drop for Up<'_> {
    fn drop(&mut self) {
        let why = error_chain(&self.error);
        self.connection.close(self.error.close_code(), &why);
        if !self.error.is_own_doing() {
            let PeerNode { region, node } = self.dialler.node();
            tracing::warn!(own = %self.dialler.shared.own.node, peer = %region, %node, error = %why, "link to peer is down");
        }
        self.dialler.down(&self.error, &why);
    }
}

impl Dialler {
    fn node(&self) -> PeerNode {
        PeerNode::from(&self.target)
    }

    /// Connects and reconnects until the task is aborted.
    pub(super) async fn run(self) {
        let (own, PeerNode { region, node }) = (self.shared.own.node, self.node());
        let (longest_ms, answer_time) = match region == self.shared.own.region {
            true => (PAUSE_MS_MAX, ANSWER_TIME),
            false => (PAUSE_TO_REGION_MS_MAX, ANSWER_TIME_OF_REGION),
        };
        // Track consecutive failures, and the last logged error to suppress duplicates.
        let (mut failures, mut logged) = (0_u32, None);
        loop {
            while self.service.is_paused(&self.node()) {
                sleep(PAUSED_HERE).await;
            }
            let boot = self.shared.boot_of(self.node());
            let restarted = || self.shared.restart_of(self.node(), boot);
            let connected = tokio::select! {
                biased;
                connected = self.shared.network.dial(&self.target) => connected,
                _ = join(restarted(), sleep(answer_time)) => continue,
            };
            let is_paused_there = match self.introduce(connected).await {
                Ok((connection, control, theirs)) => {
                    tracing::info!(%own, peer = %region, %node, "link to peer is up");
                    logged = None;
                    let since = self.shared.clock.tick();
                    let is_paused = self.keep(connection, control, &theirs, boot).await;
                    // Keep backing off if connections repeatedly fail right after the handshake.
                    if self.shared.clock.tick().millis_since(since) >= STEADY_MS {
                        failures = 0;
                    }
                    is_paused
                }
                Err(error) => {
                    let why = error_chain(&error);
                    self.down(&error, &why);
                    // Deduplicate by message, not by attempt count: a peer that was unreachable at
                    // first may later give a reason for rejecting the connection.
                    if logged.as_ref() != Some(&why) {
                        tracing::warn!(%own, peer = %region, %node, error = %why, "failed to connect to peer; retrying");
                        logged = Some(why);
                    }
                    error.is_paused_by_peer()
                }
            };
            let pause = match is_paused_there {
                true => PAUSED_THERE,
                false => pause(failures, longest_ms, self.shared.entropy.next_u64()),
            };
            let _ = timeout(pause, restarted()).await;
            failures = failures.saturating_add(1);
        }
    }

    async fn introduce(
        &self,
        connected: Result<Arc<dyn Connection>, LinkError>,
    ) -> Result<(Arc<dyn Connection>, Stream, Introduction), ConnectionError> {
        let (own, known) = (&self.shared.own, std::slice::from_ref(&self.target));
        let connection = connected?;
        match handshake::introduce(own, known, connection.as_ref()).await {
            Ok((control, theirs)) => Ok((connection, control, theirs)),
            Err(error) => {
                let error = error.with_last_words(connection.as_ref()).await;
                connection.close(error.close_code(), &error_chain(&error));
                Err(error)
            }
        }
    }

    /// Drives a connection until it closes. Returns whether an operator of the remote region paused
    /// the link. `boot` is the boot ID from the peer's last inbound connection, read before this
    /// connection was dialed.
    async fn keep(
        &self,
        connection: Arc<dyn Connection>,
        control: Stream,
        theirs: &Introduction,
        mut boot: Option<u64>,
    ) -> bool {
        let outlived = async {
            loop {
                boot = self.shared.restart_of(self.node(), boot).await;
                if boot != Some(theirs.boot_id) {
                    break;
                }
            }
        };
        let mut up = Up {
            dialler: self,
            connection: Arc::clone(&connection),
            error: ConnectionError::Stopping,
        };
        let ended = tokio::select! {
            // The order matters. The connection's close reason is more informative than a stream
            // error. The service must also see the peer's identity before any request is sent, so
            // that a node with a replaced disk cannot respond as its former Raft member.
            biased;
            error = connection.closed() => Err(error.into()),
            () = outlived => Err(ConnectionError::Restarted),
            ended = self.service.dialled(theirs, &connection, control) => ended,
            ended = self.peer.run(&connection) => ended,
        };
        let Err(error) = ended;
        up.error = error.with_last_words(connection.as_ref()).await;
        up.error.is_paused_by_peer()
    }

    /// Reports a lost connection or a failed connection attempt.
    fn down(&self, error: &ConnectionError, why: &str) {
        self.service.not_dialled(&self.node(), error);
        self.peer.down(why);
    }
}

/// Returns the exponential backoff after `failures` consecutive failures. Half of the delay is
/// jitter, so that nodes do not retry in lockstep.
fn pause(failures: u32, longest_ms: u64, random: u64) -> Duration {
    let longest = PAUSE_MS_MIN
        .saturating_mul(1_u64 << failures.min(10))
        .min(longest_ms);
    let half = longest / 2;
    Duration::from_millis(half + random % (half + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_their_limit_and_half_of_each_is_chance() {
        let ends =
            |failures| [0, 49, 50, 500].map(|random| pause(failures, PAUSE_MS_MAX, random).as_millis());
        assert_eq!(ends(0), [50, 99, 100, 91]);
        for failures in [4, 10, 11, u32::MAX] {
            assert_eq!(ends(failures), [500, 549, 550, 1000]);
        }
    }
}
