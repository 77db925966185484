//! Streaming uploads. Splits object data into chunks and stores them on the partition's replicas
//! while the rest of the body is still arriving.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::NodeIdentity;
use atoll_core::format::manifest;
use atoll_core::inject_bug;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::object::{ChunkId, ChunkRef, ManifestRef, ObjectBytes, ObjectVersion};
use atoll_core::model::objects::sse::{self, Segment};
use atoll_core::model::objects::{Chunk, ChunkScope};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::{Committed, RequestError, limits};
use atoll_runtime::admission::{Admission, Permit, Queue};
use atoll_runtime::env::ChunkPin;
use atoll_storage::NodeChunks;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use crate::chunks::ChunkReplicator;
use crate::digests::{BodyDigest, DigestStage};
use crate::failed_uploads::{FailedUploads, UploadGuard};
use crate::replicas::ChunkReplicas;
use crate::reservation::{Reservations, UploadDestination, UploadKind, UploadReservation};

/// Maximum time that an upload waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Uploaded object data, either inline or in chunks that are durable on a majority of the
/// partition's replicas. The chunks are pinned until this value is dropped, and then retained for
/// the grace period.
pub struct Stored {
    pub size: u64,
    pub bytes: ObjectBytes,
    /// Set if the data was sealed. `size` is then the size of the plaintext.
    pub segment: Option<Segment>,
    _pins: Vec<ChunkPin>,
    _reservation: Option<UploadReservation>,
    _guard: Option<Box<UploadGuard>>,
}

impl Stored {
    fn inline(bytes: Bytes) -> Self {
        Self {
            size: bytes.len() as u64,
            bytes: ObjectBytes::Inline(bytes),
            segment: None,
            _pins: Vec::new(),
            _reservation: None,
            _guard: None,
        }
    }
}

/// Error returned when object data cannot be stored.
#[derive(Debug)]
pub enum StoreFailure<E> {
    /// Reading the request body failed.
    Body(E),
    /// The body exceeds [`limits::OBJECT_UPLOAD_BYTES_MAX`].
    TooLarge,
    Region(RequestError),
}

impl<E> From<RequestError> for StoreFailure<E> {
    fn from(error: RequestError) -> Self {
        Self::Region(error)
    }
}

/// The form in which a body reaches the [`Uploader`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadEncoding {
    Plain,
    /// Encrypted frames, which are larger than their plaintext.
    Sealed,
}

/// Stores the data of new objects and upload parts.
#[derive(Clone)]
pub(crate) struct Uploader {
    pub(crate) identity: NodeIdentity,
    /// Retention time of unreferenced chunks.
    pub(crate) grace: Duration,
    pub(crate) chunks: Arc<NodeChunks>,
    pub(crate) replicator: Arc<ChunkReplicator>,
    pub(crate) replicas: Arc<ChunkReplicas>,
    pub(crate) reservations: Reservations,
    pub(crate) failed: Arc<FailedUploads>,
}

