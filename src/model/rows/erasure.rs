//! Selects the change that removes the erased values from a row (decision 0071).

use crate::model::change::{ConflictPolicy, Replaces};
use crate::model::ids::SubKey;
use crate::model::object::{NULL_VERSION, ObjectValue};
use crate::model::rows::{Delta, FieldRow, FieldValue, FieldVersion, RegisterRow, Row, RowRules as _};
use crate::model::vector::VersionVector;

impl Row {
    /// Returns whether the row stores a value that `cutoff` covers. A reset counter stores its totals
    /// until the reset is purged.
    #[must_use]
    pub fn has_erased_values(&self, part: Option<&SubKey>, cutoff: &VersionVector) -> bool {
        match self {
            Self::Counter(row) => !row.started_within(cutoff).is_empty(),
            _ => self.erasure(part, cutoff).is_some(),
        }
    }

    /// Returns an ordinary change that removes the values whose dots `cutoff` covers, including
    /// hidden and expired values. Returns `None` if the row has no such values. `part` is the row's
    /// sub-key.
    ///
    /// A value that `cutoff` does not cover stays visible. A replica's consecutive additions to a
    /// counter count as one value, which has the dot of the first addition.
    #[must_use]
    pub fn erasure(&self, part: Option<&SubKey>, cutoff: &VersionVector) -> Option<Delta> {
        // A member or flag that was written again has no separate old value.
        let is_covered = || self.dots().iter().all(|dot| cutoff.covers(dot));
        match self {
            Self::Register(row) => erase_register(row, cutoff),
            Self::Counter(row) => {
                let floors = row.started_within(cutoff).floors_for_reset();
                (!floors.is_empty()).then_some(Delta::CounterFloors { floors })
            }
            Self::Member(_) => {
                let member = part?.clone();
                is_covered().then_some(Delta::MemberRemove { member })
            }
            Self::Dropped(_) => None,
            Self::Flag(_) => is_covered().then_some(Delta::FlagRemove),
            Self::Field(row) => {
                let field = part?.clone();
                Some(match survivor(row, cutoff)? {
                    Some(FieldVersion {
                        value, expires_at, ..
                    }) => Delta::FieldPut { field, value }.until(expires_at),
                    None => Delta::FieldRemove { field },
                })
            }
            Self::Object(row) => erase_object(row, part?.clone(), cutoff),
            Self::Upload(row) => {
                let part = part?.clone();
                Some(match survivor(row, cutoff)? {
                    Some(FieldVersion { value, .. }) => Delta::UploadPut { part, value },
                    None => Delta::UploadRemove { part },
                })
            }
        }
    }
}

/// Returns `None` if `cutoff` covers none of the row's values. Otherwise returns the newest value
/// that it does not cover, if any. That value must be written again, because a removal would affect
/// all values in the row.
fn survivor<V: FieldValue>(row: &FieldRow<V>, cutoff: &VersionVector) -> Option<Option<FieldVersion<V>>> {
    let mut versions = row.versions().iter();
    let newest = versions.clone().rfind(|version| !cutoff.covers(&version.dot));
    let has_erased = versions.any(|version| cutoff.covers(&version.dot));
    has_erased.then(|| newest.cloned())
}

fn erase_object(row: &FieldRow<ObjectValue>, part: SubKey, cutoff: &VersionVector) -> Option<Delta> {
    if matches!(row.visible()?.value, ObjectValue::Tombstone { .. }) {
        return None;
    }
    let tombstone = (part.as_str() == NULL_VERSION).then_some(ObjectValue::Tombstone { expired: None });
    Some(
        match survivor(row, cutoff)?.map(|version| version.value).or(tombstone) {
            Some(value) => Delta::ObjectPut { part, value },
            None => Delta::ObjectRemove { part },
        },
    )
}

fn erase_register(row: &RegisterRow, cutoff: &VersionVector) -> Option<Delta> {
    let values = row.versions().iter().filter(|version| version.content.is_some());
    let (erased, kept): (Vec<_>, Vec<_>) = values.partition(|version| cutoff.covers(&version.dot));
    let policy = erased.last()?.policy;
    // A tombstone would outrank a last-writer-wins version, so that version is written again.
    let rewritten = kept
        .into_iter()
        .find(|version| version.policy == ConflictPolicy::Lww);
    let replaced = erased.into_iter().chain(rewritten);
    Some(Delta::Register {
        policy: rewritten.map_or(policy, |version| version.policy),
        replaces: Replaces::Exactly(replaced.map(|version| version.dot).collect()),
        content: rewritten.and_then(|version| version.content.clone()),
    })
}
