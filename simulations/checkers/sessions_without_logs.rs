//! Session guarantee checker for runs without access to the logs.
//!
//! If a register is never deleted, its highest version in a region only increases, so a read must
//! return at least the version that its session has written or observed. A write must always have a
//! higher version than that, even with deletes. Members and fields that a session has written or
//! observed must remain visible unless an operation may have removed them.

use std::collections::{BTreeMap, HashMap};

use atoll_core::model::records::{RecordId, Version};

use super::causality::{by_record, is_before, may_remove};
use super::report::{OperationName, Report};
use crate::evidence::{Action, Evidence, Observed, Operation, SessionId};

/// Reports session guarantee violations.
pub(crate) fn check(evidence: &Evidence, report: &mut Report) {
    let records = by_record(evidence);
    let mut sessions: BTreeMap<(SessionId, &RecordId), Vec<&Operation>> = BTreeMap::new();
    for operation in &evidence.operations {
        let session = sessions.entry((operation.session, &operation.record));
        session.or_default().push(operation);
    }
    for ((_, record), operations) in sessions {
        let all = records.get(record).map_or(&[][..], Vec::as_slice);
        check_versions(&operations, all, report);
        check_parts(&operations, all, report);
    }
}

fn check_versions(session: &[&Operation], all: &[&Operation], report: &mut Report) {
    let is_deleted = all
        .iter()
        .any(|other| matches!(other.action, Action::Delete { .. }) && other.may_have_happened());
    // `known` holds the highest version from a completed operation. `pending` holds versions from
    // operations that may still be in flight.
    let mut known: Option<(Version, &Operation)> = None;
    let mut pending: Vec<(Version, &Operation)> = Vec::new();
    for operation in session {
        let Some(response) = operation.response() else {
            continue;
        };
        let is_register_operation = matches!(
            operation.action,
            Action::Put { .. } | Action::Delete { .. } | Action::Get
        );
        if !is_register_operation {
            return;
        }
        pending.retain(|(version, earlier)| {
            let has_finished = is_before(earlier, operation);
            if has_finished && known.is_none_or(|(known, _)| known < *version) {
                known = Some((*version, earlier));
            }
            !has_finished
        });
        let is_violation = match (known, response.version) {
            // A write must be strictly newer than every version its session observed.
            (Some((known, _)), Some(version)) if operation.action.is_write() => version <= known,
            _ if operation.action.is_write() || is_deleted => false,
            (Some((known, _)), Some(version)) => version < known,
            (Some(_), None) => response.observed == Observed::Absent,
            (None, _) => false,
        };
        if let (true, Some((version, source))) = (is_violation, known) {
            report.add(format!(
                "{} is out of order after {}, in which its session observed version {version}",
                OperationName(operation),
                OperationName(source)
            ));
        }
        pending.extend(response.version.map(|version| (version, *operation)));
    }
}

fn check_parts(session: &[&Operation], all: &[&Operation], report: &mut Report) {
    let mut known: HashMap<&str, &Operation> = HashMap::new();
    for operation in session {
        let Some(response) = operation.response() else {
            continue;
        };
        for part in missing_parts(operation, &response.observed, &known) {
            let source = known[part];
            let may_be_gone = all.iter().any(|other| {
                let is_too_early = source.action.is_write() && is_before(other, source);
                other.may_have_happened()
                    && may_remove(other, part)
                    && !is_too_early
                    && !is_before(operation, other)
            });
            if is_before(source, operation) && !may_be_gone {
                report.add(format!(
                    "{} is missing {part:?}, which its session observed in {}",
                    OperationName(operation),
                    OperationName(source)
                ));
            }
        }
        match (&operation.action, &response.observed) {
            (Action::ChangeMembers { add, .. }, _) => {
                known.extend(add.iter().map(|member| (member.as_str(), *operation)));
            }
            (Action::ChangeFields { set, .. }, _) => {
                known.extend(set.iter().map(|(field, _)| (field.as_str(), *operation)));
            }
            (Action::Contains { member }, Observed::Member(true)) => {
                known.insert(member, operation);
            }
            (_, Observed::Members(members)) => {
                known.extend(members.iter().map(|member| (member.as_str(), *operation)));
            }
            (_, Observed::Fields(fields)) => {
                known.extend(fields.keys().map(|field| (field.as_str(), *operation)));
            }
            _ => {}
        }
    }
}

/// Returns the known members or fields that a read reports as absent.
fn missing_parts<'a>(
    operation: &'a Operation,
    observed: &Observed,
    known: &HashMap<&'a str, &'a Operation>,
) -> Vec<&'a str> {
    let mut parts: Vec<&str> = match (&operation.action, observed) {
        (Action::Contains { member }, Observed::Member(false)) => {
            let member = known.keys().find(|part| **part == member.as_str());
            member.copied().into_iter().collect()
        }
        (_, Observed::Members(members)) => {
            let is_hidden = |part: &&&str| !members.iter().any(|member| member == **part);
            known.keys().filter(is_hidden).copied().collect()
        }
        (_, Observed::Fields(fields)) => {
            let is_hidden = |part: &&&str| !fields.contains_key(**part);
            known.keys().filter(is_hidden).copied().collect()
        }
        _ => Vec::new(),
    };
    parts.sort_unstable();
    parts
}
