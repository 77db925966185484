//! Reads one system record, and builds its writes.

use atoll_core::format::codec::DecodeError;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::change::Content;
use atoll_core::model::records::rows::{RegisterRow, RegisterVersion, Row};
use atoll_core::model::records::{RecordId, RowSource as _, Version};
use atoll_core::model::request::{Operation, Precondition, WriteRequest};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::{ReadError, StoredRows};
use bytes::Bytes;

use crate::tables::RecordCodec;

/// A handle to a system record with values of type `V`. The record does not have to exist.
#[derive(Debug, Clone)]
pub struct SystemRecord<V> {
    id: RecordId,
    codec: RecordCodec<V>,
}

impl<V> SystemRecord<V> {
    pub fn new(id: RecordId, codec: RecordCodec<V>) -> Self {
        Self { id, codec }
    }

    pub fn id(&self) -> &RecordId {
        &self.id
    }

    /// Reads all versions from the local replica.
    pub fn row(&self, store: &dyn Store) -> Result<Option<RegisterRow>, ReadError> {
        read_row(store, &self.id)
    }

    /// Reads the value from the local replica. Returns the newest of several concurrent values. An
    /// expired value is returned until it has been purged.
    pub fn get(&self, store: &dyn Store) -> Result<Option<V>, ReadError> {
        match self.row(store)? {
            Some(row) => Ok(self.codec.newest(&row)?),
            None => Ok(None),
        }
    }

    /// Decodes the payload of one version.
    pub fn decode(&self, payload: &Bytes) -> Result<V, DecodeError> {
        self.codec.decode(payload)
    }

    /// Returns a write that stores `value` unconditionally.
    pub fn put(&self, value: &V) -> WriteRequest {
        put(&self.id, self.codec.encode(value), Precondition::None, None)
    }

    /// Like [`Self::put`], but overrides the content type of the codec.
    pub fn put_as(&self, value: &V, content_type: String) -> WriteRequest {
        let content = Content {
            content_type,
            ..self.codec.encode(value)
        };
        put(&self.id, content, Precondition::None, None)
    }

    /// Returns a write that succeeds only if the record's ETag equals `tag`. `None` requires that
    /// the record does not exist.
    pub fn put_if(&self, value: &V, tag: Option<String>) -> WriteRequest {
        self.put_if_with_context(value, tag, None)
    }

    /// Like [`Self::put_if`], but with a `context`, the write supersedes only the listed versions.
    pub fn put_if_with_context(
        &self,
        value: &V,
        tag: Option<String>,
        context: Option<Vec<Version>>,
    ) -> WriteRequest {
        let precondition = match tag {
            Some(tag) => Precondition::Matches(vec![tag]),
            None => Precondition::Absent,
        };
        put(&self.id, self.codec.encode(value), precondition, context)
    }

    /// Returns a write that replaces the versions in `observed`. Other versions remain as siblings.
    pub fn replace(&self, value: &V, observed: &RegisterRow) -> WriteRequest {
        put(
            &self.id,
            self.codec.encode(value),
            Precondition::None,
            Some(versions(observed)),
        )
    }

    /// Like [`Self::replace`], but the write succeeds only if this region has no other version.
    pub fn replace_if_unchanged(&self, value: &V, observed: &RegisterRow, now: WallTime) -> WriteRequest {
        self.put_if_with_context(value, observed.entity_tag(now), Some(versions(observed)))
    }

    /// Returns a write that changes nothing, but rejects its transaction unless the record's ETag
    /// equals `tag`. `None` requires that the record does not exist. Only for `_iam` records, whose
    /// conflict policy keeps the versions that a delete does not list.
    pub fn require(&self, tag: Option<String>) -> WriteRequest {
        let precondition = tag.map_or(Precondition::Absent, |tag| Precondition::Matches(vec![tag]));
        let context = Some(Vec::new());
        write(&self.id, precondition, Operation::DeleteRegister { context })
    }

    /// Returns a write that deletes the record unconditionally.
    pub fn delete(&self) -> WriteRequest {
        write(
            &self.id,
            Precondition::None,
            Operation::DeleteRegister { context: None },
        )
    }

    /// Returns a write that deletes only the versions in `observed`.
    pub fn delete_observed(&self, observed: &RegisterRow) -> WriteRequest {
        let context = Some(versions(observed));
        write(
            &self.id,
            Precondition::None,
            Operation::DeleteRegister { context },
        )
    }
}

pub(super) fn read_row(store: &dyn Store, id: &RecordId) -> Result<Option<RegisterRow>, ReadError> {
    let rows = StoredRows {
        store,
        partition: SYSTEM_PARTITION,
    };
    match rows.row(&id.clone().row())? {
        Some(Row::Register(row)) => Ok(Some(row)),
        _ => Ok(None),
    }
}

fn versions(row: &RegisterRow) -> Vec<Version> {
    row.versions().iter().map(RegisterVersion::version).collect()
}

fn put(
    id: &RecordId,
    content: Content,
    precondition: Precondition,
    context: Option<Vec<Version>>,
) -> WriteRequest {
    write(id, precondition, Operation::PutRegister { content, context })
}

fn write(id: &RecordId, precondition: Precondition, operation: Operation) -> WriteRequest {
    WriteRequest::new(id.namespace.clone(), id.key.clone(), precondition, operation)
}
