//! Takes snapshots of several partitions at once, each on a node that holds the partition.
//!
//! Log archiving waits for the commits, because a restore replays only the batches after a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::services::backup::{BackupBatch, BatchId};
use futures_util::future::join_all;

use crate::backup::archiver::{Archiver, Snapshots};
use crate::backup::batch::{BatchReader, ChunkHash};
use crate::backup::error::BackupError;
use crate::backup::manifest::Reference;
use crate::backup::sessions::SessionRequest;
use crate::backup::sharded_set::HASHES_PER_REQUEST;
use crate::backup::task::{BackupTaskOutcome, Work, unexpected_outcome};
use crate::jobs::JobProgressTracker;

/// Selects at most one partition for each node. The writer fetches a partition that no available
/// node holds.
pub(super) fn assign(archiver: &Archiver, due: &BTreeSet<PartitionId>) -> BTreeMap<NodeId, PartitionId> {
    let log = &archiver.backups.log;
    let members = archiver.delegates.members();
    let mut assigned = BTreeMap::new();
    for partition in due {
        let voters = log
            .router
            .as_ref()
            .map(|router| router.planned_voters(*partition));
        let mut holders = voters.unwrap_or_default();
        holders.retain(|node| members.contains(node));
        if holders.is_empty() {
            holders.push(log.identity.node);
        }
        if let Some(node) = holders.into_iter().find(|node| !assigned.contains_key(node)) {
            assigned.insert(node, *partition);
        }
    }
    assigned
}

/// The writer's record of an unfinished snapshot.
struct RunningSnapshot {
    node: NodeId,
    partition: PartitionId,
    batch: BatchId,
    step: u64,
    /// References that the node must add before its next step.
    references: Vec<ChunkHash>,
    /// The partition's missing chunks that the snapshot has not needed so far.
    obsolete: BTreeSet<ChunkHash>,
}

enum SnapshotStatus {
    NeedsChunks(Vec<Reference>),
    Sealed(BackupBatch, VersionVector),
}

impl RunningSnapshot {
    /// Requests steps until the writer has to store chunks or commit the batch.
    async fn advance(&mut self, archiver: &Archiver) -> Result<SnapshotStatus, BackupError> {
        let Archiver {
            writer, delegates, ..
        } = archiver;
        let batch = self.batch;
        for page in std::mem::take(&mut self.references).chunks(HASHES_PER_REQUEST) {
            delegates
                .resume(self.node, SessionRequest::AddReferences(batch, page.to_vec()))
                .await?;
        }
        loop {
            let step = self.step;
            self.step += 1;
            let outcome = if step == 0 {
                let work = Work::Snapshot {
                    batch,
                    partition: self.partition,
                    stored: archiver.index.set().clone(),
                };
                delegates.run(writer, self.node, work).await?
            } else {
                delegates
                    .resume(self.node, SessionRequest::ContinueSnapshot { batch, step })
                    .await?
            };
            match outcome {
                BackupTaskOutcome::SnapshotSuspended { needed } if needed.is_empty() => {}
                BackupTaskOutcome::SnapshotSuspended { needed } => {
                    return Ok(SnapshotStatus::NeedsChunks(needed));
                }
                BackupTaskOutcome::SnapshotSealed { batch, vector } => {
                    if self.node != delegates.local() {
                        // Proves that the batch is at the writer's target, under the writer's key.
                        BatchReader::new(&writer.target, batch.id).index().await?;
                    }
                    return Ok(SnapshotStatus::Sealed(batch, vector));
                }
                _ => return Err(unexpected_outcome()),
            }
        }
    }
}

