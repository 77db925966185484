//! Object data in a backup. Each chunk is stored once, whichever objects refer to it.

use atoll_core::format::manifest;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectValue, ObjectVersion};
use atoll_core::model::services::backup::{BatchId, BatchKind};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::backup::batch::{BatchReader, Blob, BlobKind, ChunkHash, pack_name};
use crate::backup::chunk_map::ChunkMap;
use crate::backup::error::BackupError;
use crate::backup::image::ScratchSpace;
use crate::backup::manifest::{FILES_IN_FLIGHT, Manifest, Reference};
use crate::backup::target::Target;

/// Number of chunks that are read from the cluster concurrently.
pub(super) const READS_IN_FLIGHT: usize = 16;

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
