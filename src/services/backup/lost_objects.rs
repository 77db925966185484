//! Checks that objects are readable, and copies their lost chunks back from a backup.
//!
//! Chunks are addressed by content, so a repair changes no row. It is therefore safe while clients
//! write, and it preserves version IDs, locks, part boundaries and encryption.

use std::sync::Arc;

use atoll_core::format::manifest;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectVersion};
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::RecordType;
use atoll_core::model::services::{Event, Value};
use atoll_objects::ReadObject;
use atoll_objects::delegation::TaskKind;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::backup::chunks::ChunkReader;
use crate::backup::error::BackupError;
use crate::backup::live_requests::{namespaces_with_data, retry};
use crate::backup::rows::{live_pages, row_name};
use crate::backup::service::BackupService;
use crate::jobs::{JobProgressTracker, RowOutcome};

/// Number of chunks of one object that are checked concurrently.
const CHECKS_IN_FLIGHT: usize = 4;

/// The result of checking readable data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Checked {
    Intact,
    /// Some data was unreadable, and was copied from the backup unless this is a dry run.
    Repaired,
}

impl Checked {
    pub(super) fn count(self, progress: &JobProgressTracker, name: impl FnOnce() -> String) {
        match self {
            Self::Intact => progress.count(RowOutcome::Unchanged, || None),
            Self::Repaired => progress.count(RowOutcome::Repaired, || Some(format!("repaired: {}", name()))),
        }
    }
}

/// Repairs live objects with the chunks of one backup.
pub(super) struct ObjectRepair<'a> {
    pub(super) backups: &'a BackupService,
    pub(super) chunks: &'a ChunkReader,
    pub(super) progress: &'a JobProgressTracker,
    pub(super) is_dry_run: bool,
}

impl ObjectRepair<'_> {
    /// Repairs every object version under `prefix` in one bucket, or in all buckets. Returns the
    /// summary that applies if nothing is missing.
    pub(super) async fn run(
        &self,
        bucket: Option<&Namespace>,
        prefix: &str,
    ) -> Result<&'static str, BackupError> {
        let mut buckets = namespaces_with_data(self.backups).await?;
        buckets.retain(|name| bucket.is_none_or(|bucket| bucket == name));
        self.progress.start("reading the objects", 0);
        let mut is_empty = true;
        let partitions = PartitionSet::all(self.backups.identity.partitions);
        for bucket in &buckets {
            let mut pages = live_pages(
                self.backups,
                bucket,
                prefix,
                Some(RecordType::Object),
                &partitions,
            );
            while let Some(page) = pages.try_next().await? {
                is_empty &= page.is_empty();
                let repairs: Vec<_> = page.iter().map(|event| self.repair_row(bucket, event)).collect();
                stream::iter(repairs)
                    .buffer_unordered(self.backups.delegator.concurrency(TaskKind::ReadObject))
                    .try_collect::<()>()
                    .await?;
            }
        }
        match bucket.filter(|_| is_empty) {
            Some(bucket) => Err(BackupError::Rejected(format!(
                "there are no objects under {bucket}/{prefix}: check the name, or omit --lost to \
                 restore deleted objects"
            ))),
            None if self.is_dry_run => Ok("nothing was changed; the backup has all lost data"),
            None => Ok("all objects are readable"),
        }
    }

    async fn repair_row(&self, bucket: &Namespace, event: &Event) -> Result<(), BackupError> {
        let Some(Value::Object(object)) = &event.value else {
            return Ok(());
        };
        let name = || row_name(bucket, &event.row);
        match retry(self.progress, || {
            self.repair(bucket, &event.row.record.key, &object.version)
        })
        .await
        {
            Err(error) if error.is_corruption() => self.progress.add_missing(name(), &error),
            checked => checked?.count(self.progress, name),
        }
        Ok(())
    }

    /// Reads all data of a version, and restores the chunks that are unreadable.
    ///
    /// # Errors
    /// Fails with a corruption error if the backup cannot supply such a chunk either.
    pub(super) async fn repair(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &Arc<ObjectVersion>,
    ) -> Result<Checked, BackupError> {
        inject_bug!(RestoreTrustsMetadata, return Ok(Checked::Intact));
        if ReadObject::delegate(&self.backups.delegator, bucket, key, version).await {
            self.progress.add_bytes(version.size);
            return Ok(Checked::Intact);
        }
        let _permit = self.backups.transfers.acquire().await;
        let partition = partition_of(bucket, key, self.backups.identity.partitions);
        let mut has_lists = matches!(version.bytes, ObjectBytes::Manifests(_));
        let mut ids = version.chunks();
        let mut result = Checked::Intact;
        while !ids.is_empty() {
            let mut checks = stream::iter(std::mem::take(&mut ids))
                .map(|id| self.repair_chunk(partition, id))
                .buffer_unordered(CHECKS_IN_FLIGHT)
                .boxed();
            while let Some((bytes, checked)) = checks.try_next().await? {
                result = result.max(checked);
                self.progress.add_bytes(bytes.len() as u64);
                if has_lists {
                    let listed = manifest::decode(&bytes)
                        .ok_or_else(|| RequestError::internal("a chunk list cannot be decoded"))?;
                    ids.extend(listed.into_iter().map(|chunk| chunk.id));
                }
            }
            has_lists = false;
        }
        Ok(result)
    }

    async fn repair_chunk(
        &self,
        partition: PartitionId,
        id: ChunkId,
    ) -> Result<(Bytes, Checked), BackupError> {
        let objects = &self.backups.objects;
        if let Ok(bytes) = objects.read_stored_chunk(partition, id).await {
            return Ok((bytes, Checked::Intact));
        }
        let bytes = self.chunks.read(id).await?;
        if !self.is_dry_run {
            let chunk = Chunk::new(id.scope(), bytes.clone());
            let admission = self.backups.admitter.admit_unlimited()?;
            objects.restore_chunk(partition, &chunk, &admission).await?;
        }
        Ok((bytes, Checked::Repaired))
    }
}
