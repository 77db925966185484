//! Converts client operations into the changes of one local commit. Each change is applied
//! immediately, so that it is visible to the next operation.
//!
//! A rejected request leaves the commit and the overlay unchanged.

mod collections;
mod import;

use std::iter::once;
use std::sync::Arc;

use crate::inject_bug;
use crate::model::causality::{VersionVector, are_predecessors_stable};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::{ReplicaId, SubKey};
use crate::model::limits;
use crate::model::namespaces::usage::{Growth, QuotaExceeded};
use crate::model::objects::import::{ImportFlag, without_mark};
use crate::model::objects::lock::{Lock, LockChange, LockRejection};
use crate::model::objects::object::{
    ACL, ObjectTags, ObjectValue, ObjectVersion, acl_sub_key, delete_marker_id, is_same_version,
    null_version, parse_upload_part, storage_sub_key, tags_sub_key, upload_part, version_id,
};
use crate::model::records::change::{Change, Commit, Delta};
use crate::model::records::idempotency::Outcome;
use crate::model::records::overlay::{ApplyError, RowSource, Workspace};
use crate::model::records::record::{RecordId, RecordType, RowId, Version};
use crate::model::records::rows::{Collection, FieldUpdate, ObjectSummary, Purge, Row, Summary};
use crate::model::request::{
    Applied, BatchRejection, Operation, Precondition, WriteEffect, WriteRejection, WriteRequest,
};
use crate::model::time::{Hlc, WallTime};

/// A local commit under construction.
#[derive(Debug)]
pub struct Preparation {
    commit: Commit,
    now: WallTime,
    /// Whether the current transaction's namespace has reached a quota.
    is_over_quota: bool,
    /// Change in storage usage caused by the current transaction, or `None` if it is not being
    /// measured.
    growth: Option<Growth>,
    /// The feature level whose deltas the commit may use.
    level: FeatureLevel,
    /// Size of the stored data that the commit's changes repeat, and that no request accounts for.
    repeated_bytes: usize,
}

impl Preparation {
    /// Starts a commit by `origin` that causally follows `vector`, with timestamps starting at
    /// `hlc`.
    #[must_use]
    pub fn begin(origin: ReplicaId, vector: &VersionVector, hlc: Hlc, now: WallTime) -> Self {
        let first_seq = vector.get(&origin) + 1;
        let commit = Commit {
            origin,
            first_seq,
            hlc,
            deps: vector.without(&origin),
            changes: Vec::new(),
            notifications: Vec::new(),
        };
        Self {
            commit,
            now,
            is_over_quota: false,
            growth: None,
            level: FeatureLevel::OLDEST,
            repeated_bytes: 0,
        }
    }

