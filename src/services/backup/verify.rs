//! Reads a whole backup, checks it against the Merkle roots in its manifest, and replays its log.

use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::ids::BackupName;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind, bases_at};
use atoll_objects::delegation::{Delegator, TASKS_PER_NODE, Task, TaskKind};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::backup::batch::{
    self, BatchReader, Blob, ChunkHash, FileHashes, INDEX, directory_root, pack_name,
};
use crate::backup::chunk_map::ChunkMap;
use crate::backup::chunks::hashes_of;
use crate::backup::error::BackupError;
use crate::backup::image::{Image, ScratchSpace};
use crate::backup::manifest::{Manifest, ROOT, Root};
use crate::backup::repair::intact;
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// Maximum number of problems in the error message.
const PROBLEMS_SHOWN_MAX: usize = 20;

/// Counts the chunks that are referenced but not stored, from batches in any order.
struct MissingChunks {
    is_stored: ChunkMap<bool>,
    count: u64,
}

impl MissingChunks {
    async fn add_stored(&mut self, hashes: Vec<ChunkHash>) -> Result<(), BackupError> {
        for hash in hashes {
            if self.count > 0 && self.is_stored.get(hash).await? == Some(false) {
                self.count -= 1;
            }
            self.is_stored.insert(hash, true).await?;
        }
        Ok(())
    }

    /// Adds the references of one batch, which are distinct.
    async fn add_referenced(&mut self, hashes: Vec<ChunkHash>) -> Result<(), BackupError> {
        let (_, unknown) = self.is_stored.partition(hashes, |hash| Some(*hash)).await?;
        self.count += unknown.len() as u64;
        self.is_stored.insert_all(unknown, false).await
    }
}

/// A request to check one batch against its Merkle root.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyBatch {
    backup: BackupName,
    /// The sender's target. An intact copy at another location proves nothing.
    location: String,
    /// The revision of the sender's manifest. An older revision reveals a copy under the same name.
    revision: BatchId,
    batch: BackupBatch,
}

impl Task for VerifyBatch {
    const KIND: TaskKind = TaskKind::VerifyBatch;
    type Context = BackupService;
    /// Whether the batch is intact.
    type Output = bool;

    fn execute(self, backups: &BackupService) -> BoxFuture<'_, RpcResult<bool>> {
        Box::pin(async move {
            let target = Target::open(&backups.io, &backups.config(self.backup)?.target).await?;
            let (header, ..) = target.get_value::<Root>(ROOT).await?;
            if target.location.to_string() != self.location || header.revision < self.revision {
                let detail = "the backup has another target: all nodes must share the same target";
                return Err(RequestError::Conflict(detail.to_owned()));
            }
            let reader = BatchReader::new(&target, self.batch.id);
            let verified = verify_batch(&reader, &self.batch, &JobProgressTracker::default()).await;
            Ok(intact(verified)?.is_some())
        })
    }
}

/// Like [`verify_batch`], but reads only the index if another node confirms the batch as intact.
async fn verify_on_any_node(
    delegation: Option<(&Delegator, BackupName)>,
    revision: BatchId,
    local: &Semaphore,
    reader: BatchReader,
    batch: BackupBatch,
    progress: &JobProgressTracker,
) -> Result<Vec<Blob>, BackupError> {
    if let Some((delegator, backup)) = delegation
        && let Some(node) = delegator.assign(VerifyBatch::KIND, batch.bytes)
    {
        let location = reader.target.location.to_string();
        if node
            .run(VerifyBatch {
                backup,
                location,
                revision,
                batch,
            })
            .await
            == Some(true)
        {
            progress.advance(batch.bytes);
            progress.add_bytes(batch.bytes);
            return reader.index().await;
        }
    }
    let _permit = local.acquire().await;
    verify_batch(&reader, &batch, progress).await
}

/// Verifies a backup and returns a summary.
///
/// # Errors
/// Names the files that are missing or corrupt.
pub async fn verify(
    target: &Target,
    scratch: ScratchSpace<'_>,
    progress: &JobProgressTracker,
) -> Result<String, BackupError> {
    verify_with(None, target, scratch, progress).await
}

