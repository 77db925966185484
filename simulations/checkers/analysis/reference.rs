//! Reference model that computes a row's final state from the unordered set of its changes. A
//! change survives unless an overwrite or removal observed it. This follows the definitions in
//! docs/concepts/consistency.md and decision 0004, independently of the merge algorithm.

use std::collections::{HashMap, HashSet};

use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{ReplicaId, Seq};
use atoll_core::model::records::change::{Delta, Replaces};
use atoll_core::model::records::rows::Purge;

use super::journal::{ChangeNumber, Journal, RowNumber};
use super::replay::{RowState, is_lww};

/// The combined causal history of a subset of a row's changes.
#[derive(Debug, Default)]
pub(crate) struct Frontier {
    /// Highest observed sequence number for each replica.
    seen: HashMap<ReplicaId, Seq>,
    /// Dots that clients listed explicitly in a causal context.
    named: HashSet<Dot>,
}

impl Frontier {
    /// Builds the frontier of the row's changes that match `predicate`.
    pub(crate) fn for_row(journal: &Journal<'_>, row: RowNumber, predicate: impl Fn(&Delta) -> bool) -> Self {
        let mut frontier = Self::default();
        for number in &journal.row(row).changes {
            if predicate(journal.change(*number).delta) {
                frontier.include(journal, *number);
            }
        }
        frontier
    }

    /// Returns whether the frontier includes the given change to the row.
    pub(crate) fn covers(&self, journal: &Journal<'_>, number: ChangeNumber) -> bool {
        let dot = journal.change(number).dot;
        // Entries are inclusive.
        self.seen.get(&dot.replica).is_some_and(|seen| dot.seq <= *seen) || self.named.contains(&dot)
    }

    fn include(&mut self, journal: &Journal<'_>, number: ChangeNumber) {
        let change = journal.change(number);
        if let Delta::Register {
            replaces: Replaces::Exactly(dots),
            ..
        } = change.delta
        {
            let seen = dots.iter().filter(|dot| journal.has_seen_dot(number, **dot));
            self.named.extend(seen);
            return;
        }
        // A change follows all earlier changes from its replica.
        let previous = Dot {
            seq: change.dot.seq - 1,
            ..change.dot
        };
        let others = journal.commit(change.commit).commit.deps.iter();
        for dot in others
            .filter(|dot| dot.replica != previous.replica)
            .chain([previous])
        {
            let seen = self.seen.entry(dot.replica).or_default();
            *seen = dot.seq.max(*seen);
        }
    }
}

/// Returns whether a change supersedes the changes it observed.
pub(crate) fn supersedes_observed(delta: &Delta) -> bool {
    !matches!(
        delta,
        Delta::CounterTotals { .. } | Delta::Purge(_) | Delta::CounterFold(_)
    )
}

/// Returns whether any purge has removed the version that a change wrote.
pub(crate) fn is_purged(journal: &Journal<'_>, number: ChangeNumber) -> bool {
    let dot = journal.change(number).dot;
    any_purge(journal, number, |purge| purge.stable.contains(&dot))
}

/// Returns whether any purge has discarded the expired value that a change wrote.
pub(crate) fn is_discarded(journal: &Journal<'_>, number: ChangeNumber) -> bool {
    let dot = journal.change(number).dot;
    any_purge(journal, number, |purge| purge.expired.contains(&dot))
}

fn any_purge(journal: &Journal<'_>, number: ChangeNumber, predicate: impl Fn(&Purge) -> bool) -> bool {
    let mut changes = journal.row(journal.change(number).row).changes.iter();
    changes.any(|other| matches!(journal.change(*other).delta, Delta::Purge(purge) if predicate(purge)))
}

/// Returns whether a change stores a value in its row.
pub(crate) fn stores_value(delta: &Delta) -> bool {
    !delta.is_removal()
}

/// Computes a row's expected state after all changes have replicated.
pub(crate) fn final_state(journal: &Journal<'_>, row: RowNumber) -> RowState {
    let frontier = Frontier::for_row(journal, row, supersedes_observed);
    let changes = &journal.row(row).changes;
    let survives = |number: &ChangeNumber| {
        stores_value(journal.change(*number).delta) && !frontier.covers(journal, *number)
    };
    let mut live: Vec<ChangeNumber> = changes.iter().copied().filter(survives).collect();
    let is_counter = |number: &ChangeNumber| {
        matches!(
            journal.change(*number).delta,
            Delta::CounterTotals { .. } | Delta::CounterFloors { .. }
        )
    };
    // A fully reset counter is absent.
    if !live.is_empty() && changes.iter().any(is_counter) {
        return RowState::Total(live.iter().map(|number| journal.change(*number).amount).sum());
    }
    live.sort_by_cached_key(|number| std::cmp::Reverse(journal.rank(*number)));
    if let Some(winner) = live.first().copied() {
        live.retain(|number| *number == winner || !is_lww(journal, *number));
    }
    // Purges apply last, because a purged winner must not bring back the versions that it
    // overruled.
    live.retain(|number| !is_purged(journal, *number));
    RowState::Live(live)
}
