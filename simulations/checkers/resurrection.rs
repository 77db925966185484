//! (d) No resurrection. Once a member, field, version or value is removed or replaced by a change
//! that observed it, it must not appear in the final state or in any read that starts after the
//! removal is visible in that region.

use std::collections::HashMap;

use atoll_core::format::keys::RowKey;
use atoll_core::format::values::decode_row;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::change::Delta;
use atoll_core::model::records::{RecordId, RecordType};

use super::analysis::expectation::{content, field_value, is_same_json};
use super::analysis::reference::{Frontier, stores_value, supersedes_observed};
use super::analysis::replay::replaces;
use super::analysis::{Analysis, ChangeNumber, Journal, RowNumber, Window};
use super::report::{OperationName, RecordName, Report, change_name, text};
use super::resurrection_without_logs;
use crate::evidence::{Action, Observed, Operation};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if !analysis.has_logs() {
        return resurrection_without_logs::check(analysis.evidence, report);
    }
    let journal = &analysis.journal;
    // For each row, the changes observed by its removals and writes.
    let frontiers: Vec<Frontier> = journal
        .rows()
        .map(|row| Frontier::for_row(journal, row, supersedes_observed))
        .collect();
    let is_removed = |change: ChangeNumber| frontiers[journal.change(change).row.0].covers(journal, change);
    check_rows(analysis, &is_removed, report);
    for (region, final_region) in analysis.settled_regions() {
        for (record, observed) in &final_region.reads {
            for value in resurrected_values(journal, record, observed, &is_removed, &|_| true) {
                report.add(format!(
                    "final read in {region} returned {value} for {}, which was removed or \
                     replaced by a change that observed it",
                    RecordName(record)
                ));
            }
        }
    }
    for (read, _, window) in analysis.operations() {
        // A read that matches a log position in its window cannot contain resurrected data.
        if let Some(window) = window.filter(|window| !read.action.is_write() && window.matching.is_none()) {
            check_read(journal, read, window, report);
        }
    }
}

/// Checks every dot in the final stored rows.
fn check_rows(analysis: &Analysis<'_>, is_removed: &dyn Fn(ChangeNumber) -> bool, report: &mut Report) {
    let journal = &analysis.journal;
    let mut by_dot: HashMap<(PartitionId, Dot), ChangeNumber> = HashMap::new();
    for number in journal.changes() {
        let change = journal.change(number);
        by_dot.insert((change.partition, change.dot), number);
    }
    for (region, final_region) in analysis.settled_regions() {
        for (key, value) in &final_region.rows {
            let Ok(key) = RowKey::decode(key) else { continue };
            for dot in dots(key.row.record.record_type, value) {
                let change = by_dot.get(&(key.partition, dot)).copied();
                if let Some(change) = change.filter(|change| is_removed(*change)) {
                    report.add(format!(
                        "final state in {region} contains {}, which was removed or replaced by a \
                         change that observed it",
                        change_name(journal, change)
                    ));
                }
            }
        }
    }
}

fn dots(record_type: RecordType, value: &[u8]) -> Vec<Dot> {
    // The `final_state` checker reports rows that fail to decode.
    decode_row(record_type, value).map_or_else(|_| Vec::new(), |row| row.dots())
}

/// Returns the observed values whose source changes have all been removed. Only changes selected by
/// `is_present` are considered.
fn resurrected_values(
    journal: &Journal<'_>,
    record: &RecordId,
    observed: &Observed,
    is_removed: &dyn Fn(ChangeNumber) -> bool,
    is_present: &dyn Fn(ChangeNumber) -> bool,
) -> Vec<String> {
    let Some(number) = journal.record_number(record) else {
        return Vec::new();
    };
    // Considers every change to the row that wrote the value. For a set member, that is every add.
    let all_gone = |row: RowNumber, wrote: &dyn Fn(ChangeNumber) -> bool| {
        let mut changes = journal
            .row(row)
            .changes
            .iter()
            .copied()
            .filter(|change| is_present(*change) && wrote(*change))
            .peekable();
        changes.peek().is_some() && changes.all(is_removed)
    };
    let part_gone = |part: &str, wrote: &dyn Fn(ChangeNumber) -> bool| {
        journal.part(number, part).is_some_and(|row| all_gone(row, wrote))
    };
    let value_gone = |value: &[u8]| {
        let wrote = |change: ChangeNumber| content(journal, change).is_some_and(|content| content == value);
        let mut rows = journal.record(number).rows.iter();
        rows.any(|row| all_gone(*row, &wrote))
    };
    let mut resurrected = Vec::new();
    match observed {
        Observed::Value(value) if value_gone(value) => resurrected.push(text(value)),
        Observed::Siblings(siblings) => {
            let gone = siblings.iter().filter(|(_, value)| value_gone(value));
            resurrected.extend(gone.map(|(_, value)| text(value)));
        }
        Observed::Members(members) => {
            let is_add = |change: ChangeNumber| stores_value(journal.change(change).delta);
            let gone = members.iter().filter(|member| part_gone(member, &is_add));
            resurrected.extend(gone.cloned());
        }
        Observed::Fields(fields) => {
            for (field, value) in fields {
                let wrote = |change: ChangeNumber| {
                    field_value(journal, change).is_some_and(|held| is_same_json(value, held))
                };
                if part_gone(field, &wrote) {
                    resurrected.push(format!("{field} = {value}"));
                }
            }
        }
        _ => {}
    }
    resurrected
}

/// Checks a read that matches no log position for values that were definitely removed before it
/// started.
fn check_read(journal: &Journal<'_>, read: &Operation, window: &Window, report: &mut Report) {
    let Some(response) = read.response() else { return };
    let observed = match (&read.action, &response.observed) {
        (Action::Contains { member }, Observed::Member(true)) => Observed::Members(vec![member.clone()]),
        (_, observed) => observed.clone(),
    };
    let is_logged_by = |change: ChangeNumber, latest: usize| {
        let log_position = journal.log_position(read.region, change);
        log_position.is_some_and(|log_position| log_position <= latest)
    };
    let is_removed = |change: ChangeNumber| {
        let mut later = journal.row(journal.change(change).row).changes.iter();
        later.any(|later| {
            is_logged_by(*later, window.lower)
                && !matches!(journal.change(*later).delta, Delta::CounterTotals { .. })
                && replaces(journal, *later, change)
        })
    };
    let is_present = |change: ChangeNumber| is_logged_by(change, window.upper);
    for value in resurrected_values(journal, &read.record, &observed, &is_removed, &is_present) {
        report.add(format!(
            "{} returned {value}, which its region had removed or replaced before the read started",
            OperationName(read)
        ));
    }
}
