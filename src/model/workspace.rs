//! Apply and prepare: rows + commits → new rows, losers and summaries, as an overlay that is written or dropped whole.
//!
//! Apply is a function of the rows and the commit alone (design rule 8): it looks up no configuration, no clock and no
//! node-local fact. Prepare turns client operations into a commit and applies its changes at once, so that the next
//! operation of the entry sees them.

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

/// What a listing says of a register's version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVersion {
    pub size_bytes: u64,
    pub content_type: String,
    pub version: Version,
    /// From when on it is hidden.
    pub expires_at: Option<WallTime>,
}

impl ListedVersion {
    pub fn is_expired(&self, now: WallTime) -> bool {
        is_over(self.expires_at, now)
    }
}

/// What the listing index holds of a record; derived from its rows. The order of the variants is persisted: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Summary {
    /// A register with something to show: the version of highest rank, and then each that is the highest once those before
    /// it have expired. At least one.
    Register(Vec<ListedVersion>),
    /// Any other record that is there.
    Parts {
        /// Members of a set, fields of a map; 0 of what has no parts.
        count: u64,
    },
    /// An object: its current version.
    Object(ObjectSummary),
}

impl Summary {
    /// Whether a listing of what is there leaves it out.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        matches!(self, Self::Object(current) if current.is_delete_marker)
    }

    /// What a record comes to with one more row, for whoever reads all of them, one after the other.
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

/// Where rows are read from: the store, decoded.
pub trait RowSource {
    type Error;

    fn row(&self, id: &RowId) -> Result<Option<Row>, Self::Error>;

    fn summary(&self, id: &RecordId) -> Result<Option<Summary>, Self::Error>;

    /// The first row of a record that has parts; behind one of them, if that is given.
    fn next_row(&self, id: &RecordId, after: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, Self::Error>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exchange<T> {
    /// As stored; none if there is nothing.
    pub before: Option<T>,
    /// As it shall be; none if there shall be nothing.
    pub after: Option<T>,
}

/// A loser and the record it was a version of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedLoser {
    pub row: RowId,
    pub loser: Loser,
}

/// Why a commit could not be applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError<E> {
    #[error("failed to read rows")]
    Source(#[source] E),
    /// The commit holds a change that does not fit.
    #[error(transparent)]
    Mismatch(#[from] TypeMismatch),
}

/// Rows, summaries and losers as they will be.
#[derive(Debug, Default)]
pub struct Overlay {
    /// Rows that were looked at or changed.
    pub rows: BTreeMap<RowId, Exchange<Row>>,
    /// Summaries that were looked at or changed.
    pub summaries: BTreeMap<RecordId, Exchange<Summary>>,
    /// In the order in which they lost.
    pub losers: Vec<RecordedLoser>,
    /// For each register write after which several versions are shown: its policy.
    pub kept: Vec<ConflictPolicy>,
}

impl Overlay {
    /// How the concurrent changes in it were resolved.
    pub fn resolved(&self) -> Vec<Resolved> {
        let lost = self.losers.iter().map(|lost| Resolved::Lost(lost.loser.reason));
        let kept = self.kept.iter().map(|policy| Resolved::Kept(*policy));
        lost.chain(kept).collect()
    }
}

/// What a batch has overwritten, in that order, so that it can be taken back when a later write is refused. Rows that were only read
/// stay in the overlay: they are as stored, and nothing is written for them.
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
    /// None while no batch is being made.
    undo: Option<UndoLog>,
    /// Total [`Row::stored_bytes`] of the rows loaded into the overlay.
    read_bytes: usize,
}

/// After an error the overlay is spoilt and must be dropped.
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

    /// The row as it will be.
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
        // A set or map whose member came or went neither way keeps its count.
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

    /// The summary of a record; `stored` says what it is where nobody has looked at it yet.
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

    /// Joins a row of another region with the one that is stored, as [`join`](rows::join()) says. Each row comes once.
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

    /// Puts a row into the place of one that most regions have differently.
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

    /// Puts a row into the place of one that was damaged; `before` is that one, if it can be read at all. The summary stays: it was
    /// made of the right one.
    pub fn repair(&mut self, id: RowId, before: Option<Row>, after: Option<Row>) {
        if let Some(before) = &before {
            self.note_losers(&id, rows::repaired(before, after.as_ref()));
        }
        self.overlay.rows.insert(id, Exchange { before, after });
    }

    /// From here on what is done can be taken back.
    fn begin_batch(&mut self) {
        self.undo = Some(UndoLog {
            rows: Vec::new(),
            summaries: Vec::new(),
            losers: self.overlay.losers.len(),
            kept: self.overlay.kept.len(),
        });
    }

    /// By how much the namespace has grown since then.
    fn grown(&self) -> Growth {
        let mut grown = Growth::default();
        let Some(undo) = &self.undo else { return grown };
        // Backwards: of what was overwritten several times, what was there first stays.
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

    /// What was done since then is taken back.
    fn take_back(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        // Backwards: what was overwritten several times ends as it was first.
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

/// What is asked of a row after a change has taken its place.
struct RowBefore {
    existed: bool,
    /// Of a record that is one row, the summary that is stored, since it is always made of that row. Those of others count their
    /// rows, and are read.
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

/// The row that a change is for.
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
