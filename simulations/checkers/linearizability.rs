//! (h) Linearizability within a region, including preconditions.
//!
//! With logs, verifies that the region's log is a valid linearization for all record types:
//!
//! - Each write became durable between its start and end, after everything known to be visible when
//!   it started.
//! - Each read returns a state within its window ([`super::study::windows`]).
//! - An accepted precondition holds immediately before its change. A rejected one fails at some
//!   point in the window.
//! - A write's response reflects the state immediately after the write.
//!
//! A counter's entity tag is an opaque hash, so a write conditional on a tag is checked against the
//! value that was returned with that tag.
//!
//! Without logs, searches for a linearization of each register that only one region writes
//! ([`super::wing_gong`]).

use atoll::model::record::RecordType;

use crate::evidence::{Action, Condition, Operation, Outcome, Shown};

use super::preconditions::{Held, ShownTags};
use super::register_histories;
use super::report::{OperationName, Report, change_name};
use super::study::expectation::Expectation;
use super::study::{ChangeNumber, Effect, Replay, RowNumber, Shows, Study, Window};

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    if !study.has_logs() {
        return register_histories::check(study.evidence, report);
    }
    let shown_tags = ShownTags::of(study.evidence, report);
    for (operation, effect, window) in study.operations() {
        let scene = Scene {
            study,
            shown_tags: &shown_tags,
            operation,
            window,
            replay: study.replays.get(&operation.region),
        };
        let wrong = match effect {
            _ if !operation.action.is_write() => scene.check_read(),
            Effect::Change(change) => scene
                .check_place(change)
                .or_else(|| scene.check_precondition(change))
                .or_else(|| scene.check_answer(change))
                .or_else(|| scene.check_removals(change)),
            Effect::Nothing => scene.check_demand_of_nothing().or_else(|| scene.check_nothing()),
            Effect::NotSaid => scene.check_refusal(),
            // The durability checker reports writes that are missing from all logs.
            Effect::Missing => None,
        };
        if let Some(wrong) = wrong {
            report.add(format!("{} {wrong}", OperationName(operation)));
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
struct Scene<'a> {
    study: &'a Study<'a>,
    shown_tags: &'a ShownTags<'a>,
    operation: &'a Operation,
    window: Option<&'a Window>,
    replay: Option<&'a Replay>,
}

impl Scene<'_> {
    fn check_read(&self) -> Option<String> {
        let answer = self.operation.answer()?;
        let is_explained = match (self.window, self.replay) {
            (Some(window), Some(_)) => window.explained.is_some(),
            // The record was never written, or this region's log is empty.
            _ => Expectation::of_answer(&self.operation.action, answer).is_nothing(),
        };
        if is_explained {
            return None;
        }
        let window = self
            .window
            .map(|window| {
                let (lower, upper) = (window.lower, window.upper);
                format!(": {lower} commits of its partition were known to be visible, {upper} were durable")
            })
            .unwrap_or_default();
        Some(format!(
            "returned {:?} ({:?}, {:?}), which matches no log position in its window{window}",
            answer.shown, answer.version, answer.tag
        ))
    }

    fn check_place(&self, change: ChangeNumber) -> Option<String> {
        let journal = &self.study.journal;
        let region = self.operation.region;
        let (place, window) = (journal.place(region, change)?, self.window?);
        let durable_at = journal.logged_at(region, change)?;
        // A write may become durable at the same instant it is sent.
        if durable_at < self.operation.started {
            return Some(format!("was durable at {durable_at}, before it was sent"));
        }
        // The write must come strictly after everything visible when it started.
        (place <= window.lower).then(|| {
            format!(
                "is at log position {place}, but {} commits were known to be visible before it started",
                window.lower
            )
        })
    }

    fn check_precondition(&self, change: ChangeNumber) -> Option<String> {
        let before = self.replay?.before(&self.study.journal, change)?;
        let held = self.held(before);
        (self.meets(&held) == Some(false)).then(|| {
            format!(
                "was applied although its precondition did not hold: immediately before {} the \
                 row held {held}",
                change_name(&self.study.journal, change)
            )
        })
    }

    fn held(&self, shows: Option<&Shows>) -> Held {
        Held::of(&self.study.journal, self.operation.record.record_type, shows)
    }

    /// Evaluates the operation's precondition against `held`. Returns `None` if the result cannot
    /// be determined.
    fn meets(&self, held: &Held) -> Option<bool> {
        held.meets(self.operation, self.shown_tags)
    }

    /// Returns the row that the precondition targets, or `None` if it has no logged changes.
    fn demanded_row(&self, window: &Window) -> Option<RowNumber> {
        let journal = &self.study.journal;
        match self.operation.action.only_member() {
            Some(member) => journal.part(window.record, member),
            None => journal.record(window.record).rows.first().copied(),
        }
    }

    /// Checks that a write's response reflects the state immediately after the write.
    fn check_answer(&self, change: ChangeNumber) -> Option<String> {
        let answer = self.operation.answer()?;
        let after = self.replay?.after(&self.study.journal, change)?;
        match (&answer.shown, after) {
            (Shown::Total(shown), Shows::Total(total)) if i128::from(*shown) != *total => {
                return Some(format!(
                    "returned {shown}, but the counter was {total} after the write"
                ));
            }
            _ => {}
        }
        let tag = answer.tag.as_deref().map(|tag| tag.trim_matches('"'))?;
        let expected = match self.operation.record.record_type {
            // Counter tags are opaque hashes, checked by `ShownTags`.
            RecordType::Counter => return None,
            RecordType::Set => match self.held(Some(after)) {
                Held::Tagged(tag) => tag,
                held => {
                    return Some(format!(
                        "returned tag {tag:?}, but the row held {held} after the write"
                    ));
                }
            },
            _ => self.study.journal.change(change).version.to_string(),
        };
        (tag != expected).then(|| format!("returned tag {tag:?}, but the written version has tag {expected}"))
    }

    /// Checks that a request's removals took effect before its additions.
    fn check_removals(&self, last: ChangeNumber) -> Option<String> {
        let (journal, window) = (&self.study.journal, self.window?);
        let place = journal.place(self.operation.region, last)?;
        let additions = match &self.operation.action {
            Action::ChangeMembers { add, .. } => add.len(),
            Action::ChangeFields { set, .. } => set.len(),
            _ => return None,
        };
        let first_addition = ChangeNumber((last.0 + 1).checked_sub(additions)?);
        self.removed_parts().iter().find_map(|part| {
            let row = journal.part(window.record, part)?;
            let held = self.replay?.beside(row, place, first_addition)?;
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
    fn held_meanwhile(&self) -> Vec<Held> {
        let (Some(window), Some(replay)) = (self.window, self.replay) else {
            return vec![Held::Nothing];
        };
        let row = self.demanded_row(window);
        let at_first = row.and_then(|row| replay.at(row, window.lower));
        let steps = row.map_or(&[][..], |row| replay.steps(row)).iter();
        let later = steps.filter(|step| is_within(step.place, window));
        let later = later.map(|step| self.held(Some(&step.shows)));
        std::iter::once(self.held(at_first)).chain(later).collect()
    }

    /// Checks the precondition of a no-op write. A no-op implies that the target was absent, so a
    /// precondition requiring it to exist should have failed. Counters are the exception: a write
    /// to an existing counter can also be a no-op.
    fn check_demand_of_nothing(&self) -> Option<String> {
        let is_counter = self.operation.record.record_type == RecordType::Counter;
        let held = if is_counter {
            self.held_meanwhile()
        } else {
            vec![Held::Nothing]
        };
        held.iter()
            .all(|held| self.meets(held) == Some(false))
            .then(|| "succeeded as a no-op, so its precondition did not hold".to_owned())
    }

    /// Checks that a write acknowledged as a no-op would have been one at some point in its window.
    fn check_nothing(&self) -> Option<String> {
        let total = |held: &Held| match held {
            Held::Nothing => Some(0),
            Held::Total(total) => Some(*total),
            Held::Tagged(_) => None,
        };
        let mut held = self.held_meanwhile().into_iter();
        let (is_explained, what) = match &self.operation.action {
            Action::Delete { .. } => (held.any(|held| matches!(held, Held::Nothing)), "delete"),
            Action::Reset => (held.any(|held| total(&held) == Some(0)), "reset"),
            Action::Add { .. } => {
                let shown = self.operation.answer().map(|answer| &answer.shown);
                let is_shown = |held| matches!(shown, Some(Shown::Total(shown)) if total(&held) == Some(i128::from(*shown)));
                (held.any(is_shown), "add")
            }
            _ => return self.check_nothing_removed(),
        };
        (!is_explained)
            .then(|| format!("was a no-op {what}, which matches no state of the record in its window"))
    }

    fn check_nothing_removed(&self) -> Option<String> {
        let (window, replay) = (self.window?, self.replay?);
        let was_always_there = |part: &&String| {
            let Some(row) = self.study.journal.part(window.record, part) else {
                return false;
            };
            let at_first = replay.at(row, window.lower).map_or(&[][..], Shows::live);
            let mut later = replay
                .steps(row)
                .iter()
                .filter(|step| is_within(step.place, window));
            !at_first.is_empty() && later.all(|step| !step.shows.live().is_empty())
        };
        let part = self.removed_parts().iter().find(was_always_there)?;
        Some(format!(
            "found nothing to remove, but {part:?} was present throughout"
        ))
    }

    /// Checks that a rejected precondition was false at some point in the window.
    fn check_refusal(&self) -> Option<String> {
        let is_refused = matches!(self.operation.outcome, Outcome::Refused { status: 412, .. });
        if !is_refused {
            return None;
        }
        // A group commit evaluates writes sequentially, so the rejection may follow any individual
        // change in a commit.
        let held = self.held_meanwhile();
        let always_held = held.iter().all(|held| self.meets(held) == Some(true));
        always_held.then(|| "was rejected although its precondition held throughout".to_owned())
    }
}

fn is_within(place: usize, window: &Window) -> bool {
    // The commit at the lower bound was already visible when the operation started.
    window.lower < place && place <= window.upper
}