    /// Allows the deltas of `level` where earlier levels have an alternative.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        Self { level, ..self }
    }

    /// Returns whether the commit repeats so much stored data that no transaction may be added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.repeated_bytes >= limits::COMMIT_REPEATED_BYTES
    }

    /// Starts a new commit whose timestamps continue after the timestamps of this commit. The new
    /// commit depends on `vector`, which may already include this commit's changes.
    #[must_use]
    pub fn restart(&self, vector: &VersionVector) -> Self {
        let hlc = self.commit.hlc.plus(self.commit.changes.len() as u64);
        Self::begin(self.commit.origin, vector, hlc, self.now).at_level(self.level)
    }

    /// Returns the commit, or `None` if it has no changes.
    #[must_use]
    pub fn finish(self) -> Option<Commit> {
        (!self.commit.changes.is_empty()).then_some(self.commit)
    }

    /// Executes `writes` in order, each observing the effects of the preceding writes. The
    /// workspace and the commit are rolled back if any write is rejected, or if the combined
    /// increase in usage violates a quota in `exceeded`.
    ///
    /// # Errors
    /// The outer error means that rows could not be read or merged, and the workspace must be
    /// discarded. The inner error means that the transaction was rolled back because of a quota and
    /// has no `Outcome`.
    pub fn execute_all<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        writes: &[WriteRequest],
        exceeded: &[QuotaExceeded],
    ) -> Result<Result<Outcome, QuotaExceeded>, ApplyError<S::Error>> {
        // Any other single write is rejected before it changes anything, so it needs an undo log
        // only if its growth matters.
        let can_fail_late =
            writes.len() > 1 || writes.iter().any(|write| write.operation.repeats_stored_data());
        if can_fail_late || !exceeded.is_empty() || self.growth.is_some() {
            workspace.begin_batch();
        }
        self.is_over_quota = !exceeded.is_empty();
        let changes = self.commit.changes.len();
        let mut results = Vec::with_capacity(writes.len());
        let mut repeated_bytes = 0;
        for (position, write) in writes.iter().enumerate() {
            let first = self.commit.changes.len();
            let mut result = self.execute(workspace, write)?;
            if write.operation.repeats_stored_data() {
                let bytes: usize = self.commit.changes[first..].iter().map(Change::size_bytes).sum();
                repeated_bytes += bytes.saturating_sub(write.size_bytes());
            }
            if repeated_bytes > limits::TRANSACTION_REPEATED_BYTES_MAX {
                result = Err(WriteRejection::RepeatLimitExceeded);
            }
            match result {
                Ok(applied) => {
                    self.add_notifications(first, write);
                    results.push(applied);
                }
                Err(rejection) => {
                    self.roll_back(workspace, changes);
                    return Ok(Ok(Err(BatchRejection { position, rejection })));
                }
            }
        }
        if let Some(exceeded) = exceeded
            .iter()
            .find(|exceeded| self.is_over_quota && exceeded.forbids(workspace.batch_growth()))
        {
            self.roll_back(workspace, changes);
            return Ok(Err(exceeded.clone()));
        }
        if let Some(growth) = &mut self.growth {
            *growth = workspace.batch_growth();
        }
        self.repeated_bytes += repeated_bytes;
        workspace.undo = None;
        Ok(Ok(Ok(results)))
    }

    /// Attaches the notifications of a write to its first change, unless the write was a no-op.
    fn add_notifications(&mut self, first: usize, write: &WriteRequest) {
        let Some(Change { delta, .. }) = self.commit.changes.get(first) else {
            return;
        };
        // An expiration has candidates for both of its possible outcomes.
        let is_marker = matches!(delta, Delta::ObjectPut { value: ObjectValue::Version(version), .. } if version.is_delete_marker);
        for notification in &write.notifications {
            if notification.event.creates_delete_marker() == is_marker {
                self.commit.notifications.push((first, notification.clone()));
            }
        }
    }

    /// Makes the next call of [`Self::execute_all`] measure how much its writes change storage
    /// usage.
    pub fn measure_growth(&mut self) {
        self.growth = Some(Growth::default());
    }

    /// Returns the measured change in storage usage and stops measuring. The change is zero for a
    /// rejected transaction.
    pub fn take_growth(&mut self) -> Growth {
        self.growth.take().unwrap_or_default()
    }

    /// Rolls back the batch and truncates the commit to its first `changes` changes.
    fn roll_back<S: RowSource>(&mut self, workspace: &mut Workspace<'_, S>, changes: usize) {
        inject_bug!(KeepRejectedBatch, {
            workspace.undo = None;
            return;
        });
        workspace.roll_back();
        self.commit.changes.truncate(changes);
        self.commit.notifications.retain(|(index, _)| *index < changes);
        workspace.undo = None;
    }

    /// Converts one write into changes and applies them to the workspace.
    ///
    /// # Errors
    /// The outer error means that rows could not be read or merged, and the workspace must be
    /// discarded. The inner error means that the write was rejected.
    pub fn execute<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        // Check the precondition first, because it also applies to no-op writes.
        if let Some(rejection) = self.unmet_precondition(workspace, request)? {
            return Ok(Err(rejection));
        }
        match &request.operation {
            Operation::UpdateSet { add, remove } => self.update_set(workspace, request, add, remove),
            Operation::UpdateMap { set, remove } => {
                let update = FieldUpdate {
                    remove: remove.clone(),
                    set: set.clone(),
                    increment: Vec::new(),
                };
                self.update_fields(workspace, request, Collection::Map, &update)
            }
            Operation::UpdateFields(collection, update) => {
                self.update_fields(workspace, request, *collection, update)
            }
            Operation::Expire(_, target) => self.expire(workspace, request, target),
            Operation::UpdateUpload { set, remove } => {
                let removals = remove.iter().cloned().map(|part| Delta::UploadRemove { part });
                let additions = set
                    .iter()
                    .cloned()
                    .map(|(part, value)| Delta::UploadPut { part, value });
                self.write_parts(workspace, request, removals.chain(additions))
            }
            Operation::PutObject {
                version,
                keeps_versions,
            } => {
                let change_context = self.commit.change_meta(self.commit.changes.len());
                let part = if *keeps_versions {
                    version_id(change_context.version())
                } else {
                    null_version()
                };
                let value = ObjectValue::Version(without_mark(version));
                self.write_parts(workspace, request, once(Delta::ObjectPut { part, value }))
            }
            Operation::RemoveObjectVersion { id } => self.remove_version(workspace, request, id, None),
            Operation::ExpireVersion {
                id,
                timestamp,
                is_current,
                keeps_versions,
            } => self.expire_version(workspace, request, id, *timestamp, *is_current, *keeps_versions),
            Operation::RestoreObject { id, hlc, version } => {
                self.restore_version(workspace, request, id, *hlc, version)
            }
            Operation::Import { import, id, change } => self.import(workspace, request, *import, id, change),
            Operation::Drop(collection) => self.drop_collection(workspace, request, *collection),
            Operation::Sweep(purge) => self.sweep(workspace, request, purge),
            Operation::Erase { cutoff, .. } => self.erase(workspace, request, cutoff),
            Operation::LockObject { id, change } => self.lock_version(workspace, request, id, *change),
            Operation::TagObject { id, timestamp, tags } => {
                let attribute = ObjectTags {
                    version: *timestamp,
                    tags: tags.clone(),
                };
                self.write_attribute(workspace, request, id, tags_sub_key(id), attribute)
            }
            Operation::SetObjectAcl { id, timestamp, acl } => {
                let attribute = ObjectTags {
                    version: *timestamp,
                    tags: vec![(ACL.to_owned(), acl.clone())],
                };
                self.write_attribute(workspace, request, id, acl_sub_key(id), attribute)
            }
            Operation::SetObjectStorage {
                id,
                timestamp,
                storage,
            } => {
                let attribute = ObjectTags {
                    version: *timestamp,
                    tags: storage.to_headers().collect(),
                };
                self.write_attribute(workspace, request, id, storage_sub_key(id), attribute)
            }
            _ => self.write_row(workspace, request),
        }
    }

    /// Applies a delta to a set or map, unless the record has no rows.
    fn write_if_stored<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        delta: Delta,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let record = request.record();
        let is_stored = workspace
            .summary(&record, |source| source.summary(&record))?
            .after
            .is_some();
        let version = if is_stored {
            Some(self.push(workspace, record, delta)?)
        } else {
            None
        };
        Ok(Ok(Applied {
            version,
            tag: None,
            effect: WriteEffect::Written,
        }))
    }

    /// Adds a change that purges a row's expired values, and its tombstones that `stable` covers.
    /// If the row has neither and is a counter, folds its retired incarnations instead.
    ///
    /// # Errors
    /// Fails if the row cannot be read or merged, in which case the workspace must be discarded.
    pub fn purge<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        id: &RowId,
        stable: &VersionVector,
    ) -> Result<(), ApplyError<S::Error>> {
        let row = workspace.row(id)?;
        let Commit { origin, deps, .. } = &self.commit;
        let fold = || match row? {
            Row::Counter(counter) if are_predecessors_stable(*origin, deps, stable) => {
                counter.plan_fold(*origin)
            }
            _ => None,
        };
        let purge = row.and_then(|row| row.rules().plan_purge(id, self.now, stable));
        if let Some(delta) = purge.or_else(fold) {
            self.push(workspace, id.record.clone(), delta)?;
        }
        Ok(())
    }

    /// Adds a purge of nothing if the commit is empty. A commit needs a change, and only a commit
    /// can replicate the outcome of a rejected write.
    ///
    /// # Errors
    /// Fails if the row cannot be read or merged, in which case the workspace must be discarded.
    pub fn ensure_change<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
    ) -> Result<(), ApplyError<S::Error>> {
        if !self.commit.changes.is_empty() {
            return Ok(());
        }
        let record_type = RecordType::Register;
        let purge = Purge {
            record_type,
            part: None,
            expired: Vec::new(),
            stable: Vec::new(),
        };
        let record = RecordId::new(request.namespace.clone(), record_type, request.key.clone());
        self.push(workspace, record, Delta::Purge(purge)).map(drop)
    }

    /// Removes the values of the request's row that `cutoff` covers.
    fn erase<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        cutoff: &VersionVector,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let mut version = None;
        // The row of a collection that has no sub-key holds its TTL.
        let id = request.row().unwrap_or_else(|| request.record().row());
        if let Some(row) = workspace.row(&id)?
            && let Some(delta) = row.erasure(id.sub_key.as_ref(), cutoff)
        {
            if let Err(locked) = Lock::of_row(Some(row)).check_removal(request.lock_time) {
                return Ok(Err(locked.into()));
            }
            version = Some(self.push(workspace, id.record, delta)?);
        }
        Ok(Ok(Applied {
            version,
            tag: None,
            effect: WriteEffect::Written,
        }))
    }

    /// Rewrites a version with a changed lock. The new value survives a concurrent removal.
    fn lock_version<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        id: &SubKey,
        change: LockChange,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let row = workspace.row(&request.record().sub_row(id.clone()))?;
        let old = Lock::of_row(row);
        let mut put = None;
        if let Some(Row::Object(row)) = row
            && let Some(visible) = row.visible()
            && let Some(version) = visible.value.version()
        {
            match old.changed(change, request.lock_time) {
                Err(locked) => return Ok(Err(locked.into())),
                Ok(new) if new == old => {}
                // A concurrent tombstone would win over a lock on the `null` version.
                Ok(_) if version.is_delete_marker || *id == null_version() => {
                    return Ok(Err(LockRejection::NotLockable.into()));
                }
                Ok(new) => {
                    let part = id.clone();
                    let hlc = visible.hlc;
                    let mut version = version.with_lock(new);
                    version.set_import_flag(ImportFlag::LockChanged);
                    let value = ObjectValue::Version(Arc::new(version));
                    put = Some(Delta::ObjectRestore { part, hlc, value });
                }
            }
        }
        self.write_parts(workspace, request, put.into_iter())
    }

    /// Writes an attribute of a version to a separate row, if the version still exists.
    fn write_attribute<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        id: &SubKey,
        row: Option<SubKey>,
        tags: ObjectTags,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let version = visible_version(workspace, request, id)?;
        let exists = version.is_some_and(|version| is_same_version(id, version.version, tags.version));
        let value = ObjectValue::Tags(tags);
        let put = row.map(|part| Delta::ObjectPut { part, value });
        self.write_parts(workspace, request, put.filter(|_| exists).into_iter())
    }

    /// Writes a version from a backup, and removes any later tags and ACL of that version. The
    /// version keeps any stricter lock that it has received since.
    fn restore_version<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        id: &SubKey,
        hlc: Hlc,
        version: &Arc<ObjectVersion>,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let live = Lock::of_row(workspace.row(&request.record().sub_row(id.clone()))?);
        let version = match live.merge(version.lock()) {
            merged if merged == version.lock() => Arc::clone(version),
            merged => Arc::new(version.with_lock(merged)),
        };
        let part = id.clone();
        // Last-writer-wins converges only if a write outranks the versions that it replaces, and if
        // later writes outrank it.
        let needs_new_timestamp = *id == null_version()
            && ((hlc >= self.commit.hlc && !version.is_imported())
                || workspace.row(&request.record().sub_row(id.clone()))?.is_some());
        let put = if needs_new_timestamp {
            let value = ObjectValue::Version(without_mark(&version));
            Delta::ObjectPut { part, value }
        } else {
            let value = ObjectValue::Version(version);
            Delta::ObjectRestore { part, hlc, value }
        };
        self.write_parts(workspace, request, once(put).chain(attribute_removals(id)))
    }

    /// Removes a version unless it is locked. `expired` is the version's timestamp if a lifecycle
    /// rule removes it.
    fn remove_version<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        id: &SubKey,
        expired: Option<Version>,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let version = visible_version(workspace, request, id)?;
        let row = workspace.row(&request.record().sub_row(id.clone()))?;
        if let Err(locked) = Lock::of_row(row).check_removal(request.lock_time) {
            return Ok(Err(locked.into()));
        }
        let is_stored = row.is_some();
        let part = id.clone();
        // A delete must succeed even when the quota is exhausted. In that case, skip the tombstone
        // for a key that is not stored, because it would increase usage.
        let removal = if part == null_version() && (is_stored || !self.is_over_quota) {
            let value = ObjectValue::Tombstone { expired };
            Delta::ObjectPut { part, value }
        } else {
            Delta::ObjectRemove { part }
        };
        let mut removed =
            self.write_parts(workspace, request, once(removal).chain(attribute_removals(id)))?;
        if let Ok(applied) = &mut removed
            && version.is_some_and(|version| version.is_delete_marker)
        {
            applied.effect = WriteEffect::DeleteMarkerRemoved;
        }
        Ok(removed)
    }

    fn expire_version<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        id: &SubKey,
        timestamp: Version,
        was_current: bool,
        keeps_versions: bool,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let record = request.record();
        let version = visible_version(workspace, request, id)?;
        let newest = workspace.current_version(&record)?;
        let is_current = newest.is_some_and(|newest| newest.id == *id);
        // A noncurrent version expires even if newer versions keep arriving.
        let is_same = |version: &ObjectSummary| version.version == timestamp && is_current == was_current;
        let Some(version) = version.filter(is_same) else {
            return self.write_parts(workspace, request, std::iter::empty());
        };
        let hides_others = is_current && workspace.newest_excluding(&record.sub_row(id.clone()))?.is_some();
        // Without versioning, a delete marker is needed only if removal would expose an older
        // version.
        let is_retained = keeps_versions || hides_others || *id != null_version();
        let needs_marker = is_current && !version.is_delete_marker && is_retained;
        if !needs_marker && !hides_others {
            return self.remove_version(workspace, request, id, Some(timestamp));
        }
        let marker = Delta::ObjectPut {
            part: delete_marker_id(timestamp),
            value: ObjectValue::Version(Arc::new(ObjectVersion::delete_marker())),
        };
        self.write_parts(workspace, request, needs_marker.then_some(marker).into_iter())
    }

    /// Returns a rejection if the precondition does not hold after the preceding writes in the
    /// commit.
    fn unmet_precondition<S: RowSource>(
        &self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
    ) -> Result<Option<WriteRejection>, ApplyError<S::Error>> {
        if request.precondition == Precondition::None {
            return Ok(None);
        }
        let rejection = |current: Option<String>| {
            let holds = request.precondition.holds(current.as_deref());
            (!holds).then_some(WriteRejection::PreconditionFailed { current })
        };
        if let Operation::PutObject { .. } = request.operation {
            let record = request.record();
            let version_rejection =
                |current: Option<ObjectSummary>| match current.filter(|current| !current.is_delete_marker) {
                    Some(current) if request.precondition == Precondition::CurrentIs(current.version) => None,
                    current => rejection(current.map(|current| current.etag)),
                };
            inject_bug!(StalePrecondition, {
                let stored = match workspace.source.summary(&record)? {
                    Some(Summary::Object(stored)) => Some(stored),
                    _ => None,
                };
                return Ok(version_rejection(stored));
            });
            return Ok(version_rejection(workspace.current_version(&record)?));
        }
        let mut id = request
            .row()
            .expect("the API layer rejects preconditions on multiple parts");
        // A precondition on a part applies to the upload that the part belongs to.
        if id.record.record_type == RecordType::Upload
            && let Some((upload, _)) = id.sub_key.as_ref().and_then(parse_upload_part)
        {
            id.sub_key = upload_part(upload, 0);
        }
        inject_bug!(StalePrecondition, {
            let stored = workspace.source.row(&id)?;
            return Ok(rejection(stored.and_then(|row| row.entity_tag(self.now))));
        });
        let row = workspace.visible_row(&id, self.now)?;
        Ok(rejection(row.and_then(|row| row.entity_tag(self.now))))
    }

    /// Executes a write to a single-row record.
    fn write_row<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let record = request.record();
        let id = record.clone().row();
        let empty_row = Row::empty(record.record_type);
        let row = match workspace.row(&id)? {
            Some(row) if row.record_type() == record.record_type => row,
            _ => &empty_row,
        };
        let prepared = match (row, &request.operation) {
            (Row::Counter(counter), &Operation::AddCounter { amount }) => counter
                .add(
                    self.commit.origin,
                    amount,
                    request.expires_at,
                    (self.now, self.level),
                )
                .map_err(WriteRejection::from),
            _ => row.rules().prepare(request, self.commit.origin),
        };
        let delta = match prepared {
            Ok(delta) => delta,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let version = match delta {
            Some(delta) => Some(self.push(workspace, record, delta)?),
            None => None, // No-op: an absent row stays absent.
        };
        let row = workspace.visible_row(&id, self.now)?;
        let (tag, effect) = row
            .as_deref()
            .unwrap_or(&empty_row)
            .rules()
            .write_result(version, self.now);
        Ok(Ok(Applied { version, tag, effect }))
    }

    /// Executes a write to a multi-row record. Removals must come first in `deltas`. If a write
    /// both removes and adds the same member, field or part, the addition then wins, as the API
    /// documents.
    fn write_parts<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        deltas: impl Iterator<Item = Delta>,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let record = request.record();
        let mut added = 0;
        let mut removed = 0;
        let mut version = None;
        for delta in deltas {
            let part = delta
                .part()
                .expect("every delta of a multi-row record has a part")
                .clone();
            let id = record.clone().sub_row(part);
            let is_visible = workspace
                .visible_row(&id, self.now)?
                .map(|row| !row.rules().is_empty());
            let exists = is_visible == Some(true);
            if delta.is_removal() {
                if is_visible.is_none() {
                    continue; // Nothing to remove.
                }
                removed += usize::from(exists);
            } else if !exists || record.record_type != RecordType::Set {
                // Set members count only when new. Other parts count every time they are set.
                added += 1;
            }
            version = Some(self.push(workspace, record.clone(), delta)?);
        }
        Ok(Ok(Applied {
            version,
            tag: self.tag_after(workspace, request)?,
            effect: WriteEffect::Parts { added, removed },
        }))
    }

    /// Returns the entity tag of the request's row, or `None` if it is absent or there are several.
    fn tag_after<S: RowSource>(
        &self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
    ) -> Result<Option<String>, S::Error> {
        let Some(only) = request.row() else {
            return Ok(None);
        };
        let row = workspace.visible_row(&only, self.now)?;
        Ok(row.and_then(|row| row.entity_tag(self.now)))
    }

    fn push<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        record: RecordId,
        delta: Delta,
    ) -> Result<Version, ApplyError<S::Error>> {
        self.commit.changes.push(Change { record, delta });
        let position = self.commit.changes.len() - 1;
        let change_context = self.commit.change_meta(position);
        workspace.apply_change(&self.commit.changes[position], &change_context)?;
        Ok(change_context.version())
    }
}

/// Returns the visible value of object version `id`, including the effects of preceding writes.
fn visible_version<S: RowSource>(
    workspace: &mut Workspace<'_, S>,
    request: &WriteRequest,
    id: &SubKey,
) -> Result<Option<ObjectSummary>, ApplyError<S::Error>> {
    let row = workspace.row(&request.record().sub_row(id.clone()))?;
    Ok(row.and_then(|row| ObjectSummary::from_row(id, row)))
}

/// Returns the deltas that remove the attribute rows of an object version.
fn attribute_removals(id: &SubKey) -> impl Iterator<Item = Delta> + use<> {
    let parts = [tags_sub_key(id), acl_sub_key(id), storage_sub_key(id)]
        .into_iter()
        .flatten();
    parts.map(|part| Delta::ObjectRemove { part })
}
