//! Applies and prepares commits in an overlay of rows, losing versions and listing summaries. The
//! overlay is written or discarded as a whole.
//!
//! Applying a commit depends only on the rows and the commit, never on
//! configuration, clocks or node-local state. Preparing converts client operations into a commit
//! and applies each change immediately, so that it is visible to the next operation in the entry.

mod objects;
mod preparation;
mod read_limits;
mod sweeps;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;

use crate::inject_bug;
use crate::model::causality::Lineage;
use crate::model::ids::{Seq, SubKey};
use crate::model::namespaces::usage::Growth;
use crate::model::objects::object::ObjectVersion;
use crate::model::records::change::{Change, ChangeMeta, Commit, ConflictPolicy, Delta};
use crate::model::records::record::{RecordId, RecordType, RowId};
use crate::model::records::rows::{
    self, Collection, ConflictOutcome, DropMarker, LosingVersion, PartCounts, Row, Summary, TypeMismatch,
};
use crate::model::services::Resolution;
use crate::model::time::WallTime;

pub use preparation::Preparation;

/// Read access to the decoded rows and summaries in the store.
pub trait RowSource {
    type Error;

    fn row(&self, id: &RowId) -> Result<Option<Row>, Self::Error>;

    fn summary(&self, id: &RecordId) -> Result<Option<Summary>, Self::Error>;

    /// Returns the first row of a multi-row record, or the first row after the subkey `after` if
    /// given.
    fn next_row(&self, id: &RecordId, after: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, Self::Error>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayEntry<T> {
    /// The stored value, or `None` if absent.
    pub before: Option<T>,
    /// The new value, or `None` if it will be absent.
    pub after: Option<T>,
}

/// A losing version and the row it belonged to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowConflict {
    pub row: RowId,
    pub losing_version: LosingVersion,
}

/// Error returned when a commit cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError<E> {
    #[error("failed to read rows")]
    Source(#[from] E),
    /// A change in the commit does not match its record's type.
    #[error(transparent)]
    Mismatch(TypeMismatch),
}

/// Pending rows, summaries and losing versions that have not been written to the store.
#[derive(Debug, Default)]
pub struct Overlay {
    /// Rows that were read or modified.
    pub rows: BTreeMap<RowId, OverlayEntry<Row>>,
    /// Summaries that were read or modified.
    pub summaries: BTreeMap<RecordId, OverlayEntry<Summary>>,
    /// Versions that lost a conflict, in the order in which the conflicts were resolved.
    pub losing_versions: Vec<RowConflict>,
    /// Conflict policy of each register write that left multiple visible versions.
    pub(crate) sibling_policies: Vec<ConflictPolicy>,
    /// The object versions and upload parts that were written, even if their row does not keep them.
    pub written_versions: Vec<(RowId, Arc<ObjectVersion>)>,
    /// Rows that a repair has replaced.
    pub repaired: BTreeSet<RowId>,
}

impl Overlay {
    /// Returns the outcome of each conflict in the overlay.
    pub fn conflict_outcomes(&self) -> Vec<ConflictOutcome> {
        let lost = self
            .losing_versions
            .iter()
            .map(|lost| ConflictOutcome::Lost(lost.losing_version.reason));
        let retained = self
            .sibling_policies
            .iter()
            .map(|policy| ConflictOutcome::Retained(*policy));
        lost.chain(retained).collect()
    }
}

/// The values that a batch has overwritten, in write order. Used to roll back the batch if one of
/// its later writes is rejected. A rollback leaves rows that were only read in the overlay, because
/// they match the store and cause no writes.
#[derive(Debug)]
struct UndoLog {
    rows: Vec<(RowId, Option<Row>)>,
    summaries: Vec<(RecordId, Option<Summary>)>,
    losing_versions_len: usize,
    sibling_policies_len: usize,
    written_versions_len: usize,
    resolutions_len: usize,
}

#[derive(Debug)]
pub struct Workspace<'a, S> {
    source: &'a S,
    overlay: Overlay,
    /// Undo log of the batch in progress, or `None` outside a batch.
    undo: Option<UndoLog>,
    /// Total [`Row::stored_bytes`] of the rows loaded into the overlay.
    read_bytes: usize,
    /// The resolutions of the current commit's changes, for change feeds.
    resolutions: Vec<(Seq, Resolution)>,
}