/// Takes and commits the assigned snapshots. Returns the partitions whose snapshot has succeeded.
pub(super) async fn take(
    archiver: &mut Archiver,
    assigned: BTreeMap<NodeId, PartitionId>,
    selection: Snapshots,
    progress: &JobProgressTracker,
) -> Result<Vec<PartitionId>, BackupError> {
    let mut running = Vec::new();
    for (node, partition) in assigned {
        archiver.overflowed.remove(&partition);
        let obsolete = match selection {
            Snapshots::All => missing_chunks_to_recheck(archiver, partition),
            Snapshots::Required | Snapshots::Due => BTreeSet::new(),
        };
        running.push(RunningSnapshot {
            node,
            partition,
            batch: archiver.writer.reserve_batch(),
            step: 0,
            references: Vec::new(),
            obsolete,
        });
    }
    let mut finished = Vec::new();
    let mut failures = Vec::new();
    while !running.is_empty() {
        let mut steps = Vec::new();
        for snapshot in &mut running {
            steps.push(snapshot.advance(archiver));
        }
        let results = join_all(steps).await;
        let finished_before = finished.len();
        let mut needed = Vec::new();
        for (mut snapshot, result) in std::mem::take(&mut running).into_iter().zip(results) {
            match result {
                Ok(SnapshotStatus::NeedsChunks(chunks)) => {
                    let (lists, data): (Vec<_>, Vec<_>) =
                        chunks.into_iter().partition(|chunk| chunk.is_manifest);
                    snapshot.references = archiver.store_chunks(lists, progress).await?.hashes;
                    for chunk in &data {
                        snapshot.obsolete.remove(&ChunkHash::from(chunk.id));
                    }
                    for hash in &snapshot.references {
                        snapshot.obsolete.remove(hash);
                    }
                    needed.extend(data);
                    running.push(snapshot);
                }
                Ok(SnapshotStatus::Sealed(batch, vector)) => {
                    progress.add_bytes(batch.bytes);
                    archiver.add_snapshot(batch, &vector)?;
                    remove_resolved_entries(archiver, &snapshot);
                    finished.push(snapshot.partition);
                }
                Err(error) => {
                    archiver.writer.discard_batch(snapshot.batch).await;
                    failures.push((snapshot.node, error));
                }
            }
        }
        if finished.len() > finished_before {
            archiver.writer.commit().await?;
        }
        // A single call stores a chunk once, even if several partitions refer to it.
        archiver.store_chunks(needed, progress).await?;
    }
    if !failures.is_empty() {
        exclude_failed_nodes(archiver, failures).await?;
    }
    Ok(finished)
}

/// Returns a partition's missing chunks, which may belong to deleted objects.
fn missing_chunks_to_recheck(archiver: &Archiver, partition: PartitionId) -> BTreeSet<ChunkHash> {
    let missing = &archiver.writer.header().missing_chunks;
    let chunks = missing.iter().filter(|(chunk, _)| chunk.partition == partition);
    chunks.map(|(chunk, _)| chunk.id.into()).collect()
}

/// Removes the entries for missing chunks that a finished snapshot has made unnecessary.
fn remove_resolved_entries(archiver: &mut Archiver, snapshot: &RunningSnapshot) {
    let has_overflowed = archiver.overflowed.contains(&snapshot.partition);
    let is_resolved = |chunk: &Reference| {
        if chunk.is_overflow() {
            !has_overflowed
        } else {
            snapshot.obsolete.contains(&ChunkHash::from(chunk.id))
        }
    };
    let missing = &mut archiver.writer.header_mut().missing_chunks;
    missing.retain(|(chunk, _)| chunk.partition != snapshot.partition || !is_resolved(chunk));
}

/// Excludes the nodes that have caused snapshots to fail. Fails if the writer is one of them.
async fn exclude_failed_nodes(
    archiver: &mut Archiver,
    mut failures: Vec<(NodeId, BackupError)>,
) -> Result<(), BackupError> {
    // A lost share also fails the snapshots of healthy nodes.
    let lost = archiver.index.remove_lost_shares(&archiver.delegates).await;
    if !lost.is_empty() {
        failures = lost;
    }
    for (node, error) in failures {
        if node == archiver.delegates.local() {
            archiver.delegates.recover(error)?;
        } else {
            archiver.delegates.exclude(node, &error);
        }
    }
    Ok(())
}
