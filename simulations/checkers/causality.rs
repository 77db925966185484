//! Infers causality from client histories when logs are unavailable. The inference is sound but
//! incomplete: it only derives orderings implied by requests and responses.
//!
//! An acknowledged operation is visible in its region, so later writes there have observed it.
//! Values are unique, so reading a value proves that the region applied the corresponding write.

use std::collections::{BTreeMap, HashMap};

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordId;

use crate::evidence::{Action, Evidence, Moment, Observed, Operation, Outcome};

/// Groups operations by record.
pub(crate) fn by_record(evidence: &Evidence) -> BTreeMap<&RecordId, Vec<&Operation>> {
    let mut records: BTreeMap<&RecordId, Vec<&Operation>> = BTreeMap::new();
    for operation in &evidence.operations {
        records.entry(&operation.record).or_default().push(operation);
    }
    records
}

/// Returns whether `earlier` definitely finished before `later` started. An operation with an
/// unknown outcome may take effect at any time after it starts.
pub(crate) fn is_before(earlier: &Operation, later: &Operation) -> bool {
    let has_ended = !matches!(earlier.outcome, Outcome::Unknown { .. });
    has_ended
        && earlier
            .ended
            .is_some_and(|ended| ended_before(earlier, ended, later))
}

/// Returns whether `ended`, the end time of `earlier`, precedes the start of `later`.
fn ended_before(earlier: &Operation, ended: Moment, later: &Operation) -> bool {
    // A client runs operations sequentially, so they are ordered even if the times are equal.
    let is_same_client = earlier.client == later.client && earlier.id < later.id;
    ended < later.started || (is_same_client && ended <= later.started)
}

/// Returns whether `later` may have observed `earlier`.
pub(crate) fn may_have_seen(later: &Operation, earlier: &Operation) -> bool {
    later.id != earlier.id && later.may_have_happened() && !is_before(later, earlier)
}

/// The earliest operations that prove each value was visible in each region.
#[derive(Debug, Default)]
pub(crate) struct Observations<'a> {
    seen: HashMap<(&'a [u8], RegionId), Vec<&'a Operation>>,
}

impl<'a> Observations<'a> {
    /// Collects observations from the operations on one record. Values are unique, so map fields
    /// need not be tracked separately.
    pub(crate) fn new(operations: &[&'a Operation]) -> Self {
        let mut observations = Self::default();
        for operation in operations {
            let Some(response) = operation.response() else {
                continue;
            };
            match &operation.action {
                Action::Put { value, .. } => observations.record(value, operation),
                Action::ChangeFields { set, .. } => {
                    for (_, value) in set {
                        observations.record(value.as_bytes(), operation);
                    }
                }
                _ => {}
            }
            match &response.observed {
                Observed::Value(value) => observations.record(value, operation),
                Observed::Siblings(siblings) => {
                    for (_, value) in siblings {
                        observations.record(value, operation);
                    }
                }
                Observed::Fields(fields) => {
                    for value in fields.values() {
                        observations.record(value.as_bytes(), operation);
                    }
                }
                _ => {}
            }
        }
        observations
    }

    /// Returns whether `value` was known to be visible in the write's region before the write
    /// started.
    pub(crate) fn definitely_observed(&self, write: &Operation, value: &[u8]) -> bool {
        let seen = self.seen.get(&(value, write.region));
        seen.is_some_and(|seen| seen.iter().any(|operation| is_before(operation, write)))
    }

    fn record(&mut self, value: &'a [u8], operation: &'a Operation) {
        let seen = self.seen.entry((value, operation.region)).or_default();
        // Skip observations already implied by the same client or by an operation that finished no
        // later.
        let is_known = |known: &&Operation| {
            known.client == operation.client
                || known.ended.is_some_and(|known| Some(known) <= operation.ended)
        };
        if !seen.iter().any(is_known) {
            seen.push(operation);
        }
    }
}

/// Returns whether the operation may have removed the given member or field.
pub(crate) fn may_remove(operation: &Operation, part: &str) -> bool {
    match &operation.action {
        Action::ChangeMembers { add, remove, .. } => {
            // A member that one request both adds and removes stays present.
            remove.iter().any(|member| member == part) && !add.iter().any(|member| member == part)
        }
        Action::ChangeFields { set, remove } => {
            remove.iter().any(|field| field == part) && !set.iter().any(|(field, _)| field == part)
        }
        _ => false,
    }
}

/// Returns whether the operation may have added the given member or set the given field.
pub(crate) fn may_add(operation: &Operation, part: &str) -> bool {
    match &operation.action {
        Action::ChangeMembers { add, .. } => add.iter().any(|member| member == part),
        Action::ChangeFields { set, .. } => set.iter().any(|(field, _)| field == part),
        _ => false,
    }
}
