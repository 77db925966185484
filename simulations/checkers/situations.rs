//! Coverage counters ("sometimes" assertions) for notable situations. A passing run proves nothing
//! about a fault or conflict that never occurred. This module only counts and reports no
//! violations.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use atoll::model::change::{ConflictPolicy, Delta};
use atoll::model::ids::{Incarnation, RegionId, ReplicaId};
use atoll::model::record::RecordType;

use crate::evidence::{Action, Condition, Evidence, Operation, Outcome, Promise, Shown};

use super::study::expectation::content;
use super::study::journal::{CommitFacts, LogEntry};
use super::study::{CommitNumber, Effect, Journal, Study, Window};

/// All situation names, so that unreached situations are reported with a count of zero.
const NAMES: [&str; 27] = [
    "write of unknown outcome was done",
    "write of unknown outcome was not done",
    "write of unknown outcome",
    "write refused, nothing done",
    "precondition met",
    "precondition refused",
    "preconditions raced",
    "precondition on a member or counter met",
    "precondition on a member or counter refused",
    "write found nothing to change",
    "siblings shown",
    "siblings written back with a context",
    "concurrent register writes under lww",
    "concurrent register writes under siblings",
    "delete against concurrent put",
    "member added against concurrent remove",
    "concurrent values of a field",
    "field set against concurrent remove",
    "counter reset against concurrent add",
    "concurrent counter resets",
    "commit of several changes",
    "commit of several records",
    "dependency came later than what depends on it was made",
    "commits logged in another order than elsewhere",
    "commit of a second incarnation",
    "ledger entry",
    "strong operation answered by a new home",
];

/// Number of preceding changes in the row that each change is compared with. This is enough to find
/// every kind of conflict.
const NEIGHBOURS_MAX: usize = 16;

/// Counts the occurrences of each situation.
pub(crate) fn count(study: &Study<'_>) -> BTreeMap<&'static str, u64> {
    let mut counts = Counts(NAMES.into_iter().map(|name| (name, 0)).collect());
    count_outcomes(study, &mut counts);
    count_conflicts(&study.journal, &mut counts);
    count_orders(&study.journal, &mut counts);
    count_homes(study.evidence, &mut counts);
    counts.0
}

struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    fn add(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_insert(0) += count;
    }

    fn note(&mut self, name: &'static str, is_met: bool) {
        self.add(name, u64::from(is_met));
    }
}

fn count_outcomes(study: &Study<'_>, counts: &mut Counts) {
    let journal = &study.journal;
    let written = journal.changes().filter_map(|change| content(journal, change));
    let written: HashSet<&[u8]> = written.map(AsRef::as_ref).collect();
    for (operation, effect, window) in study.operations() {
        let is_conditional = *operation.action.condition() != Condition::None;
        let is_other = is_conditional && operation.record.record_type != RecordType::Register;
        match &operation.outcome {
            Outcome::Unknown { .. } if operation.action.is_write() => {
                counts.add("write of unknown outcome", 1);
                if let Action::Put { value, .. } = &operation.action {
                    let is_done = written.contains(value.as_ref());
                    counts.note("write of unknown outcome was done", is_done);
                    counts.note("write of unknown outcome was not done", !is_done);
                }
            }
            Outcome::Refused { status: 412, .. } if is_conditional => {
                counts.add("precondition refused", 1);
                counts.note("precondition on a member or counter refused", is_other);
                // The record changed while the write was in flight, so the outcome depended on
                // timing.
                counts.note("preconditions raced", has_changed(study, window));
            }
            Outcome::Refused { .. } if operation.action.is_write() => {
                counts.add("write refused, nothing done", 1);
            }
            Outcome::Done(answer) => {
                counts.note("precondition met", is_conditional);
                counts.note("precondition on a member or counter met", is_other);
                counts.note("write found nothing to change", effect == Effect::Nothing);
                let is_shown = matches!(answer.shown, Shown::Siblings(_));
                counts.note("siblings shown", is_shown);
                let is_resolution = matches!(operation.action, Action::Put { context: Some(_), .. });
                counts.note("siblings written back with a context", is_resolution);
            }
            _ => {}
        }
    }
    let finals = study.evidence.finals.values();
    counts.add("ledger entry", finals.map(|last| last.losers.len() as u64).sum());
}

fn count_homes(evidence: &Evidence, counts: &mut Counts) {
    let is_answer =
        |operation: &&Operation| operation.promise == Promise::Home && operation.answer().is_some();
    let mut homes = evidence.operations.iter().filter(is_answer);
    if let Some(first) = homes.next() {
        let others = homes.filter(|operation| operation.region != first.region);
        counts.add("strong operation answered by a new home", others.count() as u64);
    }
}

