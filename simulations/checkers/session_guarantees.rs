//! (g) The four session guarantees. A read reflects everything its session has written or observed
//! in the partition (read your writes, monotonic reads). A write causally follows the same changes
//! (monotonic writes, writes follow reads).
//!
//! A session observes the changes that produced its read results. Register versions and field
//! values always count. Set adds and counter changes count only if they can be identified
//! unambiguously. An empty result adds no constraint.
//!
//! Runs without logs are checked by `sessions_without_logs`.

use std::collections::{BTreeMap, HashMap};

use atoll_core::model::ids::{PartitionId, ReplicaId};

use super::analysis::expectation::{Expectation, field_value, visible};
use super::analysis::{Analysis, ChangeNumber, Effect, Journal, RowState, Window};
use super::causality::is_before;
use super::report::{OperationName, Report, change_name};
use super::sessions_without_logs;
use crate::evidence::{Observed, Operation, SessionId};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if !analysis.has_logs() {
        return sessions_without_logs::check(analysis.evidence, report);
    }
    let journal = &analysis.journal;
    let mut sessions: BTreeMap<SessionId, Session<'_>> = BTreeMap::new();
    for (operation, effect, window) in analysis.operations() {
        let session = sessions.entry(operation.session).or_default();
        session.catch_up(journal, operation);
        let Some(window) = window else { continue };
        let partition = journal.record(window.record).partition;
        let known = match (effect, window.matching) {
            (Effect::Change(change), _) => {
                let is_unseen = |known: &ChangeNumber| *known != change && !journal.has_seen(change, *known);
                if let Some(unseen) = session.find(partition, is_unseen) {
                    report.add(format!(
                        "{} does not causally follow {}, which its session had already written \
                         or observed",
                        OperationName(operation),
                        change_name(journal, unseen)
                    ));
                }
                vec![change]
            }
            // The linearizability checker reports reads that match no log position.
            (_, Some(matching)) => {
                let is_missing = |known: &ChangeNumber| {
                    let log_position = journal.log_position(operation.region, *known);
                    log_position.is_none_or(|log_position| log_position > matching.last)
                };
                if let Some(unseen) = session.find(partition, is_missing) {
                    report.add(format!(
                        "{} returned a state without {}, which its session had already written \
                         or observed",
                        OperationName(operation),
                        change_name(journal, unseen)
                    ));
                }
                observed_changes(analysis, operation, window)
            }
            _ => Vec::new(),
        };
        session.pending.push((operation, known));
    }
}

/// The changes that a session has written or observed.
#[derive(Default)]
struct Session<'a> {
    /// Latest such change for each partition and replica.
    known: HashMap<(PartitionId, ReplicaId), ChangeNumber>,
    /// Changes from operations that may still be in flight when the next operation starts.
    pending: Vec<(&'a Operation, Vec<ChangeNumber>)>,
}

impl Session<'_> {
    /// Merges in the changes from pending operations that finished before `operation` started.
    fn catch_up(&mut self, journal: &Journal<'_>, operation: &Operation) {
        let has_ended = |(earlier, _): &mut (&Operation, _)| is_before(earlier, operation);
        for change in self
            .pending
            .extract_if(.., has_ended)
            .flat_map(|(_, known)| known)
        {
            let facts = journal.change(change);
            let name = (facts.partition, facts.dot.replica);
            let last = self.known.entry(name).or_insert(change);
            if journal.change(*last).dot.seq < facts.dot.seq {
                *last = change;
            }
        }
    }

    fn find(
        &self,
        partition: PartitionId,
        predicate: impl Fn(&ChangeNumber) -> bool,
    ) -> Option<ChangeNumber> {
        let known = self
            .known
            .iter()
            .filter(|((candidate, _), _)| *candidate == partition);
        known.map(|(_, change)| *change).find(predicate)
    }
}

/// Returns the changes that produced a read's result.
fn observed_changes(analysis: &Analysis<'_>, operation: &Operation, window: &Window) -> Vec<ChangeNumber> {
    let journal = &analysis.journal;
    let (Some(response), Some(matching)) = (operation.response(), window.matching) else {
        return Vec::new();
    };
    let Some(replay) = analysis.replays.get(&operation.region) else {
        return Vec::new();
    };
    if let Observed::Total(_) = response.observed {
        let steps = replay.steps_of(window.record).map(|(_, step)| step);
        // The commit at the read's first matching position is included.
        let steps = steps.take_while(|step| matching.is_one_state && step.log_position <= matching.first);
        return steps.map(|step| step.change).collect();
    }
    let expectation = Expectation::from_response(&operation.action, response);
    let mut observed = Vec::new();
    for row in &journal.record(window.record).rows {
        let live = replay.at(*row, matching.first).map_or(&[][..], RowState::live);
        match &response.observed {
            Observed::Value(_) | Observed::Siblings(_) => {
                observed.extend(visible(journal, live).into_iter().map(|(change, _)| change));
            }
            Observed::Fields(_) => {
                let top = live.first().copied();
                observed.extend(top.filter(|change| field_value(journal, *change).is_some()));
            }
            // If several adds are live, any one of them could have made the member visible.
            _ if expectation.concerns(journal.row(*row)) && matching.is_one_state && live.len() == 1 => {
                observed.extend(live);
            }
            _ => {}
        }
    }
    observed
}
