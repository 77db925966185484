//! Maintains, builds, removes and verifies the search indexes of a replica (decision 0078).
//!
//! Each indexed object has a document that lists its terms, and one posting per term. Old postings
//! are located through the document, so they are deleted even if the old row is corrupt.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use atoll_core::format::keys::search::{self, Terms};
use atoll_core::format::keys::{KeyRange, RowKey};
use atoll_core::inject_bug;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::{IndexState, SearchIndexes};
use atoll_core::model::records::{Overlay, RecordId, RecordType, RowId};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, WriteSet};

use crate::partition::object_reader::ObjectRowReader;
use crate::partition::rows::{ReadError, StoredRows, scan};

/// Maximum number of rows or documents in one step of a build or removal. A step delays the
/// partition's writes by a few milliseconds.
const STEP_KEYS_MAX: usize = 256;
/// Size of the rows at which a step ends early. Rows can contain inline object data.
const STEP_BYTES: usize = 1024 * 1024;

/// The state toward which a step moves a bucket's search index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchIndexGoal {
    Built,
    Removed,
}

/// The stored search indexes of one partition.
pub struct SearchIndex<'a>(pub &'a StoredRows<'a>);

impl SearchIndex<'_> {
    pub(super) fn read_states(&self) -> Result<SearchIndexes, ReadError> {
        let mut indexes = SearchIndexes::default();
        let range = search::state_range(self.0.partition);
        scan(self.0.store, Family::Search, &range, |key, value| {
            let (bucket, state) = search::decode_state(key, value)?;
            indexes.set(&bucket, Some(state));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(indexes)
    }

    /// Updates the entries of the objects that `overlay` changes or repairs.
    pub(super) fn update(
        &self,
        writes: &mut WriteSet,
        indexes: &SearchIndexes,
        overlay: &Overlay,
        repaired: &BTreeSet<RowId>,
    ) -> Result<(), ReadError> {
        inject_bug!(SkipIndexUpdate, return Ok(()));
        if indexes.is_empty() {
            return Ok(());
        }
        let mut previous = None;
        for (id, row) in &overlay.rows {
            let object = &id.record;
            if object.record_type == RecordType::Object
                && previous != Some(object)
                && let Some(state) = indexes.get(&object.namespace)
                && (row.before != row.after || repaired.contains(id))
            {
                previous = Some(object);
                let terms = match state {
                    IndexState::Removing { .. } => Ok(Terms::new()),
                    _ => self.derive_terms(object, overlay),
                };
                match terms {
                    // Another row of the object is corrupt, and its repair updates the entries.
                    Err(ReadError::Decode(_)) => {}
                    terms => self.put(writes, object, &terms?)?,
                }
            }
        }
        Ok(())
    }

    /// Performs one step of building or removing a bucket's index.
    ///
    /// The first step of a removal deletes nothing. The new state is therefore published before any
    /// entry disappears, which lets a concurrent search detect the removal.
    pub(super) fn advance(
        &self,
        writes: &mut WriteSet,
        indexes: &mut SearchIndexes,
        bucket: &Namespace,
        goal: SearchIndexGoal,
        now: WallTime,
    ) -> Result<(), ReadError> {
        let partition = self.0.partition;
        let state = match (indexes.get(bucket), goal) {
            (Some(IndexState::Ready { .. }), SearchIndexGoal::Built) | (None, SearchIndexGoal::Removed) => {
                return Ok(());
            }
            (Some(IndexState::Building { from }), SearchIndexGoal::Built) => {
                Some(self.build(writes, bucket, from, now)?)
            }
            (_, SearchIndexGoal::Built) => Some(self.build(writes, bucket, &[], now)?),
            (Some(IndexState::Removing { from }), SearchIndexGoal::Removed) => {
                let rest = self.remove(writes, Some(bucket), from)?;
                rest.map(|from| IndexState::Removing { from })
            }
            (Some(_), SearchIndexGoal::Removed) => Some(IndexState::Removing { from: Vec::new() }),
        };
        let key = search::state_key(partition, bucket);
        match &state {
            Some(state) => writes.put(Family::Search, &key, &search::encode_state(state)),
            None => writes.delete(Family::Search, &key),
        }
        if goal == SearchIndexGoal::Removed {
            // A removal frees space, so it must proceed on a nearly full disk.
            writes.mark_essential();
        }
        indexes.set(bucket, state);
        Ok(())
    }

    /// Indexes the next objects of a bucket, and returns the new state.
    fn build(
        &self,
        writes: &mut WriteSet,
        bucket: &Namespace,
        from: &[u8],
        now: WallTime,
    ) -> Result<IndexState, ReadError> {
        let range = RowKey::objects_range(self.0.partition, bucket);
        let mut objects = BTreeSet::new();
        let rest = self.step(Family::Rows, range, from, |key, _| {
            objects.insert(RowKey::decode(key)?.row.record);
            Ok(())
        })?;
        inject_bug!(IndexBuildSkipsObject, objects.pop_last());
        for object in &objects {
            self.put(writes, object, &self.derive_terms(object, &Overlay::default())?)?;
        }
        Ok(
            rest.map_or(IndexState::Ready { since: now }, |from| IndexState::Building {
                from,
            }),
        )
    }

    /// Deletes the next documents of one bucket, or of all buckets, with their postings. Returns
    /// the key at which to continue, if any.
    pub(super) fn remove(
        &self,
        writes: &mut WriteSet,
        bucket: Option<&Namespace>,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let range = search::document_range(self.0.partition, bucket);
        self.step(Family::Search, range, from, |key, _| {
            self.put(writes, &search::decode_document_key(key)?, &Terms::new())
        })
    }

    /// Reports the size of the entries of each of a bucket's next objects, starting at `from`.
    /// Returns the key at which to continue, if any.
    pub fn measure(
        &self,
        bucket: &Namespace,
        from: &[u8],
        mut report: impl FnMut(usize),
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let range = search::document_range(self.0.partition, Some(bucket));
        self.step(Family::Search, range, from, |key, value| {
            let terms = search::decode_document(value).unwrap_or_default();
            // Each posting repeats the bucket and the object key.
            let postings: usize = terms.iter().map(|term| key.len() + term.len()).sum();
            report(key.len() + value.len() + postings);
            Ok(())
        })
    }

    /// Visits the keys of one step, starting at `from`. Returns the first unvisited key, if any.
    fn step(
        &self,
        family: Family,
        mut range: KeyRange,
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ReadError>,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        range.from = range.from.max(from.to_vec());
        let mut keys = 0;
        let mut bytes = 0;
        let mut rest = None;
        scan(self.0.store, family, &range, |key, value| {
            if keys == STEP_KEYS_MAX || bytes >= STEP_BYTES {
                rest = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            keys += 1;
            bytes += value.len();
            visit(key, value).map(ControlFlow::Continue)
        })?;
        Ok(rest)
    }

    fn derive_terms(&self, object: &RecordId, overlay: &Overlay) -> Result<Terms, ReadError> {
        let found = ObjectRowReader::new(self.0, object)
            .with_pending(overlay)
            .searchable()?;
        Ok(found
            .map(|found| search::terms_of(&object.namespace, &found))
            .unwrap_or_default())
    }

    /// Replaces the entries of an object. Writes nothing if its terms are unchanged.
    fn put(&self, writes: &mut WriteSet, object: &RecordId, terms: &Terms) -> Result<(), ReadError> {
        let key = search::document_key(self.0.partition, object);
        let stored = self.0.get(Family::Search, &key)?;
        // A corrupt document must not block writes. Its leftover postings cannot cause wrong
        // results, because a search checks every candidate against the rows.
        let before = stored
            .as_ref()
            .and_then(|bytes| search::decode_document(bytes).ok())
            .unwrap_or_default();
        let posting = |term: &[u8]| search::posting_key(&object.namespace, term, object.key.as_str());
        for term in before.difference(terms) {
            writes.delete(Family::Search, &posting(term));
        }
        for term in terms.difference(&before) {
            writes.put(Family::Search, &posting(term), &[]);
        }
        if terms.is_empty() && stored.is_some() {
            writes.delete(Family::Search, &key);
        } else if *terms != before {
            writes.put(Family::Search, &key, &search::encode_document(terms));
        }
        Ok(())
    }

    /// Compares the indexes with the rows, and calls `report` for each object whose entries are
    /// wrong or missing. Returns the number of postings that the partition should have.
    pub fn verify(&self, mut report: impl FnMut(&RecordId)) -> Result<usize, ReadError> {
        let store = self.0.store;
        let partition = self.0.partition;
        let indexes = self.read_states()?;
        let overlay = Overlay::default();
        let mut postings = 0;
        scan(
            store,
            Family::Search,
            &search::document_range(partition, None),
            |key, value| {
                let object = search::decode_document_key(key)?;
                let terms = search::decode_document(value)?;
                let mut is_correct = indexes.get(&object.namespace).is_some()
                    && terms == self.derive_terms(&object, &overlay)?;
                for term in &terms {
                    let posting = search::posting_key(&object.namespace, term, object.key.as_str());
                    is_correct &= store.get(Family::Search, &posting)?.is_some();
                }
                if !is_correct {
                    report(&object);
                }
                postings += terms.len();
                Ok(ControlFlow::Continue(()))
            },
        )?;
        for (bucket, _) in indexes.iter().filter(|(_, state)| state.is_ready()) {
            let mut previous = None;
            scan(
                store,
                Family::Rows,
                &RowKey::objects_range(partition, bucket),
                |key, _| {
                    let object = RowKey::decode(key)?.row.record;
                    if previous.as_ref() != Some(&object)
                        && store
                            .get(Family::Search, &search::document_key(partition, &object))?
                            .is_none()
                        && !self.derive_terms(&object, &overlay)?.is_empty()
                    {
                        report(&object);
                    }
                    previous = Some(object);
                    Ok(ControlFlow::Continue(()))
                },
            )?;
        }
        Ok(postings)
    }
}

#[cfg(test)]
#[path = "search_index_test.rs"]
mod tests;
