//! Fans out a node's heartbeats at its first hub, so that the node sends its version vectors only
//! to its neighbors.
//!
//! Only the echo in a heartbeat depends on the receiver. The node sends just that echo through the
//! tunnel, and the hub combines it with the heartbeats from the direct link.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_core::format::{Heartbeat, Message, Ping};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::replication::{HEARTBEATS_PER_FULL, VectorStream};
use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::{Clock, FrameReceiver, FrameSender};
use tokio::time::sleep;

use crate::rpc::error::ConnectionError;
use crate::rpc::streams::{next, unexpected};
use crate::state::HeartbeatReport;
use crate::state::link::Link;

/// Minimum interval between heartbeats in one tunnel. A busy node sends 100 per second, which a hub
/// cannot afford to multiply by the number of regions.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum number of echoes that wait for a later heartbeat. Normally, there are at most two.
const PENDING_ECHOES_MAX: usize = 16;

/// Relays the control stream of a tunnel that was opened by the node at the other end of `origin`.
pub(super) async fn relay(
    mut receiver: Box<dyn FrameReceiver>,
    mut sender: Box<dyn FrameSender>,
    origin: &Link,
    clock: &dyn Clock,
) -> Result<(), ConnectionError> {
    let hello = next(receiver.as_mut(), "a hello").await?;
    sender.send(hello.encode()).await?;
    if matches!(hello, Message::Placement(_)) {
        // The engine of a placement sends its own heartbeats, on a later stream.
        return Ok(());
    }
    // The first echo follows the handshake.
    let (first, _) = next_echo(receiver.as_mut()).await?;
    let mut reports = origin.neighbor.report.subscribe();
    let mut copier = Copier::new();
    loop {
        let report = origin.neighbor.report.get();
        if let Some(report) = report.filter(|report| report.heartbeat.ping.boot_id == first.boot_id) {
            let heartbeat = Message::Heartbeat(copier.heartbeat(&report, clock.tick()));
            sender.send(heartbeat.encode()).await?;
            if let Some(sums) = report.sums.clone() {
                sender.send(Message::Digests { sums }.encode()).await?;
            }
            sleep(INTERVAL_MIN).await;
        }
        loop {
            tokio::select! {
                biased;
                echo = next_echo(receiver.as_mut()) => copier.queue(echo?),
                () = reports.changed() => break,
            }
        }
    }
}

/// The time at which an echo was sent, and the echo.
type TimedEcho = (Ping, Option<Ping>);

async fn next_echo(receiver: &mut dyn FrameReceiver) -> Result<TimedEcho, ConnectionError> {
    match next(receiver, "an echo").await? {
        Message::Echo { ping, echo } => Ok((ping, echo)),
        other => Err(unexpected(&other, "an echo")),
    }
}

/// Builds the heartbeats of one tunnel.
#[derive(Default)]
struct Copier {
    pending: VecDeque<TimedEcho>,
    sent_vectors: VectorStream,
    sent_leads: Option<LeadershipClaim>,
    /// The latest echo that was included in a heartbeat.
    current: Option<TimedEcho>,
    count: u32,
}

impl Copier {
    fn new() -> Self {
        Self {
            sent_vectors: VectorStream::incremental(),
            ..Self::default()
        }
    }

    fn queue(&mut self, echo: TimedEcho) {
        self.pending.truncate(PENDING_ECHOES_MAX - 1);
        self.pending.push_back(echo);
    }

    /// Returns the latest echo that was sent before `tick`. An echo asserts that the heartbeat
    /// covers all writes acknowledged before the ping, so it is invalid in an earlier heartbeat.
    fn echo_before(&mut self, tick: u64) -> Option<Ping> {
        while let Some(echo) = self.pending.pop_front_if(|(sent, _)| sent.tick < tick) {
            self.current = Some(echo);
        }
        let (sent, echo) = self.current?;
        echo.filter(|_| sent.tick < tick)
    }

    fn heartbeat(&mut self, report: &HeartbeatReport, now: Tick) -> Heartbeat {
        let mut heartbeat = report.heartbeat.clone();
        self.count = self.count.wrapping_add(1);
        let is_full = self.count.is_multiple_of(HEARTBEATS_PER_FULL);
        let vectors = report.vectors.iter();
        let changed: Vec<_> = vectors
            .filter(|(id, vector)| is_full || !self.sent_vectors.is_current(**id, vector))
            .map(|(id, vector)| (*id, vector.clone()))
            .collect();
        heartbeat.vectors = self.sent_vectors.compress(changed);
        if is_full || heartbeat.leads != self.sent_leads {
            self.sent_leads.clone_from(&heartbeat.leads);
        } else {
            heartbeat.leads = None;
        }
        heartbeat.echo = self.echo_before(heartbeat.ping.tick);
        // The receiver would otherwise mistake the time spent in this hub for clock skew.
        let delay = now.as_micros().saturating_sub(report.received_at.as_micros());
        heartbeat.sent_at = WallTime::from_micros(heartbeat.sent_at.as_micros().saturating_add(delay));
        heartbeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_is_attached_only_to_later_heartbeats() {
        let mut copier = Copier::new();
        let ping = |tick| Ping { boot_id: 1, tick };
        copier.queue((ping(10), Some(ping(1))));
        copier.queue((ping(20), Some(ping(2))));
        for (tick, echo) in [(10, None), (11, Some(1)), (20, Some(1)), (21, Some(2)), (5, None)] {
            assert_eq!(copier.echo_before(tick), echo.map(ping), "at {tick}");
        }
    }
}
