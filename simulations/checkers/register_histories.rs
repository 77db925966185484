//! Extracts histories of registers written by a single region for [`super::wing_gong`].
//!
//! Other registers are skipped because clients cannot observe when remote writes arrive. For the
//! same reason, registers that return siblings or are written with a causal context are skipped.

use std::collections::{BTreeSet, HashMap};

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordType;

use super::causality::by_record;
use super::report::{OperationName, RecordName, Report};
use super::wing_gong::{Attempt, Requirement, Step, Value, Verdict, search};
use crate::evidence::{Action, ClientId, Condition, Evidence, Guarantee, Observed, Operation, Outcome};

/// Search budget per register. It takes at most a second and is about 100 times what a history with
/// few unknown outcomes needs.
const STEPS_MAX: usize = 50_000;

pub(crate) fn check(evidence: &Evidence, report: &mut Report) {
    for (record, operations) in by_record(evidence) {
        if record.record_type != RecordType::Register {
            continue;
        }
        let Some((region, operations)) = single_region_history(operations) else {
            continue;
        };
        let (operations, attempts) = attempts(operations);
        if let Verdict::NotLinearizable { placed, stuck } = search(&attempts, STEPS_MAX) {
            report.add(format!(
                "no linearization of the {} operations on {} in {region} exists; after ordering \
                 {placed} of them, the search could not place {}",
                attempts.len(),
                RecordName(record),
                OperationName(operations[stuck])
            ));
        }
    }
}

/// Returns the register's only writing region and its operations, sorted by start time, or `None`
/// if the register cannot be checked.
fn single_region_history(mut operations: Vec<&Operation>) -> Option<(RegionId, Vec<&Operation>)> {
    let has_siblings = operations.iter().any(|operation| {
        let response = operation.response();
        response.is_some_and(|response| matches!(response.observed, Observed::Siblings(_)))
            || matches!(operation.action, Action::Put { context: Some(_), .. })
    });
    let writes = operations
        .iter()
        .filter(|operation| operation.action.is_write() && operation.may_have_happened());
    let regions: BTreeSet<RegionId> = writes.map(|write| write.region).collect();
    let region = *regions.first()?;
    // Operations served by a home region form a single history, even if the home region moves.
    let is_homed = operations
        .iter()
        .all(|operation| operation.guarantee == Guarantee::Home);
    if has_siblings || (!is_homed && regions.len() > 1) {
        return None;
    }
    operations.retain(|operation| is_homed || operation.region == region);
    operations.sort_by_key(|operation| (operation.started, operation.id));
    Some((region, operations))
}

/// Returns the operations that constrain the search, and their search representation.
fn attempts(operations: Vec<&Operation>) -> (Vec<&Operation>, Vec<Attempt>) {
    let values = Values::from_operations(&operations);
    let mut relevant = Vec::new();
    let mut attempts = Vec::new();
    let mut last_by_client: HashMap<ClientId, usize> = HashMap::new();
    for operation in operations {
        let Some(step) = values.step(operation) else {
            continue;
        };
        let is_certain = !matches!(operation.outcome, Outcome::Unknown { .. });
        attempts.push(Attempt {
            started: operation.started,
            ended: operation.ended.filter(|_| is_certain),
            after: last_by_client.get(&operation.client).copied(),
            rank: values.rank(operation),
            step,
        });
        if is_certain {
            last_by_client.insert(operation.client, relevant.len());
        }
        relevant.push(operation);
    }
    (relevant, attempts)
}

/// The values of one register, with their observed entity tags and timestamps.
#[derive(Default)]
struct Values<'a> {
    numbers: HashMap<&'a [u8], Value>,
    tags: HashMap<&'a str, Value>,
    timestamps: HashMap<Value, u64>,
}

impl<'a> Values<'a> {
    fn from_operations(operations: &[&'a Operation]) -> Self {
        let mut values = Self::default();
        for operation in operations {
            let response = operation.response();
            let value = match (&operation.action, response.map(|response| &response.observed)) {
                (Action::Put { value, .. }, _) | (_, Some(Observed::Value(value))) => value,
                _ => continue,
            };
            let next = Value::try_from(values.numbers.len()).unwrap_or(Value::MAX);
            let number = *values.numbers.entry(value).or_insert(next);
            if let Some(tag) = response.and_then(|response| response.tag.as_ref()) {
                values.tags.insert(tag.trim_matches('"'), number);
            }
            if let Some(version) = response.and_then(|response| response.version) {
                values.timestamps.insert(number, version.hlc.0);
            }
        }
        values
    }

    fn number(&self, value: &[u8]) -> Option<Value> {
        self.numbers.get(value).copied()
    }

    /// Converts an operation to a search step, or returns `None` if it imposes no constraint.
    fn step(&self, operation: &Operation) -> Option<Step> {
        let requirement = self.requirement(operation.action.condition());
        let write = |value| Step::Write {
            value,
            requirement: requirement.unwrap_or(Requirement::Present),
        };
        match (&operation.action, &operation.outcome) {
            (Action::Get, Outcome::Done(response)) => match &response.observed {
                Observed::Absent => Some(Step::Read(None)),
                Observed::Value(value) => Some(Step::Read(self.number(value))),
                _ => None,
            },
            // A rejected tag imposes no constraint if its value is unknown.
            (Action::Put { .. } | Action::Delete { .. }, Outcome::Rejected { status: 412, .. }) => {
                requirement.map(Step::Rejection)
            }
            (_, Outcome::Rejected { .. }) => None,
            (Action::Put { value, .. }, _) => Some(write(self.number(value))),
            (Action::Delete { .. }, _) => Some(write(None)),
            _ => None,
        }
    }

    fn requirement(&self, condition: &Condition) -> Option<Requirement> {
        match condition {
            Condition::None => Some(Requirement::Any),
            Condition::Absent => Some(Requirement::Absent),
            Condition::Present => Some(Requirement::Present),
            Condition::Tag(tag) => {
                let value = self.tags.get(tag.trim_matches('"'));
                value.map(|value| Requirement::Exactly(*value))
            }
        }
    }

    /// Returns the write's timestamp, if known. Timestamps within a region increase in write order.
    fn rank(&self, operation: &Operation) -> Option<u64> {
        match &operation.action {
            Action::Put { value, .. } => self.timestamps.get(&self.number(value)?).copied(),
            Action::Delete { .. } => Some(operation.response()?.version?.hlc.0),
            _ => None,
        }
    }
}
