//! Copies or verifies one batch on behalf of a backup's writer (decision 0154).
//!
//! A task keeps no state, deletes nothing, and writes only to the directory of one new batch.

use std::time::Duration;

use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::ids::BackupName;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind};
use atoll_objects::delegation::{Task, TaskKind};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::backup::batch::{BatchReader, BatchWriter, BlobKind};
use crate::backup::chunks::READS_IN_FLIGHT;
use crate::backup::error::BackupError;
use crate::backup::manifest::{ROOT, Reference, Root};
use crate::backup::repair::{intact, read_batch};
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// Time after which a node seals its batch, which leaves the rest of the timeout for the upload.
const COPY_TIME_MAX: Duration = Duration::from_secs(20);
/// Time for which the writer waits for a reachable node to finish a task.
pub(super) const TASK_TIMEOUT: Duration = Duration::from_secs(60);

/// A request from a backup's writer to another node of its region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    pub(super) backup: BackupName,
    /// The revision of the stored manifest. A mismatch reveals another target or a former writer.
    pub(super) revision: BatchId,
    pub(super) batch: BatchId,
    pub(super) work: BatchWork,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BatchWork {
    /// Opens every blob of the batch.
    Verify,
    /// Creates the batch from as many of these chunks as fit.
    Copy(Vec<Reference>),
}

/// The response to a [`BackupTask`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupTaskOutcome {
    Verified {
        is_intact: bool,
    },
    Copied {
        /// Number of leading chunks that were copied or found to be unavailable.
        attempted: u32,
        /// `None` if all attempted chunks were unavailable.
        batch: Option<BackupBatch>,
    },
}

impl Task for BackupTask {
    const KIND: TaskKind = TaskKind::WriteBackup;
    type Context = BackupService;
    type Output = BackupTaskOutcome;

    fn execute(self, backups: &BackupService) -> BoxFuture<'_, RpcResult<BackupTaskOutcome>> {
        Box::pin(async move { Self::run(backups, self).await.map_err(RequestError::from) })
    }
}

impl BackupTask {
    async fn run(backups: &BackupService, task: Self) -> Result<BackupTaskOutcome, BackupError> {
        let name = task.backup;
        let config = backups.config(name)?;
        if config.region != Some(backups.identity.region) {
            return Err(BackupError::Rejected(format!(
                "this node's region does not write backup {name}: use the same regions.toml on all nodes"
            )));
        }
        let target = Target::open(&backups.io, &config.target).await?;
        let (header, ..) = target.get_value::<Root>(ROOT).await?;
        if header.revision != task.revision {
            return Err(BackupError::Superseded(target.location.to_string()));
        }
        match task.work {
            BatchWork::Verify => {
                let reader = BatchReader::new(&target, task.batch);
                let read = read_batch(&reader, &JobProgressTracker::default()).await;
                Ok(BackupTaskOutcome::Verified {
                    is_intact: intact(read)?.is_some(),
                })
            }
            BatchWork::Copy(chunks) => {
                copy(backups, name, BatchWriter::new(&target, task.batch), chunks).await
            }
        }
    }
}

async fn copy(
    backups: &BackupService,
    name: BackupName,
    mut writer: BatchWriter,
    chunks: Vec<Reference>,
) -> Result<BackupTaskOutcome, BackupError> {
    let started = Instant::now();
    let objects = &backups.objects;
    let reads = stream::iter(chunks)
        .map(|chunk| async move { (chunk, objects.read_chunk(chunk.partition, chunk.id).await) });
    let mut reads = reads.buffered(READS_IN_FLIGHT).boxed();
    let mut attempted = 0;
    while let Some((chunk, read)) = reads.next().await {
        attempted += 1;
        if let Ok(bytes) = read {
            writer.add(BlobKind::Chunk(chunk.id.into()), bytes).await?;
        }
        if writer.is_full() || started.elapsed() >= COPY_TIME_MAX {
            break;
        }
    }
    drop(reads);
    if writer.is_empty() {
        return Ok(BackupTaskOutcome::Copied {
            attempted,
            batch: None,
        });
    }
    let batch = writer.finish(BatchKind::Chunks).await?;
    backups.counters.backups.get(name).written_bytes.add(batch.bytes);
    Ok(BackupTaskOutcome::Copied {
        attempted,
        batch: Some(batch),
    })
}
