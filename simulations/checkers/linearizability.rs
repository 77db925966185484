//! (h) Linearizability within a region, including preconditions.
//!
//! With logs, verifies that the region's log is a valid linearization for all record types:
//!
//! - Each write became durable between its start and end, after everything known to be visible when
//!   it started.
//! - Each read returns a state within its window ([`super::analysis::windows`]).
//! - An accepted precondition holds immediately before its change. A rejected one fails at some
//!   point in the window.
//! - A write's response reflects the state immediately after the write.
//!
//! A counter's entity tag is an opaque hash, so a write conditional on a tag is checked against the
//! value that was returned with that tag.
//!
//! Without logs, searches for a linearization of each register that only one region writes
//! ([`super::wing_gong`]).

use atoll_core::model::records::RecordType;

use super::analysis::expectation::Expectation;
use super::analysis::{Analysis, ChangeNumber, Effect, Replay, RowNumber, RowState, Window};
use super::preconditions::{ObservedTags, PreconditionState};
use super::register_histories;
use super::report::{OperationName, Report, change_name};
use crate::evidence::{Action, Condition, Observed, Operation, Outcome};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if !analysis.has_logs() {
        return register_histories::check(analysis.evidence, report);
    }
    let observed_tags = ObservedTags::from_evidence(analysis.evidence, report);
    for (operation, effect, window) in analysis.operations() {
        let checker = OperationCheck {
            analysis,
            observed_tags: &observed_tags,
            operation,
            window,
            replay: analysis.replays.get(&operation.region),
        };
        let violation = match effect {
            _ if !operation.action.is_write() => checker.check_read(),
            Effect::Change(change) => checker
                .check_position(change)
                .or_else(|| checker.check_precondition(change))
                .or_else(|| checker.check_response(change))
                .or_else(|| checker.check_removals(change)),
            Effect::NoOp => checker.check_noop_precondition().or_else(|| checker.check_noop()),
            Effect::Unreported => checker.check_rejection(),
            // The durability checker reports writes that are missing from all logs.
            Effect::Missing => None,
        };
        if let Some(violation) = violation {
            report.add(format!("{} {violation}", OperationName(operation)));
        }
    }
}

/// Returns whether a register with this entity tag satisfies `condition`.
pub(crate) fn holds(condition: &Condition, tag: Option<&str>) -> bool {
    match condition {
        Condition::None => true,
        Condition::Absent => tag.is_none(),
        Condition::Present => tag.is_some(),
        Condition::Tag(wanted) => tag == Some(wanted.trim_matches('"')),
    }
}

/// Checks one operation against its region's log. Each check returns a description of the
/// violation, if any.
struct OperationCheck<'a> {
    analysis: &'a Analysis<'a>,
    observed_tags: &'a ObservedTags<'a>,
    operation: &'a Operation,
    window: Option<&'a Window>,
    replay: Option<&'a Replay>,
}

