//! Durability checker for runs without access to the logs.
//!
//! An acknowledged write must be visible in the final state, be in a conflict log, or possibly have
//! been observed by a surviving write (a visible value, a delete or a value in a conflict log).
//! Checking survivors is sufficient because causality is transitive.

use std::collections::{BTreeSet, HashSet};

use atoll_core::model::records::{RecordId, RecordType, Version};

use super::analysis::expectation::is_same_json;
use super::causality::{by_record, may_add, may_have_seen, may_remove};
use super::report::{OperationName, Report};
use crate::evidence::{Action, Evidence, Observed, Operation, Settled};

/// Values found in any region's conflict log.
type LosingValues<'a> = HashSet<(&'a RecordId, &'a [u8])>;

/// Reports acknowledged writes that were lost.
pub(crate) fn check(evidence: &Evidence, report: &mut Report) {
    if !matches!(evidence.settled, Settled::After(_)) {
        return;
    }
    let entries = evidence
        .final_states
        .values()
        .flat_map(|final_region| &final_region.conflict_log);
    let conflict_log: LosingValues<'_> = entries
        .filter_map(|entry| Some((&entry.record, entry.value.as_deref()?)))
        .collect();
    for (record, operations) in by_record(evidence) {
        for (region, final_region) in &evidence.final_states {
            let Some(observed) = final_region.reads.get(record) else {
                continue;
            };
            let checker = RecordCheck {
                record,
                operations: &operations,
                shown: observed,
                conflict_log: &conflict_log,
            };
            for operation in &operations {
                if let Some(lost) = checker.lost_value(operation) {
                    report.add(format!(
                        "{} was acknowledged, but the final read in {region} is missing {lost}, \
                         which is not in a conflict log and cannot have been superseded: \
                         {observed:?}",
                        OperationName(operation)
                    ));
                }
            }
        }
    }
}

/// A record's history and final state.
struct RecordCheck<'a> {
    record: &'a RecordId,
    operations: &'a [&'a Operation],
    shown: &'a Observed,
    conflict_log: &'a LosingValues<'a>,
}

impl RecordCheck<'_> {
    fn lost_value(&self, write: &Operation) -> Option<String> {
        write.response()?;
        match (&write.action, self.record.record_type) {
            (Action::Put { value, .. }, RecordType::Register) => {
                let is_accounted_for = self.survives(None, value) || self.is_superseded(write, None);
                (!is_accounted_for).then(|| super::report::text(value))
            }
            (Action::ChangeMembers { add, .. }, RecordType::Set) => {
                let Observed::Members(members) = self.shown else {
                    return None;
                };
                let members: BTreeSet<&String> = members.iter().collect();
                let is_lost = |member: &&String| {
                    let removes =
                        |other: &&&Operation| may_remove(other, member) && may_have_seen(other, write);
                    !members.contains(member) && !self.operations.iter().any(|other| removes(&other))
                };
                add.iter().find(is_lost).cloned()
            }
            (Action::ChangeFields { set, .. }, RecordType::Map) => {
                let is_lost = |(field, value): &&(String, String)| {
                    !self.survives(Some(field), value.as_bytes()) && !self.is_superseded(write, Some(field))
                };
                set.iter()
                    .find(is_lost)
                    .map(|(field, value)| format!("{field} = {value}"))
            }
            _ => None,
        }
    }

    /// Returns whether a value is visible or in a conflict log.
    fn survives(&self, field: Option<&str>, value: &[u8]) -> bool {
        let is_visible = match self.shown {
            Observed::Value(observed) => observed == value,
            Observed::Siblings(siblings) => siblings.iter().any(|(_, sibling)| sibling == value),
            Observed::Fields(fields) => field
                .and_then(|field| fields.get(field))
                .is_some_and(|observed| is_same_json(observed, value)),
            _ => false,
        };
        is_visible || self.conflict_log.contains(&(self.record, value))
    }

    /// Returns whether a surviving write to the register or field may have observed `write`.
    fn is_superseded(&self, write: &Operation, field: Option<&str>) -> bool {
        let survives = |other: &Operation| match (&other.action, field) {
            (Action::Delete { .. }, None) => true,
            (Action::Put { value, .. }, None) => self.survives(None, value),
            (Action::ChangeFields { set, .. }, Some(field)) if may_add(other, field) => set
                .iter()
                .any(|(name, value)| name == field && self.survives(Some(field), value.as_bytes())),
            (_, Some(field)) => may_remove(other, field),
            _ => false,
        };
        // A write's timestamp exceeds those of all writes it observed. Maps are excluded because a
        // map update returns only the version of its last change.
        let version = |operation: &Operation| -> Option<Version> {
            field.is_none().then(|| operation.response()?.version).flatten()
        };
        let ranks_higher = |other: &Operation| match (version(other), version(write)) {
            (Some(other), Some(written)) => other > written,
            _ => true,
        };
        self.operations
            .iter()
            .any(|other| may_have_seen(other, write) && ranks_higher(other) && survives(other))
    }
}
