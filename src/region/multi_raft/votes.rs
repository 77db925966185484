//! Vote policy callbacks, and the closed timestamp floors that accompany votes.

use super::MultiRaft;
use crate::model::consensus::Epoch;
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};

impl MultiRaft {
    pub(in crate::region) fn on_group_start(&self, partition: PartitionId, stored: Option<Epoch>) {
        self.lock().promises.start_group(partition, stored);
    }

    pub(in crate::region) fn observe_epoch(&self, partition: PartitionId, epoch: Epoch) {
        self.lock().promises.observe_epoch(partition, epoch);
    }

    pub(in crate::region) fn may_vote(&self, partition: PartitionId, candidate: Epoch) -> bool {
        let now = self.now();
        let mut state = self.lock();
        let is_recovered = state.groups[usize::from(partition.0)].recovery.is_finished;
        is_recovered && state.promises.try_start_vote(now, partition, candidate)
    }

    pub(in crate::region) fn on_vote_finished(&self, partition: PartitionId, is_granted: bool) {
        let now = self.now();
        let mut state = self.lock();
        state.promises.finish_vote(partition, is_granted);
        // Postpone campaigning only after granting a vote. Otherwise a candidate with a stale log
        // would delay members that can win.
        if is_granted {
            state.groups[usize::from(partition.0)].candidacy.on_voted(now);
        }
    }

    pub(in crate::region) fn on_rejected_for_stale_log(&self, partition: PartitionId) {
        self.lock().groups[usize::from(partition.0)]
            .candidacy
            .on_rejected_for_stale_log();
    }

    pub(in crate::region) fn floor(&self) -> Hlc {
        self.lock().floor.floor()
    }

    pub(in crate::region) fn on_voter_floor(&self, partition: PartitionId, candidate: Epoch, floor: Hlc) {
        if mutation::is_on(Mutation::IgnoreVoterFloors) {
            return;
        }
        let mut state = self.lock();
        let voter_floors = &mut state.groups[usize::from(partition.0)].voter_floors;
        voter_floors.retain(|(epoch, _)| *epoch >= candidate);
        voter_floors.push((candidate, floor));
    }

    pub(in crate::region) fn adopt_floor(&self, partition: PartitionId, epoch: Epoch) -> Option<Hlc> {
        let mut state = self.lock();
        let voter_floors = std::mem::take(&mut state.groups[usize::from(partition.0)].voter_floors);
        let floors = voter_floors
            .into_iter()
            .filter(|(candidate, _)| *candidate == epoch);
        state.floor.adopt(floors.map(|(_, floor)| floor))
    }

    pub(in crate::region) fn on_floor_adopted(&self, floor: Hlc, is_durable: bool) {
        self.lock().floor.record(is_durable.then_some(floor));
    }
}
