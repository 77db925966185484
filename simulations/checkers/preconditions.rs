//! Evaluates preconditions from logs and responses for the linearizability checker.
//!
//! Entity tags of registers and set members identify their changes. A counter's tag is a hash of
//! internal totals, so only the value returned with it is known.

use std::collections::BTreeMap;
use std::fmt;

use atoll_core::model::records::{RecordId, RecordType};

use super::analysis::expectation::{entity_tag, member_tag};
use super::analysis::{Journal, RowState};
use super::linearizability::holds;
use super::report::{OperationName, Report};
use crate::evidence::{Condition, Evidence, Observed, Operation};

/// A row's state when a precondition was evaluated.
pub(crate) enum PreconditionState {
    /// The row was absent or had no visible value.
    Absent,
    /// A value with this unquoted entity tag.
    Tagged(String),
    /// The value of a counter with at least one addition that was not reset.
    Total(i128),
}

impl PreconditionState {
    /// Derives the state from a replayed row of the given record type.
    pub(crate) fn from_row(journal: &Journal<'_>, record_type: RecordType, state: Option<&RowState>) -> Self {
        let tag = match (record_type, state) {
            (_, Some(RowState::Total(total))) => return Self::Total(*total),
            (RecordType::Set, Some(state)) => member_tag(journal, state.live()),
            (_, Some(state)) => entity_tag(journal, state.live()),
            (_, None) => None,
        };
        tag.map_or(Self::Absent, Self::Tagged)
    }

    /// Evaluates the operation's precondition. Returns `None` if the result cannot be determined.
    pub(crate) fn meets(&self, operation: &Operation, observed: &ObservedTags<'_>) -> Option<bool> {
        let condition = operation.action.condition();
        match (self, condition) {
            (Self::Absent, _) => Some(holds(condition, None)),
            (Self::Tagged(tag), _) => Some(holds(condition, Some(tag))),
            (Self::Total(_), Condition::None | Condition::Present) => Some(true),
            (Self::Total(_), Condition::Absent) => Some(false),
            // Different values imply different tags, but equal values do not imply equal tags.
            (Self::Total(total), Condition::Tag(tag)) => {
                let is_value = *total == i128::from(observed.total(&operation.record, tag)?);
                (!is_value).then_some(false)
            }
        }
    }
}

impl fmt::Display for PreconditionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("nothing"),
            Self::Tagged(tag) => write!(f, "a value with tag {tag:?}"),
            Self::Total(total) => write!(f, "a counter with value {total}"),
        }
    }
}

/// Maps each observed counter tag to the value returned with it.
pub(crate) struct ObservedTags<'a>(BTreeMap<(&'a RecordId, &'a str), i64>);

impl<'a> ObservedTags<'a> {
    /// Collects tags from all responses. Reports any tag returned with two different values, even
    /// in different regions.
    pub(crate) fn from_evidence(evidence: &'a Evidence, report: &mut Report) -> Self {
        let mut totals = BTreeMap::new();
        for operation in &evidence.operations {
            let Some(response) = operation.response() else {
                continue;
            };
            if let (Some(tag), Observed::Total(total)) = (response.tag.as_deref(), &response.observed) {
                let known = *totals.entry((&operation.record, tag)).or_insert(*total);
                if known != *total {
                    report.add(format!(
                        "{} returned {total} with tag {tag}, which was also used for value {known}",
                        OperationName(operation)
                    ));
                }
            }
        }
        Self(totals)
    }

    fn total(&self, record: &RecordId, tag: &str) -> Option<i64> {
        self.0.get(&(record, tag)).copied()
    }
}
