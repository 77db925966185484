//! Finds missing and corrupt files in a backup, and copies their data from the cluster again.
//!
//! A damaged batch stays in the manifest for as long as a restore point needs it, because an
//! operator may still recover its files.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::services::Damage;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind};
use atoll_runtime::env::Clock as _;
use bytes::Bytes;
use tokio::time::Instant;

use crate::backup::archiver::{Archiver, Snapshots};
use crate::backup::batch::{BatchReader, Blob, pack_name};
use crate::backup::chunks::{hash_of, hashes_of};
use crate::backup::error::BackupError;
use crate::backup::manifest::Manifest;
use crate::backup::prune::{referenced_chunks, remove_batches};
use crate::backup::scan::{HashFilter, Scan, ScanResult};
use crate::backup::sharded_set::absent;
use crate::jobs::JobProgressTracker;

/// Size that one node verifies per day, which averages 12 MB/s.
const VERIFIED_BYTES_PER_DAY: u64 = 1_000_000_000_000;
const SECONDS_PER_DAY: u64 = 24 * 3600;

/// Returns the shortest interval between verifications in which each node reads `share_bytes`.
///
/// The result stays well below `retention`, because a prune must otherwise verify the new object data.
pub(super) fn verify_interval_min(share_bytes: u64, retention: Duration) -> Duration {
    let days = share_bytes / VERIFIED_BYTES_PER_DAY;
    Duration::from_secs(days * SECONDS_PER_DAY).min(retention / 2)
}

/// Lists the target, and verifies the batches whose size has changed.
pub(super) async fn check_sizes(
    archiver: &mut Archiver,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let Archiver {
        writer, delegates, ..
    } = archiver;
    let mut batches = writer.manifest.batches.clone();
    batches.retain(|batch| !writer.manifest.is_damaged(batch.id));
    batches.sort_by_key(|batch| batch.id);
    let mut results = delegates
        .scan(writer, &Scan::CheckSize, batches, &JobProgressTracker::default())
        .await?;
    results.retain(|(_, result)| result.is_selected());
    let changed = results.into_iter().map(|(batch, _)| batch).collect();
    delegates.scan(writer, &Scan::Verify, changed, progress).await?;
    writer.commit().await
}

/// Starts a verification of all batches.
pub(super) fn start_verification(manifest: &mut Manifest) {
    manifest.state.verify_next = manifest.batches.iter().map(|batch| batch.id).max();
}

/// Continues the running verification for about `duration`.
pub(super) async fn verify_for(
    archiver: &mut Archiver,
    duration: Duration,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let started = Instant::now();
    let manifest = &archiver.writer.manifest;
    let mut remaining = manifest.batches.clone();
    remaining.retain(|batch| Some(batch.id) <= manifest.state.verify_next);
    remaining.sort_by_key(|batch| batch.id);
    let mut remaining: VecDeque<BackupBatch> = remaining.into_iter().rev().collect();
    let Archiver {
        writer, delegates, ..
    } = archiver;
    while !remaining.is_empty() && started.elapsed() < duration {
        for (batch, result) in delegates.scan_next(writer, &Scan::Verify, &mut remaining).await? {
            if !result.is_damaged() {
                writer.state_mut().damaged.remove(&batch.id);
            }
            progress.add_bytes(batch.bytes);
            progress.advance(batch.bytes);
        }
    }
    writer.manifest.state.verify_next = remaining.front().map(|batch| batch.id);
    if remaining.is_empty() {
        writer.check_pages().await?;
        writer.manifest.state.verified_at = Some(writer.clock.now());
    }
    writer.commit().await
}

/// Rebuilds the chunk index without the damaged batches, even if the load finds more damage.
async fn rebuild_index(archiver: &mut Archiver) -> Result<(), BackupError> {
    inject_bug!(ReuseDamagedBackupChunks, return Ok(()));
    loop {
        let known = archiver.writer.state().damaged.len();
        archiver.index.clear();
        archiver.load_index(Duration::MAX).await?;
        if archiver.writer.state().damaged.len() == known {
            return Ok(());
        }
    }
}

/// Makes the newest restore point independent of all damaged batches. New copies of chunks also
/// repair the earlier restore points.
pub(super) async fn repair(
    archiver: &mut Archiver,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    if let Err(error) = rebuild_index(archiver).await {
        // A full disk must not stop the archiving of the log.
        Box::pin(archiver.run(Snapshots::Required, progress)).await?;
        return Err(error);
    }
    let writer = &archiver.writer;
    let mut damaged = writer.manifest.batches.clone();
    damaged.retain(|batch| writer.manifest.is_damaged(batch.id));
    progress.start("copying the intact parts of damaged files", damaged.len() as u64);
    for batch in &damaged {
        if batch.kind == BatchKind::Chunks {
            salvage(archiver, batch.id).await?;
        }
        progress.advance(1);
    }
    Box::pin(archiver.run(Snapshots::All, progress)).await?;
    let manifest = &mut archiver.writer.manifest;
    // Damage that was found during the snapshots needs another repair.
    for batch in &damaged {
        manifest.state.damaged.insert(batch.id, Damage::Bypassed);
    }
    damaged.retain(|batch| manifest.state.verify_next.is_none() && is_redundant_snapshot(manifest, batch));
    remove_batches(
        &mut archiver.writer,
        damaged.iter().map(|batch| batch.id).collect(),
    );
    remove_replaced_chunks(archiver, progress).await?;
    tracing::warn!(location = %archiver.writer.target.location, "copied the data of damaged backup files again");
    archiver.writer.commit().await
}

