//! The requests that a backup's writer sends to the nodes of its region (decision 0154).
//!
//! A task deletes nothing, and writes only to the directory of one new batch.

use std::time::Duration;

use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{BackupName, NodeId, PartitionId};
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind};
use atoll_objects::delegation::{Task, TaskKind};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::backup::batch::{BatchReader, BatchWriter, BlobKind};
use crate::backup::chunk_map::ChunkSet;
use crate::backup::chunks::{READS_IN_FLIGHT, hashes_of};
use crate::backup::error::BackupError;
use crate::backup::manifest::{ROOT, Reference, Root};
use crate::backup::scan::{Scan, ScanResult, split_live};
use crate::backup::service::BackupService;
use crate::backup::sessions::{SessionRequest, SetRole, ShareId};
use crate::backup::sharded_set::ShardedSet;
use crate::backup::snapshot_copy::SnapshotCopy;
use crate::backup::target::Target;

/// Time after which a node stops copying, which leaves the rest of the timeout for the upload.
pub(super) const COPY_TIME_MAX: Duration = Duration::from_secs(20);
/// Time for which the writer waits for a reachable node to finish a task.
pub(super) const TASK_TIMEOUT: Duration = Duration::from_secs(60);
/// Lowest expected rate of reads from the target. It extends the timeout for large batches.
const READ_BYTES_PER_SECOND_MIN: u64 = 4 << 20;

/// A request to another node of the region that writes a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    pub(super) backup: BackupName,
    pub(super) request: TaskRequest,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TaskRequest {
    Start {
        /// The revision of the stored manifest. A mismatch reveals another target or a former writer.
        revision: BatchId,
        work: Work,
    },
    Session(SessionRequest),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Work {
    CreateShare(SetRole),
    Scan(Scan, Vec<BackupBatch>),
    /// Creates a batch from as many of these chunks as fit.
    Copy(BatchId, Vec<Reference>),
    /// Creates a batch from the referenced chunks of as many `sources` as fit.
    Repack {
        batch: BatchId,
        sources: Vec<BatchId>,
        referenced: ShardedSet,
    },
    Snapshot {
        batch: BatchId,
        partition: PartitionId,
        stored: ShardedSet,
    },
}

/// The response to a [`BackupTask`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupTaskOutcome {
    Done,
    ShareCreated(ShareId),
    Contained(Vec<bool>),
    Scanned(Vec<ScanResult>),
    Repacked {
        /// The results for the leading sources that were processed.
        sources: Vec<ScanResult>,
        batch: Option<BackupBatch>,
    },
    SnapshotSuspended {
        /// The chunks that the writer must store before the next step.
        needed: Vec<Reference>,
    },
    SnapshotSealed {
        batch: BackupBatch,
        vector: VersionVector,
    },
    Copied {
        /// Number of leading chunks that were copied or found to be unavailable.
        attempted: u32,
        /// `None` if all attempted chunks were unavailable.
        batch: Option<BackupBatch>,
    },
}

pub(super) fn unexpected_outcome() -> BackupError {
    RequestError::internal("a backup task has an unexpected response").into()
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
    pub(super) async fn send(
        self,
        backups: &BackupService,
        node: NodeId,
        timeout: Duration,
    ) -> Result<BackupTaskOutcome, BackupError> {
        Ok(backups.delegator.send(node, self, timeout).await?)
    }

    async fn run(backups: &BackupService, task: Self) -> Result<BackupTaskOutcome, BackupError> {
        let name = task.backup;
        let config = backups.config(name)?;
        if config.region != Some(backups.identity.region) {
            return Err(BackupError::Rejected(format!(
                "this node's region does not write backup {name}: use the same regions.toml on all nodes"
            )));
        }
        let (revision, work) = match task.request {
            TaskRequest::Start { revision, work } => (revision, work),
            TaskRequest::Session(request) => return request.execute(backups, name).await,
        };
        let target = Target::open(&backups.io, &config.target).await?;
        let (header, ..) = target.get_value::<Root>(ROOT).await?;
        if header.revision != revision {
            return Err(BackupError::Superseded(target.location.to_string()));
        }
        work.execute(backups, name, &target).await
    }
}

impl Work {
    pub(super) fn timeout(&self) -> Duration {
        let bytes: u64 = match self {
            Self::Scan(scan, batches) => batches.iter().map(|batch| scan.bytes_read(batch)).sum(),
            _ => 0,
        };
        TASK_TIMEOUT + Duration::from_secs(bytes / READ_BYTES_PER_SECOND_MIN)
    }

    pub(super) async fn execute(
        self,
        backups: &BackupService,
        name: BackupName,
        target: &Target,
    ) -> Result<BackupTaskOutcome, BackupError> {
        match self {
            Self::CreateShare(role) => {
                let id = ShareId(backups.entropy.next_u64());
                let empty = ChunkSet::new(&backups.io, backups.scratch_space());
                backups.sessions.create_share(name, role, id, empty);
                Ok(BackupTaskOutcome::ShareCreated(id))
            }
            Self::Scan(scan, batches) => {
                let results = scan.execute(backups, target, &batches).await?;
                Ok(BackupTaskOutcome::Scanned(results))
            }
            Self::Copy(batch, chunks) => copy(backups, name, BatchWriter::new(target, batch), chunks).await,
            Self::Repack {
                batch,
                sources,
                referenced,
            } => repack(backups, target, batch, sources, &referenced).await,
            Self::Snapshot {
                batch,
                partition,
                stored,
            } => Box::pin(SnapshotCopy::start(backups, target, batch, partition, stored)).await,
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
    let batch = seal(backups, name, writer).await?;
    Ok(BackupTaskOutcome::Copied { attempted, batch })
}

async fn repack(
    backups: &BackupService,
    target: &Target,
    id: BatchId,
    sources: Vec<BatchId>,
    referenced: &ShardedSet,
) -> Result<BackupTaskOutcome, BackupError> {
    let started = Instant::now();
    let mut writer = BatchWriter::new(target, id);
    let mut results = Vec::new();
    for source in sources {
        let reader = BatchReader::new(target, source);
        let copying = async {
            let index = reader.index().await?;
            let found = referenced.contains(backups, &hashes_of(&index)).await?;
            let (live, _) = split_live(index, &mut found.into_iter());
            let mut blobs = reader.read(&live);
            while let Some((blob, plain)) = blobs.try_next().await? {
                writer.add(blob.kind, plain).await?;
            }
            Ok::<_, BackupError>(ScanResult::Read { is_selected: false })
        };
        results.push(copying.await.or_else(ScanResult::from_error)?);
        if writer.is_full() || started.elapsed() >= COPY_TIME_MAX {
            break;
        }
    }
    let batch = seal(backups, referenced.backup, writer).await?;
    Ok(BackupTaskOutcome::Repacked {
        sources: results,
        batch,
    })
}

/// Finishes a batch of chunks, unless the batch is empty.
async fn seal(
    backups: &BackupService,
    name: BackupName,
    writer: BatchWriter,
) -> Result<Option<BackupBatch>, BackupError> {
    if writer.is_empty() {
        return Ok(None);
    }
    let batch = writer.finish(BatchKind::Chunks).await?;
    backups.counters.backups.get(name).written_bytes.add(batch.bytes);
    Ok(Some(batch))
}
