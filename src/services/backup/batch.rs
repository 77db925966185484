//! Batches: immutable directories that consist of *pack* files and an index of the blobs in them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind};
use atoll_runtime::env::blocking::BlockingWork;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use merkle_hash::{Algorithm, MerkleTree};
use serde::{Deserialize, Serialize};

use crate::backup::error::BackupError;
use crate::backup::target::Target;

/// The directory that contains all batches.
pub(super) const DIRECTORY: &str = "batches";
pub const INDEX: &str = "index";
/// Uncompressed size at which a pack is written. Packs are read, hashed and uploaded in memory.
const PACK_BYTES: usize = 8 << 20;
/// Uncompressed size at which a batch of log entries or chunks is committed. It bounds the work
/// that is repeated after a crash.
pub(super) const BATCH_BYTES: u64 = 128 << 20;
/// Number of packs that are transferred concurrently.
const PACKS_IN_FLIGHT: usize = 3;
/// Size at which the queued files are uploaded, even if large blobs have made them fewer.
const QUEUED_BYTES_MAX: usize = PACKS_IN_FLIGHT * PACK_BYTES;
const REFERENCES_PER_BLOB: usize = 1 << 16;
/// Memory for the envelope and the index entry of each blob. It counts toward the sizes of packs and
/// batches, which therefore also limit the number of tiny blobs.
const ENVELOPE_CAPACITY: usize = 256;

/// Identifies a chunk by the first half of its content hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct ChunkHash([u8; 16]);

