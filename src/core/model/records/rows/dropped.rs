//! Drop markers, which delete all members of a set or all fields of a map with one change (decision
//! 0070).
//!
//! A marker is the row of a set or map that has no subkey. It stores the causal context of each
//! drop, and readers ignore the values that a drop has observed. A background sweep purges those
//! values and then the marker. The marker's purge causally follows the other purges, so no region
//! can see a dropped value again.
//!
//! The same row stores the [TTL of the whole collection](super::collection_ttl).

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::RegionId;
use crate::model::records::change::ChangeMeta;
use crate::model::records::record::{RecordType, RowId};
use crate::model::records::rows::collection_ttl::CollectionTtl;
use crate::model::records::rows::{
    Delta, JoinedVectors, LosingVersion, Operation, Purge, PurgeTrigger, Row, RowRules, TtlDelta,
};
use crate::model::request::{Precondition, WriteRequest};
use crate::model::time::{Hlc, WallTime};

/// A record type that can be dropped as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Collection {
    Set,
    Map,
    SortedSet,
}

impl Collection {
    /// Returns the collection for a record type, or `None` if the type is not a collection.
    #[must_use]
    pub fn for_type(record_type: RecordType) -> Option<Self> {
        match record_type {
            RecordType::Set => Some(Self::Set),
            RecordType::Map => Some(Self::Map),
            RecordType::SortedSet => Some(Self::SortedSet),
            _ => None,
        }
    }

    #[must_use]
    pub fn record_type(self) -> RecordType {
        match self {
            Self::Set => RecordType::Set,
            Self::Map => RecordType::Map,
            Self::SortedSet => RecordType::SortedSet,
        }
    }
}

/// The TTL of a collection, and its drops whose values have not all been purged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropMarker {
    pub(super) collection: Collection,
    /// The dot and dependencies of each concurrent drop, sorted by dot.
    drops: Vec<(Dot, VersionVector)>,
    #[serde(skip)]
    pub(super) ttl: CollectionTtl,
}

impl DropMarker {
    pub(crate) fn new(collection: Collection) -> Self {
        Self {
            collection,
            drops: Vec::new(),
            ttl: CollectionTtl::default(),
        }
    }

    pub(crate) fn collection(&self) -> Collection {
        self.collection
    }

    /// Returns the marker that `row` holds, if any.
    #[must_use]
    pub fn from_row(row: Option<Row>) -> Option<Self> {
        match row? {
            Row::Dropped(marker) => Some(marker),
            _ => None,
        }
    }

    /// Returns the time at which the collection expires, or `None` if it has no TTL or has expired.
    #[must_use]
    pub fn expires_at(&self, now: WallTime) -> Option<WallTime> {
        self.expiration().filter(|_| !self.has_expired(now))
    }

    /// Returns the time at which the collection expires or has expired, or `None` if it has no TTL.
    #[must_use]
    pub fn expiration(&self) -> Option<WallTime> {
        self.ttl.expires_at()
    }

    /// Returns whether the TTL of the whole collection has ended.
    #[must_use]
    pub fn has_expired(&self, now: WallTime) -> bool {
        self.ttl.has_expired(now)
    }

    /// Returns the dots of the drops, restarts and covers that hide values.
    fn hiding(&self, now: WallTime) -> impl Iterator<Item = Dot> {
        self.drops.iter().map(|(dot, _)| *dot).chain(self.ttl.hiding(now))
    }

    /// Returns the dots of the drops and restarts that cannot be undone.
    fn sweepable(&self) -> impl Iterator<Item = Dot> {
        let restarts = self.ttl.final_restarts().map(|(dot, _)| dot);
        self.drops.iter().map(|(dot, _)| *dot).chain(restarts)
    }

    fn is_observed_by_drop(&self, value: &Dot) -> bool {
        let hlc = Hlc::ZERO;
        let mut drops = self.drops.iter();
        drops.any(|(dot, deps)| ChangeMeta { dot: *dot, hlc, deps }.has_seen(value))
    }

    /// Returns whether `region` has made a drop that has not been swept.
    pub(crate) fn has_drop_by(&self, region: RegionId) -> bool {
        self.drops.iter().any(|(dot, _)| dot.replica.region == region)
    }

    /// Returns whether readers must ignore the value that has this dot.
    pub(super) fn hides(&self, value: &Dot, now: WallTime) -> bool {
        self.is_observed_by_drop(value) || self.ttl.hides(value, now)
    }

