//! Selects the change that removes the erased values from a row (decision 0071).
//!
//! Values are removed by their dots, like expired values. An ordinary delete would also remove the
//! newer values in the row, and its new timestamp could win against a client's concurrent write.

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::SubKey;
use crate::model::objects::object::{NULL_VERSION, ObjectValue};
use crate::model::records::rows::{Delta, Purge, Row, RowRules as _};

impl Row {
    /// Returns the change that removes the values whose dots `cutoff` covers, including hidden and
    /// expired values. Returns `None` if the row has no such values. `part` is the row's sub-key.
    ///
    /// A replica's consecutive additions to a counter count as one value, which has the dot of the
    /// first addition.
    #[must_use]
    pub fn erasure(&self, part: Option<&SubKey>, cutoff: &VersionVector) -> Option<Delta> {
        match (self, part) {
            (Self::Dropped(marker), _) => marker.erase_ttls(cutoff),
            (Self::Bounded(row), _) => row.removal(|created| cutoff.covers(created)),
            (Self::Counter(row), _) => {
                let floors = row.started_within(cutoff).floors_for_reset();
                if row.ttls.holds_value_within(cutoff) {
                    return Some(row.reset(floors));
                }
                (!floors.is_empty()).then_some(Delta::CounterFloors { floors })
            }
            // The `null` version needs a tombstone, which ranks just above the erased version.
            (Self::Object(row), Some(part)) if part.as_str() == NULL_VERSION => {
                let erased = row.visible().filter(|version| cutoff.covers(&version.dot))?;
                let expired = Some(erased.version());
                erased.value.version().map(|_| Delta::ObjectPut {
                    part: part.clone(),
                    value: ObjectValue::Tombstone { expired },
                })
            }
            _ => {
                let expired = self.written_within(cutoff);
                (!expired.is_empty()).then(|| {
                    Delta::Purge(Purge {
                        record_type: self.record_type(),
                        part: part.cloned(),
                        expired,
                        stable: Vec::new(),
                    })
                })
            }
        }
    }

    /// Returns the dots of the values that `cutoff` covers. A renewal counts as its original value.
    fn written_within(&self, cutoff: &VersionVector) -> Vec<Dot> {
        match self {
            Self::Register(row) => row.written_within(cutoff),
            Self::Field(row) | Self::Score(row) => row.written_within(cutoff),
            _ => {
                let mut dots = self.dots();
                let tombstones = self.rules().tombstones();
                dots.retain(|dot| cutoff.covers(dot) && !tombstones.contains(dot));
                dots
            }
        }
    }

    /// Returns whether the row keeps erased totals until a reset or a floor is purged.
    #[must_use]
    pub fn has_erased_totals(&self, cutoff: &VersionVector) -> bool {
        match self {
            Self::Counter(row) => !row.started_within(cutoff).tombstones().is_empty(),
            Self::Field(row) | Self::Score(row) => {
                let mut floors = row.increments.unused_floors();
                floors.any(|(_, dot)| cutoff.covers(&dot))
            }
            _ => false,
        }
    }
}
