//! Makes the visible contents of a live namespace equal to those in a restore image.
//!
//! Only differences are written, so repeating an interrupted restore continues it. In a versioned
//! bucket, versions that were written after the restore point remain as noncurrent versions.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::backup::error::BackupError;
use crate::backup::image::Image;
use crate::backup::restore::{Restore, retry};
use crate::model::bucket::{ObjectQuery, Versioning};
use crate::model::errors::RegionError;
use crate::model::feed::{Event, Selector, Value};
use crate::model::hlc::WallTime;
use crate::model::ids::{Key, Namespace, PartitionCount, PartitionId};
use crate::model::notification::{Cause, EventType, Notification};
use crate::model::object::{ChunkId, NULL_VERSION, ObjectBytes, ObjectVersion};
use crate::model::partitioning::partition_of;
use crate::model::record::{RecordId, RecordType, RowId};
use crate::model::request::{Action, Operation, Precondition, Query, Transaction, WriteRequest};
use crate::model::restore::{are_equivalent, effective_version, transactions};
use crate::model::results::{ObjectView, QueryResult};
use crate::model::rows::ObjectSummary;
use crate::objects::{Destination, StoreFailure, UploadKind};
use crate::partition::events;
use crate::partition::reading::Reader;
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, Family, Store as _, WriteSet};
use crate::storage::partition::scan;
use crate::wire::keys::row::RowKey;
use crate::wire::log_requests::{LogPage, LogRequest};
use crate::wire::values;

/// Number of concurrent writes of records, which lets them share commits.
const WRITES_IN_FLIGHT: usize = 512;
/// Number of concurrent writes of objects with chunks. Each buffers a few chunks.
const UPLOADS_IN_FLIGHT: usize = 8;
const READ_AHEAD_CHUNKS: usize = 3;
/// The column family of the image in which the rows that need no write are marked.
const UNCHANGED_ROWS_FAMILY: Family = Family::Staging;

type Pages<'a> = BoxStream<'a, Result<Vec<Event>, BackupError>>;

/// Restores one namespace.
pub(super) struct Reconciler<'a> {
    pub(super) restore: &'a Restore<'a>,
    /// The rows in the image.
    pub(super) source: Selector,
    pub(super) destination: Namespace,
}

