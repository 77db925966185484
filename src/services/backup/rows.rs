//! Reads and classifies the rows of live namespaces and of restore images.

use std::ops::ControlFlow;

use atoll_core::format::keys::RowKey;
use atoll_core::format::{LogPage, LogRequest, values};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::objects::object::{NULL_VERSION, ObjectBytes};
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::rows::ObjectSummary;
use atoll_core::model::records::{RecordId, RecordType, RowId};
use atoll_core::model::results::ObjectView;
use atoll_core::model::services::{Event, Selector, Value};
use atoll_core::model::time::WallTime;
use atoll_replication::partition::events;
use atoll_replication::partition::reading::LiveRowReader;
use atoll_runtime::env::store::Family;
use atoll_storage::partition::scan;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};

use crate::backup::error::BackupError;
use crate::backup::image::Image;
use crate::backup::service::BackupService;

pub(super) type Pages<'a> = BoxStream<'a, Result<Vec<Event>, BackupError>>;

/// Reads the visible rows of a live namespace.
pub(super) fn live_pages<'a>(
    backups: &'a BackupService,
    namespace: &Namespace,
    prefix: &str,
    record_type: Option<RecordType>,
    partitions: &PartitionSet,
) -> Pages<'a> {
    let selector = Selector {
        namespace: backups.namespaces.stored_name(namespace),
        prefix: prefix.to_owned(),
        record_type,
    };
    pages(partitions, move |partition, from| {
        let request = LogRequest::Scan(selector.clone(), from);
        async move { Ok(backups.log.request(partition, request).await?) }
    })
}

/// Names a record or an object version in a report.
pub(super) fn row_name(namespace: &Namespace, row: &RowId) -> String {
    let name = format!("{} {namespace}/{}", row.record.record_type.name(), row.record.key);
    match row.sub_key.as_ref().filter(|_| is_versioned(row)) {
        Some(id) => format!("{name} (version {})", id.as_str()),
        None => name,
    }
}

pub(super) fn is_delete_marker(event: &Event) -> bool {
    matches!(&event.value, Some(Value::Object(object)) if object.version.is_delete_marker)
}

/// Calls `read` with each partition and scan position in turn.
pub(super) fn pages<'a, F>(
    partitions: &PartitionSet,
    read: impl Fn(PartitionId, Bytes) -> F + Send + 'a,
) -> Pages<'a>
where
    F: Future<Output = Result<LogPage, BackupError>> + Send + 'a,
{
    let partitions: Vec<PartitionId> = partitions.iter().collect();
    let pages = stream::try_unfold((0_usize, Bytes::new()), move |(index, from)| {
        let reading = partitions.get(index).map(|partition| read(*partition, from));
        async move {
            let Some(reading) = reading else { return Ok(None) };
            let page = reading.await?;
            Ok(Some((
                page.events,
                page.next_key
                    .map_or((index + 1, Bytes::new()), |key| (index, key)),
            )))
        }
    });
    pages.boxed()
}

pub(super) fn reader_of<'a>(image: &'a Image, record: &RecordId, now: WallTime) -> LiveRowReader<'a> {
    LiveRowReader {
        store: image.store(),
        partition: partition_of(&record.namespace, &record.key, image.partitions),
        now,
    }
}

/// Finds the current version of an object in an image, which has no listing index.
pub(super) fn current_version(
    reader: &LiveRowReader<'_>,
    record: &RecordId,
) -> Result<Option<ObjectView>, BackupError> {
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

pub(super) fn is_versioned(row: &RowId) -> bool {
    row.record.record_type == RecordType::Object
        && row.sub_key.as_ref().is_some_and(|id| id.as_str() != NULL_VERSION)
}

pub(super) fn has_chunks(event: &Event) -> bool {
    matches!(&event.value, Some(Value::Object(object)) if !matches!(object.version.bytes, ObjectBytes::Inline(_)))
}

pub(super) fn size_of_data(event: &Event) -> u64 {
    match &event.value {
        Some(Value::Object(object)) if has_chunks(event) => object.version.size,
        _ => (event.size_bytes() - size_of::<Event>()) as u64,
    }
}
