//! Map field with observed-remove semantics. The row stores every value that no later write or
//! remove has observed. Each value has its own dot, so a remove affects only the values it
//! observed, and an update wins over a concurrent remove.
//!
//! Readers get the value with the highest timestamp. Equal values do not conflict: each keeps its
//! dot, and neither is reported as losing.
//!
//! A numeric field also has [increments](super::increments), which are added to the assigned value.
//! A sorted set member is a numeric field whose value is its score (decision 0155).
//!
//! Other record types reuse these rules with different value types through [`FieldValue`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::limits;
use crate::model::records::change::{ChangeMeta, Replaces, latest_expiration};
use crate::model::records::record::{RowId, Version};
use crate::model::records::rows::deadlines::{FieldDeadline, FieldDeadlines};
use crate::model::records::rows::increments::Increments;
use crate::model::records::rows::{
    Collection, Delta, FieldDelta, FieldWriter, JoinedVectors, LosingVersion, LossReason, LostValue, Number,
    Purge, Row, RowRules,
};
use crate::model::time::{Hlc, WallTime};

/// Size that the increments of a field count toward quotas.
const INCREMENTS_BYTES: u64 = 8;

/// Value type of a row with map field semantics. Each record type uses a distinct value type.
pub trait FieldValue: Clone + PartialEq {
    /// Extracts the value that `delta` writes. Returns `Some(None)` for a remove, and `None` if the
    /// delta is for another record type.
    fn from_delta(delta: &Delta) -> Option<Option<&Self>>;

    /// Unwraps `row`, or returns `None` if it is of another type.
    fn downcast_row(row: Row) -> Option<FieldRow<Self>>;

    /// Converts the value to its representation in the conflict log.
    fn to_lost_value(&self) -> LostValue;

    /// Returns the size of the client data, or `None` if neither the value nor its key counts
    /// toward [`Row::size_bytes`].
    fn counted_bytes(&self) -> Option<u64>;

    /// Returns the value's storage overhead in bytes, which is not included in
    /// [`Self::counted_bytes`].
    fn overhead_bytes(&self) -> u64 {
        limits::ROW_OVERHEAD_BYTES
    }

    /// Returns whether the value only records a deletion.
    fn is_tombstone(&self) -> bool {
        false
    }

    /// Returns whether the value was copied from another store.
    fn is_from_import(&self) -> bool {
        false
    }

    /// Implements [`Row::entity_tag`] for rows with this value type.
    fn entity_tag(row: &FieldRow<Self>) -> Option<String> {
        row.entity_tag()
    }

    /// Returns the delta that purges the row's stable floors, if it has any.
    fn purge_floors(_row: &FieldRow<Self>, _id: &RowId, _stable: &VersionVector) -> Option<Delta> {
        None
    }
}

impl FieldValue for Bytes {
    fn from_delta(delta: &Delta) -> Option<Option<&Self>> {
        match delta {
            Delta::FieldPut { value, .. } | Delta::FieldPutUntil { value, .. } => Some(Some(value)),
            Delta::FieldRemove { .. } => Some(None),
            Delta::Field(delta) => Some(delta.value.as_ref()),
            _ => None,
        }
    }

    fn downcast_row(row: Row) -> Option<FieldRow> {
        match row {
            Row::Field(row) | Row::Score(row) => Some(row),
            _ => None,
        }
    }

    fn to_lost_value(&self) -> LostValue {
        self.clone().into()
    }

    fn counted_bytes(&self) -> Option<u64> {
        Some(self.len() as u64)
    }

    fn purge_floors(stored: &FieldRow, id: &RowId, stable: &VersionVector) -> Option<Delta> {
        let writer = FieldWriter {
            collection: Collection::for_type(id.record.record_type)?,
            part: id.sub_key.as_ref()?,
            stored,
        };
        writer.purge_floors(stable)
    }
}

/// One value of a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldVersion<V = Bytes> {
    /// Identifies the change that wrote the value.
    pub dot: Dot,
    pub hlc: Hlc,
    /// The value, which is JSON text for a map field.
    pub value: V,
    /// Expiration time, or `None` if the value has no TTL.
    pub expires_at: Option<WallTime>,
    /// If a TTL change wrote the value again, the change that first wrote it.
    #[serde(skip)]
    pub original: Option<Dot>,
}

impl<V: FieldValue> FieldVersion<V> {
    /// Returns the client-visible version.
    #[must_use]
    pub fn version(&self) -> Version {
        if self.value.is_from_import() {
            return Version::imported(self.hlc);
        }
        Version {
            hlc: self.hlc,
            region: self.written_by().replica.region,
        }
    }