impl Uploader {
    /// Stores a request body, passing its bytes to `digest` in order. Dropping the future releases
    /// the stored chunks.
    ///
    /// The quota is checked against `declared_size` before the body is read. It is checked again
    /// whenever the body grows beyond the size already checked.
    pub(super) async fn store<S, E>(
        &self,
        to: &UploadDestination<'_>,
        declared_size: Option<u64>,
        encoding: UploadEncoding,
        mut body: S,
        digest: &mut DigestStage<impl BodyDigest>,
        admission: &Admission,
    ) -> Result<Stored, StoreFailure<E>>
    where
        S: Stream<Item = Result<Bytes, E>> + Send + Unpin,
        E: Send,
    {
        let started_at = Instant::now();
        let mut upload = Upload::new(self, to, admission);
        let size_max = match to.kind {
            UploadKind::Restore { .. } => u64::MAX,
            _ if encoding == UploadEncoding::Sealed => sse::sealed_size(limits::OBJECT_UPLOAD_BYTES_MAX),
            _ => limits::OBJECT_UPLOAD_BYTES_MAX,
        };
        match declared_size.filter(|size| *size > limits::OBJECT_INLINE_BYTES_MAX as u64) {
            Some(size) if size > size_max => return Err(StoreFailure::TooLarge),
            Some(size) => upload.reserve(to, size).await?,
            None => {}
        }
        let mut buffer = Vec::<u8>::new();
        let mut size = 0;
        let mut held_permit = None;
        while let Some(piece) = body.next().await {
            let mut piece = piece.map_err(StoreFailure::Body)?;
            size += piece.len() as u64;
            if size > size_max {
                return Err(StoreFailure::TooLarge);
            }
            if size <= limits::OBJECT_INLINE_BYTES_MAX as u64 {
                admission.count_body(piece.len())?;
            } else if held_permit.is_none() {
                let permit = timeout(PERMIT_TIMEOUT, admission.acquire(Queue::Uploads)).await;
                held_permit = Some(permit.map_err(|_| Queue::Uploads.exhausted())?);
            }
            while !piece.is_empty() {
                let room = limits::CHUNK_BYTES_MAX - buffer.len();
                if held_permit.is_some() {
                    // Allocates the chunk once. The permit accounts for the memory.
                    let buffered = size - piece.len() as u64;
                    let expected = declared_size.map_or(u64::MAX, |total| total.saturating_sub(buffered));
                    buffer.reserve_exact(expected.min(room as u64) as usize);
                }
                buffer.extend_from_slice(&piece.split_to(piece.len().min(room)));
                if buffer.len() == limits::CHUNK_BYTES_MAX {
                    let full = Bytes::from(std::mem::take(&mut buffer));
                    upload.reserve(to, size).await?;
                    upload.push(full.clone()).await?;
                    digest.push_block(full).await;
                    // Lets the writes start, even if more of the body has already arrived.
                    yield_now().await;
                }
            }
        }
        let rest = Bytes::from(buffer);
        if size <= limits::OBJECT_INLINE_BYTES_MAX as u64 {
            digest.push_block(rest.clone()).await;
            return Ok(Stored::inline(rest));
        }
        if !rest.is_empty() {
            upload.reserve(to, size).await?;
            upload.push(rest.clone()).await?;
            digest.push_block(rest).await;
        }
        upload.flush().await?;
        upload.check_time(started_at.elapsed())?;
        Ok(upload.finish(size).await?)
    }

    /// Concatenates `parts` into one object. Their data is copied only if a majority of the local
    /// replicas does not already have it.
    pub(super) async fn join(
        &self,
        to: &UploadDestination<'_>,
        parts: &[Arc<ObjectVersion>],
        admission: &Admission,
    ) -> Result<Stored, RequestError> {
        let size: u64 = parts.iter().map(|part| part.stored_size()).sum();
        let inline: Option<Vec<&[u8]>> = parts
            .iter()
            .map(|part| match &part.bytes {
                ObjectBytes::Inline(bytes) => Some(&bytes[..]),
                _ => None,
            })
            .collect();
        if let Some(inline) = inline.filter(|_| size <= limits::OBJECT_INLINE_BYTES_MAX as u64) {
            return Ok(Stored::inline(inline.concat().into()));
        }
        let mut upload = Upload::new(self, to, admission);
        let mut needed = Vec::new();
        for part in parts {
            match &part.bytes {
                ObjectBytes::Inline(bytes) if bytes.is_empty() => {}
                ObjectBytes::Inline(bytes) => {
                    upload.push(bytes.clone()).await?;
                    upload.flush().await?;
                }
                ObjectBytes::Chunks(chunks) => {
                    needed.extend(chunks.iter().map(|chunk| chunk.id));
                    chunks
                        .iter()
                        .for_each(|chunk| upload.push_extent(Extent::Chunk(*chunk)));
                }
                ObjectBytes::Manifests(manifests) => {
                    for manifest in manifests {
                        let listed = self.replicas.read_manifest(upload.partition, manifest.id).await?;
                        needed.extend(listed.iter().map(|chunk| chunk.id).chain([manifest.id]));
                        upload.push_extent(Extent::Manifest(*manifest));
                    }
                }
            }
            if needed.len() >= limits::CHUNK_PAGE_MAX {
                self.replicas
                    .replicate_to_majority(
                        upload.partition,
                        &upload.holders,
                        &std::mem::take(&mut needed),
                        admission,
                    )
                    .await?;
            }
        }
        self.replicas
            .replicate_to_majority(upload.partition, &upload.holders, &needed, admission)
            .await?;
        upload.finish(size).await
    }
}

