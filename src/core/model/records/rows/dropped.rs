//! Drop markers, which delete all members of a set or all fields of a map with one change (decision
//! 0070).
//!
//! A marker is the row of a set or map that has no subkey. It stores the causal context of each
//! drop, and readers ignore the values that a drop has observed. A background sweep purges those
//! values and then the marker. The marker's purge causally follows the other purges, so no region
//! can see a dropped value again.

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::ChangeMeta;
use crate::model::records::record::{RecordType, RowId};
use crate::model::records::rows::{Delta, JoinedVectors, LosingVersion, Operation, Purge, Row, RowRules};
use crate::model::request::{Precondition, WriteRequest};
use crate::model::time::{Hlc, WallTime};

/// A record type that can be dropped as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Collection {
    Set,
    Map,
}

impl Collection {
    /// Returns the collection for a record type, or `None` if the type is neither a set nor a map.
    #[must_use]
    pub fn for_type(record_type: RecordType) -> Option<Self> {
        match record_type {
            RecordType::Set => Some(Self::Set),
            RecordType::Map => Some(Self::Map),
            _ => None,
        }
    }

    #[must_use]
    pub fn record_type(self) -> RecordType {
        match self {
            Self::Set => RecordType::Set,
            Self::Map => RecordType::Map,
        }
    }
}

/// The drops of a set or map whose values have not all been purged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropMarker {
    pub(super) collection: Collection,
    /// The dot and dependencies of each concurrent drop, sorted by dot.
    drops: Vec<(Dot, VersionVector)>,
}

impl DropMarker {
    pub(super) fn new(collection: Collection) -> Self {
        let drops = Vec::new();
        Self { collection, drops }
    }

    /// Returns the marker that `row` holds, if any.
    #[must_use]
    pub fn from_row(row: Option<Row>) -> Option<Self> {
        match row? {
            Row::Dropped(marker) => Some(marker),
            _ => None,
        }
    }

    /// Returns the dots of the values in `row` that were dropped.
    pub(super) fn dropped_in(&self, row: &Row) -> Vec<Dot> {
        let is_dropped = |value: &Dot| {
            let hlc = Hlc::ZERO;
            self.drops
                .iter()
                .any(|(dot, deps)| ChangeMeta { dot: *dot, hlc, deps }.has_seen(value))
        };
        row.dots().into_iter().filter(is_dropped).collect()
    }

    /// Returns the write that purges the dropped values of a member or field, if it has any.
    #[must_use]
    pub fn sweep(&self, id: RowId, row: &Row) -> Option<WriteRequest> {
        let dropped = self.dropped_in(row);
        (!dropped.is_empty()).then(|| purge_write(id, dropped))
    }

    /// Returns the write that purges this marker, which is stored in the row `id`. Every other row
    /// of the record must have been swept since the marker was read.
    #[must_use]
    pub fn finish_sweep(&self, id: RowId) -> WriteRequest {
        purge_write(id, self.change_dots())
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
        if *delta != Delta::Drop(self.collection) {
            return None;
        }
        // This drop has observed everything that its predecessors observed.
        self.drops.retain(|(dot, _)| !change.has_seen(dot));
        let position = self.drops.partition_point(|(dot, _)| *dot < change.dot);
        self.drops.insert(position, (change.dot, change.deps.clone()));
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let source = Self::from_row(Some(source))?;
        self.drops = vectors.join(std::mem::take(&mut self.drops), source.drops, |(dot, _)| *dot);
        self.drops.sort_by_key(|(dot, _)| *dot);
        Some(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.drops.is_empty()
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

    fn purge(&mut self, purge: &Purge) {
        self.drops.retain(|(dot, _)| !purge.names(dot));
    }
}
