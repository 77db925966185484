//! (a) No phantom writes. Rejected writes are not applied, no write is applied twice, and every
//! value that is logged or read comes from an operation that had already started and may have
//! succeeded.
//!
//! Counter additions and other types with a dedicated checker are not covered here.

use std::collections::{HashMap, HashSet};

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordId;
use atoll_core::model::records::change::Delta;

use super::analysis::expectation::{content, is_same_json};
use super::analysis::{Analysis, ChangeNumber, Journal};
use super::causality::{by_record, is_before};
use super::report::{OperationName, RecordName, Report, change_name, text};
use crate::evidence::{Action, EXPIRING, Evidence, Guarantee, Moment, Observed, Operation};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    check_logs(analysis, report);
    check_reads(analysis.evidence, report);
}

/// The parts of a change needed to match it to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ChangeSignature<'a> {
    Put(&'a [u8]),
    Delete,
    Reset,
    AddMember(&'a str),
    RemoveMember(&'a str),
    SetField(&'a str, &'a [u8]),
    RemoveField(&'a str),
}

impl<'a> ChangeSignature<'a> {
    fn from_change(journal: &Journal<'a>, change: ChangeNumber) -> Option<Self> {
        let facts = journal.change(change);
        let part = journal.row(facts.row).sub_key.unwrap_or_default();
        Some(match facts.delta {
            Delta::Register { .. } => content(journal, change).map_or(Self::Delete, |value| Self::Put(value)),
            Delta::CounterFloors { .. } => Self::Reset,
            Delta::MemberAdd { .. } => Self::AddMember(part),
            Delta::MemberRemove { .. } => Self::RemoveMember(part),
            Delta::FieldPut { value, .. } => Self::SetField(part, value),
            Delta::FieldRemove { .. } => Self::RemoveField(part),
            _ => return None,
        })
    }

    /// Returns all changes that the operation requests.
    fn from_operation(operation: &'a Operation) -> Vec<Self> {
        match &operation.action {
            Action::Put { value, .. } => vec![Self::Put(value)],
            Action::Delete { .. } => vec![Self::Delete],
            Action::Reset => vec![Self::Reset],
            // Removals are applied first, so a request may both remove and add the same member.
            Action::ChangeMembers { add, remove, .. } => {
                let adds = add.iter().map(|member| Self::AddMember(member));
                let removals = remove.iter().map(|member| Self::RemoveMember(member));
                adds.chain(removals).collect()
            }
            Action::ChangeFields { set, remove } => {
                let sets = set
                    .iter()
                    .map(|(field, value)| Self::SetField(field, value.as_bytes()));
                let removals = remove.iter().map(|field| Self::RemoveField(field));
                sets.chain(removals).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The record and region that a request targets. The region is `None` for records served by a home
/// region, because a request with no response may have been applied by any home region.
type WriteTarget<'a> = (&'a RecordId, Option<RegionId>);

fn write_target<'a>(homed: &HashSet<&RecordId>, record: &'a RecordId, region: RegionId) -> WriteTarget<'a> {
    (record, (!homed.contains(record)).then_some(region))
}

fn check_logs(analysis: &Analysis<'_>, report: &mut Report) {
    let journal = &analysis.journal;
    let operations = &analysis.evidence.operations;
    let homed: HashSet<&RecordId> = operations
        .iter()
        .filter(|operation| operation.guarantee == Guarantee::Home)
        .map(|operation| &operation.record)
        .collect();
    // Start times of the requests for each change, earliest first.
    let mut requested: HashMap<(WriteTarget<'_>, ChangeSignature<'_>), Vec<Moment>> = HashMap::new();
    for operation in operations
        .iter()
        .filter(|operation| operation.may_have_happened())
    {
        for signature in ChangeSignature::from_operation(operation) {
            let start_times = requested.entry((
                write_target(&homed, &operation.record, operation.region),
                signature,
            ));
            start_times.or_default().push(operation.started);
        }
    }
    for start_times in requested.values_mut() {
        start_times.sort_unstable();
    }
    let mut applied: HashMap<(WriteTarget<'_>, ChangeSignature<'_>), usize> = HashMap::new();
    // Changes are numbered in the order in which they were first logged.
    for change in journal.changes() {
        let record = journal.record_of(change).id;
        // System records and expiring records are not written by the recorded clients.
        if record.namespace.is_system() || record.namespace.as_str() == EXPIRING {
            continue;
        }
        let Some(signature) = ChangeSignature::from_change(journal, change) else {
            continue;
        };
        let region = journal.change(change).version.region;
        let name = (write_target(&homed, record, region), signature);
        let count = applied.entry(name).or_insert(0);
        *count += 1;
        let at = journal.logged_at(region, change);
        let start_times = requested.get(&name).map_or(&[][..], Vec::as_slice);
        // A write may become durable at the same instant it is sent.
        if start_times.partition_point(|moment| at.is_none_or(|at| *moment <= at)) < *count {
            report.add(format!(
                "{} is unrequested in {region} at that time, or a duplicate: {:?}",
                change_name(journal, change),
                journal.change(change).delta
            ));
        }
    }
}

fn check_reads(evidence: &Evidence, report: &mut Report) {
    for (record, operations) in by_record(evidence) {
        let written = Written::new(&operations);
        for read in operations.iter().filter(|operation| !operation.action.is_write()) {
            let Some(response) = read.response() else { continue };
            let observed = match (&read.action, &response.observed) {
                (Action::Contains { member }, Observed::Member(true)) => {
                    &Observed::Members(vec![member.clone()])
                }
                (_, observed) => observed,
            };
            for phantom in written.phantoms(observed, Some(read)) {
                report.add(format!(
                    "{} returned {phantom}, which had not been written yet",
                    OperationName(read)
                ));
            }
        }
        for (region, final_region) in &evidence.final_states {
            let observed = final_region.reads.get(record);
            for phantom in observed
                .into_iter()
                .flat_map(|observed| written.phantoms(observed, None))
            {
                report.add(format!(
                    "final read in {region} returned {phantom} for {}, which was never written",
                    RecordName(record)
                ));
            }
        }
    }
}

/// Values that may have been written to one record, each with the first operation that wrote it.
#[derive(Default)]
struct Written<'a> {
    values: HashMap<&'a [u8], &'a Operation>,
    members: HashMap<&'a str, &'a Operation>,
    fields: HashMap<(&'a str, &'a str), &'a Operation>,
}

impl<'a> Written<'a> {
    fn new(operations: &[&'a Operation]) -> Self {
        let mut written = Self::default();
        for operation in operations
            .iter()
            .filter(|operation| operation.may_have_happened())
        {
            match &operation.action {
                Action::Put { value, .. } => {
                    written.values.entry(value).or_insert(operation);
                }
                Action::ChangeMembers { add, .. } => {
                    for member in add {
                        written.members.entry(member).or_insert(operation);
                    }
                }
                Action::ChangeFields { set, .. } => {
                    for (field, value) in set {
                        written.fields.entry((field, value)).or_insert(operation);
                    }
                }
                _ => {}
            }
        }
        written
    }

    fn phantoms(&self, observed: &Observed, read: Option<&Operation>) -> Vec<String> {
        // A read cannot observe a write that started after the read finished.
        let is_in_time = |write: &&Operation| read.is_none_or(|read| !is_before(read, write));
        let is_written = |value: &[u8]| self.values.get(value).is_some_and(is_in_time);
        match observed {
            Observed::Value(value) if !is_written(value) => vec![text(value)],
            Observed::Siblings(siblings) => {
                let phantom = siblings.iter().filter(|(_, value)| !is_written(value));
                phantom.map(|(_, value)| text(value)).collect()
            }
            Observed::Members(members) => {
                let is_added = |member: &str| self.members.get(member).is_some_and(is_in_time);
                members
                    .iter()
                    .filter(|member| !is_added(member))
                    .cloned()
                    .collect()
            }
            Observed::Fields(fields) => {
                let phantom = fields.iter().filter(|(field, value)| {
                    let write = self.write_of(field, value);
                    !write.is_some_and(|write| is_in_time(&write))
                });
                phantom
                    .map(|(field, value)| format!("{field} = {value}"))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn write_of(&self, field: &str, value: &str) -> Option<&'a Operation> {
        self.fields.get(&(field, value)).copied().or_else(|| {
            // The client that recorded the response may have reserialized the JSON value.
            let mut fields = self.fields.iter();
            fields
                .find(|((name, text), _)| *name == field && is_same_json(value, text.as_bytes()))
                .map(|(_, write)| *write)
        })
    }
}
