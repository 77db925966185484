//! Changes to a map field or a sorted set member that involve increments, a renewal or a deadline
//! (decision 0155).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::SubKey;
use crate::model::records::change::{DOT_BYTES, Replaces};
use crate::model::records::rows::increments::{IncrementsDelta, Run};
use crate::model::records::rows::{Collection, Delta, FieldRow, Number};
use crate::model::request::WriteRejection;
use crate::model::time::{Hlc, WallTime};

/// A change to a map field or a sorted set member. Requires feature level 3.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldDelta {
    pub collection: Collection,
    pub part: SubKey,
    /// The assigned values and sums to remove.
    pub replaces: Replaces,
    /// The JSON text to assign.
    pub value: Option<Bytes>,
    /// For a renewal, the dot and timestamp of the change that first assigned `value`.
    pub original: Option<(Dot, Hlc)>,
    pub(super) increments: IncrementsDelta,
    /// Expiration time of the new value and sums.
    pub expires_at: Option<WallTime>,
}

impl FieldDelta {
    /// Returns whether the change adds neither a value nor a sum.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        self.value.is_none() && self.increments.sums.is_empty()
    }

    /// Returns whether the change replaces the totals of any replica.
    pub(crate) fn has_sums(&self) -> bool {
        !self.increments.sums.is_empty()
    }

    /// Returns whether the change only purges floors, which clients cannot observe.
    #[must_use]
    pub fn is_purge(&self) -> bool {
        !self.increments.purged_floors.is_empty()
    }

    /// Returns whether the change is an assignment or a removal by a client.
    #[must_use]
    pub fn is_assignment(&self) -> bool {
        self.replaces == Replaces::Seen && self.original.is_none() && self.increments.sums.is_empty()
    }

    /// Returns the amount that the change adds, or `None` unless the change is an increment.
    #[must_use]
    pub fn increment(&self) -> Option<Number> {
        let (_, runs) = self
            .increments
            .sums
            .first()
            .filter(|_| self.replaces != Replaces::Seen)?;
        runs.last().map(Run::last_amount)
    }

    pub(super) fn size_bytes(&self) -> usize {
        let listed = match &self.replaces {
            Replaces::Seen => 0,
            Replaces::Exactly(dots) => dots.len(),
        };
        let value = self.value.as_ref().map_or(0, Bytes::len);
        value + (listed + 1) * DOT_BYTES + self.increments.size_bytes()
    }
}

/// Builds the deltas for one map field or sorted set member.
pub(crate) struct FieldWriter<'a> {
    pub(crate) collection: Collection,
    pub(crate) part: &'a SubKey,
    /// The row as it is stored.
    pub(crate) stored: &'a FieldRow,
}

impl FieldWriter<'_> {
    fn delta(&self, replaces: Replaces, increments: IncrementsDelta) -> FieldDelta {
        FieldDelta {
            collection: self.collection,
            part: self.part.clone(),
            replaces,
            value: None,
            original: None,
            increments,
            expires_at: None,
        }
    }

    /// Returns the delta that assigns `value`, or removes the field if `value` is `None`.
    pub(crate) fn assign(
        &self,
        value: Option<Bytes>,
        expires_at: Option<WallTime>,
        level: FeatureLevel,
    ) -> Delta {
        let has_deadline = level >= FeatureLevel::V3 && value.is_some() && expires_at.is_some();
        // Earlier feature levels have these deltas.
        if self.collection == Collection::Map && self.stored.increments.is_empty() && !has_deadline {
            let field = self.part.clone();
            return match value {
                Some(value) => Delta::FieldPut { field, value }.until(expires_at),
                None => Delta::FieldRemove { field },
            };
        }
        let increments = IncrementsDelta {
            floors: self.stored.increments.floors_for(|_| true),
            ..IncrementsDelta::default()
        };
        Delta::Field(Box::new(FieldDelta {
            value,
            expires_at,
            ..self.delta(Replaces::Seen, increments)
        }))
    }

    /// Returns the delta that removes the values and sums in `dots`, and cancels the increments
    /// whose dots satisfy `is_dropped`.
    pub(crate) fn sweep(&self, dots: Vec<Dot>, is_dropped: impl Fn(&Dot) -> bool) -> FieldDelta {
        let increments = IncrementsDelta {
            floors: self.stored.increments.floors_for(is_dropped),
            ..IncrementsDelta::default()
        };
        self.delta(Replaces::Exactly(dots), increments)
    }

    /// Returns the delta by which the change `dot` adds `amount` to `visible`, the visible part of
    /// the row. `expires_at` applies only if the field does not exist.
    ///
    /// The delta also sweeps what is not in [`recoverable`](super::Row::recoverable_at), so that the
    /// score index ranks the member by its visible score.
    ///
    /// # Errors
    /// Fails if the field is not a number, or if the result is out of range.
    pub(crate) fn increment(
        &self,
        visible: &FieldRow,
        recoverable: &FieldRow,
        is_dropped: impl Fn(&Dot) -> bool,
        (dot, amount): (Dot, Number),
        expires_at: Option<WallTime>,
    ) -> Result<Delta, WriteRejection> {
        let out_of_range = || WriteRejection::NumberOutOfRange(self.part.clone());
        let current = visible.value();
        if let Some(current) = &current {
            let number =
                Number::parse(current).ok_or_else(|| WriteRejection::NotANumber(self.part.clone()))?;
            number.checked_add(amount).ok_or_else(out_of_range)?;
        }
        let runs = recoverable
            .increments
            .runs_after_adding(&visible.increments, dot, amount);
        let kept = recoverable.dots();
        let mut hidden = self.stored.dots();
        hidden.retain(|dot| !kept.contains(dot));
        let mut delta = self.sweep(hidden, is_dropped);
        delta.increments.sums = vec![(dot.replica, runs.ok_or_else(out_of_range)?)];
        delta.expires_at = current.map_or(expires_at, |_| visible.expires_at());
        Ok(Delta::Field(Box::new(delta)))
    }

    /// Returns the delta that writes `visible`, the visible part of the row, with a new expiration
    /// time. The value keeps its version, so a concurrent assignment wins.
    pub(crate) fn renew(
        &self,
        visible: &FieldRow,
        is_dropped: impl Fn(&Dot) -> bool,
        expires_at: Option<WallTime>,
    ) -> Delta {
        let assigned = visible.visible();
        let increments = IncrementsDelta {
            floors: self.stored.increments.floors_for(is_dropped),
            sums: visible.increments.runs(),
            purged_floors: Vec::new(),
        };
        Delta::Field(Box::new(FieldDelta {
            value: assigned.map(|assigned| assigned.value.clone()),
            original: assigned.map(|assigned| (assigned.written_by(), assigned.hlc)),
            expires_at,
            ..self.delta(Replaces::Seen, increments)
        }))
    }

    /// Returns the delta that purges the unused floors that `stable` covers, if there are any.
    pub(super) fn purge_floors(&self, stable: &VersionVector) -> Option<Delta> {
        let unused = self.stored.increments.unused_floors();
        let increments = IncrementsDelta {
            purged_floors: unused.filter(|(_, dot)| stable.covers(dot)).collect(),
            ..IncrementsDelta::default()
        };
        let delta = self.delta(Replaces::Exactly(Vec::new()), increments);
        delta.is_purge().then(|| Delta::Field(Box::new(delta)))
    }
}
