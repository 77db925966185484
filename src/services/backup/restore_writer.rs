//! Commits the writes of a restore, and divides its uploads among the region's nodes (decision 0154).

use std::sync::Arc;

use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{BackupName, Key, Namespace};
use atoll_core::model::objects::object::{NULL_VERSION, ObjectBytes, ObjectVersion};
use atoll_core::model::objects::{Cause, EventType, Notification};
use atoll_core::model::request::{Action, Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::results::ObjectView;
use atoll_core::model::services::restore::effective_version;
use atoll_objects::delegation::{Task, TaskKind};
use atoll_objects::{StoreFailure, Stored, UploadDestination, UploadKind};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};

use crate::backup::chunks::ChunkLocation;
use crate::backup::error::BackupError;
use crate::backup::jobs::JobKind;
use crate::backup::live_requests::execute;
use crate::backup::restore::Restore;
use crate::backup::restore_request::RestoreRequest;
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::{JobId, JobProgressTracker};

const READ_AHEAD_CHUNKS: usize = 3;
/// Size of the largest delegated object. The locations of its chunks take about 1.5 MB.
const DELEGATED_BYTES_MAX: u64 = 16 << 30;

/// The way in which a restore writes an object version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum VersionWrite {
    /// Keeps the version's ID and time.
    Original,
    /// Replaces the `null` version, with the current time.
    Overwrite,
    /// Adds a copy as the current version. Not idempotent, and therefore never delegated.
    NewVersion,
}

impl VersionWrite {
    fn operation(self, object: &ObjectView, version: ObjectVersion) -> Operation {
        let version = Arc::new(version);
        match self {
            Self::Original => Operation::RestoreObject {
                id: object.id.clone(),
                hlc: object.written.hlc,
                version,
            },
            Self::Overwrite | Self::NewVersion => Operation::PutObject {
                version,
                keeps_versions: self == Self::NewVersion,
            },
        }
    }
}

/// Writes to one namespace. A dry run writes nothing.
pub(super) struct RestoreWriter<'a> {
    pub(super) backups: &'a BackupService,
    pub(super) job: JobId,
    pub(super) request: &'a RestoreRequest,
    pub(super) destination: &'a Namespace,
}

impl RestoreWriter<'_> {
    /// Returns the S3 notifications of a write. A restore into a new cluster sends none, because the
    /// receivers have already processed its objects.
    fn notifications(&self, write: &WriteRequest) -> Option<Vec<Notification>> {
        let event =
            EventType::for_operation(&write.operation).filter(|_| !self.request.is_whole_cluster())?;
        let bucket = self
            .backups
            .namespaces
            .read(self.destination, |live| live.bucket.clone())?;
        Some(Notification::matching(&bucket, &write.key, event, Cause::default))
    }

    pub(super) async fn commit(&self, mut writes: Vec<WriteRequest>) -> Result<(), BackupError> {
        if self.request.is_dry_run {
            return Ok(());
        }
        let is_fenced = self.backups.peers.levels.active() >= FeatureLevel::V3;
        for write in &mut writes {
            if is_fenced {
                write.precondition = Precondition::RestoreRunning(self.job.0);
            }
            write.notifications = self.notifications(write).unwrap_or_default();
        }
        let record = writes[0].record();
        let levels = writes.iter().map(|write| write.operation.required_level());
        if let Some(level) = levels
            .max()
            .filter(|level| *level > self.backups.peers.levels.active())
        {
            return Err(BackupError::Rejected(format!(
                "cannot write {record}, which requires feature level {level}: run `atoll upgrade \
                 finalize`, and repeat the restore"
            )));
        }
        let transaction = Transaction {
            writes,
            idempotency: None,
            bucket: None,
        };
        let result = execute(
            self.backups,
            self.request.principal(),
            self.destination,
            Action::Write(transaction),
        )
        .await?;
        let outcome = result.into_written()?.outcome.map(drop);
        outcome.map_err(|error| BackupError::Rejected(format!("cannot write {record}: {}", error.rejection)))
    }

    pub(super) async fn commit_one(&self, key: &Key, operation: Operation) -> Result<(), BackupError> {
        self.commit(vec![WriteRequest::new(
            self.destination.clone(),
            key.clone(),
            Precondition::None,
            operation,
        )])
        .await
    }

    /// Uploads and commits an object version, on another node if possible.
    pub(super) async fn write_object(
        &self,
        restore: &Restore<'_>,
        key: &Key,
        object: &ObjectView,
        mode: VersionWrite,
    ) -> Result<(), BackupError> {
        let Restore { chunks, progress, .. } = restore;
        if let ObjectBytes::Inline(_) = object.version.bytes {
            return self
                .commit_one(key, mode.operation(object, effective_version(object)))
                .await;
        }
        if self.delegate(restore, key, object, mode).await? {
            progress.advance(object.version.size);
            progress.add_bytes(object.version.size);
            return Ok(());
        }
        let _permit = self.backups.transfers.acquire().await;
        let ids = chunks.chunks_of(&object.version).await?;
        let body = stream::iter(ids.ok_or_else(|| chunks.no_data())?)
            .map(|id| chunks.read(id))
            .buffered(READ_AHEAD_CHUNKS)
            .boxed();
        let (version, _pinned) = Box::pin(self.upload(key, object, body, progress)).await?;
        self.commit_one(key, mode.operation(object, version)).await
    }

    /// Returns whether another node has restored the version.
    async fn delegate(
        &self,
        restore: &Restore<'_>,
        key: &Key,
        object: &ObjectView,
        mode: VersionWrite,
    ) -> Result<bool, BackupError> {
        let size = object.version.size;
        if mode == VersionWrite::NewVersion || size > DELEGATED_BYTES_MAX {
            return Ok(false);
        }
        let Some(node) = self.backups.delegator.assign(RestoreObject::KIND, size) else {
            return Ok(false);
        };
        let ids = restore.chunks.chunks_of(&object.version).await?;
        let mut chunks = Vec::new();
        for id in ids.ok_or_else(|| restore.chunks.no_data())? {
            chunks.push(restore.chunks.locate(id).await?);
        }
        let task = RestoreObject {
            job: restore.job,
            destination: self.destination.clone(),
            key: key.clone(),
            object: object.clone(),
            mode,
            chunks,
        };
        Ok(node.run(task).await == Some(true))
    }

    /// Stores the data of a version and reads it back. A dry run only reads `body`. The caller must
    /// keep the stored data until it has committed the returned version.
    async fn upload(
        &self,
        key: &Key,
        object: &ObjectView,
        mut body: BoxStream<'_, Result<Bytes, BackupError>>,
        progress: &JobProgressTracker,
    ) -> Result<(ObjectVersion, Option<Stored>), BackupError> {
        let mut version = effective_version(object);
        let on_data = |bytes: &[u8]| {
            progress.advance(bytes.len() as u64);
            progress.add_bytes(bytes.len() as u64);
        };
        if self.request.is_dry_run {
            while let Some(bytes) = body.try_next().await? {
                on_data(&bytes);
            }
            return Ok((version, None));
        }
        let backups = self.backups;
        let bucket = self.destination;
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
        Ok((version, Some(stored)))
    }
}

