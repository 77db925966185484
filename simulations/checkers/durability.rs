//! (a) Durability: no acknowledged write is lost.
//!
//! With logs, every acknowledged write must correspond to a change that originated in the
//! responding region, was durable there before the response, matches the request and reaches every
//! region. In the final state it must be visible, superseded by a change that observed it, or
//! preserved with its value in the conflict log.
//!
//! Conflict logs can differ between regions, because each region resolves conflicts in its own
//! arrival order. An applied version that loses to a concurrent one must be in that region's
//! conflict log. A version that is neither superseded nor visible lost everywhere, so it must be in
//! all conflict logs. A version that arrived together with its successor need not be recorded.

use std::collections::{HashMap, HashSet};

use atoll_core::format::values::encode_lost_object;
use atoll_core::model::ids::{LogIndex, PartitionId, RegionId};
use atoll_core::model::records::change::Delta;
use atoll_core::model::records::{RecordId, Version};
use bytes::Bytes;

use super::analysis::expectation::{content, field_value, is_equal, is_same_json, object_value};
use super::analysis::reference::{
    Frontier, final_state, is_discarded, is_purged, stores_value, supersedes_observed,
};
use super::analysis::{Analysis, ChangeNumber, Effect, Journal};
use super::durability_without_logs;
use super::report::{OperationName, Report, change_name};
use crate::evidence::{Action, FinalRegion, Operation};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if !analysis.has_logs() {
        return durability_without_logs::check(analysis.evidence, report);
    }
    for (operation, effect, _) in analysis.operations() {
        let name = OperationName(operation);
        match effect {
            Effect::Unreported => {}
            Effect::Missing => report.add(format!(
                "{name} was acknowledged, but its version is missing from all logs"
            )),
            Effect::NoOp if always_changes(&operation.action) => report.add(format!(
                "{name} was acknowledged without a version, but cannot be a no-op"
            )),
            Effect::NoOp => {}
            Effect::Change(change) => {
                check_change(&analysis.journal, operation, change, report);
                check_replicated(analysis, operation, change, report);
            }
        }
    }
    check_conflict_logs(analysis, report);
}

/// Returns whether the action produces a change regardless of the current state.
fn always_changes(action: &Action) -> bool {
    match action {
        Action::Put { .. } => true,
        Action::Add { delta, .. } => *delta != 0,
        Action::ChangeMembers { add, .. } => !add.is_empty(),
        Action::ChangeFields { set, .. } => !set.is_empty(),
        _ => false,
    }
}

fn check_change(journal: &Journal<'_>, operation: &Operation, change: ChangeNumber, report: &mut Report) {
    let name = OperationName(operation);
    let facts = journal.change(change);
    if facts.version.region != operation.region {
        let change = change_name(journal, change);
        report.add(format!(
            "{name} was acknowledged by a region other than the origin of {change}"
        ));
    }
    if !matches_request(journal, &operation.action, change) {
        let change = change_name(journal, change);
        report.add(format!(
            "{name} was acknowledged, but {change} does not match the request: {:?}",
            facts.delta
        ));
    }
    match (operation.ended, journal.logged_at(operation.region, change)) {
        // If the times are equal, the disk write came first.
        (Some(ended), Some(durable_at)) if durable_at <= ended => {}
        (Some(_), Some(durable_at)) => report.add(format!(
            "{name} was acknowledged before it was durable at {durable_at}"
        )),
        _ => report.add(format!(
            "{name} was acknowledged, but is missing from its region's log"
        )),
    }
}

