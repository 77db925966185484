//! One region of a test cluster: its in-memory tables and request handling.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;

use atoll_core::format::values::ConflictLogEntry;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionId, ReplicaId, SubKey};
use atoll_core::model::records::change::{Commit, ConflictPolicy, Content};
use atoll_core::model::records::rows::{RegisterRow, Row, Summary};
use atoll_core::model::records::{Overlay, RecordId, RecordType, RowId, RowSource};
use atoll_core::model::request::{self, Applied, Precondition, WriteEffect, WriteRejection, WriteRequest};
use atoll_core::model::time::{Hlc, WallTime};
use bytes::Bytes;

use super::actions::rejected_with;
use crate::evidence::{Action, Condition, Observed, Operation, Outcome, SuccessResponse};

/// The namespace with the siblings policy. All other namespaces use `lww`.
pub(super) const SIBLINGS: &str = "siblings";

/// Fixed wall-clock time. Records never expire in these tests.
pub(super) const NOW: WallTime = WallTime::from_millis(1_000_000);

#[derive(Debug, Default)]
pub(super) struct Tables {
    pub(super) rows: BTreeMap<RowId, Row>,
    pub(super) summaries: BTreeMap<RecordId, Summary>,
    pub(super) conflict_log: Vec<ConflictLogEntry>,
}

impl RowSource for Tables {
    type Error = Infallible;

    fn row(&self, id: &RowId) -> Result<Option<Row>, Infallible> {
        Ok(self.rows.get(id).cloned())
    }

    fn summary(&self, id: &RecordId) -> Result<Option<Summary>, Infallible> {
        Ok(self.summaries.get(id).cloned())
    }

    fn next_row(&self, id: &RecordId, after: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, Infallible> {
        let after = RowId {
            record: id.clone(),
            sub_key: after.cloned(),
        };
        let mut rows = self.rows.range((Bound::Excluded(after), Bound::Unbounded));
        let next = rows.next().filter(|(row, _)| row.record == *id);
        Ok(next.and_then(|(id, row)| Some((id.sub_key.clone()?, row.clone()))))
    }
}

impl Tables {
    pub(super) fn write(&mut self, overlay: Overlay) {
        for (id, exchange) in overlay.rows {
            match exchange.after {
                Some(row) => self.rows.insert(id, row),
                None => self.rows.remove(&id),
            };
        }
        for (id, exchange) in overlay.summaries {
            match exchange.after {
                Some(summary) => self.summaries.insert(id, summary),
                None => self.summaries.remove(&id),
            };
        }
        self.conflict_log
            .extend(overlay.losing_versions.into_iter().map(ConflictLogEntry::from));
    }

    fn parts(&self, record: &RecordId) -> impl Iterator<Item = (&SubKey, &Row)> {
        let rows = self.rows.iter().filter(move |(id, _)| id.record == *record);
        rows.filter_map(|(id, row)| Some((id.sub_key.as_ref()?, row)))
    }

