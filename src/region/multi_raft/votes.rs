//! Vote policy callbacks, and the closed timestamp floors that accompany votes.

use super::MultiRaft;
use crate::model::agreement::Epoch;
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};

impl MultiRaft {
    pub(in crate::region) fn begins(&self, partition: PartitionId, stored: Option<Epoch>) {
        self.lock().promises.begin(partition, stored);
    }

    pub(in crate::region) fn saw(&self, partition: PartitionId, epoch: Epoch) {
        self.lock().promises.saw(partition, epoch);
    }

    pub(in crate::region) fn may_vote(&self, partition: PartitionId, candidate: Epoch) -> bool {
        let now = self.now();
        let mut state = self.lock();
        let is_recovered = state.groups[usize::from(partition.0)].recovery.is_finished;
        is_recovered && state.promises.ask(now, partition, candidate)
    }

    pub(in crate::region) fn voted(&self, partition: PartitionId, is_granted: bool) {
        let now = self.now();
        let mut state = self.lock();
        state.promises.record(partition, is_granted);
        // Postpone campaigning only after granting a vote. Otherwise a candidate with a stale log
        // would delay members that can win.
        if is_granted {
            state.groups[usize::from(partition.0)].candidacy.voted(now);
        }
    }

    pub(in crate::region) fn lacks_entries(&self, partition: PartitionId) {
        self.lock().groups[usize::from(partition.0)]
            .candidacy
            .lacks_entries();
    }

    pub(in crate::region) fn floor(&self) -> Hlc {
        self.lock().floor.floor()
    }

    pub(in crate::region) fn told(&self, partition: PartitionId, candidate: Epoch, floor: Hlc) {
        if mutation::is_on(Mutation::ForgetToldFloor) {
            return;
        }
        let mut state = self.lock();
        let told = &mut state.groups[usize::from(partition.0)].told;
        told.retain(|(epoch, _)| *epoch >= candidate);
        told.push((candidate, floor));
    }

    pub(in crate::region) fn adopt(&self, partition: PartitionId, epoch: Epoch) -> Option<Hlc> {
        let mut state = self.lock();
        let told = std::mem::take(&mut state.groups[usize::from(partition.0)].told);
        let floors = told.into_iter().filter(|(candidate, _)| *candidate == epoch);
        state.floor.adopt(floors.map(|(_, floor)| floor))
    }

    pub(in crate::region) fn adopted(&self, floor: Hlc, is_durable: bool) {
        self.lock().floor.record(is_durable.then_some(floor));
    }
}
