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
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::{RecordId, RecordType, RowId};
use atoll_core::model::request::{Action, Operation, Query};
use atoll_core::model::results::{ObjectView, QueryResult};
use atoll_core::model::services::restore::{are_equivalent, transactions};
use atoll_core::model::services::{Event, Selector, Value};
use atoll_core::model::time::WallTime;
use atoll_objects::delegation::{TASKS_PER_NODE, TaskKind};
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
use crate::backup::restore_writer::{RestoreWriter, VersionWrite};
use crate::backup::rows::{
    Pages, current_version, has_chunks, is_delete_marker, is_versioned, live_pages, pages, reader_of,
    row_name, size_of_data,
};
use crate::jobs::{JobProgressTracker, RowOutcome};

/// Number of concurrent writes of records, which lets them share commits.
const WRITES_IN_FLIGHT: usize = 512;
/// The column family of the image in which the rows that need no write are marked.
const UNCHANGED_ROWS_FAMILY: Family = Family::Staging;

/// The expiration times of collections in the image.
type CollectionTtls = BTreeMap<RecordId, WallTime>;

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

/// The results of [`Reconciler::check`] for all slices of a namespace.
#[derive(Clone, Default)]
pub(super) struct Findings {
    /// Number of live rows that the restore deletes or overwrites.
    pub(super) replaced: usize,
    example: Option<String>,
    /// Whether the backup has visible rows.
    pub(super) has_rows: bool,
    /// Total size of the backup's rows.
    pub(super) bytes: u64,
}

