//! Removes the data that no retained restore point needs.
//!
//! Files are deleted only after a manifest without them and a deletion record are durable.

use std::collections::BTreeSet;

use atoll_core::inject_bug;
use atoll_core::model::services::backup::{BatchId, BatchKind, bases_at, expire};
use atoll_core::model::time::{Hlc, WallTime};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::backup::archiver::Archiver;
use crate::backup::batch::{BatchReader, Blob, ChunkHash};
use crate::backup::chunk_map::ChunkSet;
use crate::backup::chunks::{hash_of, hashes_of, indexes};
use crate::backup::error::BackupError;
use crate::backup::image::ScratchSpace;
use crate::backup::manifest::{FILES_IN_FLIGHT, Manifest, ManifestWriter};
use crate::backup::repair::{intact, remove_replaced_chunks, verify_batch};
use crate::jobs::JobProgressTracker;

/// Share of unreferenced data above which a batch of chunks is rewritten. It bounds both the wasted
/// space and the write amplification.
const UNUSED_PERCENT_MAX: u64 = 20;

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
    let Archiver {
        backups,
        writer,
        chunks,
        ..
    } = archiver;
    writer.commit_and_delete_released().await?;
    if !writer.manifest.header.needs_sweep && !is_exact {
        return Ok(());
    }
    let Some(referenced) = referenced_chunks(writer, None, backups.scratch_space(), progress).await? else {
        return writer.commit().await;
    };
    let unused_percent_max = if is_exact { 0 } else { UNUSED_PERCENT_MAX };
    let mut unused = Vec::new();
    let mut sparse = Vec::new();
    let mut indexes = indexes(&writer.target, &writer.manifest);
    while let Some((id, index)) = indexes.next().await {
        // An operator may still recover a damaged batch.
        let Some(index) = intact(index)?.filter(|_| !writer.manifest.is_damaged(id)) else {
            continue;
        };
        let (live, dead) = referenced.partition(index, hash_of).await?;
        let [live_bytes, dead_bytes] =
            [&live, &dead].map(|blobs| blobs.iter().map(Blob::stored_bytes).sum::<u64>());
        if dead_bytes * 100 > (live_bytes + dead_bytes) * unused_percent_max {
            for hash in hashes_of(&dead) {
                chunks.hashes.remove(hash).await?;
            }
            if live.is_empty() {
                unused.push(id);
            } else {
                sparse.push(id);
            }
        }
    }
    // Free space first, because the target may be full.
    remove_batches(writer, unused);
    writer.commit_and_delete_released().await?;
    repack(writer, sparse, &referenced, progress).await?;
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
    for id in replacements(manifest, oldest) {
        verify_batch(archiver, id, progress).await?;
        if archiver.writer.manifest.is_damaged(id) {
            return Ok(());
        }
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
fn replacements(manifest: &Manifest, oldest: Hlc) -> Vec<BatchId> {
    let bases = bases_at(&manifest.batches, oldest);
    let count = bases.values().max().map_or(0, |last| last + 1);
    let mut partitions = BTreeSet::new();
    let mut ids = Vec::new();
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
            ids.push(batch.id);
        }
    }
    ids
}

/// Returns the chunks that the restore points need and that are not in `except`, or `None` if a
/// repair must come first.
pub(super) async fn referenced_chunks(
    writer: &mut ManifestWriter,
    except: Option<&ChunkSet>,
    scratch: ScratchSpace<'_>,
    progress: &JobProgressTracker,
) -> Result<Option<ChunkSet>, BackupError> {
    let mut batches = writer.manifest.batches.clone();
    batches.retain(|batch| batch.kind != BatchKind::Chunks);
    inject_bug!(
        PruneChunksOfLog,
        batches.retain(|batch| matches!(batch.kind, BatchKind::Snapshot { .. }))
    );
    let readers: Vec<_> = batches
        .iter()
        .map(|batch| BatchReader::new(&writer.target, batch.id))
        .collect();
    progress.start("finding unused object data", readers.len() as u64);
    let reads = stream::iter(readers).map(|reader| async move { (reader.id, reader.references().await) });
    let mut reads = reads.buffer_unordered(FILES_IN_FLIGHT).boxed();
    let mut referenced = ChunkSet::new(&writer.target.io, scratch);
    let mut has_unreadable = false;
    while let Some((id, hashes)) = reads.next().await {
        match hashes {
            Err(error) if error.is_corruption() => {
                writer.manifest.on_damage(id, &error);
                has_unreadable = true;
            }
            hashes => add_except(&mut referenced, hashes?, except).await?,
        }
        progress.advance(1);
    }
    // An unreadable batch may refer to any chunk, so all chunks are kept until that batch expires.
    if has_unreadable {
        let mut indexes = indexes(&writer.target, &writer.manifest);
        while let Some((_, index)) = indexes.next().await {
            let hashes = hashes_of(&intact(index)?.unwrap_or_default());
            add_except(&mut referenced, hashes, except).await?;
        }
    }
    Ok((!writer.manifest.state.needs_repair()).then_some(referenced))
}

async fn add_except(
    set: &mut ChunkSet,
    mut hashes: Vec<ChunkHash>,
    except: Option<&ChunkSet>,
) -> Result<(), BackupError> {
    if let Some(except) = except {
        (_, hashes) = except.partition(hashes, |hash| Some(*hash)).await?;
    }
    set.insert_all(hashes, ()).await
}

/// Replaces batches with new batches that contain only their referenced chunks.
async fn repack(
    writer: &mut ManifestWriter,
    mut sparse: Vec<BatchId>,
    referenced: &ChunkSet,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    progress.start("rewriting object data", sparse.len() as u64);
    while !sparse.is_empty() {
        let mut batch = writer.start_batch();
        let mut replaced = Vec::new();
        while !batch.is_full()
            && let Some(id) = sparse.pop()
        {
            let reader = BatchReader::new(&writer.target, id);
            let copying = async {
                let (live, _) = referenced.partition(reader.index().await?, hash_of).await?;
                let mut blobs = reader.read(&live);
                while let Some((blob, plain)) = blobs.try_next().await? {
                    progress.add_bytes(blob.stored_bytes());
                    batch.add(blob.kind, plain).await?;
                }
                Ok::<_, BackupError>(())
            };
            match copying.await {
                Ok(()) => replaced.push(id),
                Err(error) if error.is_corruption() => writer.manifest.on_damage(id, &error),
                Err(error) => return Err(error),
            }
            progress.advance(1);
        }
        if !batch.is_empty() {
            let batch = batch.finish(BatchKind::Chunks).await?;
            remove_batches(writer, replaced);
            writer.commit_batch(batch).await?;
            writer.delete_released().await?;
        }
    }
    Ok(())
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
