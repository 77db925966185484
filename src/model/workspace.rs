//! Applies and prepares commits in an overlay of rows, losing versions and listing summaries. The
//! overlay is written or discarded as a whole.
//!
//! Applying a commit depends only on the rows and the commit (design rule 8), never on
//! configuration, clocks or node-local state. Preparing converts client operations into a commit
//! and applies each change immediately, so that it is visible to the next operation in the entry.

mod objects;
mod preparation;
mod read_limits;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::change::{Change, Commit, ConflictPolicy, Delta, Stamped, is_over};
use crate::model::hlc::WallTime;
use crate::model::ids::SubKey;
use crate::model::mutation::{self, Mutation};
use crate::model::object::ObjectSummary;
use crate::model::record::{RecordId, RecordType, RowId, Version};
use crate::model::rows::{self, Loser, Resolved, Row, TypeMismatch};
use crate::model::usage::Growth;

pub use preparation::Preparation;

/// Listing metadata of a register version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVersion {
    pub size_bytes: u64,
    pub content_type: String,
    pub version: Version,
    /// Time from which the version is hidden.
    pub expires_at: Option<WallTime>,
}

impl ListedVersion {
    pub fn is_expired(&self, now: WallTime) -> bool {
        is_over(self.expires_at, now)
    }
}

/// A record's entry in the listing index, derived from its rows. The variant order is part of the
/// storage format, so only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Summary {
    /// A register that has a value. Lists the highest-ranked version, followed by each version that
    /// ranks highest once the preceding versions expire. Never empty.
    Register(Vec<ListedVersion>),
    /// An existing record other than a register or object.
    Parts {
        /// Number of set members, map fields or upload parts. 0 for single-row records.
        count: u64,
    },
    /// The current version of an object.
    Object(ObjectSummary),
}

impl Summary {
    /// Returns whether a delete marker hides the record from ordinary listings.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        matches!(self, Self::Object(current) if current.is_delete_marker)
    }

    /// Folds one row into `summary`, to rebuild a summary while scanning all rows of a record.
    #[must_use]
    pub fn with_row(summary: Option<Self>, id: &RowId, row: &Row) -> Option<Self> {
        let Some(part) = &id.sub_key else {
            return row.summary();
        };
        match summary {
            Some(Self::Object(current)) => {
                let versions = ObjectSummary::of(part, row).into_iter().chain([current]);
                ObjectSummary::newest(versions).map(Self::Object)
            }
            _ if id.record.record_type == RecordType::Object => {
                ObjectSummary::of(part, row).map(Self::Object)
            }
            Some(Self::Parts { count }) => Some(Self::Parts { count: count + 1 }),
            _ => Some(Self::Parts { count: 1 }),
        }
    }
}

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
pub struct Exchange<T> {
    /// The stored value, or `None` if absent.
    pub before: Option<T>,
    /// The new value, or `None` if it will be absent.
    pub after: Option<T>,
}

/// A losing version and the row it belonged to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedLoser {
    pub row: RowId,
    pub loser: Loser,
}

/// Error returned when a commit cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError<E> {
    #[error("failed to read rows")]
    Source(#[source] E),
    /// A change in the commit does not match its record's type.
    #[error(transparent)]
    Mismatch(#[from] TypeMismatch),
}

/// Pending rows, summaries and losing versions that have not been written to the store.
#[derive(Debug, Default)]
pub struct Overlay {
    /// Rows that were read or modified.
    pub rows: BTreeMap<RowId, Exchange<Row>>,
    /// Summaries that were read or modified.
    pub summaries: BTreeMap<RecordId, Exchange<Summary>>,
    /// Losing versions, in the order they lost.
    pub losers: Vec<RecordedLoser>,
    /// Conflict policy of each register write that left multiple visible versions.
    pub kept: Vec<ConflictPolicy>,
}

impl Overlay {
    /// Returns the outcome of each conflict in the overlay.
    pub fn resolved(&self) -> Vec<Resolved> {
        let lost = self.losers.iter().map(|lost| Resolved::Lost(lost.loser.reason));
        let kept = self.kept.iter().map(|policy| Resolved::Kept(*policy));
        lost.chain(kept).collect()
    }
}

/// Values overwritten by a batch, in order, for rolling back if a later write is rejected. Rows
/// that were only read stay in the overlay, because they match the store and cause no writes.
#[derive(Debug)]
struct UndoLog {
    rows: Vec<(RowId, Option<Row>)>,
    summaries: Vec<(RecordId, Option<Summary>)>,
    losers: usize,
    kept: usize,
}

#[derive(Debug)]
pub struct Workspace<'a, S> {
    source: &'a S,
    overlay: Overlay,
    /// `None` unless a batch is in progress.
    undo: Option<UndoLog>,
    /// Total [`Row::stored_bytes`] of the rows loaded into the overlay.
    read_bytes: usize,
}