    pub(super) fn register(&self, record: &RecordId) -> RegisterRow {
        match self.rows.get(&record.clone().row()) {
            Some(Row::Register(row)) => row.clone(),
            _ => RegisterRow::default(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Region {
    pub(super) replica: ReplicaId,
    pub(super) tables: Tables,
    pub(super) vectors: BTreeMap<PartitionId, VersionVector>,
    pub(super) logs: BTreeMap<PartitionId, Vec<Arc<Commit>>>,
    pub(super) last_hlc: Hlc,
}

impl Region {
    /// Evaluates a read against the current state.
    pub(super) fn read(&self, operation: &Operation) -> SuccessResponse {
        let tables = &self.tables;
        let mut response = SuccessResponse {
            staleness_ms: None,
            version: None,
            tag: None,
            observed: self.read_record(&operation.record),
        };
        match &operation.action {
            Action::Get | Action::Count => {
                let row = tables.rows.get(&operation.record.clone().row());
                response.tag = row.and_then(quoted_tag);
                if let Some(Row::Register(row)) = row {
                    response.version = row.visible(NOW).next().map(|(version, _)| version.version());
                }
            }
            Action::Contains { member } => {
                let mut parts = tables.parts(&operation.record);
                let found = parts.find(|(part, _)| part.as_str() == member);
                response.observed = Observed::Member(found.is_some());
                response.tag = found.and_then(|(_, row)| quoted_tag(row));
            }
            _ => {}
        }
        response
    }

    /// Reads a whole record.
    pub(super) fn read_record(&self, record: &RecordId) -> Observed {
        let tables = &self.tables;
        let parts = || tables.parts(record);
        match record.record_type {
            RecordType::Register => {
                let row = tables.register(record);
                let visible: Vec<_> = row
                    .visible(NOW)
                    .map(|(version, content)| (version.version(), content.payload.clone()))
                    .collect();
                match visible.as_slice() {
                    [] => Observed::Absent,
                    [(_, value)] => Observed::Value(value.clone()),
                    _ => Observed::Siblings(visible),
                }
            }
            RecordType::Counter => match tables.rows.get(&record.clone().row()) {
                Some(Row::Counter(row)) => Observed::Total(i64::try_from(row.value()).unwrap()),
                _ => Observed::Total(0),
            },
            RecordType::Set => Observed::Members(parts().map(|(part, _)| part.as_str().to_owned()).collect()),
            _ => Observed::Fields(
                parts()
                    .filter_map(|(part, row)| match row {
                        Row::Field(row) => {
                            let value = row.visible()?.value.to_vec();
                            Some((part.as_str().to_owned(), String::from_utf8(value).unwrap()))
                        }
                        _ => None,
                    })
                    .collect(),
            ),
        }
    }
}

pub(super) fn to_write_request(operation: &Operation) -> WriteRequest {
    let record = &operation.record;
    let precondition = match operation.action.condition() {
        Condition::None => Precondition::None,
        Condition::Absent => Precondition::Absent,
        Condition::Present => Precondition::Exists,
        Condition::Tag(tag) => Precondition::Matches(vec![tag.trim_matches('"').to_owned()]),
    };
    let operation = match &operation.action {
        Action::Put { value, context, .. } => request::Operation::PutRegister {
            content: Content {
                content_type: "text/plain".to_owned(),
                payload: value.clone(),
                expires_at: None,
            },
            context: context.as_ref().map(|context| {
                let versions = context.split_terminator('+');
                versions.map(|version| version.parse().unwrap()).collect()
            }),
        },
        Action::Delete { .. } => request::Operation::DeleteRegister { context: None },
        Action::Add { delta, .. } => request::Operation::AddCounter { amount: *delta },
        Action::Reset => request::Operation::ResetCounter,
        Action::ChangeMembers { add, remove, .. } => request::Operation::UpdateSet {
            add: sub_keys(add),
            remove: sub_keys(remove),
        },
        Action::ChangeFields { set, remove } => request::Operation::UpdateMap {
            set: set
                .iter()
                .map(|(field, value)| (SubKey::new(field).unwrap(), Bytes::from(value.clone())))
                .collect(),
            remove: sub_keys(remove),
        },
        other => panic!("{other:?} is not a write"),
    };
    WriteRequest {
        namespace: record.namespace.clone(),
        key: record.key.clone(),
        policy: match record.namespace.as_str() {
            SIBLINGS => ConflictPolicy::Siblings,
            _ => ConflictPolicy::Lww,
        },
        precondition,
        operation,
        expires_at: None,
        notifications: Vec::new(),
        lock_time: atoll_core::model::time::WallTime::default(),
    }
}

fn quoted_tag(row: &Row) -> Option<String> {
    row.entity_tag(NOW).as_deref().map(quoted)
}

fn quoted(tag: &str) -> String {
    format!("\"{tag}\"")
}

fn sub_keys(texts: &[String]) -> Vec<SubKey> {
    texts.iter().map(|text| SubKey::new(text).unwrap()).collect()
}

/// Converts a write result to the outcome seen by the client.
pub(super) fn outcome(result: Result<Applied, WriteRejection>) -> Outcome {
    match result {
        Ok(written) => Outcome::Done(SuccessResponse {
            staleness_ms: None,
            version: written.version,
            tag: written.tag.as_deref().map(quoted),
            observed: match written.effect {
                WriteEffect::Counter { value } => Observed::Total(i64::try_from(value).unwrap()),
                _ => Observed::Nothing,
            },
        }),
        Err(WriteRejection::PreconditionFailed { .. }) => rejected_with(412),
        Err(_) => rejected_with(409),
    }
}
