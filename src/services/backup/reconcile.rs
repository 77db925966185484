//! Makes the visible contents of a live namespace equal to those in a restore image.
//!
//! Only differences are written, so repeating an interrupted restore continues it. In a versioned
//! bucket, versions that were written after the restore point remain as noncurrent versions.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::metadata::kms_keys;
use atoll_core::format::LogRequest;
use atoll_core::format::keys::RowKey;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::objects::bucket::{ObjectQuery, Versioning};
use atoll_core::model::objects::object::{NULL_VERSION, ObjectBytes, ObjectVersion};
use atoll_core::model::objects::{Cause, EventType, Notification};
use atoll_core::model::records::{RecordId, RecordType, RowId};
use atoll_core::model::request::{Action, Operation, Precondition, Query, Transaction, WriteRequest};
use atoll_core::model::results::{ObjectView, QueryResult};
use atoll_core::model::services::restore::{are_equivalent, effective_version, transactions};
use atoll_core::model::services::{Event, Selector, Value};
use atoll_objects::{StoreFailure, UploadDestination, UploadKind};
use atoll_replication::partition::events;
use atoll_replication::partition::reading::LiveRowReader;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::access::KmsError;
use crate::backup::error::BackupError;
use crate::backup::image::Image;
use crate::backup::live_requests::retry;
use crate::backup::lost_objects::{Checked, ObjectRepair};
use crate::backup::restore::Restore;
use crate::backup::restore_request::RestoreRequest;
use crate::backup::rows::{
    Pages, current_version, has_chunks, is_delete_marker, is_versioned, live_pages, pages, reader_of,
    row_name, size_of_data,
};
use crate::jobs::{JobProgressTracker, RowOutcome};

/// Number of concurrent writes of records, which lets them share commits.
const WRITES_IN_FLIGHT: usize = 512;
/// Number of concurrent writes of objects with chunks. Each buffers a few chunks.
pub(super) const UPLOADS_IN_FLIGHT: usize = 8;
const READ_AHEAD_CHUNKS: usize = 3;
/// The column family of the image in which the rows that need no write are marked.
const UNCHANGED_ROWS_FAMILY: Family = Family::Staging;

/// Live rows, grouped by their relation to the image.
#[derive(Default)]
struct Comparison {
    equal: Vec<Event>,
    different: Vec<Event>,
    /// The rows that the image does not have.
    extra: Vec<Event>,
    /// The rows in damaged partitions, which are left unchanged.
    uncertain: Vec<Event>,
}

/// Restores one namespace.
pub(super) struct Reconciler<'a> {
    pub(super) restore: &'a Restore<'a>,
    request: &'a RestoreRequest,
    progress: &'a JobProgressTracker,
    /// The rows in the image.
    pub(super) source: Selector,
    pub(super) destination: Namespace,
}

impl<'a> Reconciler<'a> {
    pub(super) fn new(restore: &'a Restore<'a>, source: Selector, destination: Namespace) -> Self {
        Self {
            restore,
            request: restore.request,
            progress: restore.progress,
            source,
            destination,
        }
    }

    /// Repairs and marks the live rows that match the image, and checks that the restore may replace
    /// the other rows. Changes no row. Returns the total size of the image's rows.
    pub(super) async fn check(&self) -> Result<u64, BackupError> {
        let Restore {
            request, progress, ..
        } = self.restore;
        let mut replaced = 0;
        let mut example = None;
        let mut pages = self.live_pages(None);
        while !self.destination.is_whole_tenant()
            && let Some(page) = pages.try_next().await?
        {
            let Comparison {
                equal,
                mut different,
                mut extra,
                ..
            } = self.compare(page).await?;
            let checks: Vec<_> = equal
                .into_iter()
                .map(|event| self.keep_if_readable(event))
                .collect();
            let kept: Vec<_> = stream::iter(checks)
                .buffer_unordered(UPLOADS_IN_FLIGHT)
                .try_collect()
                .await?;
            self.mark_unchanged(kept.into_iter().flatten().collect()).await?;
            extra.retain(|event| !request.keeps_extra && !is_delete_marker(event));
            different.append(&mut extra);
            different.retain(|event| !self.is_erased(&event.row));
            replaced += different.len();
            example = example.or_else(|| Some(row_name(&self.destination, &different.first()?.row)));
        }
        if let Some(example) = example.filter(|_| !request.may_replace_rows()) {
            let problem = format!(
                "the restore would delete or overwrite {example} ({replaced} in total), so no key was \
                 changed: pass --lost to only repair unreadable objects, --at to roll a namespace back \
                 in place, --keep-extra to keep new keys, --into with an unused name, or --force to \
                 replace the live data"
            );
            if !request.is_dry_run {
                return Err(BackupError::Rejected(problem));
            }
            progress.warn(&problem);
        }
        let mut total = 0;
        let mut pages = self.wanted_pages();
        while let Some(page) = pages.try_next().await? {
            total += page.iter().map(size_of_data).sum::<u64>();
        }
        progress.advance(1);
        Ok(total)
    }