/// After any error, the overlay is inconsistent and must be discarded.
impl<'a, S: RowSource> Workspace<'a, S> {
    pub fn new(source: &'a S) -> Self {
        Self {
            source,
            overlay: Overlay::default(),
            undo: None,
            read_bytes: 0,
        }
    }

    pub fn has_losers_or_chunks(&self) -> bool {
        let mut rows = self.overlay.rows.keys();
        !self.overlay.losers.is_empty() || rows.any(|row| row.record.record_type.has_chunks())
    }

    pub fn into_overlay(self) -> Overlay {
        self.overlay
    }

    /// Returns a row, including pending changes.
    fn row(&mut self, id: &RowId) -> Result<Option<&Row>, S::Error> {
        Ok(self.exchange(id)?.after.as_ref())
    }

    fn exchange(&mut self, id: &RowId) -> Result<&mut Exchange<Row>, S::Error> {
        if !self.overlay.rows.contains_key(id) {
            let before = self.source.row(id)?;
            self.read_bytes += before.as_ref().map_or(0, Row::stored_bytes);
            let after = before.clone();
            self.overlay.rows.insert(id.clone(), Exchange { before, after });
        }
        let exchange = self.overlay.rows.get_mut(id);
        Ok(exchange.expect("the row was inserted if it was missing"))
    }

    pub fn apply(&mut self, commit: &Commit) -> Result<(), ApplyError<S::Error>> {
        for (position, change) in commit.changes.iter().enumerate() {
            let mut stamped = commit.stamped(position);
            if mutation::is_on(Mutation::RestampOnMerge) {
                stamped.hlc = stamped.hlc.plus(1 << 20);
            }
            self.apply_change(change, &stamped)?;
        }
        Ok(())
    }

    fn apply_change(&mut self, change: &Change, stamped: &Stamped<'_>) -> Result<(), ApplyError<S::Error>> {
        if !change.fits() {
            return Err(TypeMismatch(change.delta.record_type()).into());
        }
        let id = row_of(change);
        let keeps_before = self.undo.is_some();
        let exchange = self.exchange(&id).map_err(ApplyError::Source)?;
        let old = keeps_before.then(|| exchange.after.clone());
        let row = exchange.after.take();
        let before = RowBefore::of(row.as_ref());
        let (after, losers) = rows::merge(row, &change.delta, stamped)?;
        self.summarise(&id, before, after.as_ref())?;
        self.note_losers(&id, losers);
        if let (Delta::Register { policy, .. }, Some(Row::Register(row))) = (&change.delta, &after)
            && *policy != ConflictPolicy::Lww
            && row.visible(WallTime::default()).nth(1).is_some()
        {
            self.overlay.kept.push(*policy);
        }
        self.exchange(&id).map_err(ApplyError::Source)?.after = after;
        if let (Some(undo), Some(old)) = (&mut self.undo, old) {
            undo.rows.push((id, old));
        }
        Ok(())
    }

    fn note_losers(&mut self, row: &RowId, losers: Vec<Loser>) {
        let recorded = losers.into_iter().map(|loser| RecordedLoser {
            row: row.clone(),
            loser,
        });
        self.overlay.losers.extend(recorded);
    }

