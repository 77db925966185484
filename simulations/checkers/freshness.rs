//! (g) Freshness across regions and sessions. A `global_quorum` read reflects every `global_quorum`
//! write acknowledged in any region before the read started. No read is staler than its
//! `Atoll-Staleness-Ms` header, measured against writes acknowledged in any region.
//!
//! To avoid false positives, each read is assigned its latest matching log position. This checker
//! requires logs.

use std::collections::HashMap;
use std::time::Duration;

use crate::evidence::{Moment, Operation, Promise};

use super::report::{OperationName, Report, change_name};
use super::study::{ChangeNumber, Effect, RecordNumber, Study, Window};

/// A write, its acknowledgment time and its last change.
type Written<'a> = (&'a Operation, Moment, ChangeNumber);

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    let mut written: HashMap<RecordNumber, Vec<Written<'_>>> = HashMap::new();
    for (operation, effect, window) in study.operations() {
        if let (Effect::Change(change), Some(window), Some(ended)) = (effect, window, operation.ended) {
            let of_record = written.entry(window.record).or_default();
            of_record.push((operation, ended, change));
        }
    }
    for (operation, _, window) in study.operations() {
        if let Some(window) = window.filter(|_| !operation.action.is_write())
            && let Some(of_record) = written.get(&window.record)
        {
            check_read(study, operation, window, of_record, report);
        }
    }
}

fn check_read(
    study: &Study<'_>,
    read: &Operation,
    window: &Window,
    written: &[Written<'_>],
    report: &mut Report,
) {
    let journal = &study.journal;
    // The linearizability checker reports reads that match no log position.
    let (Some(explained), Some(answer)) = (window.explained, read.answer()) else {
        return;
    };
    let staleness = answer.staleness_ms.map(Duration::from_millis);
    let known_by = staleness.and_then(|staleness| read.started.elapsed().checked_sub(staleness));
    let logs = journal.logs.get(&read.region);
    let is_shown = |change| {
        let place = logs.and_then(|logs| logs.place(journal.change(change).commit));
        place.is_some_and(|place| place <= explained.last)
    };
    // If the times are equal, the read may have started before the acknowledgment.
    let before = written.iter().filter(|(_, ended, _)| *ended < read.started);
    for (write, ended, change) in before.filter(|(.., change)| !is_shown(*change)) {
        if (read.promise, write.promise) == (Promise::Majority, Promise::Majority) {
            report.add(format!(
                "{} at global_quorum returned a state without {}, previously acknowledged at \
                 global_quorum",
                OperationName(read),
                change_name(journal, *change)
            ));
        }
        // For node-local reads, the bound excludes same-region writes because the node may lag
        // behind its peers.
        let is_bound = read.promise != Promise::Node || write.region != read.region;
        if is_bound && known_by.is_some_and(|known_by| ended.elapsed() < known_by) {
            report.add(format!(
                "{} reported a staleness of at most {staleness:?} but returned a state without \
                 {}, acknowledged at {ended}",
                OperationName(read),
                change_name(journal, *change)
            ));
        }
    }
}
