//! The types of records: what clients may ask of each ([`Operation`]), what regions tell each other ([`Delta`]), and what is stored
//! ([`Row`]). A new type enters in these lists, and has its rules (`RowRules`) in a file beside this one.
//!
//! Rules are pure functions of the row and the change alone (design rule 8). Rows are canonical: the same changes give the same bytes, in
//! whatever causal order they came. The order of all variants is persisted: append only.

pub mod counter;
mod delta;
pub mod field;
pub mod flag;
pub mod join;
mod loss;
pub mod member;
mod object;
mod operation;
pub mod register;

#[cfg(test)]
mod actions_test;
#[cfg(test)]
mod convergence_test;
#[cfg(test)]
mod harness_test;
#[cfg(test)]
mod reference_test;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::change::Stamped;
use crate::model::hlc::WallTime;
use crate::model::ids::ReplicaId;
use crate::model::limits;
use crate::model::object::{ObjectValue, ObjectVersion};
use crate::model::record::{RowId, Version};
use crate::model::request::{WriteEffect, WriteRefusal, WriteRequest};
use crate::model::vector::Dot;
use crate::model::workspace::Summary;

pub use counter::CounterRow;
pub use delta::Delta;
pub use field::{FieldRow, FieldValue, FieldVersion};
pub use flag::FlagRow;
pub use join::{JoinedVectors, join};
pub use loss::{Loser, LossReason, LostValue, Resolved, repaired};
pub use member::MemberRow;
pub use object::chunks_of;
pub use operation::Operation;
pub use register::{RegisterRow, RegisterVersion};

/// The type of a record. It is part of the record's name, so two regions can never disagree on a key's type.
///
/// The numbers are persisted in row keys: never renumbered. In listings 8 stands for objects that are hidden (`wire/keys/names.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum RecordType {
    /// A value that writes replace.
    Register = 1,
    /// A number that writes add to.
    Counter = 2,
    /// Members, each a row.
    Set = 3,
    /// Fields with JSON values, each a row.
    Map = 4,
    /// One bit, in which an enable wins over a concurrent disable.
    Flag = 5,
    /// Versions of an object, each a row: see [`object`](crate::model::object).
    Object = 6,
    /// Parts of uploads of an object, each a row.
    Upload = 7,
}

/// What a row holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Row {
    /// Of a register.
    Register(RegisterRow),
    /// Of a counter.
    Counter(CounterRow),
    /// Of a set's member.
    Member(MemberRow),
    /// Of a map's field.
    Field(FieldRow),
    /// Of a flag.
    Flag(FlagRow),
    /// Of a version of an object, or its tags.
    Object(FieldRow<ObjectValue>),
    /// Of a part of an upload.
    Upload(FieldRow<Arc<ObjectVersion>>),
}

impl RecordType {
    /// All types.
    pub const ALL: [Self; 7] = [
        Self::Register,
        Self::Counter,
        Self::Set,
        Self::Map,
        Self::Flag,
        Self::Object,
        Self::Upload,
    ];

    /// The persisted number.
    #[must_use]
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// The type of a persisted number.
    #[must_use]
    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|record_type| record_type.tag() == tag)
    }

    /// The name in answers.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Map => "map",
            Self::Flag => "flag",
            Self::Object => "object",
            Self::Upload => "upload",
        }
    }

    /// What its parts are called, where each of them is a row; none where a record is one row.
    #[must_use]
    pub fn part_name(self) -> Option<&'static str> {
        match self {
            Self::Set => Some("member"),
            Self::Map => Some("field"),
            Self::Object => Some("version"),
            Self::Upload => Some("part"),
            _ => None,
        }
    }

    /// Whether its rows may refer to chunks ([`chunks_of`]).
    #[must_use]
    pub fn has_chunks(self) -> bool {
        matches!(self, Self::Object | Self::Upload)
    }

    /// Whether its records have a row for each of their parts, instead of one row.
    #[must_use]
    pub fn has_parts(self) -> bool {
        self.part_name().is_some()
    }
}