    fn summarise(
        &mut self,
        id: &RowId,
        row_before: RowBefore,
        after: Option<&Row>,
    ) -> Result<(), ApplyError<S::Error>> {
        let record = &id.record;
        if record.record_type == RecordType::Object {
            return self.summarise_object(id, after).map_err(ApplyError::Source);
        }
        let (has_parts, keeps_before) = (record.record_type.has_parts(), self.undo.is_some());
        // The part count changes only when a row is created or removed.
        if has_parts && row_before.existed == after.is_some() {
            return Ok(());
        }
        let stored = |source: &S| match has_parts {
            true => source.summary(record),
            false => Ok(row_before.summary),
        };
        let exchange = self.summary(record, stored).map_err(ApplyError::Source)?;
        let old = keeps_before.then(|| exchange.after.clone());
        exchange.after = if has_parts {
            let count = match &exchange.after {
                Some(Summary::Parts { count }) => *count,
                _ => 0,
            };
            let count = if after.is_some() {
                count + 1
            } else {
                count.saturating_sub(1)
            };
            (count > 0).then_some(Summary::Parts { count })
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
    ) -> Result<&mut Exchange<Summary>, S::Error> {
        if !self.overlay.summaries.contains_key(record) {
            let before = stored(self.source)?;
            let after = before.clone();
            let exchange = Exchange { before, after };
            self.overlay.summaries.insert(record.clone(), exchange);
        }
        let exchange = self.overlay.summaries.get_mut(record);
        Ok(exchange.expect("the summary was inserted if it was missing"))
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
        let (after, losers) = rows::join(&id, stored.clone(), source, vectors)?;
        self.summarise(&id, RowBefore::of(stored.as_ref()), after.as_ref())?;
        self.note_losers(&id, losers);
        let before = stored;
        self.overlay.rows.insert(id, Exchange { before, after });
        Ok(())
    }

    /// Replaces a divergent row with the row that a majority of regions have.
    pub fn adopt(
        &mut self,
        id: RowId,
        before: Option<Row>,
        after: Option<Row>,
    ) -> Result<(), ApplyError<S::Error>> {
        self.summarise(&id, RowBefore::of(before.as_ref()), after.as_ref())?;
        self.repair(id, before, after);
        Ok(())
    }

    /// Replaces a corrupt row. `before` is the corrupt row, if it is readable. The summary is left
    /// unchanged because it was derived from the intact row.
    pub fn repair(&mut self, id: RowId, before: Option<Row>, after: Option<Row>) {
        if let Some(before) = &before {
            self.note_losers(&id, rows::repaired(before, after.as_ref()));
        }
        self.overlay.rows.insert(id, Exchange { before, after });
    }

    /// Starts recording an undo log.
    fn begin_batch(&mut self) {
        self.undo = Some(UndoLog {
            rows: Vec::new(),
            summaries: Vec::new(),
            losers: self.overlay.losers.len(),
            kept: self.overlay.kept.len(),
        });
    }

    /// Returns the namespace's growth since the batch started.
    fn grown(&self) -> Growth {
        let mut grown = Growth::default();
        let Some(undo) = &self.undo else { return grown };
        // Iterate in reverse so that the map keeps the original value of a row written several
        // times.
        let rows: BTreeMap<_, _> = undo.rows.iter().rev().map(|(id, before)| (id, before)).collect();
        for (id, before) in rows {
            let after = self.overlay.rows.get(id).and_then(|row| row.after.as_ref());
            grown += Growth::of_row(id, before.as_ref(), after);
        }
        let records = undo.summaries.iter().rev();
        let records: BTreeMap<_, _> = records.map(|(id, before)| (id, before)).collect();
        for (id, before) in records {
            let after = self.overlay.summaries.get(id);
            let after = after.and_then(|summary| summary.after.as_ref());
            grown += Growth::of_record(before.is_some(), after.is_some());
        }
        grown
    }

    /// Undoes all changes since the batch started.
    fn take_back(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        // Undo in reverse so that a row written several times ends up with its original value.
        for (id, before) in undo.rows.into_iter().rev() {
            if let Some(exchange) = self.overlay.rows.get_mut(&id) {
                exchange.after = before;
            }
        }
        for (id, before) in undo.summaries.into_iter().rev() {
            if let Some(exchange) = self.overlay.summaries.get_mut(&id) {
                exchange.after = before;
            }
        }
        self.overlay.losers.truncate(undo.losers);
        self.overlay.kept.truncate(undo.kept);
    }
}

/// Properties of a row's previous state that are needed to update the summary.
struct RowBefore {
    existed: bool,
    /// The stored summary of a single-row record, which can always be derived from its row.
    /// Summaries of multi-row records hold a row count and must be read from the store.
    summary: Option<Summary>,
}

impl RowBefore {
    fn of(row: Option<&Row>) -> Self {
        Self {
            existed: row.is_some(),
            summary: row.and_then(Row::summary),
        }
    }
}

/// Returns the ID of the row that a change applies to.
#[must_use]
pub fn row_of(change: &Change) -> RowId {
    RowId {
        record: change.record.clone(),
        sub_key: change.delta.part().cloned(),
    }
}

#[cfg(test)]
#[path = "workspace_test.rs"]
mod tests;
