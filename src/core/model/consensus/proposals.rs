//! Resolves the outcome of a proposal that received no response. The Raft log is authoritative, not
//! the proposer.
//!
//! Each entry records the epoch in which it was proposed. If it is logged under a different epoch,
//! its leader lost and regained leadership in between. The entry is then based on stale state, and
//! every node ignores it ([`takes_effect`]). A proposal can therefore only take effect under a log
//! ID of its own epoch, and those IDs precede all IDs of later epochs. A proposal that is still
//! unapplied when the first entry of a later epoch is applied will never be applied.
//!
//! Each partition has at most one proposal in flight, so at most one is unresolved.

use crate::model::consensus::member::LeaderEpoch;

/// Sequence number of a proposal, unique within one partition and one run of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(pub u64);

/// The final outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalResolution {
    Applied,
    NeverApplied,
}

/// Returns whether an entry takes effect, which requires that it was proposed and logged in the
/// same epoch.
pub fn takes_effect(proposed_in: LeaderEpoch, logged_in: LeaderEpoch) -> bool {
    proposed_in == logged_in
}

/// The unresolved proposal of a partition, if any, with the proposer's associated state.
#[derive(Debug)]
pub struct OpenProposal<T>(Option<(ProposalId, LeaderEpoch, T)>);

impl<T> Default for OpenProposal<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> OpenProposal<T> {
    /// Records that a proposal was passed to the partition's Raft group.
    ///
    /// # Panics
    /// Panics if another proposal is unresolved, because the new proposal would be based on unknown
    /// state.
    pub fn on_proposed(&mut self, id: ProposalId, epoch: LeaderEpoch, state: T) {
        assert!(
            self.0.is_none(),
            "at most one proposal is in flight per partition"
        );
        self.0 = Some((id, epoch, state));
    }

    /// Returns the state associated with the unresolved proposal.
    pub fn state_mut(&mut self) -> Option<&mut T> {
        self.0.as_mut().map(|(.., state)| state)
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Handles an applied entry that was logged in epoch `logged_in`, including blank and
    /// membership entries. `applied_id` identifies this node's proposal if the entry contains one
    /// and it took effect. Returns the proposal's state and outcome once it is resolved.
    pub fn on_applied(
        &mut self,
        logged_in: LeaderEpoch,
        applied_id: Option<ProposalId>,
    ) -> Option<(T, ProposalResolution)> {
        let (id, epoch, _) = self.0.as_ref()?;
        let resolution = if applied_id == Some(*id) {
            ProposalResolution::Applied
        // `>`: the proposal can still be applied later in its own epoch.
        } else if logged_in > *epoch {
            ProposalResolution::NeverApplied
        } else {
            return None;
        };
        self.0.take().map(|(.., state)| (state, resolution))
    }

    /// Stops waiting for the proposal, because it will never be applied or this node cannot
    /// determine the outcome.
    ///
    /// Waiting is pointless once this process has become leader again and applied its first new
    /// entry. Any proposal submitted during an earlier run of the Raft group either precedes that
    /// entry or is not in the log.
    pub fn close(&mut self) -> Option<T> {
        self.0.take().map(|(.., state)| state)
    }
}

#[cfg(test)]
#[path = "proposals_test.rs"]
mod tests;
