//! Removes the data that no retained restore point needs.
//!
//! Files are deleted only after a manifest without them and a deletion record are durable.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::ids::NodeId;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind, bases_at, expire};
use atoll_core::model::time::{Hlc, WallTime};
use futures_util::future::join_all;

use crate::backup::archiver::Archiver;
use crate::backup::batch::BatchReader;
use crate::backup::delegation::{Delegates, divide};
use crate::backup::error::BackupError;
use crate::backup::manifest::{Manifest, ManifestWriter};
use crate::backup::repair::remove_replaced_chunks;
use crate::backup::scan::{HashFilter, Scan, ScanResult};
use crate::backup::sessions::SetRole;
use crate::backup::sharded_set::ShardedSet;
use crate::backup::task::{BackupTaskOutcome, Work, unexpected_outcome};
use crate::jobs::JobProgressTracker;

/// Share of unreferenced data above which a batch of chunks is rewritten. It bounds both the wasted
/// space and the write amplification.
const UNUSED_PERCENT_MAX: u64 = 20;
/// Maximum number of batches that one task merges. Reading more could exceed the task's time.
const SOURCES_PER_TASK: usize = 256;

/// A batch of chunks that is to be rewritten.
#[derive(Clone, Copy)]
struct SparseBatch {
    id: BatchId,
    live_bytes: u64,
}

/// The chunks that restore points need.
pub(super) struct ReferencedChunks {
    pub(super) set: ShardedSet,
    pub(super) is_empty: bool,
}

/// Removes the restore points before `cutoff`. With `is_exact`, rewrites every batch that has any
/// unreferenced chunk.
pub(super) async fn prune(
    archiver: &mut Archiver,
    cutoff: WallTime,
    is_exact: bool,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    remove_expired(archiver, cutoff, progress).await?;
    remove_replaced_chunks(archiver, progress).await?;
    archiver.writer.commit_and_delete_released().await?;
    if !archiver.writer.header().needs_sweep && !is_exact {
        return Ok(());
    }
    let unused_percent_max = if is_exact { 0 } else { UNUSED_PERCENT_MAX };
    while let Err(error) = Box::pin(sweep(archiver, unused_percent_max, progress)).await {
        archiver.delegates.recover(error)?;
    }
    // Makes the nodes discard the references, and the hashes of the removed chunks.
    archiver.load_index(Duration::ZERO).await
}

/// Removes unreferenced chunks. Can be repeated after [`BackupError::ShareLost`].
async fn sweep(
    archiver: &mut Archiver,
    unused_percent_max: u64,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let Archiver {
        writer,
        delegates,
        index,
        ..
    } = archiver;
    let Some(referenced) = referenced_chunks(writer, delegates, HashFilter::All, progress).await? else {
        return writer.commit().await;
    };
    let mut unused = Vec::new();
    let mut sparse = VecDeque::new();
    // An operator may still recover a damaged batch.
    let batches = writer.manifest.intact_chunk_batches();
    progress.start("measuring unused object data", batches.len() as u64);
    let scan = Scan::Measure(referenced.set.clone());
    for (BackupBatch { id, .. }, result) in delegates.scan(writer, &scan, batches, progress).await? {
        if let ScanResult::Measured {
            live_bytes,
            dead_bytes,
        } = result
            && dead_bytes * 100 > (live_bytes + dead_bytes) * unused_percent_max
        {
            if live_bytes == 0 {
                unused.push(id);
            } else {
                sparse.push_back(SparseBatch { id, live_bytes });
            }
        }
    }
    if !unused.is_empty() || !sparse.is_empty() {
        index.clear();
    }
    // Free space first, because the target may be full.
    remove_batches(writer, unused);
    writer.commit_and_delete_released().await?;
    progress.start("rewriting object data", sparse.len() as u64);
    while !sparse.is_empty() {
        repack_next(writer, delegates, &mut sparse, &referenced.set, progress).await?;
    }
    writer.manifest.header.needs_sweep = writer.manifest.state.needs_repair();
    writer.commit_and_delete_released().await
}

