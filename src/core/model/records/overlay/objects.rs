//! Tracks the current version of each object, which is its newest version regardless of the order
//! of writes and removals. The listing index stores the current version. Rows are scanned only when
//! that version is removed.

use std::ops::Bound;

use crate::inject_bug;
use crate::model::objects::object::{is_version, null_version};
use crate::model::records::overlay::{RowSource, Workspace};
use crate::model::records::record::{RecordId, RowId};
use crate::model::records::rows::{ObjectSummary, Row, Summary};
use crate::model::request::{Operation, WriteRequest};

impl<S: RowSource> Workspace<'_, S> {
    /// Returns the current version of an object, including pending changes.
    pub(super) fn current_version(&mut self, record: &RecordId) -> Result<Option<ObjectSummary>, S::Error> {
        let entry = self.summary(record, |source| source.summary(record))?;
        Ok(match &entry.after {
            Some(Summary::Object(current)) => Some(current.clone()),
            _ => None,
        })
    }

    /// Returns whether a write deletes or overwrites a version that a release wrote.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn replaces_release(&mut self, write: &WriteRequest) -> Result<bool, S::Error> {
        let record = write.record();
        let replaced = match &write.operation {
            Operation::PutObject { .. } => self.current_version(&record)?.map(|current| current.id),
            Operation::RemoveObjectVersion { id } => Some(id.clone()),
            _ => None,
        };
        let Some(id) = replaced else { return Ok(false) };
        let Some(Row::Object(row)) = self.row(&record.sub_row(id))? else {
            return Ok(false);
        };
        let version = row.visible().and_then(|visible| visible.value.version());
        Ok(version.is_some_and(|version| version.is_release()))
    }

    /// Updates an object's summary after one of its rows has changed.
    pub(super) fn update_object_summary(&mut self, id: &RowId, row: Option<&Row>) -> Result<(), S::Error> {
        // Tag and ACL rows do not affect which version is current.
        let Some(part) = id.sub_key.as_ref().filter(|part| is_version(part)) else {
            return Ok(());
        };
        let current = self.current_version(&id.record)?;
        let changed = row.and_then(|row| ObjectSummary::from_row(part, row));
        let mut rest = match &current {
            Some(current) if current.id == *part => {
                // A row that is at least as new as before is still the newest. Newer versions sort
                // first.
                let is_newest = |changed: &ObjectSummary| changed.sort_key() <= current.sort_key();
                if changed.as_ref().is_some_and(is_newest) {
                    None
                } else {
                    self.newest_excluding(id)?
                }
            }
            other => other.clone(),
        };
        inject_bug!(LastVersionIsCurrent, rest = rest.filter(|_| changed.is_none()));
        let newest = ObjectSummary::newest(changed.into_iter().chain(rest));
        if newest != current {
            let entry = self.summary(&id.record, |source| source.summary(&id.record))?;
            let before = std::mem::replace(&mut entry.after, newest.map(Summary::Object));
            if let Some(undo) = &mut self.undo {
                undo.summaries.push((id.record.clone(), before));
            }
        }
        Ok(())
    }

    /// Returns the newest version of an object, ignoring row `id`. That row must have held the
    /// object's newest version until now.
    pub(super) fn newest_excluding(&self, id: &RowId) -> Result<Option<ObjectSummary>, S::Error> {
        inject_bug!(ForgetOlderVersions, return Ok(None));
        let record = &id.record;
        let rows = &self.overlay.rows;
        let summarize = |id: &RowId, row: &Row| ObjectSummary::from_row(id.sub_key.as_ref()?, row);
        let null = record.clone().sub_row(null_version());
        let mut versions = Vec::new();
        if *id != null {
            let row = match rows.get(&null) {
                Some(entry) => entry.after.clone(),
                None => self.source.row(&null)?,
            };
            versions.extend(row.and_then(|row| summarize(&null, &row)));
        }
        // Versions sort newest first, so start after `id` unless it is the `null` version.
        let mut after = id.sub_key.clone().filter(|_| *id != null);
        let first = RowId {
            record: record.clone(),
            sub_key: after.clone(),
        };
        let mut changed = rows
            .range((Bound::Excluded(first), Bound::Excluded(null.clone())))
            .filter_map(|(id, entry)| summarize(id, entry.after.as_ref()?));
        versions.extend(changed.next());
        while let Some((part, row)) = self.source.next_row(record, after.as_ref())? {
            let id = record.clone().sub_row(part);
            // The `null` version is already a candidate, and only tag and ACL rows follow it.
            if id >= null {
                break;
            }
            // Rows in the overlay have already been considered.
            let stored = if rows.contains_key(&id) {
                None
            } else {
                summarize(&id, &row)
            };
            if stored.is_some() {
                versions.extend(stored);
                break;
            }
            after = id.sub_key;
        }
        Ok(ObjectSummary::newest(versions))
    }
}
