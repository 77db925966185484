//! Starts elections in leaderless groups, and confirms leadership when a lease has expired.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::consensus::{GroupId, LeaderEpoch, MemberId, VOTER_LEASE_MS};

use crate::multiraft::consensus::Consensus;
use crate::multiraft::disk::DiskWatch;
use crate::multiraft::leases::Leases;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::voting::Voting;
use crate::raft::{Group, VoteOutcome, VotePolicy as _};

/// Decides when this node campaigns or steps down.
pub(super) struct LeaderElections {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) voting: Arc<Voting>,
    pub(super) leases: Arc<Leases>,
    pub(super) disk: Arc<DiskWatch>,
}

impl LeaderElections {
    /// Returns the groups in which to start an election. This node's vote is reserved in each, so
    /// the caller must run [`Self::campaign`].
    pub(super) fn due_campaigns(&self) -> Vec<Group> {
        let now = self.consensus.now();
        let disk = self.disk.check(now);
        // Voting is not allowed for one lease period after startup, and a stalled disk cannot
        // persist a vote.
        if now.millis_since(self.consensus.started) < VOTER_LEASE_MS || disk.is_stalled() {
            return Vec::new();
        }
        let latency_ms = || self.leases.quorum_round_trip_ms(now).saturating_add(disk.mean_ms);
        let due = self
            .consensus
            .lock()
            .reserve_campaigns(now, disk.is_unreliable(), latency_ms);
        let mut candidates = Vec::new();
        for group in due {
            match self.running.get(group) {
                Some(raft) => candidates.push(raft),
                None => self.voting.on_vote_finished(group, VoteOutcome::NotGranted),
            }
        }
        candidates
    }

    /// Starts an election for which this node's vote is reserved. Not cancel safe.
    pub(super) async fn campaign(&self, raft: Group) {
        if raft.campaign().await.is_err() {
            self.voting.on_vote_finished(raft.id(), VoteOutcome::NotGranted);
        }
    }

    /// Starts an election without the usual delay, provided that this node may vote for itself.
    pub(super) async fn campaign_now(&self, group: GroupId) {
        let Some(raft) = self.running.get(group) else {
            return;
        };
        let Some(term) = self.consensus.lock().group(group).map(|group| group.term + 1) else {
            return;
        };
        let leader = self.consensus.local_id;
        if self.voting.may_vote(group, LeaderEpoch { term, leader }) {
            self.campaign(raft).await;
        }
    }

    /// Returns the groups whose leadership this node must confirm because it has had no lease for a
    /// while. Each group is returned at most once per second. The check is needed because an idle
    /// leader is not notified when it is deposed.
    pub(super) fn groups_to_confirm(&self) -> Vec<Group> {
        let now = self.consensus.now();
        // Openraft cannot respond while the disk is stalled.
        let is_disk_stalled = self.disk.is_stalled();
        let mut state = self.consensus.lock();
        let mut unconfirmed = BTreeSet::new();
        for group in state.groups_mut() {
            let has_lease = self.leases.has_lease(group, now);
            let Some(leading) = group.leading.as_mut() else {
                continue;
            };
            if has_lease || leading.is_transferring || is_disk_stalled {
                leading.confirmed_at = now;
            } else if now.millis_since(leading.confirmed_at) >= VOTER_LEASE_MS {
                leading.confirmed_at = now;
                unconfirmed.insert(group.id());
            }
        }
        drop(state);
        self.running.get_each(&unconfirmed)
    }

    /// Checks with the other members that this node still leads a group for which it has no lease.
    /// The node is deposed if a member has a higher vote. If the node gave up its lease in a failed
    /// leadership transfer, it steps down so that a newly elected leader can acquire a lease.
    pub(super) async fn confirm_leadership(self: Arc<Self>, raft: Group) {
        let group = raft.id();
        // A read index only waits for the first quorum. The lease may also need the slowest member,
        // if it is among the intended voters.
        raft.resend_commit_index().await;
        // On error there is no quorum, so an election could not succeed either.
        if raft.read_index().await.is_ok()
            && let Some(next) = self.successor_if_yielded(group)
        {
            raft.step_down(next).await;
        }
    }

    /// Returns the preferred voter other than this node, if this node still leads the group after a
    /// failed leadership transfer.
    fn successor_if_yielded(&self, group: GroupId) -> Option<MemberId> {
        let state = self.consensus.lock();
        let group = state.group(group)?;
        if !group.has_yielded() || !group.is_active_leader() {
            return None;
        }
        let mut order = group.order(&state.plan).into_iter();
        order.find(|member| *member != self.consensus.local_id)
    }
}