    /// Returns the change that first wrote the value.
    pub(super) fn written_by(&self) -> Dot {
        self.original.unwrap_or(self.dot)
    }

    fn rank(&self) -> (Version, Dot) {
        (self.version(), self.dot)
    }
}

/// Stored state of a field. The row exists only while the field is in the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldRow<V = Bytes> {
    /// Concurrent values, sorted from lowest to highest timestamp.
    pub(super) versions: Vec<FieldVersion<V>>,
    #[serde(skip)]
    pub(super) increments: Increments,
    #[serde(skip)]
    pub(super) deadlines: FieldDeadlines,
}

impl<V> Default for FieldRow<V> {
    fn default() -> Self {
        Self {
            versions: Vec::new(),
            increments: Increments::default(),
            deadlines: FieldDeadlines::default(),
        }
    }
}

impl FieldRow {
    /// Returns the JSON text that readers see, or `None` if the field is absent. Increments are
    /// ignored if a concurrent assignment has won with a value that is not a number.
    #[must_use]
    pub fn value(&self) -> Option<Bytes> {
        let assigned = self.visible().map(|version| &version.value);
        let Some(total) = self.increments.total() else {
            return assigned.cloned();
        };
        let Some(base) = assigned.map_or(Some(Number::ZERO), |json| Number::parse(json)) else {
            return assigned.cloned();
        };
        Some(base.saturating_add(total).to_string().into())
    }

    /// Returns the version of the value, or `None` if the field is absent or has increments.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        let is_assigned = self.increments.sums().next().is_none();
        self.visible().filter(|_| is_assigned).map(FieldVersion::version)
    }

    /// Returns the time at which the visible value expires, or `None` if it has no TTL.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let assigned = self
            .winning_versions()
            .map(|version| (version.dot, version.expires_at));
        let all = assigned.chain(self.increments.sums());
        latest_expiration(all.map(|(dot, expires_at)| self.effective_expiration(dot, expires_at)))
    }

    /// Returns whether a TTL change wrote any of the values.
    pub(super) fn has_renewals(&self) -> bool {
        self.versions.iter().any(|version| version.original.is_some())
    }

    /// Returns whether the row stores sums or floors.
    pub(crate) fn has_increments(&self) -> bool {
        !self.increments.is_empty()
    }

    /// Returns the dots of the values and sums that were written or renewed within `cutoff`.
    pub(super) fn written_within(&self, cutoff: &VersionVector) -> Vec<Dot> {
        let covered = self
            .versions
            .iter()
            .filter(|version| cutoff.covers(&version.written_by()) || cutoff.covers(&version.dot));
        let sums = self.increments.sums().map(|(dot, _)| dot);
        covered
            .map(|version| version.dot)
            .chain(sums.filter(|dot| cutoff.covers(dot)))
            .collect()
    }
}

impl<V: FieldValue> FieldRow<V> {
    /// Writes a value, replacing the values that the write has observed.
    ///
    /// If concurrent values remain, the highest timestamp wins and the other values are hidden from
    /// readers. Returns the value that became hidden, unless it equals the winner. A hidden value
    /// stays in the row until a later write observes it.
    pub fn put(&mut self, value: &V, change: &ChangeMeta<'_>) -> Option<LosingVersion> {
        self.put_until(value, change, None)
    }

    fn put_until(
        &mut self,
        value: &V,
        change: &ChangeMeta<'_>,
        expires_at: Option<WallTime>,
    ) -> Option<LosingVersion> {
        self.remove(change);
        let incoming = FieldVersion {
            dot: change.dot,
            hlc: change.hlc,
            value: value.clone(),
            expires_at,
            original: None,
        };
        self.insert(incoming, change)
    }

    fn merge_field_delta(
        &mut self,
        delta: &FieldDelta,
        value: Option<&V>,
        change: &ChangeMeta<'_>,
    ) -> Option<LosingVersion> {
        let is_replaced = |dot: &Dot| delta.replaces.includes(dot, change);
        self.versions.retain(|version| !is_replaced(&version.dot));
        self.increments.remove_sums(is_replaced);
        if delta.replaces == Replaces::Seen {
            self.deadlines.remove(is_replaced);
        }
        self.increments.merge(&delta.increments, change, delta.expires_at);
        let (original, hlc) = delta.original.unzip();
        let incoming = FieldVersion {
            dot: change.dot,
            hlc: hlc.unwrap_or(change.hlc),
            value: value?.clone(),
            expires_at: delta.expires_at,
            original,
        };
        if let Some(expires_at) = delta.expires_at {
            self.deadlines.insert(FieldDeadline {
                dot: change.dot,
                version: incoming.version(),
                expires_at,
            });
        }
        let lost = self.insert(incoming, change);
        // Any conflict of a renewed value was reported when the value first arrived.
        lost.filter(|_| original.is_none())
    }

