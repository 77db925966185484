//! The part of a row that clients can see, which excludes expired and dropped values (decision
//! 0070). Those values stay in the stored row until a replicated change purges them.

use std::borrow::Cow;

use crate::model::causality::Dot;
use crate::model::records::change::has_expired;
use crate::model::records::rows::{DropMarker, FieldRow, Purge, Row};
use crate::model::time::WallTime;

impl Row {
    /// Returns the row without the values that have expired at `now` or that `marker` has dropped.
    /// The result must not be stored. Registers are returned unchanged, because their accessors
    /// take the time as an argument.
    #[must_use]
    pub fn visible_at(&self, now: WallTime, marker: Option<&DropMarker>) -> Cow<'_, Self> {
        if let Self::Register(_) = self {
            return Cow::Borrowed(self);
        }
        self.without(now, marker.map(|marker| move |dot: &Dot| marker.hides(dot, now)))
    }

    /// Like [`Self::visible_at`], but keeps the values that return if another region has
    /// concurrently extended the TTL of the collection.
    #[must_use]
    pub fn recoverable_at(&self, now: WallTime, marker: &DropMarker) -> Cow<'_, Self> {
        self.without(now, Some(|dot: &Dot| marker.has_dropped(dot)))
    }

    /// Removes the expired values, and the values whose dots satisfy `hides`.
    fn without(&self, now: WallTime, hides: Option<impl Fn(&Dot) -> bool + Copy>) -> Cow<'_, Self> {
        let is_hidden = |dot: &Dot| hides.is_some_and(|hides| hides(dot));
        let mut hidden = hides.map(|_| self.dots()).unwrap_or_default();
        hidden.retain(is_hidden);
        let expirations = self.rules().expirations().into_iter();
        hidden.extend(expirations.filter_map(|(dot, at)| has_expired(Some(at), now).then_some(dot)));
        // Part of a sum can be hidden although its dot is not.
        let may_hide_additions = hides.is_some() && self.as_field().is_some_and(FieldRow::has_increments);
        if hidden.is_empty() && !may_hide_additions {
            return Cow::Borrowed(self);
        }
        let mut visible = self.clone();
        match &mut visible {
            Self::Counter(counter) => counter.hide_expired(now),
            row => row.rules_mut().purge(&Purge {
                record_type: self.record_type(),
                part: None,
                expired: hidden,
                stable: Vec::new(),
            }),
        }
        if let Self::Field(field) | Self::Score(field) = &mut visible {
            field.increments.hide(is_hidden);
        }
        Cow::Owned(visible)
    }

    /// Returns whether the row holds a value, as opposed to nothing or only a tombstone.
    #[must_use]
    pub fn has_value(&self) -> bool {
        !self.rules().is_empty() && self.rules().size_bytes().is_some()
    }

    /// Returns whether the row has a value with a TTL, or is a drop marker that can hide values. Such
    /// a row can make its record smaller than the stored rows suggest.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Dropped(marker) => !marker.is_tombstone(),
            _ => !self.rules().expirations().is_empty(),
        }
    }

    /// Returns the time at which the visible value of a counter, flag, member or field expires.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        match self {
            Self::Counter(row) => row.expires_at(),
            Self::Member(row) => row.expires_at(),
            Self::Field(row) | Self::Score(row) => row.expires_at(),
            Self::Flag(row) => row.expires_at(),
            Self::Register(_) | Self::Object(_) | Self::Upload(_) | Self::Dropped(_) | Self::Bounded(_) => {
                None
            }
        }
    }
}

#[cfg(test)]
#[path = "visibility_test.rs"]
mod tests;