/// A chunk or manifest that is part of an object's data.
enum Extent {
    Chunk(ChunkRef),
    Manifest(ManifestRef),
}

/// State of an upload in progress.
struct Upload<'a> {
    uploader: &'a Uploader,
    admission: &'a Admission,
    partition: PartitionId,
    /// Nodes that should store the chunks.
    holders: Vec<NodeId>,
    scope: ChunkScope,
    reservation: UploadReservation,
    extents: Vec<Extent>,
    pins: Vec<ChunkPin>,
    guard: Box<UploadGuard>,
    /// In-flight chunk writes and their lengths, in the order of the object's data. These chunks
    /// follow the completed chunks in `extents`.
    in_flight: VecDeque<(u32, BoxFuture<'static, Result<ChunkId, RequestError>>)>,
}

impl<'a> Upload<'a> {
    fn new(uploader: &'a Uploader, to: &UploadDestination<'_>, admission: &'a Admission) -> Self {
        let partition = partition_of(to.bucket, to.key, uploader.identity.partitions);
        let holders = uploader.replicator.chunk_holders(partition);
        Self {
            uploader,
            admission,
            partition,
            guard: Box::new(uploader.failed.track(holders.clone())),
            holders,
            scope: uploader.reservations.scope(to),
            reservation: uploader.reservations.reservation(to.bucket),
            extents: Vec::new(),
            pins: Vec::new(),
            in_flight: VecDeque::new(),
        }
    }

    /// Grows the reservation to `size` bytes in total.
    async fn reserve(&mut self, to: &UploadDestination<'_>, size: u64) -> Result<(), RequestError> {
        let reservations = &self.uploader.reservations;
        reservations
            .reserve(&mut self.reservation, to, size, self.admission)
            .await
    }

    /// Appends up to one chunk of client data.
    async fn push(&mut self, mut bytes: Bytes) -> Result<(), RequestError> {
        if manifest::has_manifest_prefix(&bytes) {
            // Split off the first byte, so that client data cannot be mistaken for a manifest.
            let first = bytes.split_to(1);
            self.store(first).await?;
        }
        self.store(bytes).await
    }

    async fn store(&mut self, bytes: Bytes) -> Result<(), RequestError> {
        let len = u32::try_from(bytes.len()).expect("a chunk is at most 1 MiB");
        let held_permit = self.next_permit().await?;
        let chunk = self.pinned(bytes);
        let stored = self
            .uploader
            .replicator
            .store_chunk(&self.holders, &chunk, held_permit);
        self.in_flight.push_back((len, stored.boxed()));
        Ok(())
    }

    /// Waits until another chunk may be in flight. The window is wide only while the pool has spare
    /// permits, so that one upload cannot delay other uploads.
    async fn next_permit(&mut self) -> Result<Permit, RequestError> {
        while !self.in_flight.is_empty() {
            let Some(flushed) = self.flush_oldest().now_or_never() else {
                break;
            };
            flushed?;
        }
        while self.in_flight.len() >= limits::UPLOAD_CHUNKS_MAX {
            if self.in_flight.len() < limits::UPLOAD_WINDOW_CHUNKS_MAX
                && let Some(permit) = self.admission.try_acquire_spare(Queue::StoredChunks)
            {
                return Ok(permit);
            }
            self.flush_oldest().await?;
        }
        Ok(self.admission.acquire(Queue::StoredChunks).await)
    }

    /// Waits until the oldest in-flight chunk is durable. Cancel safe.
    async fn flush_oldest(&mut self) -> Result<(), RequestError> {
        if let Some((len, stored)) = self.in_flight.front_mut() {
            let len = *len;
            let result = stored.await;
            self.in_flight.pop_front();
            self.extents.push(Extent::Chunk(ChunkRef { id: result?, len }));
            self.reservation.on_written(len.into());
        }
        Ok(())
    }

    /// Waits until all in-flight chunks are durable.
    async fn flush(&mut self) -> Result<(), RequestError> {
        while !self.in_flight.is_empty() {
            self.flush_oldest().await?;
        }
        Ok(())
    }