/// What a type of record does in its own way.
pub(crate) trait RowRules {
    /// Takes a change in, and answers what it has put out of sight; none if the change is for another type.
    fn merge(&mut self, delta: &Delta, stamped: &Stamped<'_>) -> Option<Vec<Loser>>;

    /// Takes in the row of another region, as the changes that it comes from would have been; none if it is of another type.
    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<Loser>>;

    /// Whether nothing is left, so that there is no row.
    fn is_gone(&self) -> bool;

    /// See [`Row::entity_tag`].
    fn tag(&self, now: WallTime) -> Option<String>;

    /// See [`Row::dots`].
    fn names(&self) -> Vec<Dot>;

    /// See [`Row::summary`].
    fn summary(&self) -> Option<Summary> {
        None
    }

    /// How many bytes clients have put into it; none where it only remembers what was deleted.
    fn size_bytes(&self) -> Option<u64>;

    /// Returns the bytes that the row stores besides its key and [`Self::size_bytes`].
    fn overhead_bytes(&self) -> u64 {
        limits::ROW_OVERHEAD_BYTES
    }

    /// The values that it has, with their versions, lowest first.
    fn values(&self) -> Vec<(Version, Option<LostValue>)> {
        Vec::new()
    }

    /// The change that a client's write makes in the region of `origin`; none if nothing would be another than it is. Only of records
    /// that are one row.
    fn prepare(&self, _write: &WriteRequest, _origin: ReplicaId) -> Result<Option<Delta>, WriteRefusal> {
        Ok(None)
    }

    /// What the client is told that has made this version, or has changed nothing: the entity tag, and the effect.
    fn told(&self, _written: Option<Version>, now: WallTime) -> (Option<String>, WriteEffect) {
        (self.tag(now), WriteEffect::Written)
    }
}

impl Row {
    /// What a row holds that was never written.
    #[must_use]
    pub fn empty(record_type: RecordType) -> Self {
        match record_type {
            RecordType::Register => Self::Register(RegisterRow::default()),
            RecordType::Counter => Self::Counter(CounterRow::default()),
            RecordType::Set => Self::Member(MemberRow::default()),
            RecordType::Map => Self::Field(FieldRow::default()),
            RecordType::Flag => Self::Flag(FlagRow::default()),
            RecordType::Object => Self::Object(FieldRow::default()),
            RecordType::Upload => Self::Upload(FieldRow::default()),
        }
    }

    /// The type of the record that it is a row of.
    #[must_use]
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::Register(_) => RecordType::Register,
            Self::Counter(_) => RecordType::Counter,
            Self::Member(_) => RecordType::Set,
            Self::Field(_) => RecordType::Map,
            Self::Flag(_) => RecordType::Flag,
            Self::Object(_) => RecordType::Object,
            Self::Upload(_) => RecordType::Upload,
        }
    }

    pub(crate) fn rules(&self) -> &dyn RowRules {
        match self {
            Self::Register(row) => row,
            Self::Counter(row) => row,
            Self::Member(row) => row,
            Self::Field(row) => row,
            Self::Flag(row) => row,
            Self::Object(row) => row,
            Self::Upload(row) => row,
        }
    }

    fn rules_mut(&mut self) -> &mut dyn RowRules {
        match self {
            Self::Register(row) => row,
            Self::Counter(row) => row,
            Self::Member(row) => row,
            Self::Field(row) => row,
            Self::Flag(row) => row,
            Self::Object(row) => row,
            Self::Upload(row) => row,
        }
    }

    /// The entity tag at `now`, without quotes: another one whenever something else is shown, and the same wherever the row
    /// is the same. None of what is not there.
    #[must_use]
    pub fn entity_tag(&self, now: WallTime) -> Option<String> {
        self.rules().tag(now)
    }

    /// The names of the changes that it holds; none of a counter, which holds sums.
    #[must_use]
    pub fn dots(&self) -> Vec<Dot> {
        self.rules().names()
    }

    /// What the listing index says of a record that is one row; none where a reader finds nothing, and of sets and maps, which count
    /// their rows.
    #[must_use]
    pub fn summary(&self) -> Option<Summary> {
        self.rules().summary()
    }

    /// How many bytes it takes of what its namespace may have, with its names: also those that are stored elsewhere. Nothing where it only
    /// remembers what was deleted.
    #[must_use]
    pub fn size_bytes(&self, id: &RowId) -> u64 {
        let size = self.rules().size_bytes();
        size.map_or(0, |size| size.saturating_add(name_bytes(id)))
    }

    /// Returns [`Self::size_bytes`] plus the row's overhead. A tombstone has a footprint too, but
    /// never a larger one than the value it replaces, so a quota never prevents a delete.
    #[must_use]
    pub fn footprint_bytes(&self, id: &RowId) -> u64 {
        let size = self.rules().size_bytes().unwrap_or(0);
        size.saturating_add(name_bytes(id) + self.rules().overhead_bytes())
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

fn name_bytes(id: &RowId) -> u64 {
    let part = id.sub_key.as_ref().map_or(0, |part| part.as_str().len());
    (id.record.key.as_str().len() + part) as u64
}

/// A change does not fit the row it is meant for. Only a peer that breaks the protocol, or corruption, causes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot apply a change of type {} to a record of another type", .0.name())]
pub struct TypeMismatch(pub RecordType);

/// Merges one change into a row. None means that there is no row.
///
/// # Errors
/// [`TypeMismatch`] when row and delta are of different types.
pub fn merge(
    row: Option<Row>,
    delta: &Delta,
    stamped: &Stamped<'_>,
) -> Result<(Option<Row>, Vec<Loser>), TypeMismatch> {
    let record_type = delta.record_type();
    let mut row = row.unwrap_or_else(|| Row::empty(record_type));
    let losers = row.rules_mut().merge(delta, stamped);
    let losers = losers.ok_or(TypeMismatch(record_type))?;
    let losers = object::resolve_null_version(delta.part(), &mut row).unwrap_or(losers);
    Ok(((!row.rules().is_gone()).then_some(row), losers))
}