/// Returns whether the changes ending at `last` match the client's request.
fn matches_request(journal: &Journal<'_>, action: &Action, last: ChangeNumber) -> bool {
    let delta = journal.change(last).delta;
    let part = |change: ChangeNumber| journal.row(journal.change(change).row).sub_key;
    match (action, delta) {
        (Action::Put { value, .. }, _) => content(journal, last) == Some(value),
        (Action::Delete { .. }, Delta::Register { content, .. }) => content.is_none(),
        (Action::Add { delta, .. }, Delta::CounterTotals { .. }) => {
            journal.change(last).amount == i128::from(*delta)
        }
        (Action::Reset, Delta::CounterFloors { .. }) => true,
        (Action::ChangeMembers { add, remove, .. }, Delta::MemberRemove { member }) => {
            add.is_empty() && remove.iter().any(|removed| removed == member.as_str())
        }
        (Action::ChangeMembers { add, .. }, _) => ends_with(journal, last, add, |change, wanted: &String| {
            let is_add = matches!(journal.change(change).delta, Delta::MemberAdd { .. });
            is_add && part(change) == Some(wanted.as_str())
        }),
        (Action::ChangeFields { set, remove }, Delta::FieldRemove { field }) => {
            set.is_empty() && remove.iter().any(|removed| removed == field.as_str())
        }
        (Action::ChangeFields { set, .. }, _) => {
            let is_set = |change, (field, value): &(String, String)| {
                let held = field_value(journal, change);
                part(change) == Some(field.as_str()) && held.is_some_and(|held| is_same_json(value, held))
            };
            ends_with(journal, last, set, is_set)
        }
        _ => false,
    }
}

/// Returns whether the changes ending at `last` match `additions` in order, all within one commit
/// and record.
fn ends_with<T>(
    journal: &Journal<'_>,
    last: ChangeNumber,
    additions: &[T],
    is_match: impl Fn(ChangeNumber, &T) -> bool,
) -> bool {
    let commit = journal.commit(journal.change(last).commit);
    let record = journal.record_of(last).id;
    let first = (last.0 + 1).checked_sub(additions.len());
    let Some(first) = first.filter(|first| *first >= commit.first_change.0) else {
        return false;
    };
    let mut changes = (first..=last.0).map(ChangeNumber).zip(additions);
    !additions.is_empty()
        && changes
            .all(|(change, addition)| journal.record_of(change).id == record && is_match(change, addition))
}

/// Checks that the change reached every region.
fn check_replicated(
    analysis: &Analysis<'_>,
    operation: &Operation,
    change: ChangeNumber,
    report: &mut Report,
) {
    let facts = analysis.journal.change(change);
    for (region, final_region) in analysis.settled_regions() {
        let vector = final_region.vectors.get(&facts.partition);
        let is_present = if final_region.vectors.is_empty() {
            analysis.journal.log_position(*region, change).is_some()
        } else {
            vector.is_some_and(|vector| vector.covers(&facts.dot))
        };
        if !is_present {
            report.add(format!(
                "{} was acknowledged but never reached {region}: version vector {vector:?} is missing {}",
                OperationName(operation),
                change_name(&analysis.journal, change)
            ));
        }
    }
}

/// Identifies a losing version by record, field and version.
type LosingVersionKey<'a> = (&'a RecordId, Option<&'a str>, Version);

fn check_conflict_logs(analysis: &Analysis<'_>, report: &mut Report) {
    let journal = &analysis.journal;
    let lost = lost_everywhere(&analysis.journal);
    // For resynced partitions, the source region resolved the conflicts and recorded them in its
    // own conflict log.
    let logged = analysis.evidence.logged.iter();
    let resynced: HashSet<(RegionId, PartitionId)> = logged
        .filter(|logged| logged.index == LogIndex(0))
        .map(|logged| (logged.region, logged.partition))
        .collect();
    for (region, final_region) in analysis.settled_regions() {
        let mut conflict_log: HashMap<LosingVersionKey<'_>, Option<&Bytes>> = HashMap::new();
        for entry in &final_region.conflict_log {
            let field = entry.field.as_ref().map(|field| field.as_str());
            conflict_log.insert((&entry.record, field, entry.losing_version), entry.value.as_ref());
        }
        let local_replay = analysis.replays.get(region);
        let lost_locally = local_replay.map_or(&[][..], |replay| &replay.losing_versions);
        for losing_version in lost.iter().chain(lost_locally).copied() {
            let facts = journal.change(losing_version);
            let name = (
                journal.record_of(losing_version).id,
                journal.row(facts.row).sub_key,
                facts.version,
            );
            match conflict_log.get(&name) {
                // An expired value may have been discarded before it lost.
                None | Some(None) if is_discarded(journal, losing_version) => {}
                None if resynced.contains(&(*region, facts.partition)) => {}
                None => report.add(format!(
                    "{} lost to a concurrent change but is missing from the conflict log in {region}",
                    change_name(journal, losing_version)
                )),
                Some(value) if value.cloned() != bytes_of(journal, losing_version) => report.add(format!(
                    "{} has the wrong value in the conflict log in {region}: {value:?}",
                    change_name(journal, losing_version)
                )),
                Some(_) => {}
            }
        }
        check_phantom_conflicts(journal, *region, final_region, report);
    }
}

