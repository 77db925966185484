//! Closed timestamps that remain valid across leader changes. Once a leader closes a timestamp and
//! announces it to other regions, every later commit of the partition has a greater timestamp,
//! regardless of the clocks of later leaders.
//!
//! The protocol is Paxos on a single number. A leader closes a timestamp once a majority of the
//! group has persisted it ([`ClosedTimestampFloor`], [`ClosedTimestamp`]). Voters report their
//! floors with their votes, and a new leader only issues timestamps above the highest reported
//! floor. Any two majorities intersect, so these timestamps exceed every closed timestamp, provided
//! that:
//!
//! - A voter does not acknowledge a timestamp for a leader after voting for a later leader.
//!   Timestamp acknowledgments are part of heartbeat acknowledgments, which exclude such groups
//!   ([`super::votes`]) and only count for the groups listed in the heartbeat
//!   ([`lease_holds`](super::votes::lease_holds)).
//! - The floor sent with a vote is read after the vote request, from which point the vote is
//!   treated as granted.
//! - A leader that resumes after a restart without an election retains its floor. The reported
//!   floors are persisted before its committed vote, and the leader always persists a timestamp
//!   locally before closing it.
//! - A new voter set does not leave joint consensus until a majority of it has persisted the closed
//!   timestamp.
//!
//! All groups on a node share one floor, so an idle region writes one small row each time the floor
//! advances. Floors do not constrain a sitting leader, whose clock already keeps its timestamps
//! increasing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::consensus::member::MemberId;
use crate::model::consensus::voters::Voters;
use crate::model::time::Hlc;

/// How far ahead of the requested closed timestamp the persisted floor is set. A larger value means
/// fewer disk writes. However, a new leader's timestamps can be this far ahead of wall time, which
/// favors its writes in conflicts.
pub(crate) const FLOOR_AHEAD_MS: u64 = 300;
/// The persisted floor is raised once it is less than this far ahead of the requested closed
/// timestamp. With 100 ms heartbeats, the floor is written on every second heartbeat, one heartbeat
/// before it is needed. Closing a timestamp therefore does not wait for the disk.
const FLOOR_RESERVE_MS: u64 = 150;

/// Exclusive lower bound on the timestamps that this node may issue whenever it next becomes a
/// leader.
#[derive(Debug)]
pub struct ClosedTimestampFloor {
    /// The durable floor.
    stored: Hlc,
    /// The floor currently being written to disk.
    storing: Option<Hlc>,
    /// The highest floor ever submitted for writing.
    floor: Hlc,
}

impl ClosedTimestampFloor {
    /// Restores the persisted floor. Pass [`Hlc::ZERO`] if no floor was persisted.
    #[must_use]
    pub fn new(stored: Hlc) -> Self {
        Self {
            stored,
            storing: None,
            floor: stored,
        }
    }

    /// Handles a request from a leader, possibly this node, to close the timestamp `target`.
    ///
    /// Returns the floor to persist, if any. The caller must report the outcome with
    /// [`Self::record`]. The persisted floor never decreases.
    #[must_use]
    pub fn request(&mut self, target: Hlc) -> Option<Hlc> {
        let ahead = |millis| Hlc::from_wall(target.wall().plus(Duration::from_millis(millis)));
        // `<=`: exactly the reserve is still enough to last until the next heartbeat.
        if self.storing.is_some() || ahead(FLOOR_RESERVE_MS) <= self.stored {
            return None;
        }
        self.store(ahead(FLOOR_AHEAD_MS))
    }

    /// Raises the timestamp floor to the highest value that voters reported in an election that
    /// this node won.
    ///
    /// Returns the new floor to persist, if any. It must be durable no later than the committed
    /// vote, which lets the node resume leading after a restart without an election.
    #[must_use]
    pub fn adopt(&mut self, reported: impl IntoIterator<Item = Hlc>) -> Option<Hlc> {
        self.store(reported.into_iter().max().unwrap_or(Hlc::ZERO))
    }

