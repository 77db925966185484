//! Object data in a backup. Each chunk is stored once, whichever objects refer to it.

use std::collections::{BTreeSet, HashSet, VecDeque};

use atoll_core::format::manifest;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectValue, ObjectVersion};
use atoll_core::model::services::backup::{BatchId, BatchKind};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::backup::batch::{BatchReader, Blob, BlobKind, ChunkHash, pack_name};
use crate::backup::chunk_map::{ChunkMap, ChunkSet};
use crate::backup::delegation::Delegates;
use crate::backup::error::BackupError;
use crate::backup::image::ScratchSpace;
use crate::backup::manifest::{FILES_IN_FLIGHT, Manifest, ManifestWriter, Reference};
use crate::backup::repair::intact;
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// Number of chunks that are read from the cluster concurrently.
pub(super) const READS_IN_FLIGHT: usize = 16;
/// Maximum number of missing chunks that are retried. The next snapshot retries all others.
const MISSING_MAX: usize = 4096;

/// Returns the chunks that an object row refers to directly.
pub(super) fn references_of(partition: PartitionId, value: &ObjectValue) -> Vec<Reference> {
    let Some(version) = value.version() else {
        return Vec::new();
    };
    let is_manifest = matches!(version.bytes, ObjectBytes::Manifests(_));
    version
        .chunks()
        .into_iter()
        .map(|id| Reference {
            partition,
            id,
            is_manifest,
        })
        .collect()
}

/// Reads the index of every batch of chunks.
pub(super) fn indexes(
    target: &Target,
    manifest: &Manifest,
) -> impl Stream<Item = (BatchId, Result<Vec<Blob>, BackupError>)> + Send + Unpin + use<> {
    let batches = manifest
        .batches
        .iter()
        .filter(|batch| batch.kind == BatchKind::Chunks);
    let mut readers: Vec<_> = batches.map(|batch| BatchReader::new(target, batch.id)).collect();
    // A reader uses the last copy of a chunk.
    readers.sort_by_key(|reader| !manifest.is_damaged(reader.id));
    stream::iter(readers)
        .map(|reader| async move { (reader.id, reader.index().await) })
        .buffered(FILES_IN_FLIGHT)
        .boxed()
}

pub(super) fn hash_of(blob: &Blob) -> Option<ChunkHash> {
    match blob.kind {
        BlobKind::Chunk(hash) => Some(hash),
        _ => None,
    }
}

pub(super) fn hashes_of(index: &[Blob]) -> Vec<ChunkHash> {
    index.iter().filter_map(hash_of).collect()
}

/// Returns the hash of a chunk, unless the chunk is a list. A list is read even if it is stored.
fn data_hash(chunk: &Reference) -> Option<ChunkHash> {
    (!chunk.is_manifest).then(|| chunk.id.into())
}

/// The chunks in the batches that are not known to be damaged.
pub(super) struct StoredChunks {
    pub(super) hashes: ChunkSet,
}

impl StoredChunks {
    pub(super) async fn load(
        target: &Target,
        manifest: &mut Manifest,
        scratch: ScratchSpace<'_>,
    ) -> Result<Self, BackupError> {
        let mut hashes = ChunkSet::new(&target.io, scratch);
        let mut indexes = indexes(target, manifest);
        while let Some((id, index)) = indexes.next().await {
            match index {
                Err(error) if error.is_corruption() => manifest.on_damage(id, &error),
                _ if manifest.is_damaged(id) => {}
                index => hashes.insert_all(hashes_of(&index?), ()).await?,
            }
        }
        Ok(Self { hashes })
    }

    /// Commits the chunks that are not stored yet. Returns the hashes of all referenced chunks,
    /// including the chunks that manifests list. Unavailable chunks are recorded in the header.
    pub(super) async fn store(
        &mut self,
        writer: &mut ManifestWriter,
        backups: &BackupService,
        delegates: &mut Delegates,
        mut references: Vec<Reference>,
        progress: &JobProgressTracker,
    ) -> Result<Vec<ChunkHash>, BackupError> {
        let objects = &backups.objects;
        let mut hashes = BTreeSet::<ChunkHash>::new();
        let mut failed = HashSet::new();
        let mut batch = writer.start_batch();
        let mut archived: Option<ChunkReader> = None;
        while !references.is_empty() {
            let mut needed = std::mem::take(&mut references);
            needed.retain(|chunk| hashes.insert(chunk.id.into()) || chunk.is_manifest);
            let (_, needed) = self.hashes.partition(needed, data_hash).await?;
            let data: VecDeque<Reference> = needed
                .iter()
                .filter(|chunk| !chunk.is_manifest)
                .copied()
                .collect();
            Box::pin(delegates.copy(writer, &mut self.hashes, data, progress)).await?;
            let (_, needed) = self.hashes.partition(needed, data_hash).await?;
            let reads = stream::iter(needed)
                .map(|chunk| async move { (chunk, objects.read_chunk(chunk.partition, chunk.id).await) });
            let mut reads = reads.buffered(READS_IN_FLIGHT).boxed();
            while let Some((chunk, read)) = reads.next().await {
                let mut read = read.ok();
                let is_stored = self.hashes.contains(chunk.id.into()).await?;
                // Without the list, a prune would delete the only copy of the listed chunks.
                if read.is_none() && is_stored {
                    read = Box::pin(read_archived(
                        &mut archived,
                        writer,
                        backups.scratch_space(),
                        chunk.id,
                    ))
                    .await?;
                }
                let missing = &mut writer.manifest.header.missing_chunks;
                let Some(bytes) = read else {
                    failed.insert(ChunkHash::from(chunk.id));
                    if missing.len() < MISSING_MAX && missing.iter().all(|(other, _)| *other != chunk) {
                        missing.push((chunk, writer.clock.latest_time()));
                    }
                    continue;
                };
                let listed = chunk
                    .is_manifest
                    .then(|| manifest::decode(&bytes))
                    .flatten()
                    .unwrap_or_default();
                references.extend(listed.into_iter().map(|listed| Reference {
                    id: listed.id,
                    is_manifest: false,
                    ..chunk
                }));
                if !is_stored {
                    self.hashes.insert(chunk.id.into(), ()).await?;
                    progress.add_bytes(bytes.len() as u64);
                    batch.add(BlobKind::Chunk(chunk.id.into()), bytes).await?;
                }
                if batch.is_full() {
                    let full = std::mem::replace(&mut batch, writer.start_batch());
                    writer.commit_batch(full.finish(BatchKind::Chunks).await?).await?;
                }
            }
        }
        if !batch.is_empty() {
            writer
                .commit_batch(batch.finish(BatchKind::Chunks).await?)
                .await?;
        }
        // This change is committed together with the caller's batch, which has the references.
        let is_recovered = |hash| hashes.contains(&hash) && !failed.contains(&hash);
        writer
            .manifest
            .header
            .missing_chunks
            .retain(|(chunk, _)| !is_recovered(chunk.id.into()));
        Ok(hashes.into_iter().collect())
    }
}

