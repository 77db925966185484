//! (k) Batch atomicity.
//!
//! With logs: a batch's changes are contiguous within one commit, in operation order. If the
//! outcome is unknown, either all of the writes identifiable by value are logged or none are.
//!
//! Without logs: two registers that are only written by adjacent unconditional puts in a batch must
//! end up with values from the same batch, because adjacent operations get consecutive timestamps.
//! Clients check listings during the run (`workload/batches.rs`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use atoll_core::model::records::RecordId;

use super::analysis::expectation::{content, field_value};
use super::analysis::{Analysis, ChangeNumber, CommitNumber, Effect};
use super::report::{OperationName, RecordName, Report, change_name};
use crate::evidence::{Action, BatchId, Condition, Evidence, Observed, Operation, Settled};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if analysis.has_logs() {
        check_commits(analysis, report);
    }
    check_pairs(analysis.evidence, report);
}

/// A batch operation and its logged change: either its last change or one that holds a value it
/// wrote.
struct Part<'a> {
    operation: &'a Operation,
    change: Option<ChangeNumber>,
    /// Whether the operation must appear in the logs if applied. A removal may be a no-op.
    must_be_logged: bool,
}

fn check_commits(analysis: &Analysis<'_>, report: &mut Report) {
    // Maps each record and unique value to the first change that wrote it.
    let journal = &analysis.journal;
    let mut written: HashMap<(&RecordId, &[u8]), ChangeNumber> = HashMap::new();
    for change in journal.changes() {
        if let Some(value) = content(journal, change).or_else(|| field_value(journal, change)) {
            let record = journal.record_of(change).id;
            written.entry((record, value)).or_insert(change);
        }
    }
    let mut batches: BTreeMap<BatchId, Vec<Part<'_>>> = BTreeMap::new();
    for (operation, effect, _) in analysis.operations() {
        let Some(batch) = operation.batch else { continue };
        if !operation.may_have_happened() {
            continue; // `phantom_writes` reports rejected writes that were applied.
        }
        let value = match &operation.action {
            Action::Put { value, .. } => Some(value.as_ref()),
            Action::ChangeFields { set, .. } => set.first().map(|(_, value)| value.as_bytes()),
            _ => None,
        };
        let by_value = value.and_then(|value| written.get(&(&operation.record, value)).copied());
        batches.entry(batch).or_default().push(Part {
            operation,
            change: match effect {
                Effect::Change(change) => Some(change),
                _ => by_value,
            },
            must_be_logged: value.is_some(),
        });
    }
    for parts in batches.values() {
        check_batch(analysis, parts, report);
    }
}

fn check_batch(analysis: &Analysis<'_>, parts: &[Part<'_>], report: &mut Report) {
    let journal = &analysis.journal;
    let found: Vec<ChangeNumber> = parts.iter().filter_map(|part| part.change).collect();
    let (Some(first), Some(last)) = (found.iter().min(), found.iter().max()) else {
        return;
    };
    if let Some(lost) = parts
        .iter()
        .find(|part| part.must_be_logged && part.change.is_none())
    {
        report.add(format!(
            "{} is missing from all logs, but another operation in its batch was logged: {}",
            OperationName(lost.operation),
            change_name(journal, *first)
        ));
    }
    let commits: BTreeSet<CommitNumber> = found
        .iter()
        .map(|change| journal.change(*change).commit)
        .collect();
    let name = OperationName(parts[0].operation);
    if commits.len() > 1 {
        report.add(format!(
            "the batch containing {name} was split into {} commits: {} and {}",
            commits.len(),
            change_name(journal, *first),
            change_name(journal, *last)
        ));
        return;
    }
    if !found.is_sorted() {
        report.add(format!("the batch containing {name} was applied out of order"));
    }
    let records: BTreeSet<&RecordId> = parts.iter().map(|part| &part.operation.record).collect();
    let mut changes = (first.0..=last.0).map(ChangeNumber);
    if let Some(unrelated) = changes.find(|change| !records.contains(journal.record_of(*change).id)) {
        report.add(format!(
            "{} is interleaved with the batch containing {name}",
            change_name(journal, unrelated)
        ));
    }
}

// --- without logs

/// Two registers that are only written together.
type Pair<'a> = (&'a RecordId, &'a RecordId);

fn check_pairs(evidence: &Evidence, report: &mut Report) {
    if !matches!(evidence.settled, Settled::After(_)) {
        return;
    }
    let mut batches: HashMap<(&RecordId, &[u8]), BatchId> = HashMap::new();
    for operation in &evidence.operations {
        if let (Action::Put { value, .. }, Some(batch)) = (&operation.action, operation.batch) {
            batches.insert((&operation.record, value), batch);
        }
    }
    for (one, other) in pairs(evidence) {
        for (region, last) in &evidence.final_states {
            let batch_of = |record: &RecordId| match last.reads.get(record) {
                Some(Observed::Value(value)) => batches.get(&(record, value.as_ref())).copied(),
                _ => None,
            };
            if batch_of(one) != batch_of(other) {
                report.add(format!(
                    "final reads in {region} returned {:?} for {} and {:?} for {}, which are \
                     only written together",
                    last.reads.get(one),
                    RecordName(one),
                    last.reads.get(other),
                    RecordName(other)
                ));
            }
        }
    }
}

/// Finds register pairs that are only ever written by adjacent unconditional puts in a batch.
fn pairs(evidence: &Evidence) -> BTreeSet<Pair<'_>> {
    let mut counts: BTreeMap<&RecordId, usize> = BTreeMap::new();
    let mut together: BTreeMap<Pair<'_>, usize> = BTreeMap::new();
    let mut others: BTreeSet<&RecordId> = BTreeSet::new();
    let writes = evidence.operations.iter().enumerate();
    for (position, operation) in writes.filter(|(_, operation)| operation.action.is_write()) {
        *counts.entry(&operation.record).or_default() += 1;
        let is_plain = matches!(
            &operation.action,
            Action::Put {
                condition: Condition::None,
                context: None,
                ..
            }
        );
        if !is_plain || operation.batch.is_none() {
            others.insert(&operation.record);
        }
        // A batch's operations are adjacent in the history.
        let next = evidence.operations.get(position + 1);
        if let Some(next) = next.filter(|next| operation.batch.is_some() && next.batch == operation.batch) {
            *together.entry((&operation.record, &next.record)).or_default() += 1;
        }
    }
    let is_pair = |(one, other): &Pair<'_>, count| {
        [one, other]
            .into_iter()
            .all(|record| counts.get(record) == Some(&count) && !others.contains(record))
    };
    let together = together.into_iter().filter(|(pair, count)| is_pair(pair, *count));
    together.map(|(pair, _)| pair).collect()
}