    /// Returns the live row, unless it is an object whose data must be uploaded again.
    async fn keep_if_readable(&self, event: Event) -> Result<Option<Event>, BackupError> {
        let checked = match &event.value {
            Some(Value::Object(object)) if !self.is_erased(&event.row) => {
                self.repair(&event.row.record.key, object).await?
            }
            _ => Some(Checked::Intact),
        };
        let Some(checked) = checked else { return Ok(None) };
        checked.count(self.progress, || row_name(&self.destination, &event.row));
        Ok(Some(event))
    }

    /// Makes the data of a live version readable. Returns `None` if the backup cannot supply its
    /// chunks, although it may have the same data in other chunks.
    async fn repair(&self, key: &Key, live: &ObjectView) -> Result<Option<Checked>, BackupError> {
        let repair = ObjectRepair {
            backups: self.restore.backups,
            chunks: &self.restore.chunks,
            progress: self.progress,
            is_dry_run: self.request.is_dry_run,
        };
        match Box::pin(retry(self.progress, || {
            repair.repair(&self.destination, key, &live.version)
        }))
        .await
        {
            Err(error) if error.is_corruption() => Ok(None),
            checked => checked.map(Some),
        }
    }

    /// Reports the objects whose KMS key this cluster cannot use. A key that was disabled or
    /// destroyed on purpose only causes a warning.
    async fn check_kms_keys(&self, wanted: &[Event]) -> Result<(), BackupError> {
        let Restore {
            backups,
            progress,
            image,
            settings,
            request,
            ..
        } = self.restore;
        let tenant = self.destination.tenant();
        let mut rows_by_key = BTreeMap::<_, Vec<&RowId>>::new();
        for event in wanted {
            if let Some(Value::Object(object)) = &event.value
                && let Some(key) = object
                    .version
                    .encryption
                    .envelope()
                    .and_then(|envelope| envelope.kms_key)
                && !self.is_erased(&event.row)
            {
                rows_by_key.entry(key).or_default().push(&event.row);
            }
        }
        for ((name, id), rows) in rows_by_key {
            let Err(error) = backups.kms_keys.for_reading(tenant, (name, id)).await else {
                continue;
            };
            if matches!(error, KmsError::Disabled(_) | KmsError::Destroyed(_)) {
                progress.warn(&format!(
                    "{} is unreadable: {error}",
                    row_name(&self.destination, rows[0])
                ));
                continue;
            }
            // A dry run has not imported the keys.
            if request.is_dry_run {
                let prefix = settings.kms_prefix(tenant);
                let keys = image
                    .run(move |image| Ok(kms_keys::list(image.store(), &prefix)?))
                    .await?;
                let key = keys.iter().find(|key| key.id == id);
                if key.is_some_and(|key| {
                    key.secret.is_none() || backups.kms_keys.reveal(tenant, key, |_| ()).is_ok()
                }) {
                    continue;
                }
            }
            for row in rows {
                progress.add_missing(row_name(&self.destination, row), &error);
            }
        }
        Ok(())
    }

    /// Deletes the live rows that the image does not have.
    async fn delete_extra(&self, live: Vec<Event>) -> Result<(), BackupError> {
        let request = self.request;
        let Comparison {
            different,
            mut extra,
            uncertain,
            ..
        } = self.compare(live).await?;
        self.mark_unchanged(uncertain).await?;
        if self.keeps_live_rows() {
            // Clients have written these rows since the check.
            return self.mark_unchanged(different).await;
        }
        extra.retain(|event| {
            !request.keeps_extra && (request.is_whole_cluster() || !is_versioned(&event.row))
        });
        for event in &mut extra {
            event.value = None;
        }
        self.write_all(extra).await
    }

    fn keeps_live_rows(&self) -> bool {
        !self.request.may_replace_rows() && !self.request.is_dry_run
    }

