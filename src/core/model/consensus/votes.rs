//! Leader leases (Gray and Cheriton 1989). There is one lease per pair of nodes, measured on the
//! voter's monotonic clock and renewed by heartbeats.
//!
//! After acknowledging a heartbeat, a voter does not vote for any other node in the sender's groups
//! for [`VOTER_LEASE_MS`]. Three rules make this safe:
//!
//! - The lease excludes groups in which the voter has voted for or observed a later leader. A slow
//!   former leader must not hold a lease at the same time as its successor.
//! - A vote that is being persisted counts as granted. No conflicting lease is granted in that
//!   group between the check and the response.
//! - The lease also prevents the voter from voting for itself, and it survives a restart: a node
//!   does not vote for one lease period after starting.
//!
//! The leader is also a voter, and acknowledges its own heartbeats when it sends them.

use std::collections::BTreeMap;

use crate::model::consensus::layout::GroupId;
use crate::model::consensus::member::{LeaderEpoch, MemberId};
use crate::model::consensus::voters::Voters;
use crate::model::time::Tick;

/// Time for which a voter withholds its vote after acknowledging a heartbeat and after startup.
/// This is a lower bound on leader failover time.
pub const VOTER_LEASE_MS: u64 = 1000;

/// Lease duration on the leader, measured from when the acknowledged heartbeat was sent.
///
/// The voter's lease cannot start before the send time. The leader's lease therefore expires before
/// [`VOTER_LEASE_MS`] has elapsed on any voter, provided that monotonic clock rates differ by less
/// than 20%. A clock that stops while the machine is suspended breaks this guarantee, so the source
/// of `now` must include suspended time (`CLOCK_BOOTTIME`).
pub const LEASE_MS: u64 = 800;

/// Returns whether the leader holds a lease from a quorum, which lets it serve reads locally.
/// `granted_at` returns the send time of the last heartbeat that a voter acknowledged for this
/// leadership.
///
/// Call this after performing the read, in the term in which the read started. If it returns
/// `false`, the read must be confirmed another way.
#[must_use]
pub fn lease_holds(now: Tick, voters: &Voters, granted_at: impl Fn(MemberId) -> Option<Tick>) -> bool {
    let sent_at = voters.reached_by_majority(granted_at);
    // `<`: the end of the lease is exclusive.
    sent_at.is_some_and(|at| now < at.plus_millis(LEASE_MS))
}

/// The leases that one node has granted as a voter, across all its groups.
#[derive(Debug)]
pub struct VoterLeases {
    voting_blocked_until: Tick,
    groups: BTreeMap<GroupId, GroupLease>,
}

/// A voter's lease state in one group.
#[derive(Debug, Clone, Copy, Default)]
struct GroupLease {
    /// The latest epoch that this node has voted in or observed.
    latest: Option<LeaderEpoch>,
    /// The latest epoch in which this node acknowledged a leader's heartbeat.
    acknowledged: Option<LeaderEpoch>,
    /// The leaseholder and the expiration time of its lease.
    lease: Option<(MemberId, Tick)>,
    /// The vote that is being persisted.
    pending_vote: Option<LeaderEpoch>,
}

impl VoterLeases {
    /// Creates the state at node startup. Voting is blocked for one lease period, because the node
    /// may have granted a lease before it restarted.
    #[must_use]
    pub fn new(started: Tick) -> Self {
        Self {
            voting_blocked_until: started.plus_millis(VOTER_LEASE_MS),
            groups: BTreeMap::new(),
        }
    }

    /// Initializes a group from its persisted vote, at startup or when the group restarts after a
    /// failure. Must be called before the first heartbeat is acknowledged.
    ///
    /// A vote that never reached the disk is discarded. Keeping it would stop this node from ever
    /// acknowledging the current leader, even when the node itself leads. A lease that was already
    /// granted remains in effect.
    pub fn start_group(&mut self, group: GroupId, stored: Option<LeaderEpoch>) {
        let group = self.groups.entry(group).or_default();
        group.latest = stored.max(group.acknowledged);
        group.pending_vote = None;
    }

