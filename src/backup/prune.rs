//! Removes the data that no retained restore point needs.
//!
//! Files are deleted only after a manifest without them is durable, so a crash leaves at worst
//! unreferenced files, which the next writer deletes.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::backup::batch::{self, BatchReader, Blob, ChunkHash};
use crate::backup::chunks::{StoredChunks, hash_of, indexes};
use crate::backup::error::BackupError;
use crate::backup::jobs::Progress;
use crate::backup::manifest::{FILES_IN_FLIGHT, ManifestWriter};
use crate::model::backup::{BatchId, BatchKind, expire};
use crate::model::hlc::Hlc;

/// Share of unreferenced data above which a batch of chunks is rewritten. It bounds both the wasted
/// space and the write amplification.
const UNUSED_PERCENT_MAX: u64 = 20;

/// Removes the restore points before `cutoff`. With `is_exact`, rewrites every batch that has any
/// unreferenced chunk.
pub(super) async fn prune(
    writer: &mut ManifestWriter,
    chunks: &mut StoredChunks,
    cutoff: Hlc,
    is_exact: bool,
    progress: &Progress,
) -> Result<(), BackupError> {
    let mut batches = writer.manifest.batches.clone();
    if expire(&mut batches, &mut writer.manifest.header.timeline, cutoff) {
        writer.manifest.replace_batches(batches);
        writer.manifest.header.needs_sweep = true;
        writer.commit_and_delete_orphans().await?;
    }
    if !writer.manifest.header.needs_sweep && !is_exact {
        return Ok(());
    }
    let referenced = referenced_chunks(writer, progress).await?;
    let (mut unused, mut sparse) = (Vec::new(), Vec::new());
    let mut indexes = indexes(&writer.target, &writer.manifest);
    while let Some((id, index)) = indexes.next().await {
        // An operator may still recover the index.
        if index.as_ref().is_err_and(BackupError::is_corruption) {
            continue;
        }
        let is_live = |blob: &Blob| hash_of(blob).is_some_and(|hash| referenced.contains(&hash));
        let (live, dead): (Vec<Blob>, Vec<Blob>) = index?.into_iter().partition(is_live);
        let [live_bytes, dead_bytes] =
            [&live, &dead].map(|blobs| blobs.iter().map(Blob::stored_bytes).sum::<u64>());
        if dead_bytes * 100 > (live_bytes + dead_bytes) * if is_exact { 0 } else { UNUSED_PERCENT_MAX } {
            dead.iter()
                .filter_map(hash_of)
                .for_each(|hash| _ = chunks.0.remove(&hash));
            if live.is_empty() {
                unused.push(id);
            } else {
                sparse.push((id, live));
            }
        }
    }
    // Free space first, because the target may be full.
    remove_batches(writer, unused);
    writer.commit_and_delete_orphans().await?;
    repack(writer, sparse, progress).await?;
    writer.manifest.header.needs_sweep = false;
    writer.commit_and_delete_orphans().await
}

async fn referenced_chunks(
    writer: &ManifestWriter,
    progress: &Progress,
) -> Result<HashSet<ChunkHash>, BackupError> {
    let batches = writer
        .manifest
        .batches
        .iter()
        .filter(|batch| batch.kind != BatchKind::Chunks);
    let reads: Vec<_> = batches
        .map(|batch| BatchReader::new(&writer.target, batch.id).references())
        .collect();
    progress.start("finding unused object data", reads.len() as u64);
    let (mut reads, mut referenced) = (
        stream::iter(reads).buffer_unordered(FILES_IN_FLIGHT),
        HashSet::new(),
    );
    while let Some(hashes) = reads.try_next().await? {
        referenced.extend(hashes);
        progress.advance(1);
    }
    Ok(referenced)
}

/// Replaces batches with new batches that contain only the given blobs.
async fn repack(
    writer: &mut ManifestWriter,
    mut sparse: Vec<(BatchId, Vec<Blob>)>,
    progress: &Progress,
) -> Result<(), BackupError> {
    progress.start("rewriting object data", sparse.len() as u64);
    while !sparse.is_empty() {
        let (mut batch, mut replaced) = (writer.start_batch()?, Vec::new());
        while !batch.is_full()
            && let Some((id, live)) = sparse.pop()
        {
            let mut blobs = BatchReader::new(&writer.target, id).read(&live);
            while let Some((blob, plain)) = blobs.try_next().await? {
                progress.add_bytes(blob.stored_bytes());
                batch.add(blob.kind, plain).await?;
            }
            replaced.push(id);
            progress.advance(1);
        }
        let batch = batch.finish(BatchKind::Chunks).await?;
        remove_batches(writer, replaced.clone());
        writer.commit_batch(batch).await?;
        for id in replaced {
            writer.target.remove(&batch::directory(id)).await?;
        }
    }
    Ok(())
}

fn remove_batches(writer: &mut ManifestWriter, mut ids: Vec<BatchId>) {
    ids.sort_unstable();
    let kept = writer
        .manifest
        .batches
        .iter()
        .filter(|batch| ids.binary_search(&batch.id).is_err());
    writer.manifest.replace_batches(kept.copied().collect());
}
