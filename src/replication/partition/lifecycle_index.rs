//! The lifecycle index, which orders a bucket's objects by the time of their next lifecycle action
//! (decision 0150). Each replica derives the index from its own rows.
//!
//! A write only marks its object as changed. Index steps, which run between the partition's
//! entries, compute the due times. The index selects the objects to evaluate, and never decides
//! whether an object expires.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use atoll_core::format::keys::lifecycle::{self, LifecycleKeys, LifecycleState};
use atoll_core::format::keys::{KeyRange, RowKey};
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::ObjectPosition;
use atoll_core::model::objects::lock::Lock;
use atoll_core::model::objects::{ExpirationCandidate, LifecycleRules};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::results::{ListedObject, ObjectEntry, ObjectPage};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store, WriteSet};
use atoll_storage::partition::{ObjectRowReader, ReadError, StoredRows, scan};

use crate::partition::objects::versions_of;

/// Number of keys or versions at which a step ends. A step delays the partition's writes by a few
/// milliseconds.
const STEP_ITEMS: usize = 256;
/// Maximum number of versions of one object that a step evaluates. An object with more versions is
/// due in every pass.
const VERSIONS_MAX: usize = limits::OBJECT_LISTING_MAX;

/// Returns up to `limit` keys from the start of `range`.
fn first_keys(
    store: &dyn Store,
    family: Family,
    range: &KeyRange,
    limit: usize,
) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut keys = Vec::new();
    scan(store, family, range, |key, _| {
        keys.push(key.to_vec());
        Ok(if keys.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(keys)
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the buckets that have a lifecycle index in a partition.
pub fn indexed_buckets(store: &dyn Store, partition: PartitionId) -> Result<Vec<Namespace>, ReadError> {
    let mut buckets = Vec::new();
    scan(
        store,
        Family::Search,
        &lifecycle::state_range(partition),
        |key, _| {
            buckets.push(lifecycle::decode_bucket(key)?);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(buckets)
}

/// The work that an index needs to reflect the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexWork {
    None,
    /// Objects have changed since the last pass over the changed objects.
    Changes,
    /// The index is not built for the current rules, or a pass is in progress.
    Unfinished,
}

/// The result of one step.
#[derive(Default)]
pub(super) struct IndexStep {
    pub(super) writes: WriteSet,
    /// Number of object versions that were read.
    pub(super) versions: usize,
}

/// The index of one bucket in one partition.
pub struct LifecycleIndex<'a> {
    rows: StoredRows<'a>,
    keys: LifecycleKeys<'a>,
}

impl<'a> LifecycleIndex<'a> {
    pub fn new(store: &'a dyn Store, partition: PartitionId, bucket: &'a Namespace) -> Self {
        Self {
            rows: StoredRows { store, partition },
            keys: LifecycleKeys { partition, bucket },
        }
    }

    /// Returns the pending work. A bucket without objects in the partition needs no index.
    pub fn work(&self, rules: &LifecycleRules) -> Result<IndexWork, ReadError> {
        let store = self.rows.store;
        let is_empty = |family: Family, range: KeyRange| {
            first_keys(store, family, &range, 1).map(|keys| keys.is_empty())
        };
        let is_absent = store.get(Family::Search, &self.keys.state())?.is_none();
        if is_absent && is_empty(Family::Rows, self.row_range())? {
            return Ok(IndexWork::None);
        }
        let state = self.state(rules)?;
        Ok(
            if state.is_none_or(|state| !state.is_built || !state.from.is_empty()) {
                IndexWork::Unfinished
            } else if is_empty(Family::Search, self.keys.changed_range())? {
                IndexWork::None
            } else {
                IndexWork::Changes
            },
        )
    }

    fn row_range(&self) -> KeyRange {
        RowKey::objects_range(self.keys.partition, self.keys.bucket)
    }

    /// Returns the state, unless it is absent, corrupt or belongs to other rules.
    fn state(&self, rules: &LifecycleRules) -> Result<Option<LifecycleState>, ReadError> {
        let stored = self.rows.store.get(Family::Search, &self.keys.state())?;
        let state = stored.and_then(|bytes| LifecycleState::decode(&bytes).ok());
        Ok(state.filter(|state| state.fingerprint == rules.fingerprint))
    }

    /// Performs one step of building or updating the index, or removes it if there are no rules.
    pub(super) fn step(&self, rules: Option<&LifecycleRules>) -> Result<IndexStep, ReadError> {
        let mut step = IndexStep::default();
        let objects = self.keys.objects_range();
        let Some(rules) = rules else {
            step.writes
                .delete_range(Family::Search, &objects.from, &objects.to);
            step.writes.delete(Family::Search, &self.keys.state());
            step.writes.mark_essential();
            return Ok(step);
        };
        let mut state = self.state(rules)?.unwrap_or_else(|| {
            step.writes
                .delete_range(Family::Search, &objects.from, &objects.to);
            LifecycleState {
                fingerprint: rules.fingerprint,
                is_built: false,
                from: Vec::new(),
            }
        });
        let rest = if state.is_built {
            self.update(&mut step, rules, &state.from)?
        } else {
            self.build(&mut step, rules, &state.from)?
        };
        state.is_built |= rest.is_none();
        state.from = rest.unwrap_or_default();
        step.writes
            .put(Family::Search, &self.keys.state(), &state.encode());
        Ok(step)
    }

    /// Schedules the next existing objects. Returns the row key at which to continue, if any.
    fn build(
        &self,
        step: &mut IndexStep,
        rules: &LifecycleRules,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let mut range = self.row_range();
        range.from = range.from.max(from.to_vec());
        let rows = first_keys(self.rows.store, Family::Rows, &range, STEP_ITEMS)?;
        for row in &rows {
            if step.versions >= STEP_ITEMS {
                return Ok(Some(range.from));
            }
            if *row >= range.from {
                let object = RowKey::decode(row)?.row.record;
                range.from = RowKey::parts_range(self.keys.partition, &object, None).to;
                self.schedule(step, rules, &object, None)?;
            }
        }
        Ok((rows.len() == STEP_ITEMS).then_some(range.from))
    }

    /// Reschedules the next changed objects. Returns the index key at which to continue, if any.
    fn update(
        &self,
        step: &mut IndexStep,
        rules: &LifecycleRules,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let store = self.rows.store;
        let mut range = self.keys.changed_range();
        range.from = range.from.max(from.to_vec());
        let changed = first_keys(store, Family::Search, &range, STEP_ITEMS)?;
        for entry in &changed {
            if step.versions >= STEP_ITEMS {
                return Ok(Some(range.from));
            }
            let object = self.object(lifecycle::decode_object(entry)?);
            let before = store.get(Family::Search, &self.keys.due_time(&object.key))?;
            let before = before.and_then(|bytes| lifecycle::decode_due_time(&bytes).ok());
            self.schedule(step, rules, &object, before)?;
            step.writes.delete(Family::Search, entry);
            range.from = successor(entry);
        }
        Ok((changed.len() == STEP_ITEMS).then_some(range.from))
    }

    fn object(&self, key: Key) -> RecordId {
        RecordId::new(self.keys.bucket.clone(), RecordType::Object, key)
    }

    /// Replaces the entries of an object whose previous due time is `before`.
    fn schedule(
        &self,
        step: &mut IndexStep,
        rules: &LifecycleRules,
        object: &RecordId,
        before: Option<WallTime>,
    ) -> Result<(), ReadError> {
        let key = &object.key;
        if rules
            .prefix()
            .is_none_or(|prefix| !key.as_str().starts_with(prefix))
        {
            return Ok(());
        }
        let due = versions_of(&self.rows, object, None, VERSIONS_MAX).and_then(|versions| {
            step.versions += versions.len();
            self.due_time(rules, object, &versions)
        });
        let due = match due {
            // The repair of the corrupt row marks the object as changed.
            Err(ReadError::Decode(_)) => None,
            due => due?,
        };
        if due == before {
            return Ok(());
        }
        let writes = &mut step.writes;
        if let Some(before) = before {
            writes.delete(Family::Search, &self.keys.scheduled(before, key));
        }
        if let Some(due) = due {
            writes.put(Family::Search, &self.keys.scheduled(due, key), &[]);
            writes.put(
                Family::Search,
                &self.keys.due_time(key),
                &lifecycle::encode_due_time(due),
            );
        } else {
            writes.delete(Family::Search, &self.keys.due_time(key));
        }
        Ok(())
    }

    /// Returns the earliest time at which a rule acts on any of an object's versions.
    fn due_time(
        &self,
        rules: &LifecycleRules,
        object: &RecordId,
        versions: &[ObjectEntry],
    ) -> Result<Option<WallTime>, ReadError> {
        if versions.len() > VERSIONS_MAX {
            return Ok(Some(WallTime::default()));
        }
        let has_tag_filters = rules.rules.iter().any(|rule| !rule.tags.is_empty());
        let mut previous = None;
        let mut times = Vec::new();
        for (index, entry) in versions.iter().enumerate() {
            let ListedObject::Version { summary, .. } = &entry.item else {
                continue;
            };
            let has_older = index + 1 < versions.len();
            let candidate = ExpirationCandidate::next(&mut previous, object.key.as_str(), summary, has_older);
            let mut due = rules.next_action(&candidate, Lock::default());
            // Tags and locks take more reads, and can only postpone an action.
            if due.is_some()
                && (has_tag_filters || candidate.noncurrent_since.is_some())
                && let Some(view) = ObjectRowReader::new(&self.rows, object).version(Some(&summary.id))?
            {
                let tagged = ExpirationCandidate {
                    tags: Some(&view.tags),
                    ..candidate
                };
                due = rules.next_action(&tagged, view.version.lock());
            }
            times.extend(due);
        }
        Ok(times.into_iter().min())
    }
}

/// A cursor over the versions of a bucket's due objects.
#[derive(Debug, Clone)]
pub struct DueObjects {
    bucket: Namespace,
    /// The unread parts of the indexes.
    ranges: VecDeque<(PartitionId, KeyRange)>,
    /// The last version that was returned.
    last: Option<ObjectPosition>,
}

impl DueObjects {
    /// Returns a cursor over the objects in `partitions` that are due at `now`, if there are any.
    pub fn open(
        store: &dyn Store,
        bucket: &Namespace,
        partitions: &PartitionSet,
        now: WallTime,
    ) -> Result<Option<Self>, ReadError> {
        let mut ranges = VecDeque::new();
        for partition in partitions.iter() {
            let range = LifecycleKeys { partition, bucket }.due_range(now);
            if let Some(from) = first_keys(store, Family::Search, &range, 1)?.pop() {
                ranges.push_back((partition, KeyRange { from, ..range }));
            }
        }
        Ok((!ranges.is_empty()).then(|| Self {
            bucket: bucket.clone(),
            ranges,
            last: None,
        }))
    }

    /// Returns the next versions, grouped by object and newest first. Skips the partitions that are
    /// no longer in `partitions`.
    pub fn next_page(
        &mut self,
        store: &dyn Store,
        partitions: &PartitionSet,
    ) -> Result<ObjectPage, ReadError> {
        let limit = limits::OBJECT_LISTING_MAX;
        let mut page = ObjectPage::default();
        self.ranges
            .retain(|(partition, _)| partitions.contains(*partition));
        while let Some((partition, range)) = self.ranges.front_mut() {
            let index = LifecycleIndex::new(store, *partition, &self.bucket);
            let scheduled = first_keys(store, Family::Search, range, STEP_ITEMS)?;
            for entry in &scheduled {
                let object = index.object(lifecycle::decode_object(entry)?);
                // An object continues on the next page, or reappears because it was rescheduled. A
                // repeated version would be miscounted as an additional noncurrent version.
                let last = self.last.as_ref().filter(|last| last.name == object.key.as_str());
                let after = last.and_then(|last| last.id.as_deref());
                let room = limit - page.entries.len();
                let mut versions = versions_of(&index.rows, &object, after, room)?;
                let is_full = versions.len() > room;
                versions.truncate(room);
                if let Some(last) = versions.last() {
                    self.last = Some(last.position.clone());
                }
                page.entries.extend(versions);
                if is_full {
                    page.next.clone_from(&self.last);
                    return Ok(page);
                }
                range.from = successor(entry);
            }
            if scheduled.len() < STEP_ITEMS {
                self.ranges.pop_front();
            }
        }
        Ok(page)
    }
}