impl ChunkHash {
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<ChunkId> for ChunkHash {
    fn from(id: ChunkId) -> Self {
        let hash = id.hash();
        Self(std::array::from_fn(|index| hash[index]))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BlobKind {
    /// A piece of a snapshot's [record stream](atoll_core::format::snapshot).
    Records,
    /// A list of encoded commits.
    Commits(PartitionId),
    Chunk(ChunkHash),
    /// The concatenated hashes of the chunks that the batch refers to.
    References,
}

/// An entry of a batch's index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub(super) kind: BlobKind,
    pub(super) pack: u32,
    pub(super) range: Range<u64>,
}

impl Blob {
    pub(super) fn stored_bytes(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }
}

pub fn directory(id: BatchId) -> String {
    format!("{DIRECTORY}/{id}")
}

pub fn pack_name(number: u32) -> String {
    format!("{number:06}.pack")
}

/// Computes the Merkle root of a batch's local directory, including any unexpected files. Blocks.
pub(super) fn directory_root(path: &Path) -> Result<[u8; 32], BackupError> {
    let tree = MerkleTree::builder(path.to_string_lossy())
        .hash_names(true)
        .build();
    let tree = tree.map_err(|error| BackupError::access("hash", path.display(), &error))?;
    Ok(tree
        .root
        .item
        .hash
        .try_into()
        .expect("BLAKE3 hashes have 32 bytes"))
}

/// The hashes of a batch's files by name, which yield the same root as [`directory_root`].
#[derive(Default)]
pub(super) struct FileHashes(BTreeMap<String, Vec<u8>>);

impl FileHashes {
    pub(super) async fn add(
        &mut self,
        blocking: BlockingWork,
        name: &str,
        bytes: Bytes,
    ) -> Result<(), BackupError> {
        let contents = blocking
            .run_background(move || Algorithm::Blake3.compute_hash(&bytes))
            .await?;
        let hash = Algorithm::Blake3.compute_hash_from_slices(name.as_bytes(), &contents);
        self.0.insert(name.to_owned(), hash);
        Ok(())
    }

    pub(super) fn root(&self, id: BatchId) -> [u8; 32] {
        let hashes: Vec<&[u8]> = self.0.values().map(Vec::as_slice).collect();
        let contents = Algorithm::Blake3
            .compute_merkle_hash(&hashes)
            .expect("every batch has an index");
        let root = Algorithm::Blake3.compute_hash_from_slices(id.to_string().as_bytes(), &contents);
        root.try_into().expect("BLAKE3 hashes have 32 bytes")
    }
}

/// Writes one batch. The batch is not part of the backup until the manifest lists it.
///
/// Between calls, a writer holds its index and less than [`QUEUED_BYTES_MAX`] plus [`PACK_BYTES`] of
/// data. A slow target blocks [`Self::add`].
pub(super) struct BatchWriter {
    target: Target,
    id: BatchId,
    hashes: FileHashes,
    /// The contents of the files that have not been uploaded yet, by path.
    queued: BTreeMap<String, Bytes>,
    index: Vec<Blob>,
    /// The blobs of the next pack.
    buffered: Vec<(BlobKind, Bytes)>,
    buffered_bytes: usize,
    plain_bytes: u64,
    stored_bytes: u64,
    packs: u32,
}

impl BatchWriter {
    pub(super) fn new(target: &Target, id: BatchId) -> Self {
        Self {
            hashes: FileHashes::default(),
            queued: BTreeMap::new(),
            target: target.clone(),
            id,
            index: Vec::new(),
            buffered: Vec::new(),
            buffered_bytes: 0,
            plain_bytes: 0,
            stored_bytes: 0,
            packs: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.plain_bytes == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.plain_bytes >= BATCH_BYTES
    }

    pub(super) async fn add(&mut self, kind: BlobKind, plain: Bytes) -> Result<(), BackupError> {
        let size = plain.len() + ENVELOPE_CAPACITY;
        self.buffered_bytes += size;
        self.plain_bytes += size as u64;
        self.buffered.push((kind, plain));
        if self.buffered_bytes >= PACK_BYTES {
            self.write_pack().await?;
        }
        Ok(())
    }

    pub(super) async fn add_references(&mut self, hashes: &[ChunkHash]) -> Result<(), BackupError> {
        for hashes in hashes.chunks(REFERENCES_PER_BLOB) {
            self.add(
                BlobKind::References,
                hashes.iter().flat_map(|hash| hash.0).collect(),
            )
            .await?;
        }
        Ok(())
    }

    async fn write_pack(&mut self) -> Result<(), BackupError> {
        let pack = self.packs;
        let blobs = std::mem::take(&mut self.buffered);
        let target = self.target.clone();
        let path = self.path(&pack_name(pack));
        let capacity = std::mem::take(&mut self.buffered_bytes);
        let sealing = self.target.io.blocking().run_background(move || {
            let mut file = Vec::with_capacity(capacity);
            let mut index = Vec::new();
            for (kind, plain) in blobs {
                let start = file.len() as u64;
                target.append_blob(&path, &plain, &mut file);
                index.push(Blob {
                    kind,
                    pack,
                    range: start..file.len() as u64,
                });
            }
            file.shrink_to_fit();
            (file, index)
        });
        let (file, index) = sealing.await?;
        self.index.extend(index);
        self.packs += 1;
        self.write(&pack_name(pack), file.into()).await
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", directory(self.id))
    }

    async fn write(&mut self, name: &str, bytes: Bytes) -> Result<(), BackupError> {
        self.stored_bytes += bytes.len() as u64;
        self.hashes
            .add(self.target.io.blocking(), name, bytes.clone())
            .await?;
        let path = self.path(name);
        // Concurrent writes hide the latency of a remote target, but do not speed up a directory.
        let is_local = self.target.local_path(&path).is_some();
        self.queued.insert(path, bytes);
        if is_local || self.queued.len() >= PACKS_IN_FLIGHT || self.queued_bytes() >= QUEUED_BYTES_MAX {
            self.upload_queued().await?;
        }
        Ok(())
    }

    fn queued_bytes(&self) -> usize {
        self.queued.values().map(Bytes::len).sum()
    }

    async fn upload_queued(&mut self) -> Result<(), BackupError> {
        let files = std::mem::take(&mut self.queued);
        let mut uploads = Vec::new();
        for (path, bytes) in &files {
            uploads.push(self.target.put(path, bytes.clone()));
        }
        try_join_all(uploads).await?;
        Ok(())
    }

    /// Seals the batch and makes its files durable at the target.
    pub(super) async fn finish(mut self, kind: BatchKind) -> Result<BackupBatch, BackupError> {
        if !self.buffered.is_empty() {
            self.write_pack().await?;
        }
        self.write(INDEX, self.target.encode(&self.path(INDEX), &self.index))
            .await?;
        self.upload_queued().await?;
        Ok(BackupBatch {
            id: self.id,
            kind,
            bytes: self.stored_bytes,
            root: self.hashes.root(self.id),
        })
    }
}

/// Reads the blobs of a batch.
#[derive(Clone)]
pub(super) struct BatchReader {
    pub(super) target: Target,
    pub(super) id: BatchId,
}

impl BatchReader {
    pub(super) fn new(target: &Target, id: BatchId) -> Self {
        Self {
            target: target.clone(),
            id,
        }
    }

    pub(super) fn path(&self, name: &str) -> String {
        format!("{}/{name}", directory(self.id))
    }

    pub(super) async fn index(&self) -> Result<Vec<Blob>, BackupError> {
        self.target.get_value(&self.path(INDEX)).await
    }

    /// Reads the given entries of the index, with one request per pack.
    pub(super) fn read(
        &self,
        blobs: &[Blob],
    ) -> impl Stream<Item = Result<(Blob, Bytes), BackupError>> + Send + Unpin + use<> {
        let reads = blobs.chunk_by(|one, next| one.pack == next.pack).map(|blobs| {
            let reader = self.clone();
            let blobs = blobs.to_vec();
            async move {
                let range = blobs[0].range.start..blobs[blobs.len() - 1].range.end;
                let stored = reader
                    .target
                    .get(&reader.path(&pack_name(blobs[0].pack)), Some(range.clone()))
                    .await?;
                Ok::<_, BackupError>(stream::iter(reader.open(blobs, stored, range.start).await?).map(Ok))
            }
        });
        stream::iter(reads.collect::<Vec<_>>())
            .buffered(PACKS_IN_FLIGHT)
            .try_flatten()
            .boxed()
    }

    /// Opens blobs of one pack. `stored` holds the pack's bytes from `offset` on.
    pub(super) async fn open(
        &self,
        blobs: Vec<Blob>,
        stored: Bytes,
        offset: u64,
    ) -> Result<Vec<(Blob, Bytes)>, BackupError> {
        let reader = self.clone();
        let open = move |blob: Blob| {
            let target = &reader.target;
            let path = reader.path(&pack_name(blob.pack));
            let [start, end] =
                [blob.range.start, blob.range.end].map(|at| at.saturating_sub(offset) as usize);
            let sealed = stored
                .get(start..end)
                .ok_or_else(|| target.corrupt(&path, "it is truncated"))?;
            target
                .open_blob(&path, blob.range.start, sealed)
                .map(|plain| (blob, plain))
        };
        self.target
            .io
            .blocking()
            .run_background(move || blobs.into_iter().map(open).collect())
            .await?
    }

    /// Returns the hashes of the chunks that the batch refers to.
    pub(super) async fn references(self) -> Result<Vec<ChunkHash>, BackupError> {
        let mut index = self.index().await?;
        index.retain(|blob| blob.kind == BlobKind::References);
        let blobs: Vec<_> = self.read(&index).try_collect().await?;
        Ok(blobs
            .iter()
            .flat_map(|(_, plain)| plain.as_chunks().0)
            .copied()
            .map(ChunkHash)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_core::config::BackupLocation;
    use atoll_core::model::time::WallTime;
    use object_store::memory::InMemory;

    use super::*;
    use crate::backup::envelope::BlobCipher;
    use crate::backup::io::system_io;

    #[tokio::test]
    async fn memory_of_remote_batch_is_bounded_for_tiny_and_large_blobs() {
        let target = Target {
            store: Arc::new(InMemory::new()),
            location: Arc::new(BackupLocation::S3 {
                bucket: "backups".into(),
                prefix: "main".into(),
            }),
            envelope: BlobCipher::default(),
            io: system_io(),
        };
        let id = BatchId {
            created_at: WallTime::from_millis(1),
            random: 2,
        };
        let blobs_max = PACK_BYTES / ENVELOPE_CAPACITY;
        for (size, count) in [(1, blobs_max), (2 * PACK_BYTES, 2)] {
            let mut random = vec![0; size];
            blake3::Hasher::new().finalize_xof().fill(&mut random);
            let blob = Bytes::from(random);
            let mut writer = BatchWriter::new(&target, id);
            for _ in 0..count {
                writer.add(BlobKind::Records, blob.clone()).await.unwrap();
                assert!(writer.buffered.len() < blobs_max);
                assert!(writer.queued_bytes() < QUEUED_BYTES_MAX);
            }
        }
    }

    #[tokio::test]
    async fn root_of_file_hashes_matches_root_of_directory() {
        let id = BatchId {
            created_at: WallTime::from_millis(1),
            random: 2,
        };
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join(id.to_string());
        std::fs::create_dir(&path).unwrap();
        let mut hashes = FileHashes::default();
        for name in std::iter::once(INDEX.to_owned()).chain((0..5).map(pack_name)) {
            let bytes = Bytes::from(name.repeat(3));
            std::fs::write(path.join(&name), &bytes).unwrap();
            hashes.add(BlockingWork::Inline, &name, bytes).await.unwrap();
            assert_eq!(hashes.root(id), directory_root(&path).unwrap());
        }
    }
}
