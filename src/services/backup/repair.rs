//! Finds missing and corrupt files in a backup, and copies their data from the cluster again.
//!
//! A damaged batch stays in the manifest for as long as a restore point needs it, because an
//! operator may still recover its files.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::services::Damage;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind};
use atoll_runtime::env::Clock as _;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::ObjectStore as _;
use tokio::time::Instant;

use crate::backup::archiver::{Archiver, Snapshots};
use crate::backup::batch::{self, BatchReader, Blob, pack_name};
use crate::backup::chunks::{StoredChunks, hash_of};
use crate::backup::error::BackupError;
use crate::backup::manifest::Manifest;
use crate::backup::prune::{referenced_chunks, remove_batches};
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
    let target = archiver.writer.target.clone();
    let failed = |error| BackupError::access("list", &target.location, &error);
    let mut files = target.store.list(Some(&batch::DIRECTORY.into()));
    let mut sizes: HashMap<String, u64> = HashMap::new();
    while let Some(file) = files.try_next().await.map_err(failed)? {
        if let Some((directory, _)) = file.location.as_ref().rsplit_once('/') {
            *sizes.entry(directory.to_owned()).or_default() += file.size;
        }
    }
    for batch in archiver.writer.manifest.batches.clone() {
        let has_size = sizes.get(&batch::directory(batch.id)) == Some(&batch.bytes);
        if !has_size && !archiver.writer.manifest.is_damaged(batch.id) {
            verify_batch(archiver, batch.id, progress).await?;
        }
    }
    archiver.writer.commit().await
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
    let mut confirmed = BTreeSet::<BatchId>::new();
    while let Some(batch) = remaining.last().copied() {
        if confirmed.is_empty() {
            confirmed = Box::pin(archiver.delegates.verify(&archiver.writer, &remaining)).await;
        }
        remaining.pop();
        // Only the writer's own read changes whether a batch counts as damaged.
        let is_confirmed = confirmed.remove(&batch.id) && !archiver.writer.manifest.is_damaged(batch.id);
        if is_confirmed {
            progress.add_bytes(batch.bytes);
        } else {
            verify_batch(archiver, batch.id, progress).await?;
        }
        progress.advance(batch.bytes);
        let is_next_confirmed = remaining.last().is_some_and(|next| confirmed.contains(&next.id));
        if started.elapsed() >= duration && !is_next_confirmed {
            break;
        }
    }
    let writer = &mut archiver.writer;
    writer.manifest.state.verify_next = remaining.last().map(|batch| batch.id);
    if remaining.is_empty() {
        writer.check_pages().await?;
        writer.manifest.state.verified_at = Some(writer.clock.now());
    }
    writer.commit().await
}

/// Opens every blob of a batch.
pub(super) async fn read_batch(
    reader: &BatchReader,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let mut blobs = reader.read(&reader.index().await?);
    while let Some((blob, _)) = blobs.try_next().await? {
        progress.add_bytes(blob.stored_bytes());
    }
    Ok(())
}

/// Opens every blob of a batch, and records whether the batch is damaged.
pub(super) async fn verify_batch(
    archiver: &mut Archiver,
    id: BatchId,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let reader = BatchReader::new(&archiver.writer.target, id);
    match read_batch(&reader, progress).await {
        Ok(()) => _ = archiver.writer.state_mut().damaged.remove(&id),
        Err(error) if error.is_corruption() => archiver.writer.manifest.on_damage(id, &error),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Makes the newest restore point independent of all damaged batches. New copies of chunks also
/// repair the earlier restore points.
pub(super) async fn repair(
    archiver: &mut Archiver,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let writer = &mut archiver.writer;
    let mut intact_chunks = StoredChunks::load(
        &writer.target,
        &mut writer.manifest,
        archiver.backups.scratch_space(),
    )
    .await?;
    inject_bug!(
        ReuseDamagedBackupChunks,
        std::mem::swap(&mut intact_chunks, &mut archiver.chunks)
    );
    archiver.chunks = intact_chunks;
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
    manifest
        .state
        .damaged
        .values_mut()
        .for_each(|damage| *damage = Damage::Bypassed);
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
    let writer = &mut archiver.writer;
    let mut damaged = writer.manifest.batches.clone();
    damaged.retain(|batch| batch.kind == BatchKind::Chunks && writer.manifest.is_bypassed(batch.id));
    if damaged.is_empty() || writer.manifest.state.needs_repair() {
        return Ok(());
    }
    let scratch = archiver.backups.scratch_space();
    let Some(needed) = referenced_chunks(writer, Some(&archiver.chunks.hashes), scratch, progress).await?
    else {
        return Ok(());
    };
    let mut replaced = Vec::new();
    for batch in damaged {
        let is_needed = match intact(BatchReader::new(&writer.target, batch.id).index().await)? {
            Some(index) => {
                let (found, _) = needed.partition(index, hash_of).await?;
                !found.is_empty()
            }
            None => !needed.is_unused(),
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
    let index = intact(reader.index().await)?.unwrap_or_default();
    let (_, index) = archiver.chunks.hashes.partition(index, hash_of).await?;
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
                    archiver.chunks.hashes.insert(hash, ()).await?;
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
        .await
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
