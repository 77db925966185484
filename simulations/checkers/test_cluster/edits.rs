//! Helpers for corrupting evidence and asserting on checker results.

use std::sync::Arc;

use atoll_core::model::records::change::Commit;

use super::super::{Analysis, check_all};
use super::{record, region};
use crate::evidence::{
    Action, Condition, Evidence, FinalRegion, Logged, Observed, Outcome, SuccessResponse, Violation,
};

/// Asserts that all checkers pass, with and without logs.
pub(crate) fn assert_accepted(evidence: Evidence) {
    assert_eq!(check_all(&Analysis::new(&evidence)), []);
    assert_eq!(check_all(&Analysis::new(&super::without_logs(evidence))), []);
}

fn found_by(evidence: &Evidence, checker: &str) -> Vec<Violation> {
    let mut violations = check_all(&Analysis::new(evidence));
    violations.retain(|violation| violation.checker == checker);
    violations
}

/// Asserts that `checker` reports a violation whose message contains `part`.
pub(crate) fn assert_found(evidence: &Evidence, checker: &str, part: &str) {
    let found = found_by(evidence, checker);
    assert!(
        found.iter().any(|violation| violation.detail.contains(part)),
        "expected {checker} to report {part:?}, got {found:#?}"
    );
}

/// Asserts that `checker` reports no violations. Other checkers are ignored.
pub(crate) fn assert_passes(evidence: &Evidence, checker: &str) {
    assert_eq!(found_by(evidence, checker), []);
}

/// Returns the indexes of an operation's log entries in the named region, or in all regions if
/// `name` is `None`.
pub(crate) fn entries(evidence: &Evidence, id: usize, name: Option<&str>) -> Vec<usize> {
    let version = evidence.operations[id].response().unwrap().version.unwrap();
    let is_match = |logged: &Logged| {
        let commit = &logged.commit;
        name.is_none_or(|name| logged.region == region(name))
            && (0..commit.changes.len()).any(|position| commit.change_meta(position).version() == version)
    };
    let positions = 0..evidence.logged.len();
    positions
        .filter(|position| is_match(&evidence.logged[*position]))
        .collect()
}

/// Returns an operation's log entry in the named region.
pub(crate) fn entry<'a>(evidence: &'a mut Evidence, id: usize, name: &str) -> &'a mut Logged {
    let position = entries(evidence, id, Some(name))[0];
    &mut evidence.logged[position]
}

/// Edits an operation's commit in every log.
pub(crate) fn edit_commits(evidence: &mut Evidence, id: usize, edit: impl Fn(&mut Commit)) {
    for position in entries(evidence, id, None) {
        edit(Arc::make_mut(&mut evidence.logged[position].commit));
    }
}

pub(crate) fn response_mut(evidence: &mut Evidence, id: usize) -> &mut SuccessResponse {
    match &mut evidence.operations[id].outcome {
        Outcome::Done(response) => response,
        other => panic!("operation did not succeed: {other:?}"),
    }
}

pub(crate) fn set_condition(evidence: &mut Evidence, id: usize, new_condition: Condition) {
    match &mut evidence.operations[id].action {
        Action::Put { condition, .. }
        | Action::Add { condition, .. }
        | Action::ChangeMembers { condition, .. } => *condition = new_condition,
        other => panic!("cannot set a precondition on {other:?}"),
    }
}

/// Replaces an operation's result and clears its version, tag and staleness.
pub(crate) fn set_observed(evidence: &mut Evidence, id: usize, observed: &Observed) {
    *response_mut(evidence, id) = SuccessResponse {
        staleness_ms: None,
        version: None,
        tag: None,
        observed: observed.clone(),
    };
}

/// Returns the final state of the named region.
pub(crate) fn final_region_mut<'a>(evidence: &'a mut Evidence, name: &str) -> &'a mut FinalRegion {
    evidence.final_states.get_mut(&region(name)).unwrap()
}

/// Sets the result of a record's final read in every region.
pub(crate) fn set_final_read(evidence: &mut Evidence, name: &str, observed: &Observed) {
    for final_region in evidence.final_states.values_mut() {
        final_region.reads.insert(record(name), observed.clone());
    }
}