    /// Adds a value that is concurrent with all stored values, and returns the value that became
    /// hidden.
    fn insert(&mut self, incoming: FieldVersion<V>, change: &ChangeMeta<'_>) -> Option<LosingVersion> {
        let incoming_dot = incoming.dot;
        let previously_visible = self.versions.last().map(|version| version.dot);
        let position = self
            .versions
            .partition_point(|version| version.rank() < incoming.rank());
        self.versions.insert(position, incoming);
        let winner = self.versions.last()?;
        let hidden_dot = match previously_visible {
            None => return None,
            // The incoming value ranks highest and hides the previously visible value.
            Some(before) if position == self.versions.len() - 1 => before,
            Some(_) => incoming_dot,
        };
        let hidden = self.versions.iter().find(|version| version.dot == hidden_dot)?;
        // Overwriting a value is no conflict, even if another region has renewed the value.
        let is_overwritten = hidden.original.is_some_and(|original| change.has_seen(&original));
        (hidden.value != winner.value && !is_overwritten).then(|| LosingVersion {
            winner: winner.version(),
            version: hidden.version(),
            value: Some(hidden.value.to_lost_value()),
            reason: LossReason::ConcurrentField,
        })
    }

    /// Removes the values that the change has observed.
    pub fn remove(&mut self, change: &ChangeMeta<'_>) {
        inject_bug!(KeepRemovedField, return);
        self.versions.retain(|version| !change.has_seen(&version.dot));
        self.increments.remove_sums(|dot| change.has_seen(dot));
        self.deadlines.remove(|dot| change.has_seen(dot));
    }

    /// Returns the dots of the assigned values and of the sums.
    pub(crate) fn dots(&self) -> Vec<Dot> {
        let assigned = self.versions.iter().map(|version| version.dot);
        let incremented = self.increments.sums().map(|(dot, _)| dot);
        assigned.chain(incremented).collect()
    }

    /// Keeps only the value with the highest `rank`, and returns the other values.
    pub(super) fn keep_highest<R: Ord>(
        &mut self,
        rank: impl Fn(&FieldVersion<V>) -> R,
    ) -> Vec<FieldVersion<V>> {
        let Some(highest) = self.versions.iter().map(&rank).max() else {
            return Vec::new();
        };
        self.versions
            .extract_if(.., |version| rank(version) < highest)
            .collect()
    }

    /// Returns the value that readers see, which is the value with the highest timestamp.
    #[must_use]
    pub fn visible(&self) -> Option<&FieldVersion<V>> {
        self.versions.last()
    }

    /// Returns the visible value and its concurrent renewals.
    fn winning_versions(&self) -> impl Iterator<Item = &FieldVersion<V>> {
        let winner = self.visible().map(FieldVersion::written_by);
        let versions = self.versions.iter();
        versions.filter(move |version| Some(version.written_by()) == winner)
    }

    /// Returns the time at which the value or sum `dot` expires, given its own expiration time. A
    /// renewal that has lost to an assignment expires with it, so that the old value does not return.
    fn effective_expiration(&self, dot: Dot, expires_at: Option<WallTime>) -> Option<WallTime> {
        let is_renewal = |version: &FieldVersion<V>| version.dot == dot && version.original.is_some();
        if !self.versions.iter().any(is_renewal) {
            return expires_at;
        }
        let stored = self
            .versions
            .iter()
            .map(|stored| (stored.version(), stored.expires_at));
        let purged = self
            .purged_deadlines()
            .map(|purged| (purged.version, Some(purged.expires_at)));
        let all: Vec<(Version, Option<WallTime>)> = stored.chain(purged).collect();
        let winner = all.iter().map(|(version, _)| *version).max();
        let winning = all.iter().filter(|(version, _)| Some(*version) == winner);
        let limit = latest_expiration(winning.map(|(_, expires_at)| *expires_at));
        expires_at.into_iter().chain(limit).min()
    }

    /// Returns the deadlines whose values are no longer stored.
    fn purged_deadlines(&self) -> impl Iterator<Item = FieldDeadline> {
        let is_purged =
            |deadline: &FieldDeadline| self.versions.iter().all(|stored| stored.dot != deadline.dot);
        self.deadlines.iter().filter(is_purged)
    }

