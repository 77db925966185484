//! Extracts histories of registers written by a single region for [`super::wing_gong`].
//!
//! Other registers are skipped because clients cannot observe when remote writes arrive. For the
//! same reason, registers that return siblings or are written with a causal context are skipped.

use std::collections::{BTreeSet, HashMap};

use atoll::model::ids::RegionId;
use atoll::model::record::RecordType;

use crate::evidence::{Action, ClientId, Condition, Evidence, Operation, Outcome, Promise, Shown};

use super::outside::by_record;
use super::report::{OperationName, RecordName, Report};
use super::wing_gong::{Attempt, Demand, Step, Value, Verdict, search};

/// Search budget per register. It takes at most a second and is about 100 times what a history with
/// few unknown outcomes needs.
const STEPS_MAX: usize = 50_000;

pub(crate) fn check(evidence: &Evidence, report: &mut Report) {
    for (record, operations) in by_record(evidence) {
        if record.record_type != RecordType::Register {
            continue;
        }
        let Some((region, operations)) = of_one_region(operations) else {
            continue;
        };
        let (operations, attempts) = attempts(operations);
        if let Verdict::Not { placed, stuck } = search(&attempts, STEPS_MAX) {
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
fn of_one_region(mut operations: Vec<&Operation>) -> Option<(RegionId, Vec<&Operation>)> {
    let has_siblings = operations.iter().any(|operation| {
        let answer = operation.answer();
        answer.is_some_and(|answer| matches!(answer.shown, Shown::Siblings(_)))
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
        .all(|operation| operation.promise == Promise::Home);
    if has_siblings || (!is_homed && regions.len() > 1) {
        return None;
    }
    operations.retain(|operation| is_homed || operation.region == region);
    operations.sort_by_key(|operation| (operation.started, operation.id));
    Some((region, operations))
}

/// Returns the operations that constrain the search, and their search representation.
fn attempts(operations: Vec<&Operation>) -> (Vec<&Operation>, Vec<Attempt>) {
    let values = Values::of(&operations);
    let (mut telling, mut attempts) = (Vec::new(), Vec::new());
    let mut last_of_client: HashMap<ClientId, usize> = HashMap::new();
    for operation in operations {
        let Some(step) = values.step(operation) else {
            continue;
        };
        let is_certain = !matches!(operation.outcome, Outcome::Unknown { .. });
        attempts.push(Attempt {
            started: operation.started,
            ended: operation.ended.filter(|_| is_certain),
            after: last_of_client.get(&operation.client).copied(),
            rank: values.rank(operation),
            step,
        });
        if is_certain {
            last_of_client.insert(operation.client, telling.len());
        }
        telling.push(operation);
    }
    (telling, attempts)
}

/// The values of one register, with their observed entity tags and timestamps.
#[derive(Default)]
struct Values<'a> {
    numbers: HashMap<&'a [u8], Value>,
    tags: HashMap<&'a str, Value>,
    stamps: HashMap<Value, u64>,
}

impl<'a> Values<'a> {
    fn of(operations: &[&'a Operation]) -> Self {
        let mut values = Self::default();
        for operation in operations {
            let answer = operation.answer();
            let value = match (&operation.action, answer.map(|answer| &answer.shown)) {
                (Action::Put { value, .. }, _) | (_, Some(Shown::Value(value))) => value,
                _ => continue,
            };
            let next = Value::try_from(values.numbers.len()).unwrap_or(Value::MAX);
            let number = *values.numbers.entry(value).or_insert(next);
            if let Some(tag) = answer.and_then(|answer| answer.tag.as_ref()) {
                values.tags.insert(tag.trim_matches('"'), number);
            }
            if let Some(version) = answer.and_then(|answer| answer.version) {
                values.stamps.insert(number, version.hlc.0);
            }
        }
        values
    }

    fn number(&self, value: &[u8]) -> Option<Value> {
        self.numbers.get(value).copied()
    }

    /// Converts an operation to a search step, or returns `None` if it imposes no constraint.
    fn step(&self, operation: &Operation) -> Option<Step> {
        let demand = self.demand(operation.action.condition());
        let write = |value| Step::Write {
            value,
            demand: demand.unwrap_or(Demand::Present),
        };
        match (&operation.action, &operation.outcome) {
            (Action::Get, Outcome::Done(answer)) => match &answer.shown {
                Shown::Absent => Some(Step::Read(None)),
                Shown::Value(value) => Some(Step::Read(self.number(value))),
                _ => None,
            },
            // A rejected tag imposes no constraint if its value is unknown.
            (Action::Put { .. } | Action::Delete { .. }, Outcome::Refused { status: 412, .. }) => {
                demand.map(Step::Refusal)
            }
            (_, Outcome::Refused { .. }) => None,
            (Action::Put { value, .. }, _) => Some(write(self.number(value))),
            (Action::Delete { .. }, _) => Some(write(None)),
            _ => None,
        }
    }

    fn demand(&self, condition: &Condition) -> Option<Demand> {
        match condition {
            Condition::None => Some(Demand::Any),
            Condition::Absent => Some(Demand::Absent),
            Condition::Present => Some(Demand::Present),
            Condition::Tag(tag) => {
                let value = self.tags.get(tag.trim_matches('"'));
                value.map(|value| Demand::Exactly(*value))
            }
        }
    }

    /// Returns the write's timestamp, if known. Timestamps within a region increase in write order.
    fn rank(&self, operation: &Operation) -> Option<u64> {
        match &operation.action {
            Action::Put { value, .. } => self.stamps.get(&self.number(value)?).copied(),
            Action::Delete { .. } => Some(operation.answer()?.version?.hlc.0),
            _ => None,
        }
    }
}