    pub(super) async fn run(&self) -> Result<(), BackupError> {
        // Deleting first makes room under a quota.
        let mut pages = self.live_pages(None);
        let mut had_objects = false;
        while let Some(page) = pages.try_next().await? {
            had_objects |= page
                .iter()
                .any(|event| event.row.record.record_type == RecordType::Object);
            self.delete_extra(page).await?;
        }
        let mut pages = self.wanted_pages();
        while let Some(page) = pages.try_next().await? {
            let bytes = page
                .iter()
                .filter(|event| !has_chunks(event))
                .map(size_of_data)
                .sum();
            Box::pin(self.check_kms_keys(&page)).await?;
            self.write_all(self.without_unchanged(page).await?).await?;
            self.progress.advance(bytes);
        }
        let has_versions = self
            .restore
            .live_bucket(&self.destination)
            .is_some_and(|bucket| bucket.versioning != Versioning::Off);
        let mut pages = self.live_pages(Some(RecordType::Object));
        let mut previous: Option<RecordId> = None;
        while has_versions
            && (had_objects || !self.request.is_whole_cluster())
            && let Some(mut page) = pages.try_next().await?
        {
            page.retain(|event| {
                let is_new_key = previous.as_ref() != Some(&event.row.record);
                previous = Some(event.row.record.clone());
                is_new_key && !self.is_erased(&event.row)
            });
            let fixes: Vec<_> = page
                .iter()
                .map(|event| {
                    retry(self.progress, || {
                        self.restore_current_version(&event.row.record.key)
                    })
                })
                .collect();
            stream::iter(fixes)
                .buffer_unordered(UPLOADS_IN_FLIGHT)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }

    /// Reads the visible rows of the image. Values that have expired by now are omitted.
    pub(super) fn wanted_pages(&self) -> Pages<'static> {
        let image = Arc::clone(&self.restore.image);
        let selector = self.source.clone();
        let now = self.restore.now();
        pages(image.partitions, move |partition, from| {
            let image = Arc::clone(&image);
            let request = LogRequest::Scan(selector.clone(), from);
            async move {
                image
                    .run(move |image| {
                        let reader = LiveRowReader {
                            store: image.store(),
                            partition,
                            now,
                        };
                        Ok(events::serve(&reader, &request)?)
                    })
                    .await
            }
        })
    }

