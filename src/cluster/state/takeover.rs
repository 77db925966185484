//! Decides when a node of a secondary region executes client writes itself (decision 0082).
//!
//! Each node decides alone and keeps the state in memory. Disagreement is harmless, because writes
//! in different regions merge.

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::time::Tick;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::Mutex;

use crate::state::partition_table::PartitionTable;
use crate::state::peer_regions::PeerRegions;

/// The version vectors of this node and of a primary at the time when the primary returned.
type Backlog = Vec<(PartitionId, [VersionVector; 2])>;

#[derive(Default)]
enum State {
    #[default]
    Forwarding,
    /// A partition has had no available primary since the given time.
    Waiting(Tick),
    TakenOver,
    /// A primary has returned. Forwarded writes would have to wait for the backlog of the outage,
    /// so the takeover continues until the regions have exchanged that backlog.
    HandingBack(Backlog),
}

/// The state of this node's automatic takeover.
#[derive(Default)]
pub struct AutoTakeoverState {
    state: Mutex<State>,
    changed: ChangeNotifier,
}

impl AutoTakeoverState {
    /// Returns whether this node executes writes although its region is a secondary.
    pub fn is_active(&self) -> bool {
        matches!(*self.state.lock(), State::TakenOver | State::HandingBack(_))
    }

    /// Subscribes to the start of a takeover.
    pub(super) fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }

    /// Returns whether this secondary has had no primary for longer than an election takes.
    pub(crate) fn rejects_writes(&self, peers: &PeerRegions, now: Tick) -> bool {
        matches!(*self.state.lock(), State::Waiting(since) if now.millis_since(since) > peers.timeout_ms())
    }

    /// Advances the state during a health check, and returns the warning to report.
    pub fn observe(
        &self,
        local: RegionId,
        peers: &PeerRegions,
        partitions: &PartitionTable,
        now: Tick,
    ) -> Option<&'static str> {
        let mut state = self.state.lock();
        let previous = std::mem::take(&mut *state);
        let was_taken_over = matches!(previous, State::TakenOver);
        let delay_ms = peers.secondary()?.takeover_after_ms;
        let primary = |id| peers.available_primary(local, id);
        let is_available = partitions.ids().all(|id| primary(id).is_some());
        let vectors = |id| {
            let ours = partitions.read(id, |view| (!view.is_elsewhere).then(|| view.vector.clone()))?;
            Some([ours, peers.region(&primary(id)?)?.watermark(id)])
        };
        let is_pending = |(id, [our_goal, their_goal]): &(PartitionId, [VersionVector; 2])| {
            // The current vector also suffices, because a rollback can make a goal unreachable.
            vectors(*id).is_some_and(|[ours, theirs]| {
                let is_sent = theirs.covers_all(our_goal) || theirs.covers_all(&ours);
                let is_received = ours.covers_all(their_goal) || ours.covers_all(&theirs);
                !(is_sent && is_received)
            })
        };
        *state = match previous {
            State::Forwarding | State::Waiting(_) if is_available => State::Forwarding,
            State::Forwarding => State::Waiting(now),
            State::Waiting(since) if delay_ms.is_none_or(|ms| now.millis_since(since) < ms) => {
                State::Waiting(since)
            }
            _ if delay_ms.is_none() => State::Forwarding,
            State::Waiting(_) => State::TakenOver,
            _ if !is_available => State::TakenOver,
            State::TakenOver => State::HandingBack(
                partitions
                    .ids()
                    .filter_map(|id| Some((id, vectors(id)?)))
                    .collect(),
            ),
            State::HandingBack(mut backlog) => {
                backlog.retain(is_pending);
                if backlog.is_empty() {
                    State::Forwarding
                } else {
                    State::HandingBack(backlog)
                }
            }
        };
        if !was_taken_over && matches!(*state, State::TakenOver) {
            self.changed.notify();
        }
        match *state {
            State::Waiting(since) if now.millis_since(since) > peers.timeout_ms() => {
                Some("no primary is available, so this secondary rejects writes; reads continue")
            }
            State::Forwarding | State::Waiting(_) => None,
            State::TakenOver => Some("no primary is available, so this secondary has taken over writes"),
            State::HandingBack(_) => Some("this secondary executes writes until its primary has caught up"),
        }
    }
}
