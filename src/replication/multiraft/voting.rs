//! Vote policy callbacks, and the closed timestamp floors that accompany votes.

use std::sync::Arc;

use atoll_core::format::raft::StoredVote;
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, LeaderEpoch, LogPosition};
use atoll_core::model::time::Hlc;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::teardowns::ReplicaTeardowns;
use crate::raft::{VoteOutcome, VotePolicy};

/// Decides whether this node may vote, based on its recovery state and the leases it has granted.
pub(super) struct Voting {
    pub(super) consensus: Arc<Consensus>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
}

impl VotePolicy for Voting {
    fn on_group_start(&self, group: GroupId, stored: Option<LeaderEpoch>) {
        self.consensus.lock().voter_leases.start_group(group, stored);
    }

    fn observe_epoch(&self, group: GroupId, epoch: LeaderEpoch) {
        self.consensus.lock().voter_leases.observe_epoch(group, epoch);
    }

    fn may_vote(&self, group: GroupId, candidate: LeaderEpoch) -> bool {
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        state.is_recovered(group) && state.voter_leases.try_start_vote(now, group, candidate)
    }

    fn on_vote_finished(&self, group: GroupId, outcome: VoteOutcome) {
        let is_granted = outcome == VoteOutcome::Granted;
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        state.voter_leases.finish_vote(group, is_granted);
        // Postpone campaigning only after granting a vote. Otherwise a candidate with a stale log
        // would delay members that can win.
        if is_granted {
            state.update(group, |group| group.candidacy.on_voted(now));
        }
    }

    fn on_rejected_for_stale_log(&self, group: GroupId) {
        self.consensus
            .lock()
            .update(group, |group| group.candidacy.on_rejected_for_stale_log());
    }

    fn floor(&self) -> Hlc {
        self.consensus.lock().floor.floor()
    }

    fn on_voter_floor(&self, group: GroupId, candidate: LeaderEpoch, floor: Hlc) {
        inject_bug!(IgnoreVoterFloors, return);
        self.consensus.lock().update(group, |group| {
            group.voter_floors.retain(|(epoch, _)| *epoch >= candidate);
            group.voter_floors.push((candidate, floor));
        });
    }

    fn adopt_floor(&self, group: GroupId, epoch: LeaderEpoch) -> Option<Hlc> {
        let mut state = self.consensus.lock();
        let voter_floors = std::mem::take(&mut state.group_mut(group)?.voter_floors);
        let floors = voter_floors
            .into_iter()
            .filter(|(candidate, _)| *candidate == epoch);
        state.floor.adopt(floors.map(|(_, floor)| floor))
    }

    fn on_floor_adopted(&self, floor: Hlc, is_durable: bool) {
        self.consensus.lock().floor.record(is_durable.then_some(floor));
    }

    fn is_recovered(&self, group: GroupId) -> bool {
        self.consensus.lock().is_recovered(group)
    }

    fn required_log(&self, group: GroupId) -> Option<LogPosition> {
        self.consensus.lock().group(group)?.recovery.required_log
    }

    fn on_vote_blocked(&self, group: GroupId) {
        let now = self.consensus.now();
        self.consensus.lock().update(group, |group| {
            group.recovery.blocked_since.get_or_insert(now);
        });
    }

    fn awaits_replacement(&self, group: GroupId, leader: StoredVote) -> bool {
        self.teardowns.awaits_replacement(group, leader)
    }

    fn on_diverged(&self, group: GroupId, leader: StoredVote) {
        self.teardowns.on_diverged(group, leader);
    }
}