/// Returns whether an earlier snapshot and the log can replace a snapshot.
fn is_redundant_snapshot(manifest: &Manifest, batch: &BackupBatch) -> bool {
    let BatchKind::Snapshot {
        partition,
        follows_gap: false,
        ..
    } = batch.kind
    else {
        return false;
    };
    let earlier = manifest
        .batches
        .iter()
        .rev()
        .skip_while(|other| other.id != batch.id)
        .skip(1);
    earlier
        .take_while(|other| other.kind == BatchKind::Chunks || !manifest.is_damaged(other.id))
        .any(|other| matches!(other.kind, BatchKind::Snapshot { partition: id, .. } if id == partition))
}

/// Removes the damaged batches of chunks whose referenced chunks all have an intact copy.
pub(super) async fn remove_replaced_chunks(
    archiver: &mut Archiver,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    while let Err(error) = Box::pin(try_remove_replaced_chunks(archiver, progress)).await {
        archiver.delegates.recover(error)?;
    }
    Ok(())
}

async fn try_remove_replaced_chunks(
    archiver: &mut Archiver,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let Archiver {
        writer,
        delegates,
        index,
        ..
    } = archiver;
    let mut damaged = writer.manifest.batches.clone();
    damaged.retain(|batch| batch.kind == BatchKind::Chunks && writer.manifest.is_bypassed(batch.id));
    if damaged.is_empty() || writer.manifest.state.needs_repair() {
        return Ok(());
    }
    index.load(writer, delegates, Duration::MAX).await?;
    let filter = HashFilter::NotIn(index.set().clone());
    let Some(needed) = referenced_chunks(writer, delegates, filter, progress).await? else {
        return Ok(());
    };
    let mut replaced = Vec::new();
    let scan = Scan::Measure(needed.set);
    for (batch, result) in delegates
        .scan(writer, &scan, damaged, &JobProgressTracker::default())
        .await?
    {
        let is_needed = match result {
            ScanResult::Measured { live_bytes, .. } => live_bytes > 0,
            _ => !needed.is_empty,
        };
        if !is_needed {
            replaced.push(batch.id);
        }
    }
    remove_batches(writer, replaced);
    Ok(())
}

/// Copies the readable chunks of a damaged batch, which the cluster may no longer have.
async fn salvage(archiver: &mut Archiver, id: BatchId) -> Result<(), BackupError> {
    let reader = BatchReader::new(&archiver.writer.target, id);
    let mut index = intact(reader.index().await)?.unwrap_or_default();
    index.retain(|blob| hash_of(blob).is_some());
    let found = archiver
        .index
        .contains(&archiver.delegates, &hashes_of(&index))
        .await?;
    let index = absent(index, found);
    let mut copied = Vec::new();
    let packs: Vec<Vec<Blob>> = index
        .chunk_by(|one, next| one.pack == next.pack)
        .map(Vec::from)
        .collect();
    let mut batch = archiver.writer.start_batch();
    for blobs in packs {
        let path = reader.path(&pack_name(blobs[0].pack));
        let stored: Bytes = intact(reader.target.get(&path, None).await)?.unwrap_or_default();
        for blob in blobs {
            for (blob, plain) in intact(reader.open(vec![blob], stored.clone(), 0).await)?.unwrap_or_default()
            {
                if let Some(hash) = hash_of(&blob) {
                    copied.push(hash);
                    batch.add(blob.kind, plain).await?;
                }
            }
        }
    }
    if batch.is_empty() {
        return Ok(());
    }
    archiver
        .writer
        .commit_batch(batch.finish(BatchKind::Chunks).await?)
        .await?;
    archiver.index.insert(&archiver.delegates, &copied).await
}

/// Converts an error for missing or corrupt data to `None`.
pub(super) fn intact<T>(result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match result {
        Err(error) if error.is_corruption() => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_interval_grows_with_the_size_up_to_half_of_the_retention() {
        let day = Duration::from_secs(SECONDS_PER_DAY);
        for (gigabytes, days) in [(0, 0), (999, 0), (3_500, 3), (100_000, 15)] {
            assert_eq!(
                verify_interval_min(gigabytes * 1_000_000_000, day * 30),
                day * days
            );
        }
    }
}