    /// Returns whether the marker has neither a TTL nor values to sweep, and only awaits its purge.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.drops.is_empty() && !self.ttl.has_ttls_or_restarts()
    }

    /// Returns whether the marker can hide any value at `now`.
    #[must_use]
    pub fn hides_values(&self, now: WallTime) -> bool {
        self.hiding(now).next().is_some()
    }

    /// Returns whether two states of a marker hide the same values. Absent markers hide nothing.
    #[must_use]
    pub fn hide_same_values(markers: [Option<&Self>; 2], now: WallTime) -> bool {
        let [one, other] =
            markers.map(|marker| Vec::from_iter(marker.into_iter().flat_map(|marker| marker.hiding(now))));
        one == other
    }

    /// Returns whether the value that has this dot can be purged.
    pub(crate) fn has_dropped(&self, value: &Dot) -> bool {
        self.is_observed_by_drop(value) || self.ttl.final_restarts().any(|(_, hidden)| hidden.covers(value))
    }

    /// Returns the delta that sets or removes the TTL of a collection that has not expired.
    pub(crate) fn set_ttl(&self, expires_at: Option<WallTime>) -> Delta {
        self.ttl_delta(self.ttl.set(expires_at))
    }

    /// Returns the delta that precedes a write to an expired or empty collection, if it has a TTL.
    pub(crate) fn restart(&self, now: WallTime) -> Option<Delta> {
        self.ttl.restart(now).map(|restart| self.ttl_delta(restart))
    }

    /// Returns the delta that precedes the first write after a recent drop, if there is no TTL.
    pub(crate) fn recreate(&self, now: WallTime) -> Option<Delta> {
        self.ttl.recreate(now).map(|recreate| self.ttl_delta(recreate))
    }

    /// Returns the delta that makes the preceding writes expire with the collection, if it has a TTL.
    pub(crate) fn cover(&self, now: WallTime) -> Option<Delta> {
        self.ttl.cover(now).map(|cover| self.ttl_delta(cover))
    }

    /// Returns the delta that cancels the restarts that were made with a fast clock, if any.
    pub(crate) fn cancel_premature_restarts(&self, now: WallTime) -> Option<Delta> {
        self.ttl.cancel_premature(now).map(|purge| self.ttl_delta(purge))
    }

    /// Returns the delta that removes the TTLs that `cutoff` covers, if there are any.
    pub(super) fn erase_ttls(&self, cutoff: &VersionVector) -> Option<Delta> {
        let erased: Vec<Dot> = self.ttl.ttl_dots().filter(|dot| cutoff.covers(dot)).collect();
        (!erased.is_empty()).then(|| self.ttl_delta(TtlDelta::Purge(erased)))
    }

    fn ttl_delta(&self, delta: TtlDelta) -> Delta {
        Delta::CollectionTtl(self.collection, Box::new(delta))
    }

    /// Returns the operation that removes the TTL together with the members, if there is a TTL.
    pub(crate) fn drop_with_ttl(&self) -> Option<Operation> {
        self.ttl
            .ttl_dots()
            .next()
            .map(|_| Operation::Drop(self.collection))
    }

    pub(super) fn purge_triggers(&self) -> Vec<PurgeTrigger> {
        let mut triggers = self.ttl.purge_triggers();
        triggers.extend(self.sweepable().next().map(|_| PurgeTrigger::Drop));
        triggers
    }

    /// Returns the write that purges the dropped values of a member or field, if it has any.
    #[must_use]
    pub fn sweep(&self, id: RowId, row: &Row) -> Option<WriteRequest> {
        let is_dropped = |value: &Dot| self.has_dropped(value);
        let dropped: Vec<Dot> = row.dots().into_iter().filter(is_dropped).collect();
        let has_dropped_increments = row
            .as_field()
            .is_some_and(|field| !field.increments.floors_for(is_dropped).is_empty());
        (!dropped.is_empty() || has_dropped_increments).then(|| purge_write(id, dropped))
    }

    /// Returns the write that purges this marker, which is stored in the row `id`. Every other row
    /// of the record must have been swept since the marker was read.
    #[must_use]
    pub fn finish_sweep(&self, id: RowId) -> WriteRequest {
        purge_write(id, self.sweepable().collect())
    }
}

fn purge_write(RowId { record, sub_key }: RowId, dots: Vec<Dot>) -> WriteRequest {
    let purge = Purge {
        record_type: record.record_type,
        part: sub_key,
        expired: dots,
        stable: Vec::new(),
    };
    WriteRequest::new(
        record.namespace,
        record.key,
        Precondition::None,
        Operation::Sweep(purge),
    )
}

impl RowRules for DropMarker {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        if let Delta::CollectionTtl(_, delta) = delta {
            self.ttl.merge(delta, change);
            return Some(Vec::new());
        }
        if *delta != Delta::Drop(self.collection) {
            return None;
        }
        // This drop has observed everything that its predecessors observed.
        self.drops.retain(|(dot, _)| !change.has_seen(dot));
        self.ttl.remove(|dot| change.has_seen(dot));
        let position = self.drops.partition_point(|(dot, _)| *dot < change.dot);
        self.drops.insert(position, (change.dot, change.deps.clone()));
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let source = Self::from_row(Some(source))?;
        self.drops = vectors.join(std::mem::take(&mut self.drops), source.drops, |(dot, _)| *dot);
        self.drops.sort_by_key(|(dot, _)| *dot);
        self.ttl.join(source.ttl, vectors);
        Some(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.drops.is_empty() && self.ttl.is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        None
    }

    fn change_dots(&self) -> Vec<Dot> {
        self.drops.iter().map(|(dot, _)| *dot).collect()
    }

    fn size_bytes(&self) -> Option<u64> {
        None
    }

    fn plan_purge(&self, _: &RowId, now: WallTime, stable: &VersionVector) -> Option<Delta> {
        self.ttl
            .plan_purge(now, stable)
            .map(|delta| self.ttl_delta(delta))
    }

    fn purge(&mut self, purge: &Purge) {
        self.drops.retain(|(dot, _)| !purge.names(dot));
        self.ttl.remove(|dot| purge.names(dot));
    }
}