    /// Returns whether a stored renewal has lost to the assignment that `deadline` belongs to.
    fn limits_renewal(&self, deadline: &FieldDeadline) -> bool {
        let mut renewals = self.versions.iter().filter(|stored| stored.original.is_some());
        renewals.any(|renewal| renewal.version() < deadline.version)
    }

    /// Returns the unquoted entity tag, or `None` if the field is absent. The tag lists the highest
    /// version of each distinct value in descending order, so it also changes when hidden values
    /// change.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        let versions = self.versions.iter().enumerate().rev();
        let versions: Vec<_> = versions
            .filter(|(index, version)| {
                let mut higher = self.versions[index + 1..].iter();
                !higher.any(|higher| higher.value == version.value)
            })
            .map(|(_, version)| version.version().to_string())
            .chain(self.increments.tags())
            .collect();
        (!versions.is_empty()).then(|| versions.join("+"))
    }

    /// Returns all concurrent values, sorted from lowest to highest timestamp.
    #[must_use]
    pub fn versions(&self) -> &[FieldVersion<V>] {
        &self.versions
    }
}

impl<V: FieldValue> RowRules for FieldRow<V> {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        let value = V::from_delta(delta)?;
        if let Delta::Field(delta) = delta {
            return Some(Vec::from_iter(self.merge_field_delta(delta, value, change)));
        }
        match value {
            Some(value) => Some(
                self.put_until(value, change, delta.expires_at())
                    .into_iter()
                    .collect(),
            ),
            None => {
                self.remove(change);
                Some(Vec::new())
            }
        }
    }

    /// Merges another region's row into this row. Returns the values that lost: each was visible in
    /// one of the two rows and is now hidden by a different value.
    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let source = V::downcast_row(source)?;
        let previously_visible =
            [self.visible(), source.visible()].map(|version| version.map(|version| version.dot));
        let target = std::mem::take(&mut self.versions);
        self.versions = vectors.join(target, source.versions, |version| version.dot);
        self.versions.sort_by_key(FieldVersion::rank);
        self.increments.join(source.increments, vectors);
        self.deadlines.join(source.deadlines, vectors);
        let mut losing_versions = Vec::new();
        if let Some((visible, hidden)) = self.versions.split_last() {
            let has_lost = |version: &&FieldVersion<V>| {
                previously_visible.contains(&Some(version.dot)) && version.value != visible.value
            };
            losing_versions.extend(hidden.iter().filter(has_lost).map(|version| LosingVersion {
                winner: visible.version(),
                version: version.version(),
                value: Some(version.value.to_lost_value()),
                reason: LossReason::ConcurrentField,
            }));
        }
        Some(losing_versions)
    }

    fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.increments.is_empty() && self.deadlines.is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        V::entity_tag(self)
    }

    fn change_dots(&self) -> Vec<Dot> {
        self.dots()
    }

    fn size_bytes(&self) -> Option<u64> {
        let sizes = self
            .versions
            .iter()
            .filter_map(|version| version.value.counted_bytes());
        let increments = self.increments.sums().next().map(|_| INCREMENTS_BYTES);
        // Saturate, because an object from another region can claim any size.
        sizes.chain(increments).reduce(u64::saturating_add)
    }

    fn overhead_bytes(&self) -> u64 {
        let assigned = self.versions.iter().map(|version| version.value.overhead_bytes());
        let entries = self.increments.replica_count() + self.purged_deadlines().count();
        assigned.sum::<u64>() + entries as u64 * limits::ROW_OVERHEAD_BYTES
    }

    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        let assigned = self
            .versions
            .iter()
            .map(|version| (version.dot, version.expires_at));
        let all = assigned.chain(self.increments.sums());
        all.filter_map(|(dot, expires_at)| Some((dot, self.effective_expiration(dot, expires_at)?)))
            .collect()
    }

    fn plan_purge(&self, id: &RowId, now: WallTime, stable: &VersionVector) -> Option<Delta> {
        let values = Purge::plan(self, id, now, stable).map(Delta::Purge);
        values.or_else(|| V::purge_floors(self, id, stable))
    }

    fn tombstones(&self) -> Vec<Dot> {
        let tombstones = self
            .versions
            .iter()
            .filter(|version| version.value.is_tombstone());
        let unused = self
            .purged_deadlines()
            .filter(|deadline| !self.limits_renewal(deadline));
        let dots = tombstones.map(|version| version.dot);
        dots.chain(unused.map(|deadline| deadline.dot)).collect()
    }

    fn purge(&mut self, purge: &Purge) {
        self.versions.retain(|version| !purge.names(&version.dot));
        self.increments.remove_sums(|dot| purge.names(dot));
        self.deadlines.remove(|dot| purge.stable.contains(dot));
    }

    fn values(&self) -> Vec<(Version, Option<LostValue>)> {
        self.versions
            .iter()
            .map(|version| (version.version(), Some(version.value.to_lost_value())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::VersionVector;
    use crate::model::samples::dot;

    /// Writes a value that has observed the dots in `seen`, and returns the value that became
    /// hidden.
    fn put(row: &mut FieldRow, region: &str, hlc: u64, seen: &[Dot]) -> Option<(Version, Bytes)> {
        let deps: VersionVector = seen.iter().copied().collect();
        let change = ChangeMeta {
            dot: dot(region, hlc),
            hlc: Hlc(hlc),
            deps: &deps,
        };
        let losing_version = row.put(&Bytes::from(format!("{region}{hlc}")), &change)?;
        assert_eq!(
            (losing_version.winner, losing_version.reason),
            (row.visible()?.version(), LossReason::ConcurrentField)
        );
        Some((losing_version.version, bytes(losing_version.value?)))
    }

    fn bytes(value: LostValue) -> Bytes {
        match value {
            LostValue::Bytes(bytes) => bytes,
            value => panic!("expected a field value, got {value:?}"),
        }
    }

    fn hidden(region: &str, hlc: u64) -> Option<(Version, Bytes)> {
        let region_id = region.parse().unwrap();
        let version = Version {
            hlc: Hlc(hlc),
            region: region_id,
        };
        Some((version, Bytes::from(format!("{region}{hlc}"))))
    }

    #[test]
    fn concurrent_put_reports_hidden_value() {
        let mut row = FieldRow::default();
        assert_eq!(put(&mut row, "b", 5, &[]), None, "the row was empty");
        assert_eq!(
            put(&mut row, "a", 5, &[]),
            hidden("a", 5),
            "the region's name breaks ties"
        );
        assert_eq!(
            put(&mut row, "c", 4, &[]),
            hidden("c", 4),
            "a write with an older timestamp is hidden"
        );
        assert_eq!(
            put(&mut row, "d", 9, &[]),
            hidden("b", 5),
            "a write with a newer timestamp hides the visible value"
        );
        let all = [dot("a", 5), dot("b", 5), dot("c", 4), dot("d", 9)];
        assert_eq!(put(&mut row, "e", 10, &all), None, "nothing concurrent remains");
        assert_eq!(row.versions().len(), 1);
    }

    #[test]
    fn equal_values_do_not_conflict_and_share_tag() {
        let no_deps = VersionVector::new();
        let mut row = FieldRow::default();
        let mut put = |region: &str, hlc: u64, value: &'static [u8]| {
            let change = ChangeMeta {
                dot: dot(region, 1),
                hlc: Hlc(hlc),
                deps: &no_deps,
            };
            let losing_version = row.put(&Bytes::from_static(value), &change);
            let lost = losing_version
                .and_then(|losing_version| losing_version.value)
                .map(bytes);
            (lost, row.versions().len(), row.entity_tag().unwrap())
        };
        let (_, _, first) = put("a", 5, b"1");
        assert_eq!(
            put("b", 4, b"1"),
            (None, 2, first.clone()),
            "the visible value is unchanged"
        );
        let (lost, count, second) = put("c", 6, b"1");
        assert_eq!((lost, count), (None, 3));
        assert_ne!(second, first);
        let (lost, _, tag) = put("d", 7, b"2");
        assert_eq!(lost.as_deref(), Some(&b"1"[..]));
        assert_eq!(tag, format!("0000000000000007-d+{second}"));
    }

    #[test]
    fn equal_values_do_not_conflict_on_join() {
        let [vector_a, vector_b] = ["a", "b"].map(|region| VersionVector::from_iter([dot(region, 1)]));
        let losing_versions = |value: &'static [u8]| {
            let [mut target, source] = [("a", &b"1"[..]), ("b", value)].map(|(region, value)| {
                let change = ChangeMeta {
                    dot: dot(region, 1),
                    hlc: Hlc(5),
                    deps: &VersionVector::new(),
                };
                let mut row = FieldRow::default();
                row.put(&Bytes::from_static(value), &change);
                row
            });
            let vectors = JoinedVectors {
                target: &vector_a,
                source: &vector_b,
            };
            let losing_versions = target.join(Row::Field(source), &vectors).unwrap();
            assert_eq!(target.versions().len(), 2);
            losing_versions.len()
        };
        assert_eq!((losing_versions(b"1"), losing_versions(b"2")), (0, 1));
    }
}