/// A request to upload and commit one object version for a running restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreObject {
    job: JobId,
    destination: Namespace,
    key: Key,
    object: ObjectView,
    mode: VersionWrite,
    chunks: Vec<ChunkLocation>,
}

impl RestoreObject {
    async fn restore(self, backups: &BackupService) -> Result<bool, BackupError> {
        let Some((name, request)) = running_restore(backups, self.job).await? else {
            return Ok(false);
        };
        let target = &Target::open(&backups.io, &backups.config(name)?.target).await?;
        let writer = RestoreWriter {
            backups,
            job: self.job,
            request: &request,
            destination: &self.destination,
        };
        let body = stream::iter(self.chunks)
            .map(|chunk| chunk.read(target))
            .buffered(READ_AHEAD_CHUNKS)
            .boxed();
        let unreported = &JobProgressTracker::default();
        let (version, _pinned) = Box::pin(writer.upload(&self.key, &self.object, body, unreported)).await?;
        // The job may have finished without this node, and clients may have written since.
        if running_restore(backups, self.job).await?.is_none() {
            return Ok(false);
        }
        let operation = self.mode.operation(&self.object, version);
        writer.commit_one(&self.key, operation).await?;
        Ok(true)
    }
}

impl Task for RestoreObject {
    const KIND: TaskKind = TaskKind::RestoreObject;
    type Context = BackupService;
    /// Whether the version was restored.
    type Output = bool;

    fn execute(self, backups: &BackupService) -> BoxFuture<'_, RpcResult<bool>> {
        Box::pin(async move {
            match self.restore(backups).await {
                Err(
                    BackupError::Corrupt { .. }
                    | BackupError::Rejected(_)
                    | BackupError::Cluster(RequestError::QuotaExceeded(_)),
                ) => Ok(false),
                restored => Ok(restored?),
            }
        })
    }
}

/// Catches up with the region's settings and jobs. Returns a restore unless its writes have ended.
async fn running_restore(
    backups: &BackupService,
    id: JobId,
) -> Result<Option<(BackupName, RestoreRequest)>, RequestError> {
    backups.log.catch_up_with_system_records().await?;
    let is_open = backups.namespaces.restore.check_complete().is_ok();
    let mut pending = backups.jobs.pending()?.into_iter();
    Ok(pending.find_map(|job| match job.kind {
        JobKind::Restore(request) if job.id == id => {
            // A whole restore still waits for replication after it has opened the cluster to clients.
            let has_written_all = request.is_whole_cluster() && !request.is_dry_run && is_open;
            (!has_written_all).then_some((job.backup, request))
        }
        _ => None,
    }))
}
