//! Divides the work on a backup among the region's nodes (decision 0154).
//!
//! Delegation is best effort. The writer performs all work that no other node has completed.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_core::model::ids::{BackupName, NodeId};
use atoll_core::model::services::backup::{BackupBatch, BatchId};
use atoll_objects::delegation::{Delegator, TaskKind};
use futures_util::future::{BoxFuture, join_all};

use crate::backup::batch::{BATCH_BYTES, BatchReader, ChunkHash};
use crate::backup::chunks::hashes_of;
use crate::backup::error::BackupError;
use crate::backup::manifest::{ManifestWriter, Reference};
use crate::backup::scan::{Scan, ScanResult};
use crate::backup::service::BackupService;
use crate::backup::sessions::{SessionRequest, SetRole};
use crate::backup::sharded_set::ShardedSet;
use crate::backup::task::{BackupTask, BackupTaskOutcome, TaskRequest, Work, unexpected_outcome};
use crate::jobs::JobProgressTracker;

/// Number of full chunks that fill a batch. Smaller shares would inflate the manifest.
const SHARE_CHUNKS_MIN: usize = 128;
/// Number of 16 KiB chunks that fill a batch.
const SHARE_CHUNKS_MAX: usize = 8192;

/// The result of one node's share of a copy.
struct CopiedShare {
    attempted: usize,
    batch: Option<BackupBatch>,
    hashes: Vec<ChunkHash>,
}

/// The nodes that work on one backup.
pub(super) struct Delegates {
    pub(super) backup: BackupName,
    pub(super) backups: Arc<BackupService>,
    /// Separate for each backup, because a node may be unable to access only one target.
    delegator: Delegator,
}

impl Delegates {
    pub(super) fn new(backup: BackupName, backups: &Arc<BackupService>) -> Self {
        Self {
            backup,
            backups: Arc::clone(backups),
            delegator: Delegator::new(backups.log.router.clone(), Arc::clone(&backups.peers)),
        }
    }

    pub(super) fn local(&self) -> NodeId {
        self.backups.identity.node
    }

    /// Returns the other nodes that can receive a task.
    fn peers(&self) -> Vec<NodeId> {
        self.delegator.available(TaskKind::WriteBackup)
    }

    /// Returns the writer, followed by the other nodes that can receive a task.
    pub(super) fn members(&self) -> Vec<NodeId> {
        std::iter::once(self.local()).chain(self.peers()).collect()
    }

    /// Commits batches with some of the distinct chunks in `pending`. Returns the copied chunks.
    pub(super) async fn copy(
        &self,
        writer: &mut ManifestWriter,
        mut pending: VecDeque<Reference>,
        progress: &JobProgressTracker,
    ) -> Result<Vec<ChunkHash>, BackupError> {
        let mut stored = Vec::new();
        while pending.len() >= 2 * SHARE_CHUNKS_MIN {
            let mut nodes = self.peers();
            if nodes.is_empty() {
                break;
            }
            let first = writer.entropy.next_u64() as usize % nodes.len();
            nodes.rotate_left(first);
            nodes.truncate(pending.len() / SHARE_CHUNKS_MIN);
            let size = pending.len().div_ceil(nodes.len()).min(SHARE_CHUNKS_MAX);
            let mut shares = Vec::new();
            for node in nodes {
                let count = size.min(pending.len());
                let chunks: Vec<Reference> = pending.drain(..count).collect();
                shares.push((node, writer.reserve_batch(), chunks));
            }
            let mut copies = Vec::new();
            for (node, id, chunks) in &shares {
                copies.push(self.copy_share(writer, *node, *id, chunks.clone()));
            }
            let results = join_all(copies).await;
            for ((node, id, chunks), result) in shares.into_iter().zip(results) {
                match result {
                    Ok(share) => {
                        pending.extend(chunks.into_iter().skip(share.attempted));
                        progress.add_bytes(share.batch.map_or(0, |batch| batch.bytes));
                        writer.manifest.batches.extend(share.batch);
                        stored.extend(share.hashes);
                    }
                    Err(error) => {
                        self.exclude(node, &error);
                        pending.extend(chunks);
                        writer.discard_batch(id).await;
                    }
                }
            }
            writer.commit().await?;
        }
        Ok(stored)
    }

    async fn copy_share(
        &self,
        writer: &ManifestWriter,
        node: NodeId,
        id: BatchId,
        chunks: Vec<Reference>,
    ) -> Result<CopiedShare, BackupError> {
        let outcome = self.run(writer, node, Work::Copy(id, chunks)).await?;
        let BackupTaskOutcome::Copied { attempted, batch } = outcome else {
            return Err(unexpected_outcome());
        };
        // Reading the index proves that the batch is at the writer's target, under the writer's key.
        let index = match batch {
            Some(batch) => BatchReader::new(&writer.target, batch.id).index().await?,
            None => Vec::new(),
        };
        Ok(CopiedShare {
            attempted: attempted as usize,
            batch,
            hashes: hashes_of(&index),
        })
    }