    fn store(&mut self, new_floor: Hlc) -> Option<Hlc> {
        if new_floor <= self.stored {
            return None;
        }
        self.floor = self.floor.max(new_floor);
        self.storing = Some(self.floor);
        self.storing
    }

    /// Records the outcome of the last write: the durable floor, or `None` if the write failed or
    /// its outcome is unknown. The in-memory floor is retained in either case.
    pub fn record(&mut self, stored: Option<Hlc>) {
        self.stored = self.stored.max(stored.unwrap_or(Hlc::ZERO));
        if stored.is_none() || self.storing <= Some(self.stored) {
            self.storing = None;
        }
    }

    /// Returns the durable floor, which is the value sent in acknowledgments.
    #[must_use]
    pub fn acknowledged(&self) -> Hlc {
        self.stored
    }

    /// Returns the current timestamp floor. The node sends this value with its votes, and issues
    /// only greater timestamps once it becomes leader. A floor that is still being written is
    /// included, because it may be acknowledged after the vote.
    #[must_use]
    pub fn floor(&self) -> Hlc {
        self.floor
    }
}

/// Tracks a Raft group's closed timestamp during one of this node's terms as leader.
#[derive(Debug)]
pub struct ClosedTimestamp {
    local: MemberId,
    /// This node's timestamp floor when it became leader. Earlier leaders may have closed
    /// timestamps up to this value.
    floor: Hlc,
    /// The highest timestamp that this node has closed since it became leader.
    closed: Hlc,
    acknowledged: BTreeMap<MemberId, Hlc>,
}

impl ClosedTimestamp {
    /// Creates the state when this node starts leading, after a restart or an election. After an
    /// election, the voters' floors must be [adopted](ClosedTimestampFloor::adopt) first. `floor`
    /// is this node's [`ClosedTimestampFloor::floor`].
    #[must_use]
    pub fn new(local: MemberId, floor: Hlc) -> Self {
        Self {
            local,
            floor,
            closed: Hlc::ZERO,
            acknowledged: BTreeMap::new(),
        }
    }

    /// Returns the exclusive lower bound on all timestamps that this leader issues.
    #[must_use]
    pub fn floor(&self) -> Hlc {
        self.floor
    }

    /// Records that a voter, or this node, has persisted `timestamp` as its floor. The
    /// acknowledgment must be for this node's current term as leader.
    pub fn acknowledged(&mut self, from: MemberId, timestamp: Hlc) {
        let known = self.acknowledged.entry(from).or_default();
        *known = (*known).max(timestamp);
    }

    /// Advances the closed timestamp as far toward `target` as acknowledgments allow, and returns
    /// it. The result never decreases. The caller must ensure that this leader's own timestamps
    /// never fall below `target` again.
    pub fn advance(&mut self, target: Hlc, voters: &Voters) -> Hlc {
        self.closed = self.closed.max(target.min(self.quorum_floor(voters)));
        self.closed
    }

    /// Returns whether a majority of `voters` has persisted every timestamp that this or an earlier
    /// leader may have closed. Must be checked before completing a membership change.
    #[must_use]
    pub fn is_persisted_by(&self, voters: &Voters) -> bool {
        self.quorum_floor(voters) >= self.required_floor()
    }

    /// Returns the highest timestamp that this or an earlier leader may have closed.
    #[must_use]
    pub fn required_floor(&self) -> Hlc {
        self.closed.max(self.floor)
    }

    fn quorum_floor(&self, voters: &Voters) -> Hlc {
        let acknowledged = |member| self.acknowledged.get(&member).copied().unwrap_or(Hlc::ZERO);
        voters
            .reached_by_majority(acknowledged)
            .min(acknowledged(self.local))
    }
}

#[cfg(test)]
#[path = "closed_timestamp_test.rs"]
mod tests;