/// Removes the expired snapshots and log batches from the manifest, unless a batch that replaces
/// them turns out to be damaged.
async fn remove_expired(
    archiver: &mut Archiver,
    cutoff: WallTime,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let manifest = &archiver.writer.manifest;
    let mut batches = manifest.batches.clone();
    let mut timeline = manifest.header.timeline.clone();
    // The newest restore point that is intact is always kept.
    let (_, newest) = manifest.intact_ranges().pop().unwrap_or_default();
    let cutoff = manifest.state.cut_at(cutoff).min(newest);
    if !expire(&mut batches, &mut timeline, cutoff) {
        return Ok(());
    }
    let (oldest, _) = timeline.ranges[0];
    let unverified = replacements(manifest, oldest);
    progress.start("verifying the remaining snapshots", unverified.len() as u64);
    let results = archiver
        .delegates
        .scan(&mut archiver.writer, &Scan::Verify, unverified, progress)
        .await?;
    if results.iter().any(|(_, result)| result.is_damaged()) {
        return Ok(());
    }
    let manifest = &mut archiver.writer.manifest;
    manifest.replace_batches(batches);
    manifest.header.timeline = timeline;
    manifest.header.needs_sweep = true;
    manifest
        .state
        .checkpoints
        .retain(|checkpoint| checkpoint.latest >= cutoff);
    Ok(())
}

/// Returns the batches to verify before `oldest` becomes the oldest restore point: the snapshots
/// that lose their predecessors, and the preceding object data that no verification has read.
fn replacements(manifest: &Manifest, oldest: Hlc) -> Vec<BackupBatch> {
    let bases = bases_at(&manifest.batches, oldest);
    let count = bases.values().max().map_or(0, |last| last + 1);
    let mut partitions = BTreeSet::new();
    let mut found = Vec::new();
    for (index, batch) in manifest.batches[..count].iter().enumerate() {
        let is_replacement = match batch.kind {
            BatchKind::Snapshot { partition, .. } => {
                let has_predecessor = !partitions.insert(partition);
                has_predecessor && bases.get(&partition) == Some(&index)
            }
            BatchKind::Chunks => {
                !partitions.is_empty() && Some(batch.id.created_at) > manifest.state.verified_at
            }
            BatchKind::Log { .. } => false,
        };
        if is_replacement && !manifest.is_damaged(batch.id) {
            found.push(*batch);
        }
    }
    found
}

/// Returns the chunks that the restore points need and that pass `filter`, or `None` if a
/// repair must come first.
pub(super) async fn referenced_chunks(
    writer: &mut ManifestWriter,
    delegates: &Delegates,
    filter: HashFilter,
    progress: &JobProgressTracker,
) -> Result<Option<ReferencedChunks>, BackupError> {
    let mut batches = writer.manifest.batches.clone();
    batches.retain(|batch| batch.kind != BatchKind::Chunks);
    inject_bug!(
        PruneChunksOfLog,
        batches.retain(|batch| matches!(batch.kind, BatchKind::Snapshot { .. }))
    );
    progress.start("finding unused object data", batches.len() as u64);
    let mut set = ShardedSet::without_shares(delegates.backup);
    delegates
        .add_shares(writer, &mut set, SetRole::Referenced)
        .await?;
    let scan = Scan::Collect {
        into: set.clone(),
        filter,
    };
    let mut results = delegates.scan(writer, &scan, batches, progress).await?;
    // An unreadable batch may refer to any chunk, so all chunks are kept until that batch expires.
    if results.iter().any(|(_, result)| result.is_damaged()) {
        let mut chunks = writer.manifest.batches.clone();
        chunks.retain(|batch| batch.kind == BatchKind::Chunks);
        results.extend(
            delegates
                .scan(writer, &scan, chunks, &JobProgressTracker::default())
                .await?,
        );
    }
    let is_empty = !results.iter().any(|(_, result)| result.is_selected());
    Ok((!writer.manifest.state.needs_repair()).then_some(ReferencedChunks { set, is_empty }))
}

