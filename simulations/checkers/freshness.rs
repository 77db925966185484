//! (g) How new what a read shows must be, beyond its own region and session: at `global_quorum` it shows every write that
//! was acknowledged at `global_quorum` before it began, in whatever region; and no read is older than its
//! `Atoll-Staleness-Ms` says, against what any region had acknowledged.
//!
//! A read is taken to be as late as it can be (its last fitting place), so that what is found is wrong for sure. Without
//! logs nothing is said.

use std::collections::HashMap;
use std::time::Duration;

use crate::evidence::{Moment, Operation, Promise};

use super::report::{OperationName, Report, change_name};
use super::study::{ChangeNumber, Effect, RecordNumber, Study, Window};

/// A write, when it was acknowledged, and what it did.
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
    // A read that fits nowhere is the finding of another checker.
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
    // `<`: at the very moment at which the write was acknowledged, the read may have begun before.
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
        // Of its own region it says nothing, where a node may be behind the others.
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
