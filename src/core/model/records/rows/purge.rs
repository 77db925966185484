//! Purges, which remove tombstones and expired values from a row (decision 0068).
//!
//! A purge names versions by their dots and leaves all other versions alone. It commutes with
//! duplicate purges and with concurrent writes, so any causal order produces identical rows
//! (invariant 16):
//!
//! - A [stable](crate::model::causality::stability) version can be removed. Every write that is concurrent
//!   with the purge has observed the version and outranks it, so the version decides no conflict.
//! - An expired version that is not stable becomes a tombstone with the same dot, timestamp and
//!   policy. Conflict resolution depends on nothing else.

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{RegionId, SubKey};
use crate::model::limits;
use crate::model::records::change::has_expired;
use crate::model::records::record::{RecordType, RowId};
use crate::model::records::rows::{Row, RowRules, key_bytes};
use crate::model::security::AccessKeyId;
use crate::model::time::WallTime;

/// The versions to purge from one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purge {
    pub record_type: RecordType,
    /// Subkey of the row, or `None` for a single-row record.
    pub part: Option<SubKey>,
    /// Expired or dropped versions that need not be stable. Their values are discarded.
    pub expired: Vec<Dot>,
    /// Tombstones and expired versions that are stable. They are removed without a trace.
    pub stable: Vec<Dot>,
}

impl Purge {
    /// Returns the purge for the versions of a row that are due, or `None` if there are none.
    pub(super) fn plan(
        row: &(impl RowRules + ?Sized),
        id: &RowId,
        now: WallTime,
        stable: &VersionVector,
    ) -> Option<Self> {
        let expired = row
            .expirations()
            .into_iter()
            .filter_map(|(dot, at)| has_expired(Some(at), now).then_some(dot));
        let (mut removed, expired): (Vec<Dot>, Vec<Dot>) = expired.partition(|dot| stable.covers(dot));
        removed.extend(row.tombstones().into_iter().filter(|dot| stable.covers(dot)));
        (!removed.is_empty() || !expired.is_empty()).then(|| Self {
            record_type: id.record.record_type,
            part: id.sub_key.clone(),
            expired,
            stable: removed,
        })
    }

    /// Returns whether the purge names a version of `row` that is not a tombstone.
    #[must_use]
    pub(crate) fn removes_value_of(&self, row: &Row) -> bool {
        let tombstones = row.rules().tombstones();
        row.dots()
            .iter()
            .any(|dot| self.names(dot) && !tombstones.contains(dot))
    }

    /// Returns whether the version with this dot is in either list.
    #[must_use]
    pub fn names(&self, dot: &Dot) -> bool {
        self.expired.contains(dot) || self.stable.contains(dot)
    }
}

/// The event after which a version can be purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeTrigger {
    /// A value expires at this time.
    Expiration(WallTime),
    /// The tombstone or the TTL with this dot becomes stable.
    Stability(Dot),
    /// The row is the drop marker of a set or map, whose other rows must be swept.
    Drop,
    /// The row is a counter, and the changes of this region's retired incarnations become stable.
    Fold(RegionId),
}

impl Row {
    /// Returns the events after which the row needs a purge: its earliest expiration, and the
    /// stability of each tombstone.
    ///
    /// Access keys are never purged, because their catalog must be able to detect a deleted key.
    #[must_use]
    pub fn purge_triggers(&self, id: &RowId) -> Vec<PurgeTrigger> {
        if id.record.namespace.is_system() && AccessKeyId::parse(id.record.key.as_str()).is_some() {
            return Vec::new();
        }
        if let Self::Dropped(marker) = self {
            return marker.purge_triggers();
        }
        let rules = self.rules();
        let earliest = rules.expirations().into_iter().map(|(_, at)| at).min();
        let mut tombstones = rules.tombstones();
        if let Some(field) = self.as_field() {
            tombstones.extend(field.increments.unused_floors().map(|(_, dot)| dot));
            tombstones.sort_unstable();
            tombstones.dedup();
        }
        let tombstones = tombstones.into_iter().map(PurgeTrigger::Stability);
        let mut triggers: Vec<_> = tombstones.chain(earliest.map(PurgeTrigger::Expiration)).collect();
        if let Self::Counter(counter) = self {
            for trigger in counter.unsettled_ttls().map(PurgeTrigger::Stability) {
                // A TTL change can also be the reset that left a tombstone.
                if !triggers.contains(&trigger) {
                    triggers.push(trigger);
                }
            }
            triggers.extend(counter.regions_to_fold().map(PurgeTrigger::Fold));
        }
        triggers
    }
}

/// The tombstones that are waiting to be purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TombstoneTally {
    pub count: u64,
    /// Total footprint of the tombstones, as charged to quotas.
    pub bytes: u64,
}

impl TombstoneTally {
    /// Returns the tally for a row with the given triggers.
    #[must_use]
    pub fn for_row(id: &RowId, triggers: &[PurgeTrigger]) -> Self {
        let is_tombstone = |trigger: &&PurgeTrigger| matches!(trigger, PurgeTrigger::Stability(_));
        let count = triggers.iter().filter(is_tombstone).count() as u64;
        let bytes = count * (key_bytes(id) + limits::ROW_OVERHEAD_BYTES);
        Self { count, bytes }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            count: self.count.saturating_add(other.count),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    /// Saturates at zero, because a corrupt row can differ from the row that was counted.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            count: self.count.saturating_sub(other.count),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

#[cfg(test)]
#[path = "purge_test.rs"]
mod tests;