/// Replaces some of the `sparse` batches with one batch of referenced chunks from each member.
async fn repack_next(
    writer: &mut ManifestWriter,
    delegates: &Delegates,
    sparse: &mut VecDeque<SparseBatch>,
    referenced: &ShardedSet,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let mut tasks = Vec::new();
    for (node, sources) in divide(delegates.members(), sparse, SOURCES_PER_TASK, |batch| {
        batch.live_bytes
    }) {
        sparse.drain(..sources.len());
        tasks.push(RepackTask {
            node,
            batch: writer.reserve_batch(),
            sources,
        });
    }
    let mut calls = Vec::new();
    for task in &tasks {
        calls.push(task.run(writer, delegates, referenced));
    }
    let responses = join_all(calls).await;
    let mut failures = Vec::new();
    for (task, response) in tasks.into_iter().zip(responses) {
        match response {
            Ok(repacked) => sparse.extend(task.commit(writer, repacked, progress).await?),
            Err(error) => failures.push((task, error)),
        }
    }
    // The writer repeats the failed tasks one at a time, which needs less space at the target.
    for (mut task, error) in failures {
        let node = std::mem::replace(&mut task.node, delegates.local());
        task.batch = writer.reserve_batch();
        let repacked = task.run(writer, delegates, referenced).await?;
        sparse.extend(task.commit(writer, repacked, progress).await?);
        delegates.exclude(node, &error);
    }
    Ok(())
}

struct RepackTask {
    node: NodeId,
    batch: BatchId,
    sources: Vec<SparseBatch>,
}

/// The new batch of a [`RepackTask`], and the results for its leading sources.
type Repacked = (Option<BackupBatch>, Vec<ScanResult>);

impl RepackTask {
    /// Writes the new batch. Deletes its files after a failure.
    async fn run(
        &self,
        writer: &ManifestWriter,
        delegates: &Delegates,
        referenced: &ShardedSet,
    ) -> Result<Repacked, BackupError> {
        let work = Work::Repack {
            batch: self.batch,
            sources: self.sources.iter().map(|source| source.id).collect(),
            referenced: referenced.clone(),
        };
        let repacking = async {
            let BackupTaskOutcome::Repacked { sources, batch } =
                delegates.run(writer, self.node, work).await?
            else {
                return Err(unexpected_outcome());
            };
            if self.node != delegates.local() {
                // Only the writer's own read changes whether a batch counts as damaged.
                if let Some(ScanResult::Damaged(error)) = sources.iter().find(|result| result.is_damaged()) {
                    return Err(BackupError::Damaged(error.clone()));
                }
                // Proves that the batch is at the writer's target, under the writer's key.
                BatchReader::new(&writer.target, self.batch).index().await?;
            }
            Ok((batch, sources))
        };
        let result = repacking.await;
        if result.is_err() {
            writer.discard_batch(self.batch).await;
        }
        result
    }

    /// Replaces the copied sources with the new batch. Returns the sources that did not fit.
    async fn commit(
        mut self,
        writer: &mut ManifestWriter,
        (batch, results): Repacked,
        progress: &JobProgressTracker,
    ) -> Result<Vec<SparseBatch>, BackupError> {
        let remaining = self.sources.split_off(results.len().min(self.sources.len()));
        let mut replaced = Vec::new();
        for (source, result) in self.sources.iter().zip(results) {
            match result {
                ScanResult::Damaged(error) => writer.manifest.on_damage(source.id, &error),
                _ => replaced.push(source.id),
            }
            progress.advance(1);
        }
        if let Some(batch) = batch {
            progress.add_bytes(batch.bytes);
            remove_batches(writer, replaced);
            writer.manifest.batches.push(batch);
            writer.commit().await?;
            writer.delete_released().await?;
        }
        Ok(remaining)
    }
}

pub(super) fn remove_batches(writer: &mut ManifestWriter, mut ids: Vec<BatchId>) {
    ids.sort_unstable();
    let kept = writer
        .manifest
        .batches
        .iter()
        .filter(|batch| ids.binary_search(&batch.id).is_err());
    writer.manifest.replace_batches(kept.copied().collect());
}