/// Like [`verify`], but can divide the batches of the named backup among the region's nodes.
pub(super) async fn verify_with(
    delegation: Option<(&Delegator, BackupName)>,
    target: &Target,
    scratch: ScratchSpace<'_>,
    progress: &JobProgressTracker,
) -> Result<String, BackupError> {
    let manifest = Manifest::load(target).await?;
    progress.start("verifying", manifest.size_bytes());
    let mut corrupt = Vec::new();
    let mut chunks = MissingChunks {
        is_stored: ChunkMap::new(&target.io, scratch),
        count: 0,
    };
    let revision = manifest.header.revision;
    let local = &Semaphore::new(TASKS_PER_NODE);
    let concurrency = delegation.map_or(1, |(delegator, _)| delegator.concurrency(VerifyBatch::KIND));
    let mut results = stream::iter(manifest.batches.clone())
        .map(move |batch| {
            verify_on_any_node(
                delegation,
                revision,
                local,
                BatchReader::new(target, batch.id),
                batch,
                progress,
            )
        })
        .buffered(concurrency)
        .boxed();
    for batch in &manifest.batches {
        let reader = BatchReader::new(target, batch.id);
        match results.next().await.expect("each batch has a result") {
            Ok(index) if batch.kind == BatchKind::Chunks => chunks.add_stored(hashes_of(&index)).await?,
            Ok(_) => match reader.references().await {
                Err(error) if error.is_corruption() => corrupt.push((batch, error.to_string())),
                references => chunks.add_referenced(references?).await?,
            },
            Err(error) if error.is_corruption() => corrupt.push((batch, error.to_string())),
            Err(error) => return Err(error),
        }
    }
    let current = Manifest::load(target).await?;
    if corrupt.iter().any(|(batch, _)| !current.batches.contains(batch)) {
        let changed = RequestError::unavailable("the backup was pruned or repaired during the verification");
        return Err(changed.into());
    }
    let count = corrupt.len();
    // No listed restore point needs these snapshots and logs.
    corrupt.retain(|(batch, _)| batch.kind == BatchKind::Chunks || !current.is_bypassed(batch.id));
    let bypassed = count - corrupt.len();
    let mut problems: Vec<String> = corrupt.into_iter().map(|(_, problem)| problem).collect();
    if problems.is_empty() {
        problems = Box::pin(replay(target, &current, scratch, progress)).await?;
    }
    let missing = chunks.count;
    if missing > 0 && problems.is_empty() {
        problems.push(format!(
            "{missing} chunks of object data were unavailable when they were archived: \
             `atoll backup restore --dry-run` shows whether a restore point needs them"
        ));
    }
    problems.extend(current.check_copies(target).await?);
    if !problems.is_empty() {
        Box::pin(current.check_not_pruned(target)).await?;
    }
    if manifest.header.timeline.newest().is_none() {
        problems.push("the first backup has not finished, so nothing is restorable yet".to_owned());
    }
    match problems.len() {
        0 if bypassed > 0 => Ok(format!(
            "all restore points in `atoll backup list` are intact; they exclude those that need any of \
             {bypassed} damaged batches"
        )),
        0 => Ok(format!("all {} batches are intact", manifest.batches.len())),
        1 => Err(BackupError::Damaged(problems.concat())),
        count => Err(BackupError::Damaged(format!(
            "found {count} problems:\n{}",
            problems[..count.min(PROBLEMS_SHOWN_MAX)].join("\n")
        ))),
    }
}

/// Replays each range of restore points from its oldest snapshots, and the newest restore point as a
/// restore would. Returns the problems.
async fn replay(
    target: &Target,
    manifest: &Manifest,
    scratch: ScratchSpace<'_>,
    progress: &JobProgressTracker,
) -> Result<Vec<String>, BackupError> {
    let mut ranges = manifest.intact_ranges();
    if let Some(&(from, newest)) = ranges.last()
        && bases_at(&manifest.batches, from) != bases_at(&manifest.batches, newest)
    {
        ranges.push((newest, newest));
    }
    let mut problems = Vec::new();
    for (from, through) in ranges {
        match Image::check_range(target, manifest, from, through, scratch, progress).await {
            Err(BackupError::Rejected(problem) | BackupError::Damaged(problem)) => problems.push(problem),
            checked => checked?,
        }
    }
    Ok(problems)
}

/// Opens every blob of a batch, checks the batch's root, and returns its index.
async fn verify_batch(
    reader: &BatchReader,
    batch: &BackupBatch,
    progress: &JobProgressTracker,
) -> Result<Vec<Blob>, BackupError> {
    let target = &reader.target;
    let directory = batch::directory(batch.id);
    let index = reader.index().await?;
    let local = target.local_path(&directory);
    let blocking = target.io.blocking();
    let mut hashes = FileHashes::default();
    let packs = index
        .chunk_by(|one, next| one.pack == next.pack)
        .map(|blobs| (pack_name(blobs[0].pack), blobs.to_vec()));
    let files: Vec<_> = packs.chain([(INDEX.to_owned(), Vec::new())]).collect();
    for (name, blobs) in files {
        let bytes = target.get(&reader.path(&name), None).await?;
        reader.open(blobs, bytes.clone(), 0).await?;
        progress.advance(bytes.len() as u64);
        progress.add_bytes(bytes.len() as u64);
        if local.is_none() {
            hashes.add(blocking, &name, bytes).await?;
        }
    }
    let root = match local {
        Some(path) => blocking.run_background(move || directory_root(&path)).await??,
        None => hashes.root(batch.id),
    };
    if root != batch.root {
        return Err(target.corrupt(
            &directory,
            "a file was added or changed since the manifest recorded its Merkle root",
        ));
    }
    Ok(index)
}
