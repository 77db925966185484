//! Divides the copying and the verification of batches among the region's nodes (decision 0154).
//!
//! Delegation is best effort. The writer performs all work that no other node has completed.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;

use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{BackupName, NodeId};
use atoll_core::model::services::backup::{BackupBatch, BatchId};
use atoll_objects::delegation::{Delegator, TaskKind};
use futures_util::future::join_all;

use crate::backup::batch::{self, BatchReader, ChunkHash};
use crate::backup::chunk_map::ChunkSet;
use crate::backup::chunks::hashes_of;
use crate::backup::error::BackupError;
use crate::backup::manifest::{ManifestWriter, Reference};
use crate::backup::task::{BackupTask, BackupTaskOutcome, BatchWork, TASK_TIMEOUT};
use crate::cdc::RegionLog;
use crate::jobs::JobProgressTracker;

/// Number of full chunks that fill a batch. Smaller shares would inflate the manifest.
const SHARE_CHUNKS_MIN: usize = 128;
/// Number of 16 KiB chunks that fill a batch.
const SHARE_CHUNKS_MAX: usize = 8192;
/// Size below which reading a batch costs no more than delegating the read.
const VERIFIED_BYTES_MIN: u64 = 1 << 20;

/// The result of one node's share of a copy.
struct CopiedShare {
    attempted: usize,
    batch: Option<BackupBatch>,
    hashes: Vec<ChunkHash>,
}

/// The other nodes that work for the writer of one backup.
pub(super) struct Delegates {
    backup: BackupName,
    delegator: Delegator,
}

impl Delegates {
    pub(super) fn new(backup: BackupName, log: &Arc<RegionLog>) -> Self {
        Self {
            backup,
            delegator: Delegator::new(log.router.clone(), Arc::clone(&log.peers)),
        }
    }

    /// Returns the nodes that can receive a task.
    pub(super) fn available(&self) -> Vec<NodeId> {
        self.delegator.available(TaskKind::WriteBackup)
    }

    /// Commits batches with some of the distinct chunks in `pending`, and adds them to `stored`.
    pub(super) async fn copy(
        &mut self,
        writer: &mut ManifestWriter,
        stored: &mut ChunkSet,
        mut pending: VecDeque<Reference>,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        while pending.len() >= 2 * SHARE_CHUNKS_MIN {
            let mut nodes = self.available();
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
                        stored.insert_all(share.hashes, ()).await?;
                    }
                    Err(error) => {
                        self.on_failure(node, &error);
                        pending.extend(chunks);
                        // No manifest will list this ID. A prune handles any files that remain.
                        let _ = writer.target.remove(&batch::directory(id)).await;
                    }
                }
            }
            writer.commit().await?;
        }
        Ok(())
    }

    async fn copy_share(
        &self,
        writer: &ManifestWriter,
        node: NodeId,
        id: BatchId,
        chunks: Vec<Reference>,
    ) -> Result<CopiedShare, BackupError> {
        let outcome = self.send(writer, node, id, BatchWork::Copy(chunks)).await?;
        let BackupTaskOutcome::Copied { attempted, batch } = outcome else {
            return Err(RequestError::internal("a backup task has an unexpected response").into());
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

    /// Verifies one of the last `batches` on each node. Returns the batches that are intact.
    pub(super) async fn verify(
        &mut self,
        writer: &ManifestWriter,
        batches: &[BackupBatch],
    ) -> BTreeSet<BatchId> {
        let mut intact = BTreeSet::new();
        if batches
            .last()
            .is_none_or(|batch| batch.bytes < VERIFIED_BYTES_MIN)
        {
            return intact;
        }
        let mut assigned = Vec::new();
        let mut calls = Vec::new();
        for (node, batch) in self.available().into_iter().zip(batches.iter().rev()) {
            assigned.push((node, batch.id));
            calls.push(self.send(writer, node, batch.id, BatchWork::Verify));
        }
        let results = join_all(calls).await;
        for ((node, id), result) in assigned.into_iter().zip(results) {
            match result {
                Ok(BackupTaskOutcome::Verified { is_intact: true }) => _ = intact.insert(id),
                Ok(_) => {}
                Err(error) => self.on_failure(node, &error),
            }
        }
        intact
    }

    async fn send(
        &self,
        writer: &ManifestWriter,
        node: NodeId,
        batch: BatchId,
        work: BatchWork,
    ) -> RpcResult<BackupTaskOutcome> {
        let task = BackupTask {
            backup: self.backup,
            revision: writer.header().revision,
            batch,
            work,
        };
        self.delegator.send(node, task, TASK_TIMEOUT).await
    }

    fn on_failure(&mut self, node: NodeId, error: &dyn Display) {
        self.delegator.on_failure(node, TaskKind::WriteBackup, error);
    }
}
