//! The connection to one other node: dialled, kept, and dialled again when it is gone.
//!
//! A node that has started anew dials this one, and is dialled back at once. Pauses, and the retransmissions of an attempt that began while
//! it was away, would cost seconds in which it counts for no majority. So would the connection to a process that was killed: that has closed
//! nothing, and the transport notices only after seconds of silence.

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

/// A connection that has lasted so long clears the record of failures.
const STEADY_MS: u64 = 10_000;
/// First pause: a node that restarts is back within seconds, and others wait for it.
const PAUSE_MS_MIN: u64 = 100;
/// Longest pause inside a region: one handshake each second costs nothing there.
const PAUSE_MS_MAX: u64 = 1000;
/// Longest pause between regions.
const PAUSE_TO_REGION_MS_MAX: u64 = 5000;
/// An attempt is not begun anew before it is so old: nodes that start together would break each other's off.
const ANSWER_TIME: Duration = Duration::from_millis(100);
/// The same between regions.
const ANSWER_TIME_OF_REGION: Duration = Duration::from_millis(500);
/// How soon a node is dialled again that has paused the link.
const PAUSED_THERE: Duration = Duration::from_secs(1);
/// How often it is looked whether a link is still paused here.
const PAUSED_HERE: Duration = Duration::from_millis(100);

/// Dials one node.
pub(super) struct Dialler {
    pub(super) shared: Arc<Shared>,
    pub(super) service: Arc<dyn PeerService>,
    pub(super) target: DialTarget,
    pub(super) peer: Arc<PeerConnection>,
}

/// Ends what rests on a connection, however its session ends; also when the task is aborted.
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

    /// Dials and keeps the connection until it is aborted.
    pub(super) async fn run(self) {
        let (own, PeerNode { region, node }) = (self.shared.own.node, self.node());
        let (longest_ms, answer_time) = match region == self.shared.own.region {
            true => (PAUSE_MS_MAX, ANSWER_TIME),
            false => (PAUSE_TO_REGION_MS_MAX, ANSWER_TIME_OF_REGION),
        };
        // In a row; and why the last attempt has failed, as it was logged: the same is not said again and again.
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
                    // One that breaks at once, time and again, is not dialled as if it had never failed.
                    if self.shared.clock.tick().millis_since(since) >= STEADY_MS {
                        failures = 0;
                    }
                    is_paused
                }
                Err(error) => {
                    let why = error_chain(&error);
                    self.down(&error, &why);
                    // By its words, not by its number: a node that was merely away at first may then say why it refuses.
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

    /// Uses a connection until it is gone; whether an operator of the other region has paused it. `boot` is the boot id that the
    /// node had when it last dialled this one, as known before this connection was dialled.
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
            // Why the connection was closed says more than what became of a stream. And the service must know who is there before anybody
            // is asked: a node with another disk must not answer for the member that it was before.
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

    /// There is no connection, or none any more.
    fn down(&self, error: &ConnectionError, why: &str) {
        self.service.not_dialled(&self.node(), error);
        self.peer.down(why);
    }
}

/// The pause after so many failures in a row; exponential with jitter: half of it is random, so that nodes do not knock in step.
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
