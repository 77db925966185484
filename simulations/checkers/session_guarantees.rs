//! (g) The four session guarantees. Read your writes and monotonic reads: a read in a session takes place where everything
//! is that the session has written or been shown of the partition. Monotonic writes and writes follow reads: a write in a
//! session has seen all of that.
//!
//! What a session was shown are the changes that made what it was shown: a register's versions, the values of fields; the
//! adds of members and the changes of a counter only where it is clear which ones. Showing nothing proves nothing.
//!
//! Without logs: see [`super::sessions_from_outside`].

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
            // A read that fits nowhere is the finding of another checker.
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

/// What a session knows.
#[derive(Default)]
struct Session<'a> {
    /// The last change that was written or shown.
    known: HashMap<(PartitionId, ReplicaId), ChangeNumber>,
    /// What operations have added that may not have ended when the next one begins.
    pending: Vec<(&'a Operation, Vec<ChangeNumber>)>,
}

impl Session<'_> {
    /// Takes note of what the session's operations before this one have told.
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

/// The changes that made what a read has shown.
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
        // `<=`: the first place at which the read fits has applied it.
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
            // One of several adds would do to show the member.
            _ if expectation.concerns(journal.row(*row)) && explained.is_one_state && live.len() == 1 => {
                shown.extend(live);
            }
            _ => {}
        }
    }
    shown
}
