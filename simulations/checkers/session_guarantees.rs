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

use atoll::model::ids::{PartitionId, ReplicaId};

use crate::evidence::{Operation, SessionId, Shown};

use super::outside::is_before;
use super::report::{OperationName, Report, change_name};
use super::sessions_from_outside;
use super::study::expectation::{Expectation, field_value, visible};
use super::study::{ChangeNumber, Effect, Journal, Shows, Study, Window};

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    if !study.has_logs() {
        return sessions_from_outside::check(study.evidence, report);
    }
    let journal = &study.journal;
    let mut sessions: BTreeMap<SessionId, Session<'_>> = BTreeMap::new();
    for (operation, effect, window) in study.operations() {
        let session = sessions.entry(operation.session).or_default();
        session.catch_up(journal, operation);
        let Some(window) = window else { continue };
        let partition = journal.record(window.record).partition;
        let known = match (effect, window.explained) {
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
            (_, Some(explained)) => {
                let is_missing = |known: &ChangeNumber| {
                    let place = journal.place(operation.region, *known);
                    place.is_none_or(|place| place > explained.last)
                };
                if let Some(unseen) = session.find(partition, is_missing) {
                    report.add(format!(
                        "{} returned a state without {}, which its session had already written \
                         or observed",
                        OperationName(operation),
                        change_name(journal, unseen)
                    ));
                }
                shown_changes(study, operation, window)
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

    fn find(&self, partition: PartitionId, is_it: impl Fn(&ChangeNumber) -> bool) -> Option<ChangeNumber> {
        let known = self.known.iter().filter(|((of, _), _)| *of == partition);
        known.map(|(_, change)| *change).find(is_it)
    }
}

/// Returns the changes that produced a read's result.
fn shown_changes(study: &Study<'_>, operation: &Operation, window: &Window) -> Vec<ChangeNumber> {
    let journal = &study.journal;
    let (Some(answer), Some(explained)) = (operation.answer(), window.explained) else {
        return Vec::new();
    };
    let Some(replay) = study.replays.get(&operation.region) else {
        return Vec::new();
    };
    if let Shown::Total(_) = answer.shown {
        let steps = replay.steps_of(window.record).map(|(_, step)| step);
        // The commit at the read's first matching position is included.
        let steps = steps.take_while(|step| explained.is_one_state && step.place <= explained.first);
        return steps.map(|step| step.change).collect();
    }
    let expectation = Expectation::of_answer(&operation.action, answer);
    let mut shown = Vec::new();
    for row in &journal.record(window.record).rows {
        let live = replay.at(*row, explained.first).map_or(&[][..], Shows::live);
        match &answer.shown {
            Shown::Value(_) | Shown::Siblings(_) => {
                shown.extend(visible(journal, live).into_iter().map(|(change, _)| change));
            }
            Shown::Fields(_) => {
                let top = live.first().copied();
                shown.extend(top.filter(|change| field_value(journal, *change).is_some()));
            }
            // If several adds are live, any one of them could have made the member visible.
            _ if expectation.concerns(journal.row(*row)) && explained.is_one_state && live.len() == 1 => {
                shown.extend(live);
            }
            _ => {}
        }
    }
    shown
}