/// Returns the changes that are neither superseded nor visible, excluding those that lost to an
/// identical value.
fn lost_everywhere(journal: &Journal<'_>) -> Vec<ChangeNumber> {
    let mut lost = Vec::new();
    for row in journal.rows() {
        let changes = &journal.row(row).changes;
        let can_lose = |change: &ChangeNumber| {
            matches!(
                journal.change(*change).delta,
                Delta::Register { .. }
                    | Delta::FieldPut { .. }
                    | Delta::ObjectPut { .. }
                    | Delta::UploadPut { .. }
            )
        };
        if !changes.iter().any(can_lose) {
            continue;
        }
        let frontier = Frontier::for_row(journal, row, supersedes_observed);
        let state = final_state(journal, row);
        // A register exposes all live siblings, but a field exposes only its highest version.
        let shown_max = if journal.row(row).sub_key.is_some() {
            1
        } else {
            usize::MAX
        };
        // Losing to an identical value is not logged as a conflict, even if the winner is later
        // replaced.
        let has_equal = |change: ChangeNumber| {
            changes.iter().any(|other| {
                journal.are_concurrent(change, *other)
                    && journal.rank(*other) > journal.rank(change)
                    && !matches!(
                        journal.change(*other).delta,
                        Delta::Purge(_) | Delta::CounterFold(_)
                    )
                    && is_equal(journal, *other, change)
            })
        };
        let has_lost = |change: &ChangeNumber| {
            stores_value(journal.change(*change).delta)
                && !frontier.covers(journal, *change)
                && !state
                    .live()
                    .iter()
                    .take(shown_max)
                    .any(|observed| observed == change)
                && !has_equal(*change)
                && !is_purged(journal, *change)
        };
        lost.extend(changes.iter().copied().filter(has_lost));
    }
    lost
}

/// Returns the value that the conflict log must hold for a losing change.
fn bytes_of(journal: &Journal<'_>, change: ChangeNumber) -> Option<Bytes> {
    let bytes = content(journal, change).or_else(|| field_value(journal, change));
    let object_bytes = || Some(encode_lost_object(&object_value(journal, change)?).into());
    bytes.cloned().or_else(object_bytes)
}

/// Checks that every conflict log entry corresponds to a logged write.
fn check_phantom_conflicts(
    journal: &Journal<'_>,
    region: RegionId,
    final_region: &FinalRegion,
    report: &mut Report,
) {
    for entry in &final_region.conflict_log {
        let change = journal.change_of(&entry.record, entry.losing_version);
        let is_real = change.is_some_and(|change| {
            let row = journal.row(journal.change(change).row);
            row.sub_key == entry.field.as_ref().map(|field| field.as_str())
                && (bytes_of(journal, change) == entry.value
                    || (entry.value.is_none() && is_discarded(journal, change)))
        });
        if !is_real {
            report.add(format!(
                "the conflict log in {region} has an entry that was never written: {entry:?}"
            ));
        }
    }
}
