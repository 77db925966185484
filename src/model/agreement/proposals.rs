//! What became of a proposal that was not answered. The log decides, not the one who proposed.
//!
//! Entries name the epoch in which they were made. Where the log holds one under another epoch, its leader had lost the
//! group meanwhile and got it again, and what the entry says rests on old state: it takes no effect, on any node
//! ([`takes_effect`]). So a proposal can take effect only under a log id of its own epoch; those come before all of later
//! epochs; and what was not applied when the first entry of a later epoch is, never will be.
//!
//! One proposal is in flight for each partition, so at most one is open.

use crate::model::agreement::member::Epoch;

/// Numbers the proposals of one boot of a process in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(pub u64);

/// What became of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    Made,
    NeverMade,
}

/// Whether an entry takes effect: it was made in the epoch under which the log holds it.
pub fn takes_effect(made_in: Epoch, logged_in: Epoch) -> bool {
    made_in == logged_in
}

/// The proposal of one partition that is still open, and what whoever has proposed it keeps with it.
#[derive(Debug)]
pub struct OpenProposal<T>(Option<(ProposalId, Epoch, T)>);

impl<T> Default for OpenProposal<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> OpenProposal<T> {
    /// A proposal is handed to openraft.
    ///
    /// # Panics
    /// When one is open: what the next one says would rest on an unknown state.
    pub fn proposed(&mut self, id: ProposalId, epoch: Epoch, kept: T) {
        assert!(
            self.0.is_none(),
            "at most one proposal is in flight per partition"
        );
        self.0 = Some((id, epoch, kept));
    }

    /// What is kept with the one that is open.
    pub fn open(&mut self) -> Option<&mut T> {
        self.0.as_mut().map(|(.., kept)| kept)
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// An entry was applied that the log holds under that epoch, be it empty or a change of membership. `made` is this
    /// node's proposal in it, if it is one and took effect.
    pub fn applied(&mut self, logged_in: Epoch, made: Option<ProposalId>) -> Option<(T, Resolution)> {
        let (id, epoch, _) = self.0.as_ref()?;
        let resolution = if made == Some(*id) {
            Resolution::Made
        // `>`: under its own epoch it may still come.
        } else if logged_in > *epoch {
            Resolution::NeverMade
        } else {
            return None;
        };
        self.0.take().map(|(.., kept)| (kept, resolution))
    }

    /// Nobody waits for the log any more: it will never be made, or nobody here can tell. So it is when the entry with which this process
    /// begins a leadership was applied: what it has handed to openraft before, in an earlier run of the group, stands before that or
    /// nowhere.
    pub fn close(&mut self) -> Option<T> {
        self.0.take().map(|(.., kept)| kept)
    }
}

#[cfg(test)]
#[path = "proposals_test.rs"]
mod tests;
