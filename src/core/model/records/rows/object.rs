//! Rows for object versions, their tags and upload parts, all of which use map field semantics. The
//! current version is determined across all rows of an object (`core/model/records/overlay/objects.rs`).
//!
//! The `null` version is the exception: it is a last-writer-wins register with tombstones (decision
//! 0055).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::inject_bug;
use crate::model::causality::Dot;
use crate::model::ids::SubKey;
use crate::model::objects::object::{ChunkId, NULL_VERSION, ObjectBytes, ObjectValue, ObjectVersion};
use crate::model::records::record::Version;
use crate::model::records::rows::{
    Delta, FieldRow, FieldValue, FieldVersion, LosingVersion, LossReason, LostValue, Row,
};
use crate::model::time::Hlc;

/// Returns the last-writer-wins sort key for a write to an object's `null` version. A lifecycle
/// expiration sorts just above the version that it expired, so that every newer write wins over the
/// expiration. Imported versions sort below all other writes.
fn rank(written: &FieldVersion<ObjectValue>) -> (bool, Version, bool, Dot) {
    let (version, is_expiration) = match written.value {
        ObjectValue::Tombstone {
            expired: Some(expired),
        } => (expired, true),
        _ => (written.version(), false),
    };
    inject_bug!(
        ImportWinsByTimestamp,
        return (true, version, is_expiration, written.dot)
    );
    (!version.is_imported(), version, is_expiration, written.dot)
}

/// Resolves concurrent writes to an object's `null` version after a merge or join. Keeps only the
/// winning write in the row and returns the losing writes. Returns `None` if the row is not a
/// `null` version.
pub(super) fn resolve_null_version(part: Option<&SubKey>, row: &mut Row) -> Option<Vec<LosingVersion>> {
    let (Row::Object(row), NULL_VERSION) = (row, part?.as_str()) else {
        return None;
    };
    let outranked = row.keep_highest(rank);
    let winner = row.visible()?;
    let losing_versions = outranked.into_iter().filter_map(|lost| {
        let are_both_deletes = lost.value.is_tombstone() && winner.value.is_tombstone();
        if are_both_deletes || lost.value == winner.value {
            return None;
        }
        let reason = if lost.value.is_tombstone() {
            LossReason::DeleteOverruled
        } else if winner.value.is_tombstone() {
            LossReason::ConcurrentDelete
        } else {
            LossReason::ConcurrentField
        };
        Some(LosingVersion {
            winner: winner.version(),
            version: lost.version(),
            value: (!lost.value.is_tombstone()).then(|| lost.value.to_lost_value()),
            reason,
        })
    });
    Some(losing_versions.collect())
}

impl FieldValue for ObjectValue {
    fn from_delta(delta: &Delta) -> Option<Option<&Self>> {
        match delta {
            Delta::ObjectPut { value, .. } | Delta::ObjectRestore { value, .. } => Some(Some(value)),
            Delta::ObjectRemove { .. } => Some(None),
            _ => None,
        }
    }

    fn downcast_row(row: Row) -> Option<FieldRow<Self>> {
        match row {
            Row::Object(row) => Some(row),
            _ => None,
        }
    }

    fn to_lost_value(&self) -> LostValue {
        LostValue::Object(self.clone())
    }

    /// Returns the size of the object data, if any. Object tags count as overhead instead, whether
    /// they were set at upload or later.
    fn counted_bytes(&self) -> Option<u64> {
        self.version()?.counted_bytes()
    }

    fn overhead_bytes(&self) -> u64 {
        self.version()
            .map_or_else(|| self.size_bytes() as u64, FieldValue::overhead_bytes)
    }

    fn is_from_import(&self) -> bool {
        self.version().is_some_and(|version| version.is_imported())
    }

    fn is_tombstone(&self) -> bool {
        matches!(self, Self::Tombstone { .. })
    }

    /// Returns the entity tag of the visible version. A delete marker counts as absent.
    fn entity_tag(row: &FieldRow<Self>) -> Option<String> {
        let version = row.visible()?.value.version()?;
        (!version.is_delete_marker).then(|| version.etag.clone())
    }
}

impl FieldValue for Arc<ObjectVersion> {
    fn from_delta(delta: &Delta) -> Option<Option<&Self>> {
        match delta {
            Delta::UploadPut { value, .. } => Some(Some(value)),
            Delta::UploadRemove { .. } => Some(None),
            _ => None,
        }
    }

    fn downcast_row(row: Row) -> Option<FieldRow<Self>> {
        match row {
            Row::Upload(row) => Some(row),
            _ => None,
        }
    }

    fn to_lost_value(&self) -> LostValue {
        LostValue::Object(ObjectValue::Version(Self::clone(self)))
    }

    /// Returns the full object size, whether inline or in chunks. A delete marker is not counted,
    /// so that deleting frees space.
    fn counted_bytes(&self) -> Option<u64> {
        (!self.is_delete_marker).then_some(self.size)
    }

    /// Returns the size of the version's metadata. The entity tag is excluded, because it changes
    /// when a multipart upload is marked for completion.
    fn overhead_bytes(&self) -> u64 {
        let inline = match &self.bytes {
            ObjectBytes::Inline(bytes) => bytes.len(),
            ObjectBytes::Chunks(_) | ObjectBytes::Manifests(_) => 0,
        };
        (self.size_bytes() - inline - self.etag.len()) as u64
    }

    fn entity_tag(row: &FieldRow<Self>) -> Option<String> {
        Some(row.visible()?.value.etag.clone())
    }
}

/// Returns the object versions or upload parts in a row, including its hidden values.
fn versions_in(row: &Row) -> Vec<&Arc<ObjectVersion>> {
    match row {
        Row::Object(row) => row
            .versions()
            .iter()
            .filter_map(|version| version.value.version())
            .collect(),
        Row::Upload(row) => row.versions().iter().map(|version| &version.value).collect(),
        _ => Vec::new(),
    }
}

/// Returns the chunks referenced by a row, including by its hidden values.
#[must_use]
pub fn chunks_of(row: &Row) -> BTreeSet<ChunkId> {
    versions_in(row)
        .into_iter()
        .flat_map(|version| version.chunks())
        .collect()
}

/// Returns the data of each version or upload part in a row, unless that data is inline.
#[must_use]
pub fn chunked_versions(row: &Row) -> BTreeMap<(Hlc, Dot), &ObjectBytes> {
    let mut versions: BTreeMap<(Hlc, Dot), &ObjectBytes> = match row {
        Row::Object(row) => row
            .versions()
            .iter()
            .filter_map(|field| Some(((field.hlc, field.dot), &field.value.version()?.bytes)))
            .collect(),
        Row::Upload(row) => row
            .versions()
            .iter()
            .map(|field| ((field.hlc, field.dot), &field.value.bytes))
            .collect(),
        _ => BTreeMap::new(),
    };
    versions.retain(|_, bytes| !matches!(**bytes, ObjectBytes::Inline(_)));
    versions
}

/// Returns the manifests among [`chunks_of`] a row.
#[must_use]
pub fn manifests_of(row: &Row) -> BTreeSet<ChunkId> {
    let mut versions = versions_in(row);
    versions.retain(|version| matches!(version.bytes, ObjectBytes::Manifests(_)));
    versions
        .into_iter()
        .flat_map(|version| version.chunks())
        .collect()
}
