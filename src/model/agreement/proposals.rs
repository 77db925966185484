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

use crate::model::agreement::member::Epoch;

/// Sequence number of a proposal, unique within one partition and one run of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(pub u64);

/// The final outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    Made,
    NeverMade,
}

/// Returns whether an entry takes effect, which requires that it was proposed and logged in the
/// same epoch.
pub fn takes_effect(made_in: Epoch, logged_in: Epoch) -> bool {
    made_in == logged_in
}

/// The unresolved proposal of a partition, if any, with the proposer's associated state.
#[derive(Debug)]
pub struct OpenProposal<T>(Option<(ProposalId, Epoch, T)>);

impl<T> Default for OpenProposal<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> OpenProposal<T> {
    /// Records that a proposal was submitted to openraft.
    ///
    /// # Panics
    /// Panics if another proposal is unresolved, because the new proposal would be based on unknown
    /// state.
    pub fn proposed(&mut self, id: ProposalId, epoch: Epoch, kept: T) {
        assert!(
            self.0.is_none(),
            "at most one proposal is in flight per partition"
        );
        self.0 = Some((id, epoch, kept));
    }

    /// Returns the state associated with the unresolved proposal.
    pub fn open(&mut self) -> Option<&mut T> {
        self.0.as_mut().map(|(.., kept)| kept)
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Handles an applied entry that was logged in epoch `logged_in`, including blank and
    /// membership entries. `made` identifies this node's proposal if the entry contains one and it
    /// took effect. Returns the proposal's state and outcome once it is resolved.
    pub fn applied(&mut self, logged_in: Epoch, made: Option<ProposalId>) -> Option<(T, Resolution)> {
        let (id, epoch, _) = self.0.as_ref()?;
        let resolution = if made == Some(*id) {
            Resolution::Made
        // `>`: the proposal can still be applied later in its own epoch.
        } else if logged_in > *epoch {
            Resolution::NeverMade
        } else {
            return None;
        };
        self.0.take().map(|(.., kept)| (kept, resolution))
    }

    /// Stops waiting for the proposal, because it will never be applied or this node cannot
    /// determine the outcome.
    ///
    /// This is the case once the first entry of this process's new leadership is applied. Any
    /// proposal submitted during an earlier run of the group either precedes that entry or is not
    /// in the log.
    pub fn close(&mut self) -> Option<T> {
        self.0.take().map(|(.., kept)| kept)
    }
}

#[cfg(test)]
#[path = "proposals_test.rs"]
mod tests;