impl Reconciler<'_> {
    /// Checks that the backup has the data of every object. Returns the total size of the rows.
    pub(super) async fn check(&self) -> Result<u64, BackupError> {
        let (mut pages, mut total) = (self.wanted_pages(), 0);
        while let Some(page) = pages.try_next().await? {
            for event in &page {
                total += size_of_data(event);
                if let Some(Value::Object(object)) = &event.value
                    && !self.restore.request.skips_corrupt
                    && !self.is_erased(&event.row)
                {
                    self.chunks_of(&event.row.record.key, object).await?;
                }
            }
        }
        self.restore.progress.advance(1);
        Ok(total)
    }

    pub(super) async fn run(&self) -> Result<(), BackupError> {
        // Deleting first makes room under a quota.
        let (mut pages, mut had_objects) = (self.live_pages(None), false);
        while let Some(page) = pages.try_next().await? {
            had_objects |= page
                .iter()
                .any(|event| event.row.record.record_type == RecordType::Object);
            let mut extra = self.compare(page).await?;
            extra.retain(|event| {
                !self.restore.request.keeps_extra
                    && (self.restore.request.is_whole_cluster() || !is_versioned(&event.row))
            });
            self.write_all(extra).await?;
        }
        let mut pages = self.wanted_pages();
        while let Some(page) = pages.try_next().await? {
            let bytes = page
                .iter()
                .filter(|event| !has_chunks(event))
                .map(size_of_data)
                .sum();
            self.write_all(self.without_unchanged(page).await?).await?;
            self.restore.progress.advance(bytes);
        }
        let has_versions = self.restore.backups.namespaces.read(&self.destination, |live| {
            live.bucket
                .as_ref()
                .is_some_and(|bucket| bucket.versioning != Versioning::Off)
        });
        let (mut pages, mut previous) = (self.live_pages(Some(RecordType::Object)), None);
        while has_versions
            && (had_objects || !self.restore.request.is_whole_cluster())
            && let Some(mut page) = pages.try_next().await?
        {
            page.retain(|event| {
                previous.replace(event.row.record.clone()).as_ref() != Some(&event.row.record)
                    && !self.is_erased(&event.row)
            });
            let fixes: Vec<_> = page
                .iter()
                .map(|event| retry(|| self.restore_current_version(&event.row.record.key)))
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
        let (image, selector, now) = (Arc::clone(&self.restore.image), self.source.clone(), self.now());
        pages(image.partitions, move |partition, from| {
            let (image, request) = (Arc::clone(&image), LogRequest::Scan(selector.clone(), from));
            async move {
                image
                    .run(move |image| {
                        Ok(events::serve(
                            &Reader {
                                store: &image.store,
                                partition,
                                now,
                            },
                            &request,
                        )?)
                    })
                    .await
            }
        })
    }

    fn live_pages(&self, record_type: Option<RecordType>) -> Pages<'_> {
        let backups = self.restore.backups;
        let selector = Selector {
            namespace: backups.namespaces.stored_name(&self.destination),
            prefix: self.source.prefix.clone(),
            record_type,
        };
        pages(backups.log.identity.partitions, move |partition, from| {
            let request = LogRequest::Scan(selector.clone(), from);
            async move { Ok(backups.log.request(partition, request).await?) }
        })
    }

    fn now(&self) -> WallTime {
        self.restore.backups.log.clock.now()
    }

    fn is_erased(&self, row: &RowId) -> bool {
        let record = RecordId {
            namespace: self.source.namespace.clone(),
            ..row.record.clone()
        };
        self.restore.erased.iter().any(|scope| scope.covers(&record))
    }

    /// Marks the live rows that match the image. Returns deletions of the rows that are not in it.
    async fn compare(&self, live: Vec<Event>) -> Result<Vec<Event>, BackupError> {
        let (source, now) = (self.source.namespace.clone(), self.now());
        let comparing = self.restore.image.run(move |image| {
            let (mut extra, mut unchanged) = (Vec::new(), WriteSet::new());
            for mut event in live {
                event.row.record.namespace = source.clone();
                let reader = reader_of(image, &event.row.record, now);
                match events::value_of(&reader, &event.row)?.zip(event.value.take()) {
                    Some((wanted, live)) if are_equivalent(&wanted, &live) => {
                        unchanged.put(
                            UNCHANGED_ROWS_FAMILY,
                            &RowKey::encode(PartitionId(0), &event.row),
                            &[],
                        );
                    }
                    Some(_) => {}
                    None => extra.push(event),
                }
            }
            image.store.write(&[unchanged], Durability::Deferred)?;
            Ok(extra)
        });
        comparing.await
    }

    async fn without_unchanged(&self, wanted: Vec<Event>) -> Result<Vec<Event>, BackupError> {
        let is_changed = |image: &Image, event: &Event| {
            !matches!(
                image
                    .store
                    .get(UNCHANGED_ROWS_FAMILY, &RowKey::encode(PartitionId(0), &event.row)),
                Ok(Some(_))
            )
        };
        let splitting = self
            .restore
            .image
            .run(move |image| Ok(wanted.into_iter().partition(|event| is_changed(image, event))));
        let (changed, unchanged): (Vec<_>, Vec<_>) = splitting.await?;
        unchanged
            .iter()
            .for_each(|_| self.restore.progress.count("unchanged", || None));
        self.restore.progress.advance(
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
        let request = self.restore.request;
        let mut outcome = if event.value.is_some() {
            "written"
        } else {
            "deleted"
        };
        if self.is_erased(&event.row) {
            outcome = "skipped_erased";
        } else if !request.is_dry_run {
            match retry(|| self.write(event)).await {
                Err(error) if error.is_corruption() && request.skips_corrupt => {
                    tracing::warn!(bucket = %self.destination, key = %event.row.record.key, %error, "skipped an object in a restore");
                    outcome = "skipped_corrupt";
                }
                written => written?,
            }
        }
        self.count(outcome, &event.row.record);
        Ok(())
    }

    /// Counts a row. The example omits members and fields, because an erasure would not remove them.
    fn count(&self, outcome: &str, RecordId { record_type, key, .. }: &RecordId) {
        self.restore.progress.count(outcome, || {
            Some(format!(
                "{outcome}: {} {}/{key}",
                record_type.name(),
                self.destination
            ))
        });
    }

    /// Gives a row the value in `event`. Idempotent.
    pub(super) async fn write(&self, event: &Event) -> Result<(), BackupError> {
        let key = &event.row.record.key;
        if let Some(Value::Object(object)) = &event.value {
            // Caches compare modification times, so the time of a live object must not decrease.
            let keeps_time = self.restore.request.is_whole_cluster() || is_versioned(&event.row);
            let writing = self.write_object(key, object, |version| match keeps_time {
                true => Operation::RestoreObject {
                    id: object.id.clone(),
                    hlc: object.written.hlc,
                    version,
                },
                false => Operation::PutObject {
                    version,
                    keeps_versions: false,
                },
            });
            return Box::pin(writing).await;
        }
        for writes in transactions(&self.destination, event) {
            self.commit(writes).await?;
        }
        self.restore.progress.add_bytes(size_of_data(event));
        Ok(())
    }

    /// Returns the S3 notifications of a write. A restore into a new cluster sends none, because the
    /// receivers have already processed its objects.
    fn notifications(&self, write: &WriteRequest) -> Option<Vec<Notification>> {
        let event = EventType::for_operation(&write.operation)
            .filter(|_| !self.restore.request.is_whole_cluster())?;
        let bucket = self
            .restore
            .backups
            .namespaces
            .read(&self.destination, |live| live.bucket.clone())?;
        Some(Notification::matching(&bucket, &write.key, event, Cause::default))
    }

    async fn commit(&self, mut writes: Vec<WriteRequest>) -> Result<(), BackupError> {
        for write in &mut writes {
            write.notifications = self.notifications(write).unwrap_or_default();
        }
        let (record, transaction) = (
            writes[0].record(),
            Transaction {
                writes,
                idempotency: None,
                bucket: None,
            },
        );
        match self
            .restore
            .execute(&self.destination, Action::Write(transaction))
            .await?
        {
            QueryResult::Written(written) => written.outcome.map(drop).map_err(|error| {
                BackupError::Rejected(format!("cannot write {record}: {}", error.rejection))
            }),
            _ => Err(RegionError::unexpected().into()),
        }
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

    async fn chunks_of(&self, key: &Key, object: &ObjectView) -> Result<Vec<ChunkId>, BackupError> {
        let chunks = &self.restore.chunks;
        chunks
            .chunks_of(&object.version)
            .await?
            .ok_or_else(|| BackupError::NoData {
                object: format!("{}/{key}", self.source.namespace.plain_name()),
                reason: chunks
                    .unreadable
                    .clone()
                    .unwrap_or_else(|| "no node had the data when it was archived".to_owned()),
            })
    }

    /// Uploads the data of an object version, and commits the operation that refers to it.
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
        let body = stream::iter(self.chunks_of(key, object).await?)
            .map(|id| chunks.read(id))
            .buffered(READ_AHEAD_CHUNKS)
            .boxed();
        let on_data = |bytes: &[u8]| {
            progress.advance(bytes.len() as u64);
            progress.add_bytes(bytes.len() as u64);
        };
        let (bucket, admission) = (&self.destination, backups.admitter.admit_unlimited()?);
        let kind = UploadKind::Restore {
            keeps_versions: object.id.as_str() != NULL_VERSION,
        };
        let to = Destination {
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
        self.commit_one(key, operation(Arc::new(version))).await
    }

    /// Makes the object that was current at the restore point current again. Later delete markers are
    /// removed, and later versions are superseded by a copy or by a delete marker.
    async fn restore_current_version(&self, key: &Key) -> Result<(), BackupError> {
        let (record, now) = (
            RecordId::new(self.source.namespace.clone(), RecordType::Object, key.clone()),
            self.now(),
        );
        let (request, counted) = (self.restore.request, record.clone());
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
            match &wanted {
                None if live.version.is_delete_marker || request.keeps_extra => return Ok(()),
                Some(wanted)
                    if are_equivalent(&Value::Object(wanted.clone()), &Value::Object(live.clone())) =>
                {
                    return Ok(());
                }
                _ if request.is_dry_run => {}
                Some(_) if live.version.is_delete_marker => {
                    self.commit_one(key, Operation::RemoveObjectVersion { id: live.id })
                        .await?;
                    self.count("undeleted", &counted);
                    continue;
                }
                Some(wanted) => match Box::pin(self.write_object(key, wanted, put)).await {
                    Err(error) if error.is_corruption() && request.skips_corrupt => {
                        self.count("skipped_corrupt", &counted);
                        return Ok(());
                    }
                    written => written?,
                },
                None => {
                    self.commit_one(key, put(Arc::new(ObjectVersion::delete_marker())))
                        .await?;
                }
            }
            self.count(if wanted.is_some() { "written" } else { "deleted" }, &counted);
            return Ok(());
        }
    }
}