/// Reads a chunk from the backup itself. Loads `reader` on first use.
async fn read_archived(
    reader: &mut Option<ChunkReader>,
    writer: &ManifestWriter,
    scratch: ScratchSpace<'_>,
    id: ChunkId,
) -> Result<Option<Bytes>, BackupError> {
    let reader = match reader {
        Some(reader) => reader,
        empty => empty.insert(ChunkReader::load(&writer.target, &writer.manifest, scratch).await?),
    };
    intact(reader.read(id).await)
}

/// Reads object data from a backup.
pub(super) struct ChunkReader {
    target: Target,
    locations: ChunkMap<(BatchId, Blob)>,
    /// The error for a batch whose index is unreadable. It matters only if a chunk is not found.
    pub(super) unreadable: Option<String>,
}

impl ChunkReader {
    pub(super) async fn load(
        target: &Target,
        manifest: &Manifest,
        scratch: ScratchSpace<'_>,
    ) -> Result<Self, BackupError> {
        let mut reader = Self {
            target: target.clone(),
            locations: ChunkMap::new(&target.io, scratch),
            unreadable: None,
        };
        let mut indexes = indexes(target, manifest);
        while let Some((id, index)) = indexes.next().await {
            match index {
                Err(error) if error.is_corruption() => reader.unreadable = Some(error.to_string()),
                index => {
                    for blob in index? {
                        if let Some(hash) = hash_of(&blob) {
                            reader.locations.insert(hash, (id, blob)).await?;
                        }
                    }
                }
            }
        }
        Ok(reader)
    }

    async fn contains_all(&self, ids: &[ChunkId]) -> Result<bool, BackupError> {
        let hashes: Vec<ChunkHash> = ids.iter().copied().map(ChunkHash::from).collect();
        Ok(self.locations.get_all(&hashes).await?.iter().all(Option::is_some))
    }

    /// Returns the error for an object whose chunks the backup does not contain.
    pub(super) fn no_data(&self) -> BackupError {
        let reason = self
            .unreadable
            .as_deref()
            .unwrap_or("it was lost before it was archived");
        BackupError::NoData {
            reason: reason.to_owned(),
        }
    }

    /// Returns the data chunks of a version in order, or `None` if the backup does not have them all.
    pub(super) async fn chunks_of(
        &self,
        version: &ObjectVersion,
    ) -> Result<Option<Vec<ChunkId>>, BackupError> {
        let mut ids = version.chunks();
        if matches!(version.bytes, ObjectBytes::Manifests(_)) && self.contains_all(&ids).await? {
            for id in std::mem::take(&mut ids) {
                let Some(listed) = manifest::decode(&self.read(id).await?) else {
                    return Ok(None);
                };
                ids.extend(listed.into_iter().map(|chunk| chunk.id));
            }
        }
        Ok(self.contains_all(&ids).await?.then_some(ids))
    }

    /// Reads a chunk. Fails with [`Self::no_data`] if the backup does not contain the chunk.
    pub(super) async fn read(&self, id: ChunkId) -> Result<Bytes, BackupError> {
        self.locate(id).await?.read(&self.target).await
    }

    pub(super) async fn locate(&self, id: ChunkId) -> Result<ChunkLocation, BackupError> {
        let (batch, blob) = self
            .locations
            .get(id.into())
            .await?
            .ok_or_else(|| self.no_data())?;
        Ok(ChunkLocation { id, batch, blob })
    }
}

/// The position of a chunk in a backup, from which a node can read it without an index.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChunkLocation {
    id: ChunkId,
    batch: BatchId,
    blob: Blob,
}

impl ChunkLocation {
    pub(super) async fn read(self, target: &Target) -> Result<Bytes, BackupError> {
        let Self { id, batch, blob } = self;
        let reader = BatchReader::new(target, batch);
        let found = reader
            .read(std::slice::from_ref(&blob))
            .try_next()
            .await?
            .filter(|(_, bytes)| id.matches(bytes));
        let mismatch = || {
            target.corrupt(
                &reader.path(&pack_name(blob.pack)),
                format!("chunk {id} does not match its hash"),
            )
        };
        found.map(|(_, bytes)| bytes).ok_or_else(mismatch)
    }
}
