//! (g) Freshness across regions and sessions. A `global_quorum` read reflects every `global_quorum`
//! write acknowledged in any region before the read started. No read is staler than its
//! `Atoll-Staleness-Ms` header, measured against writes acknowledged in any region.
//!
//! A `global_quorum` write is ordered after the same writes, unless it adds to a counter.
//!
//! To avoid false positives, each read is assigned its latest matching log position. This checker
//! requires logs.

use std::collections::HashMap;
use std::time::Duration;

use super::analysis::{Analysis, ChangeNumber, Effect, RecordNumber, Window};
use super::report::{OperationName, Report, change_name};
use crate::evidence::{Action, Guarantee, Moment, Operation};

/// A write, its acknowledgment time and its last change.
type Written<'a> = (&'a Operation, Moment, ChangeNumber);

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    let mut written: HashMap<RecordNumber, Vec<Written<'_>>> = HashMap::new();
    for (operation, effect, window) in analysis.operations() {
        if let (Effect::Change(change), Some(window), Some(ended)) = (effect, window, operation.ended) {
            let record_writes = written.entry(window.record).or_default();
            record_writes.push((operation, ended, change));
        }
    }
    for (operation, effect, window) in analysis.operations() {
        if let Some(window) = window
            && let Some(record_writes) = written.get(&window.record)
        {
            if operation.action.is_write() {
                check_write(analysis, (operation, effect), window, record_writes, report);
            } else {
                check_read(analysis, operation, window, record_writes, report);
            }
        }
    }
}

fn check_write(
    analysis: &Analysis<'_>,
    (write, effect): (&Operation, Effect),
    window: &Window,
    written: &[Written<'_>],
    report: &mut Report,
) {
    if write.guarantee != Guarantee::Majority || matches!(write.action, Action::Add { .. }) {
        return;
    }
    let journal = &analysis.journal;
    let position = match effect {
        Effect::Change(change) => journal.log_position(write.region, change),
        Effect::NoOp => Some(window.upper),
        Effect::Unreported | Effect::Missing => None,
    };
    let Some(position) = position else {
        return;
    };
    for (earlier, ended, change) in written {
        let is_required = earlier.guarantee == Guarantee::Majority && *ended < write.started;
        let applied_at = journal.log_position(write.region, *change);
        if is_required && applied_at.is_none_or(|applied_at| applied_at > position) {
            report.add(format!(
                "{} at global_quorum did not observe {}, previously acknowledged at global_quorum",
                OperationName(write),
                change_name(journal, *change)
            ));
        }
    }
}

fn check_read(
    analysis: &Analysis<'_>,
    read: &Operation,
    window: &Window,
    written: &[Written<'_>],
    report: &mut Report,
) {
    let journal = &analysis.journal;
    // The linearizability checker reports reads that match no log position.
    let (Some(matching), Some(response)) = (window.matching, read.response()) else {
        return;
    };
    let staleness = response.staleness_ms.map(Duration::from_millis);
    let fresh_as_of = staleness.and_then(|staleness| read.started.elapsed().checked_sub(staleness));
    let logs = journal.logs.get(&read.region);
    let is_visible = |change| {
        let log_position = logs.and_then(|logs| logs.log_position(journal.change(change).commit));
        log_position.is_some_and(|log_position| log_position <= matching.last)
    };
    // If the times are equal, the read may have started before the acknowledgment.
    let before = written.iter().filter(|(_, ended, _)| *ended < read.started);
    for (write, ended, change) in before.filter(|(.., change)| !is_visible(*change)) {
        if (read.guarantee, write.guarantee) == (Guarantee::Majority, Guarantee::Majority) {
            report.add(format!(
                "{} at global_quorum returned a state without {}, previously acknowledged at \
                 global_quorum",
                OperationName(read),
                change_name(journal, *change)
            ));
        }
        // For node-local reads, the bound excludes same-region writes because the node may lag
        // behind its peers.
        let is_bound = read.guarantee != Guarantee::Node || write.region != read.region;
        if is_bound && fresh_as_of.is_some_and(|fresh_as_of| ended.elapsed() < fresh_as_of) {
            report.add(format!(
                "{} reported a staleness of at most {staleness:?} but returned a state without \
                 {}, acknowledged at {ended}",
                OperationName(read),
                change_name(journal, *change)
            ));
        }
    }
}