impl OperationCheck<'_> {
    fn check_read(&self) -> Option<String> {
        let response = self.operation.response()?;
        let is_explained = match (self.window, self.replay) {
            (Some(window), Some(_)) => window.matching.is_some(),
            // The record was never written, or this region's log is empty.
            _ => Expectation::from_response(&self.operation.action, response).is_empty(),
        };
        if is_explained {
            return None;
        }
        let window = self
            .window
            .map(|window| {
                let lower = window.lower;
                let upper = window.upper;
                format!(": {lower} commits of its partition were known to be visible, {upper} were durable")
            })
            .unwrap_or_default();
        Some(format!(
            "returned {:?} ({:?}, {:?}), which matches no log position in its window{window}",
            response.observed, response.version, response.tag
        ))
    }

    fn check_position(&self, change: ChangeNumber) -> Option<String> {
        let journal = &self.analysis.journal;
        let region = self.operation.region;
        let log_position = journal.log_position(region, change)?;
        let window = self.window?;
        let durable_at = journal.logged_at(region, change)?;
        // A write may become durable at the same instant it is sent.
        if durable_at < self.operation.started {
            return Some(format!("was durable at {durable_at}, before it was sent"));
        }
        // The write must come strictly after everything visible when it started.
        (log_position <= window.lower).then(|| {
            format!(
                "is at log position {log_position}, but {} commits were known to be visible \
                 before it started",
                window.lower
            )
        })
    }

    fn check_precondition(&self, change: ChangeNumber) -> Option<String> {
        let before = self.replay?.before(&self.analysis.journal, change)?;
        let held = self.precondition_state(before);
        (self.meets(&held) == Some(false)).then(|| {
            format!(
                "was applied although its precondition did not hold: immediately before {} the \
                 row held {held}",
                change_name(&self.analysis.journal, change)
            )
        })
    }

    fn precondition_state(&self, state: Option<&RowState>) -> PreconditionState {
        PreconditionState::from_row(&self.analysis.journal, self.operation.record.record_type, state)
    }

    /// Evaluates the operation's precondition against `held`. Returns `None` if the
    /// result cannot be determined.
    fn meets(&self, held: &PreconditionState) -> Option<bool> {
        held.meets(self.operation, self.observed_tags)
    }

    /// Returns the row that the precondition targets, or `None` if it has no logged changes.
    fn precondition_row(&self, window: &Window) -> Option<RowNumber> {
        let journal = &self.analysis.journal;
        match self.operation.action.only_member() {
            Some(member) => journal.part(window.record, member),
            None => journal.record(window.record).rows.first().copied(),
        }
    }

    /// Checks that a write's response reflects the state immediately after the write.
    fn check_response(&self, change: ChangeNumber) -> Option<String> {
        let response = self.operation.response()?;
        let after = self.replay?.after(&self.analysis.journal, change)?;
        match (&response.observed, after) {
            (Observed::Total(observed), RowState::Total(total)) if i128::from(*observed) != *total => {
                return Some(format!(
                    "returned {observed}, but the counter was {total} after the write"
                ));
            }
            _ => {}
        }
        let tag = response.tag.as_deref().map(|tag| tag.trim_matches('"'))?;
        let expected = match self.operation.record.record_type {
            // Counter tags are opaque hashes, checked by `ObservedTags`.
            RecordType::Counter => return None,
            RecordType::Set => match self.precondition_state(Some(after)) {
                PreconditionState::Tagged(tag) => tag,
                held => {
                    return Some(format!(
                        "returned tag {tag:?}, but the row held {held} after the write"
                    ));
                }
            },
            _ => self.analysis.journal.change(change).version.to_string(),
        };
        (tag != expected).then(|| format!("returned tag {tag:?}, but the written version has tag {expected}"))
    }

    /// Checks that a request's removals took effect before its additions.
    fn check_removals(&self, last: ChangeNumber) -> Option<String> {
        let journal = &self.analysis.journal;
        let window = self.window?;
        let log_position = journal.log_position(self.operation.region, last)?;
        let additions = match &self.operation.action {
            Action::ChangeMembers { add, .. } => add.len(),
            Action::ChangeFields { set, .. } => set.len(),
            _ => return None,
        };
        let first_addition = ChangeNumber((last.0 + 1).checked_sub(additions)?);
        self.removed_parts().iter().find_map(|part| {
            let row = journal.part(window.record, part)?;
            let held = self.replay?.row_before(row, log_position, first_addition)?;
            (!held.live().is_empty()).then(|| format!("failed to remove {part:?}"))
        })
    }

    fn removed_parts(&self) -> &[String] {
        match &self.operation.action {
            Action::ChangeMembers { remove, .. } | Action::ChangeFields { remove, .. } => remove,
            _ => &[],
        }
    }

    /// Returns every state of the precondition's target row during the operation's window.
    fn states_in_window(&self) -> Vec<PreconditionState> {
        let (Some(window), Some(replay)) = (self.window, self.replay) else {
            return vec![PreconditionState::Absent];
        };
        let row = self.precondition_row(window);
        let initial = row.and_then(|row| replay.at(row, window.lower));
        let steps = row.map_or(&[][..], |row| replay.steps(row)).iter();
        let later = steps
            .filter(|step| is_within(step.log_position, window))
            .map(|step| self.precondition_state(Some(&step.state)));
        std::iter::once(self.precondition_state(initial))
            .chain(later)
            .collect()
    }

    /// Checks the precondition of a no-op write. A no-op implies that the target was absent, so a
    /// precondition requiring it to exist should have failed. Counters are the exception: a write
    /// to an existing counter can also be a no-op.
    fn check_noop_precondition(&self) -> Option<String> {
        let is_counter = self.operation.record.record_type == RecordType::Counter;
        let held = if is_counter {
            self.states_in_window()
        } else {
            vec![PreconditionState::Absent]
        };
        held.iter()
            .all(|held| self.meets(held) == Some(false))
            .then(|| "succeeded as a no-op, so its precondition did not hold".to_owned())
    }

    /// Checks that a write acknowledged as a no-op would have been one at some point in its window.
    fn check_noop(&self) -> Option<String> {
        let total = |held: &PreconditionState| match held {
            PreconditionState::Absent => Some(0),
            PreconditionState::Total(total) => Some(*total),
            PreconditionState::Tagged(_) => None,
        };
        let mut held = self.states_in_window().into_iter();
        let (is_explained, verb) = match &self.operation.action {
            Action::Delete { .. } => (
                held.any(|held| matches!(held, PreconditionState::Absent)),
                "delete",
            ),
            Action::Reset => (held.any(|held| total(&held) == Some(0)), "reset"),
            Action::Add { .. } => {
                let observed = self.operation.response().map(|response| &response.observed);
                let is_visible = |held| matches!(observed, Some(Observed::Total(observed)) if total(&held) == Some(i128::from(*observed)));
                (held.any(is_visible), "add")
            }
            _ => return self.check_noop_removal(),
        };
        (!is_explained)
            .then(|| format!("was a no-op {verb}, which matches no state of the record in its window"))
    }

    fn check_noop_removal(&self) -> Option<String> {
        let window = self.window?;
        let replay = self.replay?;
        let always_present = |part: &&String| {
            let Some(row) = self.analysis.journal.part(window.record, part) else {
                return false;
            };
            let initial = replay.at(row, window.lower).map_or(&[][..], RowState::live);
            let mut later = replay
                .steps(row)
                .iter()
                .filter(|step| is_within(step.log_position, window));
            !initial.is_empty() && later.all(|step| !step.state.live().is_empty())
        };
        let part = self.removed_parts().iter().find(always_present)?;
        Some(format!(
            "found nothing to remove, but {part:?} was present throughout"
        ))
    }

    /// Checks that a rejected precondition was false at some point in the window.
    fn check_rejection(&self) -> Option<String> {
        let is_rejected = matches!(self.operation.outcome, Outcome::Rejected { status: 412, .. });
        if !is_rejected {
            return None;
        }
        // A group commit evaluates writes sequentially, so the rejection may follow any individual
        // change in a commit.
        let held = self.states_in_window();
        let always_held = held.iter().all(|held| self.meets(held) == Some(true));
        always_held.then(|| "was rejected although its precondition held throughout".to_owned())
    }
}

fn is_within(log_position: usize, window: &Window) -> bool {
    // The commit at the lower bound was already visible when the operation started.
    window.lower < log_position && log_position <= window.upper
}
