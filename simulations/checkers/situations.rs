//! Coverage counters ("sometimes" assertions) for notable situations. A passing run proves nothing
//! about a fault or conflict that never occurred. This module only counts and reports no
//! violations.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use atoll_core::model::ids::{Incarnation, RegionId, ReplicaId};
use atoll_core::model::records::RecordType;
use atoll_core::model::records::change::{ConflictPolicy, Delta};

use super::analysis::expectation::content;
use super::analysis::journal::{CommitFacts, LogEntry};
use super::analysis::{Analysis, CommitNumber, Effect, Journal, Window};
use crate::evidence::{Action, Condition, Evidence, Guarantee, Observed, Operation, Outcome};

/// All situation names, so that unreached situations are reported with a count of zero.
const NAMES: [&str; 27] = [
    "write of unknown outcome was done",
    "write of unknown outcome was not done",
    "write of unknown outcome",
    "write rejected without effect",
    "precondition met",
    "precondition failed",
    "preconditions raced",
    "precondition on a member or counter met",
    "precondition on a member or counter failed",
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
    "dependency arrived after its dependent was committed",
    "commits logged in different orders",
    "commit of a second incarnation",
    "conflict log entry",
    "strong operation served by a new home",
];

/// Number of preceding changes in the row that each change is compared with. This is enough to find
/// every kind of conflict.
const NEIGHBORS_MAX: usize = 16;

/// Counts the occurrences of each situation.
pub(crate) fn count(analysis: &Analysis<'_>) -> BTreeMap<&'static str, u64> {
    let mut counts = Counts(NAMES.into_iter().map(|name| (name, 0)).collect());
    count_outcomes(analysis, &mut counts);
    count_conflicts(&analysis.journal, &mut counts);
    count_orders(&analysis.journal, &mut counts);
    count_homes(analysis.evidence, &mut counts);
    counts.0
}

struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    fn add(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_insert(0) += count;
    }

    fn add_if(&mut self, name: &'static str, is_met: bool) {
        self.add(name, u64::from(is_met));
    }
}

fn count_outcomes(analysis: &Analysis<'_>, counts: &mut Counts) {
    let journal = &analysis.journal;
    let written: HashSet<&[u8]> = journal
        .changes()
        .filter_map(|change| content(journal, change))
        .map(AsRef::as_ref)
        .collect();
    for (operation, effect, window) in analysis.operations() {
        let is_conditional = *operation.action.condition() != Condition::None;
        let is_non_register = is_conditional && operation.record.record_type != RecordType::Register;
        match &operation.outcome {
            Outcome::Unknown { .. } if operation.action.is_write() => {
                counts.add("write of unknown outcome", 1);
                if let Action::Put { value, .. } = &operation.action {
                    let is_done = written.contains(value.as_ref());
                    counts.add_if("write of unknown outcome was done", is_done);
                    counts.add_if("write of unknown outcome was not done", !is_done);
                }
            }
            Outcome::Rejected { status: 412, .. } if is_conditional => {
                counts.add("precondition failed", 1);
                counts.add_if("precondition on a member or counter failed", is_non_register);
                // The record changed while the write was in flight, so the outcome depended on
                // timing.
                counts.add_if("preconditions raced", has_changed(analysis, window));
            }
            Outcome::Rejected { .. } if operation.action.is_write() => {
                counts.add("write rejected without effect", 1);
            }
            Outcome::Done(response) => {
                counts.add_if("precondition met", is_conditional);
                counts.add_if("precondition on a member or counter met", is_non_register);
                counts.add_if("write found nothing to change", effect == Effect::NoOp);
                let is_visible = matches!(response.observed, Observed::Siblings(_));
                counts.add_if("siblings shown", is_visible);
                let is_resolution = matches!(operation.action, Action::Put { context: Some(_), .. });
                counts.add_if("siblings written back with a context", is_resolution);
            }
            _ => {}
        }
    }
    let final_states = analysis.evidence.final_states.values();
    counts.add(
        "conflict log entry",
        final_states
            .map(|final_region| final_region.conflict_log.len() as u64)
            .sum(),
    );
}

fn count_homes(evidence: &Evidence, counts: &mut Counts) {
    let is_home_response =
        |operation: &&Operation| operation.guarantee == Guarantee::Home && operation.response().is_some();
    let mut homes = evidence.operations.iter().filter(is_home_response);
    if let Some(first) = homes.next() {
        let others = homes.filter(|operation| operation.region != first.region);
        counts.add("strong operation served by a new home", others.count() as u64);
    }
}

fn has_changed(analysis: &Analysis<'_>, window: Option<&Window>) -> bool {
    let Some(window) = window else { return false };
    analysis.replays.values().any(|replay| {
        let mut later = replay.steps_after(window.record, window.lower);
        later
            .next()
            .is_some_and(|(_, step)| step.log_position <= window.upper)
    })
}

/// Counts conflicts by comparing each change with the preceding changes to its row.
fn count_conflicts(journal: &Journal<'_>, counts: &mut Counts) {
    for row in journal.rows() {
        let changes = &journal.row(row).changes;
        for (position, later) in changes.iter().enumerate() {
            for earlier in changes[..position].iter().rev().take(NEIGHBORS_MAX) {
                if journal.are_concurrent(*earlier, *later) {
                    let one = journal.change(*earlier).delta;
                    let other = journal.change(*later).delta;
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
        counts.add_if("commit of several changes", changes.len() > 1);
        let spans_records = changes.iter().any(|change| change.record != changes[0].record);
        counts.add_if("commit of several records", spans_records);
        counts.add_if("commit of a second incarnation", has_earlier(facts.commit.origin));
    }
    for (region, logs) in &journal.logs {
        for pair in logs.partitions.values().flat_map(|log| log.windows(2)) {
            let is_reordered = is_reordered_elsewhere(journal, pair[0].commit, pair[1].commit);
            counts.add_if("commits logged in different orders", is_reordered);
            let is_late = is_late_dependency(journal, *region, pair);
            counts.add_if("dependency arrived after its dependent was committed", is_late);
        }
    }
}

fn is_reordered_elsewhere(journal: &Journal<'_>, before: CommitNumber, after: CommitNumber) -> bool {
    journal.logs.values().any(|other| {
        let positions = other.log_position(before).zip(other.log_position(after));
        positions.is_some_and(|(before, after)| after < before)
    })
}

/// Returns whether the second of two remote commits depends on the first, which is from a different
/// replica and arrived after the second was created. Had the second arrived first, it would have
/// been held back.
fn is_late_dependency(journal: &Journal<'_>, region: RegionId, pair: &[LogEntry]) -> bool {
    let cause = journal.commit(pair[0].commit);
    let dependent = journal.commit(pair[1].commit);
    let cause_origin = cause.commit.origin;
    let dependent_origin = dependent.commit.origin;
    let is_remote = |facts: &CommitFacts<'_>| facts.commit.origin.region != region;
    is_remote(cause)
        && is_remote(dependent)
        && cause_origin != dependent_origin
        && dependent.commit.deps.get(&cause_origin) >= cause.commit.last_seq()
        && journal
            .logged_at(dependent_origin.region, dependent.first_change)
            .is_some_and(|created_at| pair[0].at > created_at)
}