    /// Replaces `parent` with `children`, which inherit its votes and its lease. The leaseholder
    /// may still be serving reads for all of the parent's partitions.
    ///
    /// Must be called before this node votes or acknowledges a heartbeat in any of the children.
    pub fn split(&mut self, parent: GroupId, children: &[GroupId]) {
        if let Some(lease) = self.groups.remove(&parent) {
            self.groups.extend(children.iter().map(|child| (*child, lease)));
        }
    }

    /// Records that the group has reached `epoch`, as shown by a leader's entries or by a vote that
    /// is about to be persisted.
    pub fn observe_epoch(&mut self, group: GroupId, epoch: LeaderEpoch) {
        let group = self.groups.entry(group).or_default();
        group.latest = group.latest.max(Some(epoch));
    }

    /// Acknowledges a heartbeat and grants its sender a lease in the groups that it leads. `leads`
    /// maps those groups to their terms. Returns the groups that must be excluded from the
    /// acknowledgment because this node has seen a later epoch.
    ///
    /// Do not acknowledge a sender that reports this node as unreachable. The lease would block
    /// this node's vote without benefiting the sender.
    pub fn acknowledge(
        &mut self,
        now: Tick,
        sender: MemberId,
        leads: &BTreeMap<GroupId, u64>,
    ) -> Vec<GroupId> {
        let mut excluded = Vec::new();
        for (id, term) in leads {
            let epoch = Some(LeaderEpoch {
                term: *term,
                leader: sender,
            });
            let group = self.groups.entry(*id).or_default();
            // `>`: a vote for the sender itself does not conflict.
            if group.latest.max(group.pending_vote) > epoch {
                excluded.push(*id);
                continue;
            }
            group.latest = epoch;
            group.acknowledged = epoch;
            // Replacing an earlier leader's lease is safe, because the sender could only be elected
            // after that lease ended.
            group.lease = Some((sender, now.plus_millis(VOTER_LEASE_MS)));
        }
        excluded
    }

    /// Releases the lease of a leader that has stepped down. That leader must not rely on the lease
    /// again in `epoch`.
    pub fn release(&mut self, group: GroupId, epoch: LeaderEpoch) {
        let group = self.groups.entry(group).or_default();
        // A delayed message must not release a lease that the same leader obtained in a later
        // epoch.
        if group.latest <= Some(epoch) && group.lease.is_some_and(|(leader, _)| leader == epoch.leader) {
            group.lease = None;
        }
    }

    /// Returns whether this node may vote for `candidate`, which can be the node itself. If so, the
    /// vote is pending until [`Self::finish_vote`] reports the outcome. Must be called before the
    /// request is passed to openraft.
    #[must_use]
    pub fn try_start_vote(&mut self, now: Tick, group: GroupId, candidate: LeaderEpoch) -> bool {
        let group = self.groups.entry(group).or_default();
        // `<`: the expiration time is exclusive. The leader's lease is shorter by more than the
        // clock drift.
        let is_bound = |(leader, until): (MemberId, Tick)| leader != candidate.leader && now < until;
        if now < self.voting_blocked_until
            || group.lease.is_some_and(is_bound)
            || group.pending_vote.is_some()
            // `>`: openraft may repeat a vote that it has already granted.
            || group.latest > Some(candidate)
        {
            return false;
        }
        group.pending_vote = Some(candidate);
        true
    }

    /// Records whether the pending vote was persisted or rejected by openraft. Must be called
    /// before the response is sent.
    pub fn finish_vote(&mut self, group: GroupId, is_granted: bool) {
        let group = self.groups.entry(group).or_default();
        let vote = group.pending_vote.take();
        if is_granted {
            group.latest = group.latest.max(vote);
        }
    }
}

#[cfg(test)]
#[path = "votes_test.rs"]
mod tests;