/// After any error, the overlay is inconsistent and must be discarded.
impl<'a, S: RowSource> Workspace<'a, S> {
    pub fn new(source: &'a S) -> Self {
        Self {
            source,
            overlay: Overlay::default(),
            undo: None,
            read_bytes: 0,
            resolutions: Vec::new(),
        }
    }

    pub fn has_losing_versions_or_chunks(&self) -> bool {
        let mut rows = self.overlay.rows.keys();
        !self.overlay.losing_versions.is_empty() || rows.any(|row| row.record.record_type.has_chunks())
    }

    /// Returns the resolutions of the changes that were applied since the previous call.
    pub fn take_resolutions(&mut self) -> Vec<(Seq, Resolution)> {
        std::mem::take(&mut self.resolutions)
    }

    pub fn into_overlay(self) -> Overlay {
        self.overlay
    }

    /// Returns a row, including pending changes.
    fn row(&mut self, id: &RowId) -> Result<Option<&Row>, S::Error> {
        Ok(self.row_entry(id)?.after.as_ref())
    }

    /// Returns the part of a row that is visible at `now`, including pending changes. Returns
    /// `None` if the row is not stored.
    fn visible_row(&mut self, id: &RowId, now: WallTime) -> Result<Option<Cow<'_, Row>>, S::Error> {
        let mut marker = None;
        if Collection::for_type(id.record.record_type).is_some() && self.row(id)?.is_some() {
            marker = DropMarker::from_row(self.row(&id.record.clone().row())?.cloned());
        }
        Ok(self.row(id)?.map(|row| row.visible_at(now, marker.as_ref())))
    }

    fn row_entry(&mut self, id: &RowId) -> Result<&mut OverlayEntry<Row>, S::Error> {
        let vacant = match self.overlay.rows.entry(id.clone()) {
            btree_map::Entry::Occupied(loaded) => return Ok(loaded.into_mut()),
            btree_map::Entry::Vacant(vacant) => vacant,
        };
        let before = self.source.row(id)?;
        self.read_bytes += before.as_ref().map_or(0, Row::stored_bytes);
        let after = before.clone();
        Ok(vacant.insert(OverlayEntry { before, after }))
    }

    /// Applies a commit to a partition that has the given lineage.
    pub fn apply(&mut self, commit: &Commit, lineage: &Lineage) -> Result<(), ApplyError<S::Error>> {
        inject_bug!(
            PurgeOneReplica,
            if commit.is_purge() {
                return Ok(());
            }
        );
        let deps = &lineage.context_of(commit);
        for (position, change) in commit.changes.iter().enumerate() {
            let mut change_context = ChangeMeta {
                deps,
                ..commit.change_meta(position)
            };
            inject_bug!(RestampOnMerge, {
                const RESTAMP_OFFSET: u64 = 1 << 20;
                change_context.hlc = change_context.hlc.plus(RESTAMP_OFFSET);
            });
            self.apply_change(change, &change_context)?;
        }
        Ok(())
    }

    fn apply_change(
        &mut self,
        change: &Change,
        change_context: &ChangeMeta<'_>,
    ) -> Result<(), ApplyError<S::Error>> {
        if !change.matches_record_type() {
            return Err(ApplyError::Mismatch(TypeMismatch(change.delta.record_type())));
        }
        let id = target_row(change);
        let needs_undo = self.undo.is_some();
        let entry = self.row_entry(&id)?;
        let old = needs_undo.then(|| entry.after.clone());
        let row = entry.after.take();
        let before = RowBefore::from_row(row.as_ref());
        let purges_value = match (&change.delta, &row) {
            (Delta::Purge(purge), Some(row)) => purge.removes_value_of(row),
            _ => false,
        };
        let expiration_before = collection_expiration(row.as_ref());
        let (after, losing_versions) =
            rows::merge(row, &change.delta, change_context).map_err(ApplyError::Mismatch)?;
        let resolution = match change.delta {
            Delta::Purge(_) => purges_value.then_some(Resolution::Purged),
            ref delta if delta.replaces_collection() => {
                let changes_ttl = collection_expiration(after.as_ref()) != expiration_before;
                changes_ttl.then_some(Resolution::Purged)
            }
            // Increments, renewals and TTLs leave the values of other changes in the row.
            Delta::Field(ref delta) if !delta.is_assignment() => None,
            Delta::CollectionTtl(..) => None,
            _ => Resolution::of_conflict(change_context, after.as_ref(), &losing_versions),
        };
        self.resolutions
            .extend(resolution.map(|resolution| (change_context.dot.seq, resolution)));
        self.update_summary(&id, before, after.as_ref())?;
        self.record_losing_versions(&id, losing_versions);
        if let (Delta::Register { policy, .. }, Some(Row::Register(row))) = (&change.delta, &after)
            && *policy != ConflictPolicy::Lww
            && row.visible(WallTime::default()).nth(1).is_some()
        {
            self.overlay.sibling_policies.push(*policy);
        }
        let written = match &change.delta {
            Delta::ObjectPut { value, .. } | Delta::ObjectRestore { value, .. } => value.version(),
            Delta::UploadPut { value, .. } => Some(value),
            _ => None,
        };
        if let Some(version) = written {
            self.overlay
                .written_versions
                .push((id.clone(), Arc::clone(version)));
        }
        self.row_entry(&id)?.after = after;
        if let (Some(undo), Some(old)) = (&mut self.undo, old) {
            undo.rows.push((id, old));
        }
        Ok(())
    }

    fn record_losing_versions(&mut self, row: &RowId, losing_versions: Vec<LosingVersion>) {
        let recorded = losing_versions.into_iter().map(|losing_version| RowConflict {
            row: row.clone(),
            losing_version,
        });
        self.overlay.losing_versions.extend(recorded);
    }

    fn update_summary(
        &mut self,
        id: &RowId,
        row_before: RowBefore,
        after: Option<&Row>,
    ) -> Result<(), S::Error> {
        let record = &id.record;
        if record.record_type == RecordType::Object {
            return self.update_object_summary(id, after);
        }
        let has_parts = record.record_type.has_parts();
        let needs_undo = self.undo.is_some();
        // Overwriting a part usually leaves the counts unchanged.
        let counts = PartCounts::for_row(after);
        if has_parts && row_before.counts == counts {
            return Ok(());
        }
        let stored = |source: &S| {
            if has_parts {
                source.summary(record)
            } else {
                Ok(row_before.summary)
            }
        };
        let entry = self.summary(record, stored)?;
        let old = needs_undo.then(|| entry.after.clone());
        entry.after = if has_parts {
            Summary::with_counts(entry.after.as_ref(), row_before.counts, counts)
        } else {
            after.and_then(Row::summary)
        };
        if let (Some(undo), Some(old)) = (&mut self.undo, old) {
            undo.summaries.push((record.clone(), old));
        }
        Ok(())
    }

    /// Returns the overlay entry for a record's summary, loading it with `stored` on first access.
    fn summary(
        &mut self,
        record: &RecordId,
        stored: impl FnOnce(&S) -> Result<Option<Summary>, S::Error>,
    ) -> Result<&mut OverlayEntry<Summary>, S::Error> {
        let vacant = match self.overlay.summaries.entry(record.clone()) {
            btree_map::Entry::Occupied(loaded) => return Ok(loaded.into_mut()),
            btree_map::Entry::Vacant(vacant) => vacant,
        };
        let before = stored(self.source)?;
        let after = before.clone();
        Ok(vacant.insert(OverlayEntry { before, after }))
    }

    /// Merges another region's row into the stored row using [`join`](rows::join()). Must be called
    /// at most once per row.
    pub fn join(
        &mut self,
        id: RowId,
        stored: Option<Row>,
        source: Option<Row>,
        vectors: &rows::JoinedVectors<'_>,
    ) -> Result<(), ApplyError<S::Error>> {
        let (after, losing_versions) =
            rows::join(&id, stored.clone(), source, vectors).map_err(ApplyError::Mismatch)?;
        self.update_summary(&id, RowBefore::from_row(stored.as_ref()), after.as_ref())?;
        self.record_losing_versions(&id, losing_versions);
        let before = stored;
        self.overlay.rows.insert(id, OverlayEntry { before, after });
        Ok(())
    }

    /// Replaces a divergent row with the row that a majority of regions have.
    pub fn adopt(
        &mut self,
        id: RowId,
        before: Option<Row>,
        after: Option<Row>,
    ) -> Result<(), ApplyError<S::Error>> {
        self.update_summary(&id, RowBefore::from_row(before.as_ref()), after.as_ref())?;
        self.repair(id, before, after);
        Ok(())
    }

    /// Replaces a corrupt row. `before` is the corrupt row, if it is readable. The record's listing
    /// summary is left unchanged, because it was computed before the row became corrupt.
    pub fn repair(&mut self, id: RowId, before: Option<Row>, after: Option<Row>) {
        if let Some(before) = &before {
            self.record_losing_versions(&id, rows::lost_in_repair(before, after.as_ref()));
        }
        self.overlay.repaired.insert(id.clone());
        self.overlay.rows.insert(id, OverlayEntry { before, after });
    }

    /// Starts recording an undo log.
    fn begin_batch(&mut self) {
        self.undo = Some(UndoLog {
            rows: Vec::new(),
            summaries: Vec::new(),
            losing_versions_len: self.overlay.losing_versions.len(),
            resolutions_len: self.resolutions.len(),
            sibling_policies_len: self.overlay.sibling_policies.len(),
            written_versions_len: self.overlay.written_versions.len(),
        });
    }

    /// Returns the change in the namespace's storage usage since the batch started.
    fn batch_growth(&self) -> Growth {
        let mut growth = Growth::default();
        let Some(undo) = &self.undo else { return growth };
        // Iterate in reverse so that the map keeps the original value of a row written several
        // times.
        let rows: BTreeMap<_, _> = undo.rows.iter().rev().map(|(id, before)| (id, before)).collect();
        for (id, before) in rows {
            let after = self.overlay.rows.get(id).and_then(|row| row.after.as_ref());
            growth += Growth::for_row(id, before.as_ref(), after);
        }
        let records: BTreeMap<_, _> = undo
            .summaries
            .iter()
            .rev()
            .map(|(id, before)| (id, before))
            .collect();
        for (id, before) in records {
            let after = self
                .overlay
                .summaries
                .get(id)
                .and_then(|summary| summary.after.as_ref());
            growth += Growth::for_record(before.as_ref(), after);
        }
        growth
    }

    /// Undoes all changes since the batch started.
    fn roll_back(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        // Undo in reverse so that a row written several times ends up with its original value.
        for (id, before) in undo.rows.into_iter().rev() {
            if let Some(entry) = self.overlay.rows.get_mut(&id) {
                entry.after = before;
            }
        }
        for (id, before) in undo.summaries.into_iter().rev() {
            if let Some(entry) = self.overlay.summaries.get_mut(&id) {
                entry.after = before;
            }
        }
        self.resolutions.truncate(undo.resolutions_len);
        self.overlay.losing_versions.truncate(undo.losing_versions_len);
        self.overlay.sibling_policies.truncate(undo.sibling_policies_len);
        self.overlay.written_versions.truncate(undo.written_versions_len);
    }
}

/// Properties of a row's previous state that are needed to update the summary.
struct RowBefore {
    counts: PartCounts,
    /// The stored summary of a single-row record, which can always be derived from its row.
    /// Summaries of multi-row records hold a row count and must be read from the store.
    summary: Option<Summary>,
}

impl RowBefore {
    fn from_row(row: Option<&Row>) -> Self {
        Self {
            counts: PartCounts::for_row(row),
            summary: row.and_then(Row::summary),
        }
    }
}

/// Returns the expiration time of a collection, given the row that has no subkey.
fn collection_expiration(row: Option<&Row>) -> Option<WallTime> {
    match row? {
        Row::Dropped(marker) => marker.expiration(),
        _ => None,
    }
}

/// Returns the ID of the row that a change applies to.
#[must_use]
pub fn target_row(change: &Change) -> RowId {
    RowId {
        record: change.record.clone(),
        sub_key: change.delta.part().cloned(),
    }
}

#[cfg(test)]
#[path = "overlay_test.rs"]
mod tests;
