//! The serialized form of a [`Row`].
//!
//! Each row has one canonical encoding in all releases (decision 0094). State that feature level 3
//! added is therefore skipped by the row types, and appended here only if a row has any. The variant
//! order of both enums is part of the storage format, so only append.

use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::causality::Dot;
use crate::model::objects::object::{ObjectValue, ObjectVersion};
use crate::model::records::rows::bounded::BoundedRow;
use crate::model::records::rows::collection_ttl::CollectionTtl;
use crate::model::records::rows::counter_ttl::CounterTtls;
use crate::model::records::rows::deadlines::FieldDeadlines;
use crate::model::records::rows::increments::Increments;
use crate::model::records::rows::{CounterRow, DropMarker, FieldRow, FlagRow, MemberRow, RegisterRow, Row};

/// For each version of a row, the change that first wrote the value if the version is a renewal.
type Originals = Vec<Option<Dot>>;

#[derive(Serialize)]
#[serde(rename = "Row")]
enum Borrowed<'a> {
    Register(&'a RegisterRow),
    Counter(&'a CounterRow),
    Member(&'a MemberRow),
    Field(&'a FieldRow),
    Flag(&'a FlagRow),
    Object(&'a FieldRow<ObjectValue>),
    Upload(&'a FieldRow<Arc<ObjectVersion>>),
    Dropped(&'a DropMarker),
    Bounded(&'a BoundedRow),
    RenewedRegister(&'a RegisterRow, Originals),
    CounterWithTtl(&'a CounterRow, &'a CounterTtls),
    ExtendedField(&'a FieldRow, Originals, &'a Increments, &'a FieldDeadlines),
    Score(&'a FieldRow, Originals, &'a Increments, &'a FieldDeadlines),
    CollectionWithTtl(&'a DropMarker, &'a CollectionTtl),
}

#[derive(Deserialize)]
#[serde(rename = "Row")]
enum Owned {
    Register(RegisterRow),
    Counter(CounterRow),
    Member(MemberRow),
    Field(FieldRow),
    Flag(FlagRow),
    Object(FieldRow<ObjectValue>),
    Upload(FieldRow<Arc<ObjectVersion>>),
    Dropped(DropMarker),
    Bounded(BoundedRow),
    RenewedRegister(RegisterRow, Originals),
    CounterWithTtl(CounterRow, CounterTtls),
    ExtendedField(FieldRow, Originals, Increments, FieldDeadlines),
    Score(FieldRow, Originals, Increments, FieldDeadlines),
    CollectionWithTtl(DropMarker, CollectionTtl),
}

fn is_extended(row: &FieldRow) -> bool {
    row.has_increments() || row.has_renewals() || !row.deadlines.is_empty()
}

fn field_originals(row: &FieldRow) -> Originals {
    row.versions.iter().map(|version| version.original).collect()
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let borrowed = match self {
            Self::Register(row) if row.has_renewals() => {
                let originals = row.versions.iter().map(|version| version.original);
                Borrowed::RenewedRegister(row, originals.collect())
            }
            Self::Register(row) => Borrowed::Register(row),
            Self::Counter(row) if row.ttls.is_empty() => Borrowed::Counter(row),
            Self::Counter(row) => Borrowed::CounterWithTtl(row, &row.ttls),
            Self::Member(row) => Borrowed::Member(row),
            Self::Field(row) if is_extended(row) => {
                Borrowed::ExtendedField(row, field_originals(row), &row.increments, &row.deadlines)
            }
            Self::Field(row) => Borrowed::Field(row),
            Self::Score(row) => Borrowed::Score(row, field_originals(row), &row.increments, &row.deadlines),
            Self::Flag(row) => Borrowed::Flag(row),
            Self::Object(row) => Borrowed::Object(row),
            Self::Upload(row) => Borrowed::Upload(row),
            Self::Dropped(marker) if marker.ttl.is_empty() => Borrowed::Dropped(marker),
            Self::Dropped(marker) => Borrowed::CollectionWithTtl(marker, &marker.ttl),
            Self::Bounded(row) => Borrowed::Bounded(row),
        };
        borrowed.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let row = Owned::deserialize(deserializer)?.into_row();
        row.ok_or_else(|| D::Error::custom("the row is not in its canonical form"))
    }
}

impl Owned {
    /// Returns `None` if the row would be encoded differently.
    fn into_row(self) -> Option<Row> {
        match self {
            Self::Register(row) => Some(Row::Register(row)),
            Self::Counter(row) => Some(Row::Counter(row)),
            Self::Member(row) => Some(Row::Member(row)),
            Self::Field(row) => Some(Row::Field(row)),
            Self::Flag(row) => Some(Row::Flag(row)),
            Self::Object(row) => Some(Row::Object(row)),
            Self::Upload(row) => Some(Row::Upload(row)),
            Self::Dropped(marker) => Some(Row::Dropped(marker)),
            Self::Bounded(row) => Some(Row::Bounded(row)),
            Self::RenewedRegister(mut row, originals) => {
                let has_equal_length = row.versions.len() == originals.len();
                for (version, original) in row.versions.iter_mut().zip(originals) {
                    version.original = original;
                }
                (has_equal_length && row.has_renewals()).then_some(Row::Register(row))
            }
            Self::CounterWithTtl(mut row, ttls) => {
                row.ttls = ttls;
                (!row.ttls.is_empty()).then_some(Row::Counter(row))
            }
            Self::ExtendedField(row, originals, increments, deadlines) => {
                extend(row, originals, increments, deadlines)
                    .filter(is_extended)
                    .map(Row::Field)
            }
            Self::Score(row, originals, increments, deadlines) => {
                extend(row, originals, increments, deadlines).map(Row::Score)
            }
            Self::CollectionWithTtl(mut marker, ttl) => {
                marker.ttl = ttl;
                (!marker.ttl.is_empty()).then_some(Row::Dropped(marker))
            }
        }
    }
}

fn extend(
    mut row: FieldRow,
    originals: Originals,
    increments: Increments,
    deadlines: FieldDeadlines,
) -> Option<FieldRow> {
    let has_equal_length = row.versions.len() == originals.len();
    for (version, original) in row.versions.iter_mut().zip(originals) {
        version.original = original;
    }
    row.increments = increments;
    row.deadlines = deadlines;
    has_equal_length.then_some(row)
}
