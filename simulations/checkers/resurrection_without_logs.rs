//! Resurrection checker for runs without access to the logs. A value that an acknowledged removal
//! or overwrite definitely observed must not appear in the final state or in a later read in the
//! same region.

use atoll_core::model::records::RecordType;

use super::causality::{Observations, by_record, is_before, may_add, may_remove};
use super::report::{OperationName, RecordName, Report, text};
use crate::evidence::{Action, Evidence, Observed, Operation, Settled};

/// Reports resurrected values.
pub(crate) fn check(evidence: &Evidence, report: &mut Report) {
    let is_settled = matches!(evidence.settled, Settled::After(_));
    for (record, operations) in by_record(evidence) {
        let checker = RecordCheck {
            observations: Observations::new(&operations),
            operations: &operations,
            is_set: record.record_type == RecordType::Set,
        };
        for (region, final_region) in evidence.final_states.iter().filter(|_| is_settled) {
            let Some(observed) = final_region.reads.get(record) else {
                continue;
            };
            for (value, remover) in checker.resurrected_values(observed, None, None) {
                report.add(format!(
                    "final read in {region} returned {value} for {}, which was removed by {remover}",
                    RecordName(record)
                ));
            }
        }
        for read in operations.iter().filter(|operation| !operation.action.is_write()) {
            let Some(response) = read.response() else { continue };
            let member = match &read.action {
                Action::Contains { member } => Some(member.as_str()),
                _ => None,
            };
            for (value, remover) in checker.resurrected_values(&response.observed, member, Some(read)) {
                report.add(format!(
                    "{} returned {value}, which was removed by {remover}",
                    OperationName(read)
                ));
            }
        }
    }
}

/// The history of one record.
struct RecordCheck<'a> {
    observations: Observations<'a>,
    operations: &'a [&'a Operation],
    is_set: bool,
}

impl RecordCheck<'_> {
    /// Returns each resurrected value with the operation that removed it. Checks the final state if
    /// `read` is `None`.
    fn resurrected_values(
        &self,
        observed: &Observed,
        member: Option<&str>,
        read: Option<&Operation>,
    ) -> Vec<(String, String)> {
        let value = |value: &[u8]| Some((text(value), self.superseded_by(None, value, read)?));
        match observed {
            Observed::Value(observed) => value(observed).into_iter().collect(),
            Observed::Siblings(siblings) => siblings
                .iter()
                .filter_map(|(_, observed)| value(observed))
                .collect(),
            Observed::Fields(fields) => fields
                .iter()
                .filter_map(|(field, value)| {
                    let remover = self.superseded_by(Some(field), value.as_bytes(), read)?;
                    Some((format!("{field} = {value}"), remover))
                })
                .collect(),
            Observed::Members(members) => {
                let members = members.iter();
                members
                    .filter_map(|member| Some((member.clone(), self.removed_by(member, read)?)))
                    .collect()
            }
            Observed::Member(true) => member
                .and_then(|member| Some((member.to_owned(), self.removed_by(member, read)?)))
                .into_iter()
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Describes an operation that definitely removed or replaced `value`.
    fn superseded_by(&self, field: Option<&str>, value: &[u8], read: Option<&Operation>) -> Option<String> {
        let supersedes = |write: &&&Operation| {
            let replaces = match (&write.action, field) {
                (Action::Delete { .. }, None) => true,
                // A put with a causal context replaces only the versions in that context, so it is
                // excluded.
                (
                    Action::Put {
                        value: written,
                        context: None,
                        ..
                    },
                    None,
                ) => written != value,
                (Action::ChangeFields { set, .. }, Some(field)) => {
                    may_remove(write, field)
                        || set
                            .iter()
                            .any(|(name, written)| name == field && written.as_bytes() != value)
                }
                (_, Some(field)) => may_remove(write, field),
                _ => false,
            };
            replaces && is_visible_to(write, read) && self.observations.definitely_observed(write, value)
        };
        let remover = self.operations.iter().find(supersedes)?;
        Some(OperationName(remover).to_string())
    }

    /// Describes an operation that removed `member`, provided that every possible add was
    /// definitely removed.
    fn removed_by(&self, member: &str, read: Option<&Operation>) -> Option<String> {
        if !self.is_set {
            return None;
        }
        let adds = self.operations.iter().filter(|add| {
            let is_too_late = read.is_some_and(|read| is_before(read, add));
            add.may_have_happened() && may_add(add, member) && !is_too_late
        });
        let mut last = None;
        for add in adds {
            let has_seen = |removal: &&&Operation| {
                may_remove(removal, member)
                    && is_visible_to(removal, read)
                    && add.response().is_some()
                    && add.region == removal.region
                    && is_before(add, removal)
            };
            last = Some(self.operations.iter().find(has_seen)?);
        }
        last.map(|removal| OperationName(removal).to_string())
    }
}

/// Returns whether `write` was acknowledged and, if `read` is given, preceded it in the same
/// region.
fn is_visible_to(write: &Operation, read: Option<&Operation>) -> bool {
    write.response().is_some()
        && read.is_none_or(|read| read.region == write.region && is_before(write, read))
}
