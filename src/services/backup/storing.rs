//! Adds the chunks that log entries and snapshots refer to, unless the backup contains them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_core::model::services::backup::BatchKind;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::backup::archiver::Archiver;
use crate::backup::batch::{BatchReader, BatchWriter, BlobKind, ChunkHash};
use crate::backup::chunks::{READS_IN_FLIGHT, hash_of};
use crate::backup::error::BackupError;
use crate::backup::manifest::Reference;
use crate::backup::repair::intact;
use crate::backup::scan::Scan;
use crate::backup::snapshot_copy::listed_in;
use crate::jobs::JobProgressTracker;

/// Maximum number of missing chunks that are retried one by one. See [`Reference::overflow`].
pub(super) const MISSING_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct StoredReferences {
    /// All referenced chunks, including the contents of lists.
    pub(super) hashes: Vec<ChunkHash>,
    /// Missing lists that were read. They count as missing until a batch refers to their contents.
    pub(super) recovered_lists: BTreeSet<Reference>,
}

impl StoredReferences {
    /// Adds the chunks and lists of `other`. The hashes stay sorted and distinct.
    pub(super) fn merge(&mut self, other: Self) {
        self.hashes.extend(other.hashes);
        self.hashes.sort_unstable();
        self.hashes.dedup();
        self.recovered_lists.extend(other.recovered_lists);
    }
}

/// Stores one list of references.
pub(super) struct ChunkCopy<'a> {
    archiver: &'a mut Archiver,
    progress: &'a JobProgressTracker,
    batch: BatchWriter,
    /// The chunks that were found in the index.
    indexed: BTreeSet<ChunkHash>,
    copied: BTreeSet<ChunkHash>,
    failed: BTreeSet<ChunkHash>,
}

impl<'a> ChunkCopy<'a> {
    pub(super) fn new(archiver: &'a mut Archiver, progress: &'a JobProgressTracker) -> Self {
        Self {
            batch: archiver.writer.start_batch(),
            archiver,
            progress,
            indexed: BTreeSet::new(),
            copied: BTreeSet::new(),
            failed: BTreeSet::new(),
        }
    }

    /// Commits the chunks that are not stored yet. Unavailable chunks are recorded in the header.
    pub(super) async fn run(
        mut self,
        mut references: Vec<Reference>,
    ) -> Result<StoredReferences, BackupError> {
        let mut hashes = BTreeSet::<ChunkHash>::new();
        while !references.is_empty() {
            references.retain(|chunk| hashes.insert(chunk.id.into()) || chunk.is_manifest);
            self.delegate(&references).await?;
            // A list is read even if it is stored.
            references.retain(|chunk| chunk.is_manifest || !self.is_stored(chunk));
            references = self.copy_locally(references).await?;
        }
        let Archiver {
            writer,
            index,
            delegates,
            ..
        } = self.archiver;
        if !self.batch.is_empty() {
            writer
                .commit_batch(self.batch.finish(BatchKind::Chunks).await?)
                .await?;
        }
        index.insert(delegates, &Vec::from_iter(self.copied)).await?;
        let is_recovered = |chunk: &Reference| {
            let hash = ChunkHash::from(chunk.id);
            hashes.contains(&hash) && !self.failed.contains(&hash)
        };
        let missing = &mut writer.header_mut().missing_chunks;
        missing.retain(|(chunk, _)| chunk.is_manifest || !is_recovered(chunk));
        Ok(StoredReferences {
            recovered_lists: missing
                .iter()
                .map(|(chunk, _)| *chunk)
                .filter(is_recovered)
                .collect(),
            hashes: hashes.into_iter().collect(),
        })
    }

    fn is_stored(&self, chunk: &Reference) -> bool {
        let hash = ChunkHash::from(chunk.id);
        self.indexed.contains(&hash) || self.copied.contains(&hash)
    }

    /// Looks up the chunks, and lets other nodes copy the new data.
    async fn delegate(&mut self, chunks: &[Reference]) -> Result<(), BackupError> {
        let Archiver {
            writer,
            index,
            delegates,
            ..
        } = &mut *self.archiver;
        let hashes: Vec<ChunkHash> = chunks.iter().map(|chunk| chunk.id.into()).collect();
        let found = index.contains(delegates, &hashes).await?;
        let mut data = Vec::new();
        for (chunk, is_found) in chunks.iter().zip(found) {
            if is_found {
                self.indexed.insert(chunk.id.into());
            } else if !chunk.is_manifest {
                data.push(*chunk);
            }
        }
        let copied = Box::pin(delegates.copy(writer, data.into(), self.progress)).await?;
        self.copied.extend(copied);
        Ok(())
    }

