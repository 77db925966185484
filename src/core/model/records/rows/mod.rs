//! CRDT record types: client operations ([`Operation`]), replicated changes ([`Delta`]) and stored
//! state ([`Row`]). To add a type, extend these enums and [`RecordType`], and implement `RowRules`
//! in a submodule.
//!
//! Merge rules are pure functions of the row and the change. Rows are canonical:
//! the same changes produce the same bytes in any causal order. The variant order of every enum is
//! part of the storage format, so only append.

pub(crate) mod bounded;
mod collection_ttl;
pub(crate) mod counter;
mod counter_ttl;
mod deadlines;
mod delta;
mod dropped;
mod encoding;
mod erasure;
mod field;
mod field_delta;
mod flag;
mod increments;
mod join;
mod loss;
mod member;
mod number;
mod object;
mod operation;
mod purge;
mod register;
mod summary;
mod ttl_scope;
mod visibility;

#[cfg(test)]
mod actions_test;
#[cfg(test)]
mod convergence_test;
#[cfg(test)]
mod harness_test;
#[cfg(test)]
mod races_test;
#[cfg(test)]
mod reference_test;

use std::sync::Arc;

use bytes::Bytes;

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{ReplicaId, SubKey};
use crate::model::limits;
use crate::model::objects::object::{ObjectValue, ObjectVersion};
use crate::model::records::change::ChangeMeta;
use crate::model::records::record::{RecordType, RowId, Version};
use crate::model::request::{WriteEffect, WriteRejection, WriteRequest};
use crate::model::time::WallTime;

pub use collection_ttl::TtlDelta;
pub use counter::CounterRow;
pub use counter_ttl::CounterDelta;
pub use delta::Delta;
pub use dropped::{Collection, DropMarker};
pub use field::{FieldRow, FieldValue, FieldVersion};
pub use field_delta::FieldDelta;
pub(crate) use field_delta::FieldWriter;
pub use flag::FlagRow;
pub use join::JoinedVectors;
pub(crate) use join::join;
pub(crate) use loss::lost_in_repair;
pub use loss::{ConflictOutcome, LosingVersion, LossReason, LostValue};
pub use member::MemberRow;
pub use number::Number;
pub use object::{chunked_versions, chunks_of, manifests_of};
pub use operation::{FieldUpdate, Operation, TtlTarget};
pub use purge::{Purge, PurgeTrigger, TombstoneTally};
pub use register::{RegisterRenewal, RegisterRow, RegisterVersion};
pub(crate) use summary::PartCounts;
pub use summary::{ListedVersion, ObjectSummary, Summary};

/// The stored CRDT state of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    Register(RegisterRow),
    Counter(CounterRow),
    /// A set member.
    Member(MemberRow),
    /// A map field.
    Field(FieldRow),
    Flag(FlagRow),
    /// An object version, or its tags or ACL.
    Object(FieldRow<ObjectValue>),
    /// A part of a multipart upload.
    Upload(FieldRow<Arc<ObjectVersion>>),
    /// The drop marker and the TTL of a set, map or sorted set.
    Dropped(DropMarker),
    Bounded(bounded::BoundedRow),
    /// A sorted set member, whose value is its score.
    Score(FieldRow),
}

/// Type-specific CRDT behavior of a row.
pub trait RowRules {
    /// Applies a change and returns the losing versions, or `None` if the delta is for another
    /// type.
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>>;

    /// Merges another region's row, with the same result as applying the changes that produced it.
    /// Returns the losing versions, or `None` if the row is of another type.
    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>>;

    /// Returns whether the row has no state left and can be deleted.
    fn is_empty(&self) -> bool;

    /// Implements [`Row::entity_tag`].
    fn tag(&self, now: WallTime) -> Option<String>;

    /// Implements [`Row::dots`].
    fn change_dots(&self) -> Vec<Dot>;

    /// Implements [`Row::summary`].
    fn summary(&self) -> Option<Summary> {
        None
    }

    /// Returns the size of the client data, or `None` if the row only records a deletion.
    fn size_bytes(&self) -> Option<u64>;

    /// Returns the row's storage overhead in bytes, which excludes its key and
    /// [`Self::size_bytes`].
    fn overhead_bytes(&self) -> u64 {
        limits::ROW_OVERHEAD_BYTES
    }

    /// Returns the row's versions and their values, sorted from lowest to highest timestamp.
    fn values(&self) -> Vec<(Version, Option<LostValue>)> {
        Vec::new()
    }