fn has_changed(study: &Study<'_>, window: Option<&Window>) -> bool {
    let Some(window) = window else { return false };
    study.replays.values().any(|replay| {
        let mut later = replay.steps_after(window.record, window.lower);
        later.next().is_some_and(|(_, step)| step.place <= window.upper)
    })
}

/// Counts conflicts by comparing each change with the preceding changes to its row.
fn count_conflicts(journal: &Journal<'_>, counts: &mut Counts) {
    for row in journal.rows() {
        let changes = &journal.row(row).changes;
        for (position, later) in changes.iter().enumerate() {
            for earlier in changes[..position].iter().rev().take(NEIGHBOURS_MAX) {
                if journal.are_concurrent(*earlier, *later) {
                    let (one, other) = (journal.change(*earlier).delta, journal.change(*later).delta);
                    if let Some(name) = conflict(one, other).or_else(|| conflict(other, one)) {
                        counts.add(name, 1);
                    }
                }
            }
        }
    }
}

fn conflict(one: &Delta, other: &Delta) -> Option<&'static str> {
    match (one, other) {
        (Delta::Register { content: None, .. }, Delta::Register { content: Some(_), .. }) => {
            Some("delete against concurrent put")
        }
        (
            Delta::Register {
                policy,
                content: Some(_),
                ..
            },
            Delta::Register { content: Some(_), .. },
        ) => Some(match policy {
            ConflictPolicy::Lww => "concurrent register writes under lww",
            ConflictPolicy::Siblings | ConflictPolicy::Custom => "concurrent register writes under siblings",
        }),
        (Delta::MemberAdd { .. }, Delta::MemberRemove { .. }) => {
            Some("member added against concurrent remove")
        }
        (Delta::FieldPut { .. }, Delta::FieldPut { .. }) => Some("concurrent values of a field"),
        (Delta::FieldPut { .. }, Delta::FieldRemove { .. }) => Some("field set against concurrent remove"),
        (Delta::CounterTotals { .. }, Delta::CounterFloors { .. }) => {
            Some("counter reset against concurrent add")
        }
        (Delta::CounterFloors { .. }, Delta::CounterFloors { .. }) => Some("concurrent counter resets"),
        _ => None,
    }
}

fn count_orders(journal: &Journal<'_>, counts: &mut Counts) {
    let origins: BTreeSet<ReplicaId> = journal.commits.iter().map(|facts| facts.commit.origin).collect();
    let has_earlier = |origin: ReplicaId| {
        let first = ReplicaId {
            incarnation: Incarnation(0),
            ..origin
        };
        origins.range(first..origin).next().is_some()
    };
    for facts in &journal.commits {
        let changes = &facts.commit.changes;
        counts.note("commit of several changes", changes.len() > 1);
        let is_of_several = changes.iter().any(|change| change.record != changes[0].record);
        counts.note("commit of several records", is_of_several);
        counts.note("commit of a second incarnation", has_earlier(facts.commit.origin));
    }
    for (region, logs) in &journal.logs {
        for pair in logs.partitions.values().flat_map(|log| log.windows(2)) {
            let is_other = is_other_order(journal, pair[0].commit, pair[1].commit);
            counts.note("commits logged in another order than elsewhere", is_other);
            let is_late = is_late_dependency(journal, *region, pair);
            counts.note("dependency came later than what depends on it was made", is_late);
        }
    }
}

fn is_other_order(journal: &Journal<'_>, before: CommitNumber, after: CommitNumber) -> bool {
    journal.logs.values().any(|other| {
        let places = other.place(before).zip(other.place(after));
        places.is_some_and(|(before, after)| after < before)
    })
}

/// Returns whether the second of two remote commits depends on the first, which is from a different
/// replica and arrived after the second was created. Had the second arrived first, it would have
/// been held back.
fn is_late_dependency(journal: &Journal<'_>, region: RegionId, pair: &[LogEntry]) -> bool {
    let (cause, dependent) = (journal.commit(pair[0].commit), journal.commit(pair[1].commit));
    let (cause_of, dependent_of) = (cause.commit.origin, dependent.commit.origin);
    let is_remote = |facts: &CommitFacts<'_>| facts.commit.origin.region != region;
    is_remote(cause)
        && is_remote(dependent)
        && cause_of != dependent_of
        && dependent.commit.deps.get(&cause_of) >= cause.commit.last_seq()
        && journal
            .logged_at(dependent_of.region, dependent.first_change)
            .is_some_and(|made_at| pair[0].at > made_at)
}