/// Restores the keys of one namespace that belong to the slice of an image.
#[derive(Clone)]
pub(super) struct Reconciler<'a> {
    pub(super) restore: &'a Restore<'a>,
    request: &'a RestoreRequest,
    progress: &'a JobProgressTracker,
    image: Arc<Image>,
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
            image: Arc::clone(&restore.image),
            source,
            destination,
        }
    }

    pub(super) fn with_image(&self, image: &Arc<Image>) -> Self {
        Self {
            image: Arc::clone(image),
            ..self.clone()
        }
    }

    fn writer(&self) -> RestoreWriter<'_> {
        RestoreWriter {
            backups: self.restore.backups,
            job: self.restore.job,
            request: self.request,
            destination: &self.destination,
        }
    }

    /// Compares the live rows with the image. Changes no row.
    pub(super) async fn check(&self, findings: &mut Findings) -> Result<(), BackupError> {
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
            // A slice is discarded together with its marks, so `run` marks its rows instead.
            if !self.restore.is_sliced() {
                self.keep_equal(equal).await?;
            }
            extra.retain(|event| !self.request.keeps_extra && !is_delete_marker(event));
            different.append(&mut extra);
            different.retain(|event| !self.is_erased(&event.row));
            findings.replaced += different.len();
            if findings.example.is_none() {
                findings.example = different
                    .first()
                    .map(|event| row_name(&self.destination, &event.row));
            }
        }
        let mut pages = self.wanted_pages();
        while let Some(page) = pages.try_next().await? {
            findings.has_rows |= !page.is_empty();
            findings.bytes += page.iter().map(size_of_data).sum::<u64>();
        }
        self.progress.advance(1);
        Ok(())
    }

    /// Checks that the restore may replace the live rows that differ from the backup.
    pub(super) fn check_replaced(&self, findings: &Findings) -> Result<(), BackupError> {
        let request = self.request;
        let replaced = findings.replaced;
        if let Some(example) = findings.example.as_ref().filter(|_| !request.may_replace_rows()) {
            let problem = format!(
                "the restore would delete or overwrite {example} ({replaced} in total), so no key was \
                 changed: pass --lost to only repair unreadable objects, --at to roll a namespace back \
                 in place, --keep-extra to keep new keys, --into with an unused name, or --force to \
                 replace the live data"
            );
            if !request.is_dry_run {
                return Err(BackupError::Rejected(problem));
            }
            self.progress.warn(&problem);
        }
        Ok(())
    }

    /// Repairs and marks the live rows that match the image.
    async fn keep_equal(&self, equal: Vec<Event>) -> Result<(), BackupError> {
        let checks: Vec<_> = equal
            .into_iter()
            .map(|event| self.keep_if_readable(event))
            .collect();
        let kept: Vec<_> = stream::iter(checks)
            .buffer_unordered(self.restore.backups.delegator.concurrency(TaskKind::ReadObject))
            .try_collect()
            .await?;
        self.mark_unchanged(kept.into_iter().flatten().collect()).await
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

    /// Marks the live rows that need no write, and deletes the rows that the image does not have.
    async fn mark_or_delete(&self, live: Vec<Event>) -> Result<(), BackupError> {
        let Comparison {
            equal,
            different,
            extra,
            uncertain,
        } = self.compare(live).await?;
        if self.restore.is_sliced() {
            self.keep_equal(equal).await?;
        }
        self.mark_unchanged(uncertain).await?;
        if self.keeps_live_rows() {
            // Clients have written these rows since the check.
            return self.mark_unchanged(different).await;
        }
        self.delete_extra(extra).await
    }

    /// Performs only the deletes of [`Self::run`]. The restore must be allowed to replace rows.
    pub(super) async fn run_deletes(&self) -> Result<(), BackupError> {
        let mut pages = self.live_pages(None);
        while let Some(page) = pages.try_next().await? {
            let mut extra = self.compare(page).await?.extra;
            // `run` counts the erased rows.
            extra.retain(|event| !self.is_erased(&event.row));
            self.delete_extra(extra).await?;
        }
        Ok(())
    }

    async fn delete_extra(&self, mut extra: Vec<Event>) -> Result<(), BackupError> {
        let request = self.request;
        extra.retain(|event| {
            !request.keeps_extra && (request.is_whole_cluster() || !is_versioned(&event.row))
        });
        for event in &mut extra {
            event.value = None;
        }
        self.write_all(extra, &CollectionTtls::new()).await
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
            self.mark_or_delete(page).await?;
        }
        let mut pages = self.wanted_pages();
        let mut collection_ttls = CollectionTtls::new();
        while let Some(page) = pages.try_next().await? {
            let bytes = page
                .iter()
                .filter(|event| !has_chunks(event))
                .map(size_of_data)
                .sum();
            Box::pin(self.check_kms_keys(&page)).await?;
            // A TTL precedes the members of its collection, which can continue from the last page.
            if let Some(first) = page.first() {
                collection_ttls.retain(|record, _| *record == first.row.record);
            }
            collection_ttls.extend(page.iter().filter_map(|event| match event.value {
                Some(Value::CollectionTtl { expires_at }) => Some((event.row.record.clone(), expires_at)),
                _ => None,
            }));
            let changed = self.without_unchanged(page).await?;
            self.write_all(changed, &collection_ttls).await?;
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
                .buffer_unordered(TASKS_PER_NODE)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }

    /// Reads the visible rows of the image. Values that have expired by now are omitted.
    pub(super) fn wanted_pages(&self) -> Pages<'static> {
        let image = Arc::clone(&self.image);
        let selector = self.source.clone();
        let now = self.restore.now();
        let partitions: PartitionSet = image.slice.clone().map(PartitionId).collect();
        pages(&partitions, move |partition, from| {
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

    /// Reads the live rows of the slice's keys. Any other row would appear to be extra.
    fn live_pages(&self, record_type: Option<RecordType>) -> Pages<'_> {
        let backups = self.restore.backups;
        let source = &self.source.namespace;
        let image = &self.image;
        let mut partitions = PartitionSet::all(backups.identity.partitions);
        if source.plain_name() == self.destination.plain_name() {
            // The partitions of a key in the backup and in the cluster are low bits of the same hash.
            let count = image.partitions.get().min(backups.identity.partitions.get());
            let shared: PartitionSet = image.slice.clone().map(|id| PartitionId(id % count)).collect();
            partitions = partitions
                .iter()
                .filter(|id| shared.contains(PartitionId(id.0 % count)))
                .collect();
        }
        let pages = live_pages(
            backups,
            &self.destination,
            &self.source.prefix,
            record_type,
            &partitions,
        );
        let pages = pages.map_ok(move |mut page| {
            page.retain(|event| {
                let partition = partition_of(source, &event.row.record.key, image.partitions);
                image.slice.contains(&partition.0)
            });
            page
        });
        pages.boxed()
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
        let comparing = self.image.run(move |image| {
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
        self.image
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

    async fn write_all(&self, events: Vec<Event>, ttls: &CollectionTtls) -> Result<(), BackupError> {
        let (uploads, records): (Vec<_>, Vec<_>) = events.iter().partition(|event| has_chunks(event));
        let concurrency = self
            .restore
            .backups
            .delegator
            .concurrency(TaskKind::RestoreObject);
        for (events, in_flight) in [(records, WRITES_IN_FLIGHT), (uploads, concurrency)] {
            let writes: Vec<_> = events
                .into_iter()
                .map(|event| self.write_and_count(event, ttls.get(&event.row.record).copied()))
                .collect();
            stream::iter(writes)
                .buffer_unordered(in_flight)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }

    async fn write_and_count(
        &self,
        event: &Event,
        collection_ttl: Option<WallTime>,
    ) -> Result<(), BackupError> {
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
            retry(self.progress, || self.write(event, collection_ttl)).await,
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
    async fn write(&self, event: &Event, collection_ttl: Option<WallTime>) -> Result<(), BackupError> {
        let key = &event.row.record.key;
        if let Some(Value::Object(object)) = &event.value {
            // Caches compare modification times, so the time of a live object must not decrease.
            let mode = if self.request.is_whole_cluster() || is_versioned(&event.row) {
                VersionWrite::Original
            } else {
                VersionWrite::Overwrite
            };
            return Box::pin(self.writer().write_object(self.restore, key, object, mode)).await;
        }
        for writes in transactions(&self.destination, event, collection_ttl) {
            self.writer().commit(writes).await?;
        }
        self.progress.add_bytes(size_of_data(event));
        Ok(())
    }

    /// Makes the object that was current at the restore point current again. Later delete markers are
    /// removed, and later versions are superseded by a copy or by a delete marker.
    async fn restore_current_version(&self, key: &Key) -> Result<(), BackupError> {
        let record = RecordId::new(self.source.namespace.clone(), RecordType::Object, key.clone());
        let now = self.restore.now();
        if self.image.is_uncertain(&record) {
            return Ok(());
        }
        let request = self.request;
        let counted = record.clone();
        let wanted = self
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
            let writer = self.writer();
            let is_deleted = live.version.is_delete_marker;
            match &wanted {
                None if is_deleted || request.keeps_extra || self.keeps_live_rows() => return Ok(()),
                None => {
                    let marker = Operation::PutObject {
                        version: Arc::new(ObjectVersion::delete_marker()),
                        keeps_versions: true,
                    };
                    writer.commit_one(key, marker).await?;
                }
                Some(wanted) if self.stays_current(key, &live, wanted).await? => return Ok(()),
                Some(_) if request.is_dry_run => {}
                Some(_) if is_deleted => {
                    writer
                        .commit_one(key, Operation::RemoveObjectVersion { id: live.id })
                        .await?;
                    self.count(RowOutcome::Undeleted, &counted);
                    continue;
                }
                Some(wanted) => {
                    let written =
                        Box::pin(writer.write_object(self.restore, key, wanted, VersionWrite::NewVersion))
                            .await;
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