    /// Returns the dot and expiration time of each value that has a TTL.
    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        Vec::new()
    }

    /// Returns the dots of the versions that only record a deletion.
    fn tombstones(&self) -> Vec<Dot> {
        Vec::new()
    }

    /// Returns the delta that purges the values that have expired at `now` and the tombstones that
    /// `stable` covers, or `None` if there are none.
    fn plan_purge(&self, id: &RowId, now: WallTime, stable: &VersionVector) -> Option<Delta> {
        Purge::plan(self, id, now, stable).map(Delta::Purge)
    }

    /// Applies a purge. Ignores named versions that are no longer in the row.
    fn purge(&mut self, _purge: &Purge) {}

    /// Converts a client write at `origin` into a delta, or returns `None` for a no-op. Used only
    /// for single-row records.
    fn prepare(&self, _write: &WriteRequest, _origin: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        Ok(None)
    }

    /// Returns the entity tag and effect to report to the client after a write. `_written` is the
    /// version that the write created, or `None` if the write was a no-op.
    fn write_result(&self, _written: Option<Version>, now: WallTime) -> (Option<String>, WriteEffect) {
        (self.tag(now), WriteEffect::Written)
    }
}

impl Row {
    /// Returns the state of a row that has never been written.
    #[must_use]
    pub fn empty(record_type: RecordType) -> Self {
        match record_type {
            RecordType::Register => Self::Register(RegisterRow::default()),
            RecordType::Counter => Self::Counter(CounterRow::default()),
            RecordType::BoundedCounter => Self::Bounded(bounded::BoundedRow::default()),
            RecordType::Set => Self::Member(MemberRow::default()),
            RecordType::Map => Self::Field(FieldRow::default()),
            RecordType::SortedSet => Self::Score(FieldRow::default()),
            RecordType::Flag => Self::Flag(FlagRow::default()),
            RecordType::Object => Self::Object(FieldRow::default()),
            RecordType::Upload => Self::Upload(FieldRow::default()),
        }
    }

    /// Returns the initial state of a record's row, which can be the drop marker of a set or map.
    fn empty_part(record_type: RecordType, part: Option<&SubKey>) -> Self {
        match Collection::for_type(record_type) {
            Some(collection) if part.is_none() => Self::Dropped(DropMarker::new(collection)),
            _ => Self::empty(record_type),
        }
    }