    /// Copies chunks on this node. Returns the contents of the lists among them.
    async fn copy_locally(&mut self, chunks: Vec<Reference>) -> Result<Vec<Reference>, BackupError> {
        let backups = Arc::clone(&self.archiver.backups);
        let objects = &backups.objects;
        let reads = stream::iter(chunks)
            .map(|chunk| async move { (chunk, objects.read_chunk(chunk.partition, chunk.id).await) });
        let mut reads = reads.buffered(READS_IN_FLIGHT).boxed();
        let mut listed = Vec::new();
        let mut lost_lists = Vec::new();
        while let Some((chunk, read)) = reads.next().await {
            let may_be_stored = self.is_stored(&chunk) || !self.archiver.index.is_complete();
            match read {
                Ok(bytes) => {
                    if chunk.is_manifest {
                        listed.extend(listed_in(chunk, &bytes));
                    }
                    self.add(chunk, bytes).await?;
                }
                Err(_) if chunk.is_manifest && may_be_stored => lost_lists.push(chunk),
                Err(_) => self.record_missing(chunk),
            }
        }
        // Without a list, a prune would delete the only copy of the listed chunks.
        let archived = Box::pin(read_archived(self.archiver, &lost_lists)).await?;
        for list in lost_lists {
            match archived
                .get(&ChunkHash::from(list.id))
                .filter(|bytes| list.id.matches(bytes))
            {
                Some(bytes) => listed.extend(listed_in(list, bytes)),
                None => self.record_missing(list),
            }
        }
        Ok(listed)
    }

    async fn add(&mut self, chunk: Reference, bytes: Bytes) -> Result<(), BackupError> {
        if self.is_stored(&chunk) {
            return Ok(());
        }
        self.copied.insert(chunk.id.into());
        self.progress.add_bytes(bytes.len() as u64);
        self.batch.add(BlobKind::Chunk(chunk.id.into()), bytes).await?;
        if self.batch.is_full() {
            let writer = &mut self.archiver.writer;
            let full = std::mem::replace(&mut self.batch, writer.start_batch());
            writer.commit_batch(full.finish(BatchKind::Chunks).await?).await?;
        }
        Ok(())
    }

    fn record_missing(&mut self, chunk: Reference) {
        self.failed.insert(chunk.id.into());
        let writer = &mut self.archiver.writer;
        let missing = &mut writer.manifest.header.missing_chunks;
        let is_listed = |entry| missing.iter().any(|(other, _)| *other == entry);
        let mut entry = chunk;
        if missing.len() >= MISSING_MAX && !is_listed(chunk) {
            entry = Reference::overflow(chunk.partition);
            self.archiver.overflowed.insert(chunk.partition);
        }
        if !is_listed(entry) {
            missing.push((entry, writer.clock.latest_time()));
        }
    }
}

/// Reads chunks from the backup itself. Omits the chunks that have no intact copy.
async fn read_archived(
    archiver: &mut Archiver,
    chunks: &[Reference],
) -> Result<BTreeMap<ChunkHash, Bytes>, BackupError> {
    let mut found = BTreeMap::new();
    if chunks.is_empty() {
        return Ok(found);
    }
    let Archiver {
        writer, delegates, ..
    } = archiver;
    let wanted: BTreeSet<ChunkHash> = chunks.iter().map(|chunk| chunk.id.into()).collect();
    let mut batches = writer.manifest.batches.clone();
    batches.retain(|batch| batch.kind == BatchKind::Chunks);
    let scan = Scan::Find(wanted.clone());
    let mut results = delegates
        .scan(writer, &scan, batches, &JobProgressTracker::default())
        .await?;
    results.retain(|(_, result)| result.is_selected());
    for (batch, _) in results {
        let reader = BatchReader::new(&writer.target, batch.id);
        for blob in intact(reader.index().await)?.unwrap_or_default() {
            if let Some(hash) = hash_of(&blob).filter(|hash| wanted.contains(hash))
                && let Some((_, bytes)) = intact(reader.read(&[blob]).try_next().await)?.flatten()
            {
                found.insert(hash, bytes);
            }
        }
    }
    Ok(found)
}