    /// Creates an empty share on each member that has no share of `set`.
    pub(super) async fn add_shares(
        &self,
        writer: &ManifestWriter,
        set: &mut ShardedSet,
        role: SetRole,
    ) -> Result<(), BackupError> {
        let mut nodes = self.members();
        nodes.retain(|node| !set.shares.contains_key(node));
        let mut calls = Vec::new();
        for node in &nodes {
            calls.push(self.run(writer, *node, Work::CreateShare(role)));
        }
        let results = join_all(calls).await;
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(BackupTaskOutcome::ShareCreated(id)) => _ = set.shares.insert(node, id),
                Ok(_) => return Err(unexpected_outcome()),
                Err(error) => self.exclude(node, &error),
            }
        }
        Ok(())
    }

    /// Scans all `batches`, and records any damage in the manifest.
    pub(super) async fn scan(
        &self,
        writer: &mut ManifestWriter,
        scan: &Scan,
        batches: Vec<BackupBatch>,
        progress: &JobProgressTracker,
    ) -> Result<Vec<(BackupBatch, ScanResult)>, BackupError> {
        let mut pending = VecDeque::from(batches);
        let mut results = Vec::new();
        while !pending.is_empty() {
            let scanned = self.scan_next(writer, scan, &mut pending).await?;
            progress.advance(scanned.len() as u64);
            results.extend(scanned);
        }
        Ok(results)
    }

    /// Runs one task on each member, and removes the scanned batches from the front of `pending`.
    /// Leaves `pending` unchanged after an error.
    pub(super) async fn scan_next(
        &self,
        writer: &mut ManifestWriter,
        scan: &Scan,
        pending: &mut VecDeque<BackupBatch>,
    ) -> Result<Vec<(BackupBatch, ScanResult)>, BackupError> {
        let tasks = divide(self.members(), pending, scan.batches_per_task(), |batch| {
            scan.bytes_read(batch)
        });
        let mut calls = Vec::new();
        for (node, batches) in &tasks {
            calls.push(self.scan_on(writer, *node, scan, batches));
        }
        let responses = join_all(calls).await;
        let local = self.local();
        let mut scanned = Vec::new();
        for ((node, batches), response) in tasks.into_iter().zip(responses) {
            let results = match response {
                Err(error) if node != local => {
                    // If the writer fails too, the cause is the target or a share, and not the node.
                    let results = self.scan_on(writer, local, scan, &batches).await?;
                    self.exclude(node, &error);
                    results
                }
                response => response?,
            };
            for (batch, mut result) in batches.into_iter().zip(results) {
                // Only the writer's own read changes whether a batch counts as damaged.
                if node != local && (result.is_damaged() || writer.manifest.is_damaged(batch.id)) {
                    result = self.scan_on(writer, local, scan, &[batch]).await?.remove(0);
                }
                if let ScanResult::Damaged(error) = &result {
                    writer.manifest.on_damage(batch.id, error);
                }
                scanned.push((batch, result));
            }
        }
        pending.drain(..scanned.len());
        Ok(scanned)
    }

    async fn scan_on(
        &self,
        writer: &ManifestWriter,
        node: NodeId,
        scan: &Scan,
        batches: &[BackupBatch],
    ) -> Result<Vec<ScanResult>, BackupError> {
        match self
            .run(writer, node, Work::Scan(scan.clone(), batches.to_vec()))
            .await?
        {
            BackupTaskOutcome::Scanned(results) if results.len() == batches.len() => Ok(results),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Executes work on a member. The manifest must not be committed concurrently.
    pub(super) fn run<'a>(
        &'a self,
        writer: &'a ManifestWriter,
        node: NodeId,
        work: Work,
    ) -> BoxFuture<'a, Result<BackupTaskOutcome, BackupError>> {
        if node == self.local() {
            return Box::pin(work.execute(&self.backups, self.backup, &writer.target));
        }
        let timeout = work.timeout();
        let revision = writer.header().revision;
        let task = BackupTask {
            backup: self.backup,
            request: TaskRequest::Start { revision, work },
        };
        Box::pin(task.send(&self.backups, node, timeout))
    }

    /// Sends a request for the state that earlier work has left on a member.
    pub(super) async fn resume(
        &self,
        node: NodeId,
        request: SessionRequest,
    ) -> Result<BackupTaskOutcome, BackupError> {
        request.send(&self.backups, self.backup, node).await
    }

    /// Excludes another node that has lost its share, so that the caller can repeat its operation.
    /// Returns any other error.
    pub(super) fn recover(&self, error: BackupError) -> Result<(), BackupError> {
        match error {
            BackupError::ShareLost { node, source } if node != self.local() => {
                self.exclude(node, &source);
                Ok(())
            }
            other => Err(other),
        }
    }

    /// Suspends a node's tasks with exponential backoff. The writer always remains a member.
    pub(super) fn exclude(&self, node: NodeId, error: &BackupError) {
        if node == self.local() {
            tracing::warn!(backup = %self.backup, %error, "a backup task failed on the writer");
        } else {
            self.delegator.on_failure(node, TaskKind::WriteBackup, error);
        }
    }
}

/// Divides a prefix of `items` into one task per node. A task ends after `count_max` items, or once
/// it has the size of a full batch.
pub(super) fn divide<T: Copy>(
    nodes: Vec<NodeId>,
    items: &VecDeque<T>,
    count_max: usize,
    bytes_of: impl Fn(&T) -> u64,
) -> Vec<(NodeId, Vec<T>)> {
    let count = items.len().div_ceil(nodes.len()).min(count_max);
    let mut items = items.iter();
    let mut tasks = Vec::new();
    for node in nodes {
        let mut task = Vec::new();
        let mut bytes = 0;
        while task.len() < count
            && bytes < BATCH_BYTES
            && let Some(item) = items.next()
        {
            bytes += bytes_of(item);
            task.push(*item);
        }
        if !task.is_empty() {
            tasks.push((node, task));
        }
    }
    tasks
}