    #[must_use]
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::Register(_) => RecordType::Register,
            Self::Counter(_) => RecordType::Counter,
            Self::Bounded(_) => RecordType::BoundedCounter,
            Self::Member(_) => RecordType::Set,
            Self::Field(_) => RecordType::Map,
            Self::Score(_) => RecordType::SortedSet,
            Self::Flag(_) => RecordType::Flag,
            Self::Object(_) => RecordType::Object,
            Self::Upload(_) => RecordType::Upload,
            Self::Dropped(marker) => marker.collection.record_type(),
        }
    }

    /// Returns the row of a map field or a sorted set member.
    #[must_use]
    pub fn as_field(&self) -> Option<&FieldRow> {
        match self {
            Self::Field(row) | Self::Score(row) => Some(row),
            _ => None,
        }
    }

    /// Returns the score of a sorted set member, or `None` if the member is absent.
    #[must_use]
    pub fn score(&self) -> Option<Number> {
        let Self::Score(row) = self else { return None };
        let score = Number::parse(&row.value()?).unwrap_or(Number::ZERO);
        Some(score.to_score())
    }

    /// Returns the JSON text of a map field or a score, or `None` if the row has neither.
    #[must_use]
    pub fn json(&self) -> Option<Bytes> {
        match self {
            Self::Field(row) => row.value(),
            _ => self.score().map(|score| score.to_string().into()),
        }
    }

    pub fn rules(&self) -> &dyn RowRules {
        match self {
            Self::Register(row) => row,
            Self::Counter(row) => row,
            Self::Member(row) => row,
            Self::Field(row) | Self::Score(row) => row,
            Self::Flag(row) => row,
            Self::Object(row) => row,
            Self::Upload(row) => row,
            Self::Dropped(row) => row,
            Self::Bounded(row) => row,
        }
    }

    fn rules_mut(&mut self) -> &mut dyn RowRules {
        match self {
            Self::Register(row) => row,
            Self::Counter(row) => row,
            Self::Member(row) => row,
            Self::Field(row) | Self::Score(row) => row,
            Self::Flag(row) => row,
            Self::Object(row) => row,
            Self::Upload(row) => row,
            Self::Dropped(row) => row,
            Self::Bounded(row) => row,
        }
    }

    /// Returns the unquoted entity tag at `now`, or `None` if no value is visible. The tag changes
    /// whenever the visible value changes, and equal rows have equal tags in every region.
    #[must_use]
    pub fn entity_tag(&self, now: WallTime) -> Option<String> {
        self.rules().tag(now)
    }

    /// Returns the dots of the changes stored in the row. Empty for counters, which store
    /// totals instead of changes.
    #[must_use]
    pub fn dots(&self) -> Vec<Dot> {
        self.rules().change_dots()
    }

    /// Returns whether a region computed the row's value from its own stored copy, for an increment
    /// or a TTL change. If that copy was corrupt, the value is wrong in all regions (decision 0167).
    #[must_use]
    pub fn is_derived(&self) -> bool {
        match self {
            Self::Counter(_) | Self::Bounded(_) => true,
            Self::Register(row) => row.has_renewals(),
            Self::Field(row) | Self::Score(row) => row.has_increments() || row.has_renewals(),
            Self::Member(_) | Self::Flag(_) | Self::Object(_) | Self::Upload(_) | Self::Dropped(_) => false,
        }
    }

    /// Returns the listing index entry of a single-row record, or `None` if no value is visible.
    /// Always returns `None` for sets and maps, because their index entries hold a row count that
    /// one row cannot provide.
    #[must_use]
    pub fn summary(&self) -> Option<Summary> {
        self.rules().summary()
    }

    /// Returns the logical size of the row for namespace accounting, including its key, subkey and
    /// any data stored in chunks. Returns 0 for a tombstone.
    #[must_use]
    pub fn size_bytes(&self, id: &RowId) -> u64 {
        let size = self.rules().size_bytes();
        size.map_or(0, |size| size.saturating_add(key_bytes(id)))
    }

    /// Returns the row's footprint, which is [`Self::size_bytes`] plus storage overhead. A
    /// tombstone also has a footprint, but it never exceeds the footprint of the deleted value. A
    /// quota therefore never prevents a delete. For that reason, a drop marker has no footprint.
    #[must_use]
    pub(crate) fn footprint_bytes(&self, id: &RowId) -> u64 {
        if let Self::Dropped(_) = self {
            return 0;
        }
        let size = self.rules().size_bytes().unwrap_or(0);
        let footprint = size.saturating_add(key_bytes(id) + self.rules().overhead_bytes());
        match self {
            // The score index holds a copy of the row.
            Self::Score(_) if self.has_value() => footprint.saturating_mul(2),
            _ => footprint,
        }
    }

    /// Returns the approximate stored size of the row, excluding its key and any object chunks.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match self {
            Self::Object(row) => row.versions().iter().map(|put| put.value.size_bytes()).sum(),
            Self::Upload(row) => row.versions().iter().map(|put| put.value.size_bytes()).sum(),
            _ => {
                let bytes = self.rules().size_bytes().unwrap_or(0) + self.rules().overhead_bytes();
                usize::try_from(bytes).unwrap_or(usize::MAX)
            }
        }
    }
}

fn key_bytes(id: &RowId) -> u64 {
    let part = id.sub_key.as_ref().map_or(0, |part| part.as_str().len());
    (id.record.key.as_str().len() + part) as u64
}

/// A change has a different type than its target row. Indicates corruption or a protocol violation
/// by a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot apply a change of type {} to a record of another type", .0.name())]
pub struct TypeMismatch(pub RecordType);

/// Merges one change into a row and returns the new row and the losing versions. `None` represents
/// an absent row.
///
/// # Errors
/// Returns [`TypeMismatch`] if the row and the delta have different types.
pub fn merge(
    row: Option<Row>,
    delta: &Delta,
    change: &ChangeMeta<'_>,
) -> Result<(Option<Row>, Vec<LosingVersion>), TypeMismatch> {
    let record_type = delta.record_type();
    let mut row = row.unwrap_or_else(|| Row::empty_part(record_type, delta.part()));
    let losing_versions = match delta {
        Delta::Purge(purge) => (row.record_type() == record_type).then(|| {
            row.rules_mut().purge(purge);
            Vec::new()
        }),
        &Delta::ObjectRestore { hlc, .. } => row.rules_mut().merge(delta, &ChangeMeta { hlc, ..*change }),
        _ => row.rules_mut().merge(delta, change),
    };
    let losing_versions = losing_versions.ok_or(TypeMismatch(record_type))?;
    let losing_versions = object::resolve_null_version(delta.part(), &mut row).unwrap_or(losing_versions);
    Ok(((!row.rules().is_empty()).then_some(row), losing_versions))
}
