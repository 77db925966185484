//! Analysis shared by the checkers, computed once as a pure function of the evidence.
//!
//! Expected results never come from the code under test. This module uses the store's plain data
//! types for changes, commits and version vectors, but reimplements their semantics: a change
//! causally follows its commit's dependencies and all earlier changes from its replica.
//!
//! Without logs, the journal is empty and operations have no windows.

pub(crate) mod expectation;
pub(crate) mod journal;
pub(crate) mod reference;
pub(crate) mod replay;
pub(crate) mod windows;

use std::collections::BTreeMap;

use atoll_core::model::ids::RegionId;

use crate::evidence::{Evidence, FinalRegion, Operation, Settled};

pub(crate) use journal::{ChangeNumber, CommitNumber, Journal, RecordNumber, RowNumber};
pub(crate) use replay::{Replay, RowState};
pub(crate) use windows::Window;

/// An operation's effect, identified by the version in its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A read, a rejected write or a write with an unknown outcome.
    Unreported,
    /// A successful write that changed nothing.
    NoOp,
    /// A successful write, with its last change.
    Change(ChangeNumber),
    /// An acknowledged write that is missing from all logs.
    Missing,
}

impl Effect {
    fn from_operation(operation: &Operation, journal: &Journal<'_>) -> Self {
        match operation.response() {
            Some(response) if operation.action.is_write() => match response.version {
                None => Self::NoOp,
                Some(version) => journal
                    .change_of(&operation.record, version)
                    .map_or(Self::Missing, Self::Change),
            },
            _ => Self::Unreported,
        }
    }
}

/// A run's evidence and the facts derived from it.
#[derive(Debug)]
pub struct Analysis<'a> {
    pub(crate) evidence: &'a Evidence,
    /// Commits and changes from all logs.
    pub(crate) journal: Journal<'a>,
    /// Row histories for each region.
    pub(crate) replays: BTreeMap<RegionId, Replay>,
    /// Effect of each operation, in operation order.
    effects: Vec<Effect>,
    /// Log window of each operation, in operation order.
    windows: Vec<Option<Window>>,
}

impl<'a> Analysis<'a> {
    /// Analyzes `evidence`.
    pub fn new(evidence: &'a Evidence) -> Self {
        let journal = Journal::new(evidence);
        let replay = |region: &RegionId| (*region, Replay::new(&journal, &journal.logs[region]));
        let replays = journal.logs.keys().map(replay).collect();
        let operations = evidence.operations.iter();
        let effects: Vec<Effect> = operations
            .map(|operation| Effect::from_operation(operation, &journal))
            .collect();
        let windows = windows::windows(evidence, &journal, &replays, &effects);
        Self {
            evidence,
            journal,
            replays,
            effects,
            windows,
        }
    }

    /// Returns whether logs were recorded. Without them, only client observations can be checked.
    pub(crate) fn has_logs(&self) -> bool {
        !self.evidence.logged.is_empty()
    }

    /// Iterates over the final state of each region. Yields nothing unless the regions converged.
    pub(crate) fn settled_regions(&self) -> impl Iterator<Item = (&'a RegionId, &'a FinalRegion)> + use<'a> {
        let is_settled = matches!(self.evidence.settled, Settled::After(_));
        self.evidence.final_states.iter().filter(move |_| is_settled)
    }

    /// Iterates over the operations with their effects and log windows.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (&'a Operation, Effect, Option<&Window>)> + '_ {
        let operations = self.evidence.operations.iter();
        let facts = self.effects.iter().zip(&self.windows);
        let all = operations.zip(facts);
        all.map(|(operation, (effect, window))| (operation, *effect, window.as_ref()))
    }
}