/// Calls `read` with each partition and scan position in turn.
fn pages<'a, F>(count: PartitionCount, read: impl Fn(PartitionId, Bytes) -> F + Send + 'a) -> Pages<'a>
where
    F: Future<Output = Result<LogPage, BackupError>> + Send + 'a,
{
    let pages = stream::try_unfold((0, Bytes::new()), move |(partition, from)| {
        let reading = (partition < count.get()).then(|| read(PartitionId(partition), from));
        async move {
            let Some(reading) = reading else { return Ok(None) };
            let page = reading.await?;
            Ok(Some((
                page.events,
                page.next_key
                    .map_or((partition + 1, Bytes::new()), |key| (partition, key)),
            )))
        }
    });
    pages.boxed()
}

fn reader_of<'a>(image: &'a Image, record: &RecordId, now: WallTime) -> Reader<'a> {
    Reader {
        store: &image.store,
        partition: partition_of(&record.namespace, &record.key, image.partitions),
        now,
    }
}

/// Finds the current version of an object in an image, which has no listing index.
fn current_version(reader: &Reader<'_>, record: &RecordId) -> Result<Option<ObjectView>, BackupError> {
    let mut newest = None;
    scan(
        reader.store,
        Family::Rows,
        &RowKey::parts_range(reader.partition, record, None),
        |key, row| {
            let row = values::decode_row(RecordType::Object, row)?;
            let summary = RowKey::decode(key)?
                .row
                .sub_key
                .and_then(|id| ObjectSummary::from_row(&id, &row));
            newest = ObjectSummary::newest(newest.take().into_iter().chain(summary));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    match newest
        .map(|newest| events::value_of(reader, &record.clone().sub_row(newest.id)))
        .transpose()?
    {
        Some(Some(Value::Object(object))) => Ok(Some(object)),
        _ => Ok(None),
    }
}

fn is_versioned(row: &RowId) -> bool {
    row.record.record_type == RecordType::Object
        && row.sub_key.as_ref().is_some_and(|id| id.as_str() != NULL_VERSION)
}

fn has_chunks(event: &Event) -> bool {
    matches!(&event.value, Some(Value::Object(object)) if !matches!(object.version.bytes, ObjectBytes::Inline(_)))
}

fn size_of_data(event: &Event) -> u64 {
    match &event.value {
        Some(Value::Object(object)) if has_chunks(event) => object.version.size,
        _ => (event.size_bytes() - size_of::<Event>()) as u64,
    }
}