    fn live_pages(&self, record_type: Option<RecordType>) -> Pages<'_> {
        live_pages(
            self.restore.backups,
            &self.destination,
            &self.source.prefix,
            record_type,
        )
    }

    fn is_erased(&self, row: &RowId) -> bool {
        let record = RecordId {
            namespace: self.source.namespace.clone(),
            ..row.record.clone()
        };
        self.restore.erased.iter().any(|scope| scope.covers(&record))
    }

    async fn compare(&self, live: Vec<Event>) -> Result<Comparison, BackupError> {
        let source = self.source.namespace.clone();
        let now = self.restore.now();
        let comparing = self.restore.image.run(move |image| {
            let mut comparison = Comparison::default();
            for mut event in live {
                event.row.record.namespace = source.clone();
                if image.is_uncertain(&event.row.record) {
                    comparison.uncertain.push(event);
                    continue;
                }
                let reader = reader_of(image, &event.row.record, now);
                let group = match events::value_of(&reader, &event.row)?.zip(event.value.as_ref()) {
                    Some((wanted, live)) if are_equivalent(&wanted, live) => &mut comparison.equal,
                    Some(_) => &mut comparison.different,
                    None => &mut comparison.extra,
                };
                group.push(event);
            }
            Ok(comparison)
        });
        comparing.await
    }

    /// Excludes rows from the writes of the restore.
    async fn mark_unchanged(&self, events: Vec<Event>) -> Result<(), BackupError> {
        let mut marks = WriteSet::new();
        for event in events {
            marks.put(
                UNCHANGED_ROWS_FAMILY,
                &RowKey::encode(PartitionId(0), &event.row),
                &[],
            );
        }
        self.restore
            .image
            .run(move |image| Ok(image.store().write(&[marks], Durability::Deferred)?))
            .await
    }

    async fn without_unchanged(&self, wanted: Vec<Event>) -> Result<Vec<Event>, BackupError> {
        let is_changed = |image: &Image, event: &Event| {
            !matches!(
                image
                    .store()
                    .get(UNCHANGED_ROWS_FAMILY, &RowKey::encode(PartitionId(0), &event.row)),
                Ok(Some(_))
            )
        };
        let splitting = self
            .restore
            .image
            .run(move |image| Ok(wanted.into_iter().partition(|event| is_changed(image, event))));
        let (changed, unchanged): (Vec<_>, Vec<_>) = splitting.await?;
        self.progress.advance(
            unchanged
                .iter()
                .filter(|event| has_chunks(event))
                .map(size_of_data)
                .sum(),
        );
        Ok(changed)
    }

    async fn write_all(&self, events: Vec<Event>) -> Result<(), BackupError> {
        let (uploads, records): (Vec<_>, Vec<_>) = events.iter().partition(|event| has_chunks(event));
        for (events, in_flight) in [(records, WRITES_IN_FLIGHT), (uploads, UPLOADS_IN_FLIGHT)] {
            let writes: Vec<_> = events
                .into_iter()
                .map(|event| self.write_and_count(event))
                .collect();
            stream::iter(writes)
                .buffer_unordered(in_flight)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }

    async fn write_and_count(&self, event: &Event) -> Result<(), BackupError> {
        if self.is_erased(&event.row) {
            self.count(RowOutcome::SkippedErased, &event.row.record);
            return Ok(());
        }
        let outcome = if event.value.is_some() {
            RowOutcome::Written
        } else {
            RowOutcome::Deleted
        };
        self.count_result(
            outcome,
            &event.row,
            retry(self.progress, || self.write(event)).await,
        )
    }

    /// Counts a write. An error that affects only this row does not stop the restore.
    fn count_result(
        &self,
        outcome: RowOutcome,
        row: &RowId,
        result: Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        match result {
            Ok(()) => self.count(outcome, &row.record),
            Err(error)
                if error.is_corruption()
                    || matches!(
                        error,
                        BackupError::Rejected(_) | BackupError::Cluster(RequestError::QuotaExceeded(_))
                    ) =>
            {
                self.progress
                    .add_missing(row_name(&self.destination, row), &error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Counts a row. The example omits members and fields, because an erasure would not remove them.
    fn count(&self, outcome: RowOutcome, RecordId { record_type, key, .. }: &RecordId) {
        self.progress.count(outcome, || {
            Some(format!(
                "{outcome}: {} {}/{key}",
                record_type.name(),
                self.destination
            ))
        });
    }

    /// Gives a row the value in `event`. Idempotent.
    async fn write(&self, event: &Event) -> Result<(), BackupError> {
        let key = &event.row.record.key;
        if let Some(Value::Object(object)) = &event.value {
            // Caches compare modification times, so the time of a live object must not decrease.
            let keeps_time = self.request.is_whole_cluster() || is_versioned(&event.row);
            let writing = self.write_object(key, object, |version| {
                if keeps_time {
                    Operation::RestoreObject {
                        id: object.id.clone(),
                        hlc: object.written.hlc,
                        version,
                    }
                } else {
                    Operation::PutObject {
                        version,
                        keeps_versions: false,
                    }
                }
            });
            return Box::pin(writing).await;
        }
        for writes in transactions(&self.destination, event) {
            self.commit(writes).await?;
        }
        self.progress.add_bytes(size_of_data(event));
        Ok(())
    }

    /// Returns the S3 notifications of a write. A restore into a new cluster sends none, because the
    /// receivers have already processed its objects.
    fn notifications(&self, write: &WriteRequest) -> Option<Vec<Notification>> {
        let event =
            EventType::for_operation(&write.operation).filter(|_| !self.request.is_whole_cluster())?;
        let bucket = self.restore.live_bucket(&self.destination)?;
        Some(Notification::matching(&bucket, &write.key, event, Cause::default))
    }

    async fn commit(&self, mut writes: Vec<WriteRequest>) -> Result<(), BackupError> {
        if self.request.is_dry_run {
            return Ok(());
        }
        for write in &mut writes {
            write.notifications = self.notifications(write).unwrap_or_default();
        }
        let record = writes[0].record();
        let transaction = Transaction {
            writes,
            idempotency: None,
            bucket: None,
        };
        let result = self
            .restore
            .execute(&self.destination, Action::Write(transaction))
            .await?;
        let outcome = result.into_written()?.outcome.map(drop);
        outcome.map_err(|error| BackupError::Rejected(format!("cannot write {record}: {}", error.rejection)))
    }

    async fn commit_one(&self, key: &Key, operation: Operation) -> Result<(), BackupError> {
        self.commit(vec![WriteRequest::new(
            self.destination.clone(),
            key.clone(),
            Precondition::None,
            operation,
        )])
        .await
    }

    /// Uploads the data of an object version, reads it back, and commits the operation that refers to
    /// it. A dry run only reads the data from the backup.
    async fn write_object(
        &self,
        key: &Key,
        object: &ObjectView,
        operation: impl FnOnce(Arc<ObjectVersion>) -> Operation,
    ) -> Result<(), BackupError> {
        let Restore {
            backups,
            chunks,
            progress,
            ..
        } = self.restore;
        let mut version = effective_version(object);
        if let ObjectBytes::Inline(_) = version.bytes {
            return self.commit_one(key, operation(Arc::new(version))).await;
        }
        let ids = chunks.chunks_of(&object.version).await?;
        let mut body = stream::iter(ids.ok_or_else(|| chunks.no_data())?)
            .map(|id| chunks.read(id))
            .buffered(READ_AHEAD_CHUNKS)
            .boxed();
        let on_data = |bytes: &[u8]| {
            progress.advance(bytes.len() as u64);
            progress.add_bytes(bytes.len() as u64);
        };
        if self.request.is_dry_run {
            while let Some(bytes) = body.try_next().await? {
                on_data(&bytes);
            }
            return Ok(());
        }
        let bucket = &self.destination;
        let admission = backups.admitter.admit_unlimited()?;
        let kind = UploadKind::Restore {
            keeps_versions: object.id.as_str() != NULL_VERSION,
        };
        let to = UploadDestination {
            bucket,
            key,
            writer: bucket.whole_tenant().and_then(|tenant| tenant.as_tenant()),
            kind,
        };
        let stored = backups
            .objects
            .store(&to, Some(version.stored_size()), body, on_data, &admission)
            .await
            .map_err(|failure| match failure {
                StoreFailure::Body(error) => error,
                StoreFailure::Region(error) => error.into(),
                StoreFailure::TooLarge => {
                    BackupError::Rejected(format!("the object {bucket}/{key} exceeds the size limit"))
                }
            })?;
        version.bytes = stored.bytes.clone();
        // The upload may have been deduplicated against a corrupt chunk, which a retry replaces.
        backups.objects.read_back(bucket, key, &version).await?;
        self.commit_one(key, operation(Arc::new(version))).await
    }

    /// Makes the object that was current at the restore point current again. Later delete markers are
    /// removed, and later versions are superseded by a copy or by a delete marker.
    async fn restore_current_version(&self, key: &Key) -> Result<(), BackupError> {
        let record = RecordId::new(self.source.namespace.clone(), RecordType::Object, key.clone());
        let now = self.restore.now();
        if self.restore.image.is_uncertain(&record) {
            return Ok(());
        }
        let request = self.request;
        let counted = record.clone();
        let wanted = self
            .restore
            .image
            .run(move |image| current_version(&reader_of(image, &record, now), &record))
            .await?;
        let wanted = wanted.filter(|wanted| !wanted.version.is_delete_marker);
        loop {
            let query = ObjectQuery::Version {
                bucket: self.destination.clone(),
                key: key.clone(),
                id: None,
            };
            let QueryResult::Object(Some(live)) = self
                .restore
                .execute(&self.destination, Action::Read(Query::Objects(query)))
                .await?
            else {
                return Ok(());
            };
            let put = |version| Operation::PutObject {
                version,
                keeps_versions: true,
            };
            let is_deleted = live.version.is_delete_marker;
            match &wanted {
                None if is_deleted || request.keeps_extra || self.keeps_live_rows() => return Ok(()),
                None => {
                    self.commit_one(key, put(Arc::new(ObjectVersion::delete_marker())))
                        .await?;
                }
                Some(wanted) if self.stays_current(key, &live, wanted).await? => return Ok(()),
                Some(_) if request.is_dry_run => {}
                Some(_) if is_deleted => {
                    self.commit_one(key, Operation::RemoveObjectVersion { id: live.id })
                        .await?;
                    self.count(RowOutcome::Undeleted, &counted);
                    continue;
                }
                Some(wanted) => {
                    let written = Box::pin(self.write_object(key, wanted, put)).await;
                    return self.count_result(
                        RowOutcome::Written,
                        &counted.sub_row(wanted.id.clone()),
                        written,
                    );
                }
            }
            let outcome = if wanted.is_some() {
                RowOutcome::Written
            } else {
                RowOutcome::Deleted
            };
            self.count(outcome, &counted);
            return Ok(());
        }
    }

    /// Returns whether the `live` current version is the `wanted` version, a readable copy of it, or
    /// a newer version that the restore may not supersede.
    async fn stays_current(
        &self,
        key: &Key,
        live: &ObjectView,
        wanted: &ObjectView,
    ) -> Result<bool, BackupError> {
        if !are_equivalent(&Value::Object(wanted.clone()), &Value::Object(live.clone())) {
            return Ok(self.keeps_live_rows() && !live.version.is_delete_marker);
        }
        Ok(live.id == wanted.id || self.repair(key, live).await?.is_some())
    }
}