    /// Pins and appends a chunk or manifest that is already stored.
    fn push_extent(&mut self, extent: Extent) {
        let id = match &extent {
            Extent::Chunk(chunk) => chunk.id,
            Extent::Manifest(manifest) => manifest.id,
        };
        self.pin(id);
        self.extents.push(extent);
    }

    fn pin(&mut self, id: ChunkId) {
        inject_bug!(ForgetPins, return);
        self.pins.push(self.uploader.chunks.stored().pin(id));
    }

    /// Creates a chunk and pins it against garbage collection. The pin must exist before the chunk
    /// is sent to any node, because a sweep on that node could otherwise remove the chunk.
    fn pinned(&mut self, bytes: Bytes) -> Chunk {
        let chunk = Chunk::new(self.scope, bytes);
        self.pin(chunk.id());
        self.guard.chunks.push(chunk.id());
        chunk
    }

    /// Fails if the upload took more than half of the garbage collection grace period. Other nodes
    /// retain unreferenced chunks only for that period. The second half is reserved for writing the
    /// row that references the chunks.
    fn check_time(&self, elapsed: Duration) -> Result<(), RequestError> {
        let local = self.uploader.identity.node;
        if self.holders == [local] || elapsed <= self.uploader.grace / 2 {
            return Ok(());
        }
        Err(RequestError::TimedOut {
            reason: "the upload took longer than half of [objects] garbage_grace_ms, the retention \
                 time of uncommitted data: nothing was written; upload in smaller parts"
                .to_owned(),
            committed: Committed::No,
        })
    }

    /// Returns the data references for the object's row, using manifests if the row cannot list all
    /// chunks directly.
    async fn finish(mut self, size: u64) -> Result<Stored, RequestError> {
        let chunks: Option<Vec<ChunkRef>> = self
            .extents
            .iter()
            .map(|extent| match extent {
                Extent::Chunk(chunk) => Some(*chunk),
                Extent::Manifest(_) => None,
            })
            .collect();
        let bytes = match chunks.filter(|chunks| chunks.len() <= limits::OBJECT_CHUNKS_MAX) {
            Some(chunks) => ObjectBytes::Chunks(chunks),
            None => ObjectBytes::Manifests(self.manifests().await?),
        };
        self.guard.on_complete(bytes.chunks());
        Ok(Stored {
            size,
            bytes,
            segment: None,
            _pins: self.pins,
            _reservation: Some(self.reservation),
            _guard: Some(self.guard),
        })
    }

    async fn manifests(&mut self) -> Result<Vec<ManifestRef>, RequestError> {
        let mut manifests = Vec::new();
        let mut chunks = Vec::new();
        for extent in std::mem::take(&mut self.extents) {
            match extent {
                Extent::Chunk(chunk) => chunks.push(chunk),
                Extent::Manifest(manifest) => {
                    manifests.extend(self.manifest(&mut chunks).await?);
                    manifests.push(manifest);
                }
            }
            if chunks.len() == limits::MANIFEST_CHUNKS_MAX {
                manifests.extend(self.manifest(&mut chunks).await?);
            }
        }
        manifests.extend(self.manifest(&mut chunks).await?);
        if manifests.len() > limits::OBJECT_MANIFESTS_MAX {
            let reason = "the object would have too many parts: use fewer or larger parts";
            return Err(RequestError::Invalid(reason.to_owned()));
        }
        Ok(manifests)
    }

    /// Drains `chunks` into a new stored manifest. Returns `None` if `chunks` is empty.
    async fn manifest(&mut self, chunks: &mut Vec<ChunkRef>) -> Result<Option<ManifestRef>, RequestError> {
        let chunks = std::mem::take(chunks);
        if chunks.is_empty() {
            return Ok(None);
        }
        let held_permit = self.admission.acquire(Queue::StoredChunks).await;
        let manifest = self.pinned(manifest::encode(&chunks));
        let stored = self
            .uploader
            .replicator
            .store_chunk(&self.holders, &manifest, held_permit);
        let id = stored.await?;
        let len = chunks.iter().map(|chunk| u64::from(chunk.len)).sum();
        Ok(Some(ManifestRef { id, len }))
    }
}
