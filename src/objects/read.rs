//! Streams object data to readers, with read-ahead that is bounded by admission permits.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkRef, ManifestRef, ObjectBytes, ObjectVersion};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admission, Permit, Queue};
use atoll_runtime::env::{ChunkPin, ChunkStore};
use atoll_runtime::wait::RetryPolicy;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::frames::Opener;
use crate::prefetch::{ChunkSlice, Prefetch, Prefetcher};
use crate::replicas::ChunkReplicas;

/// Maximum time that a download waits for a permit to read its first chunk. S3 clients time out
/// after a minute.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Spreads the attempts to fetch a chunk again over about two seconds.
const REFETCH_RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(135), Duration::from_secs(2));
const REFETCH_ATTEMPTS_MAX: u32 = 4;

/// Time after which no further attempt starts. S3 clients time out after a minute.
const REFETCH_TIME_MAX: Duration = Duration::from_secs(30);

/// Number of manifests that are loaded concurrently before a download. Each can take a WAN round trip.
const CHECKED_MANIFESTS: usize = 8;

/// An ordered stream of object data. Items after an error must be ignored.
pub struct ObjectReader {
    first: Option<Bytes>,
    rest: BoxStream<'static, Result<Bytes, RequestError>>,
    /// Protects the chunks from garbage collection if the object is deleted during the read.
    _pins: Vec<ChunkPin>,
}

impl Stream for ObjectReader {
    type Item = Result<Bytes, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(Ok(first))),
            None => self.rest.poll_next_unpin(context),
        }
    }
}

/// Maps a byte range onto items of the given lengths that are laid out end to end. Returns each
/// item that overlaps `range`, with the overlapping bytes as offsets within that item.
fn split_range<T>(items: impl IntoIterator<Item = (T, u64)>, range: &Range<u64>) -> Vec<(T, Range<u64>)> {
    let mut start = 0_u64;
    let mut found = Vec::new();
    for (item, len) in items {
        // Saturate, because another region may have written impossible lengths.
        let end = start.saturating_add(len);
        let from = range.start.max(start);
        let to = range.end.min(end);
        if from < to {
            found.push((item, from - start..to - start));
        }
        start = end;
    }
    found
}

fn pieces(chunks: &[ChunkRef], range: &Range<u64>) -> Vec<ChunkSlice> {
    split_range(chunks.iter().map(|chunk| (*chunk, u64::from(chunk.len))), range)
}

/// Returns `range` of `bytes`, clamped to the buffer's length.
fn slice_clamped(bytes: &Bytes, range: &Range<u64>) -> Bytes {
    let clamp = |at: u64| usize::try_from(at).map_or(bytes.len(), |at| at.min(bytes.len()));
    let from = clamp(range.start);
    let to = clamp(range.end);
    bytes.slice(from.min(to)..to)
}

/// Downloaded bytes together with their admission permit. The permit is released once the bytes
/// have been sent.
struct BytesWithPermit {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for BytesWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Estimates the memory that a download needs for its lists of manifests and chunks.
fn chunk_list_bytes(manifests: &[ManifestRef], range: &Range<u64>) -> usize {
    let chunks = range.end.saturating_sub(range.start) / limits::CHUNK_BYTES_MAX as u64;
    let chunks = chunks.min(limits::MANIFEST_CHUNKS_MAX as u64) as usize;
    (manifests.len() + chunks) * 2 * size_of::<ChunkSlice>()
}

/// Acquires the admission permits for one chunk of a download.
///
/// A chunk is read ahead only if spare permits are available. Otherwise, the chunk does not queue
/// for a permit until the previous chunk has been read. This prevents a later chunk from holding a
/// permit that an earlier chunk of the same download is waiting for.
struct ChunkPermits {
    admission: Admission,
    is_first: bool,
    /// Closed when the previous chunk has been read.
    previous: Option<oneshot::Receiver<()>>,
    _finished: oneshot::Sender<()>,
}

impl ChunkPermits {
    async fn acquire(&mut self, mut queue: Queue) -> Result<Permit, RequestError> {
        if self.is_first {
            if let Some(permit) = self.admission.try_acquire(queue) {
                return Ok(permit);
            }
            // Small objects do not wait behind large, slow downloads.
            if queue == Queue::ReadChunks {
                queue = Queue::FirstChunks;
            }
            let permit = timeout(FIRST_CHUNK_TIMEOUT, self.admission.acquire(queue)).await;
            return permit.map_err(|_| queue.exhausted());
        }
        if let Some(permit) = self.admission.try_acquire_spare(queue) {
            return Ok(permit);
        }
        if let Some(previous) = self.previous.take() {
            let _ = previous.await;
        }
        Ok(self.admission.acquire(queue).await)
    }
}

impl ObjectReader {
    /// Converts a reader of ciphertext to a reader of plaintext, and decrypts the first frame.
    pub(super) async fn decrypt(self, opener: Opener) -> Result<Self, RequestError> {
        let mut rest = opener.open(self).fuse().boxed();
        let first = rest.next().await.transpose()?;
        Ok(Self {
            first,
            rest,
            _pins: Vec::new(),
        })
    }

    /// Pins an object's chunks in `stored`, checks that `range` is available and reads its first
    /// chunk.
    pub(super) async fn open(
        replicas: &Arc<ChunkReplicas>,
        stored: &dyn ChunkStore,
        partition: PartitionId,
        version: &ObjectVersion,
        range: Range<u64>,
        admission: &Admission,
    ) -> Result<Self, RequestError> {
        let pins = version
            .chunks()
            .into_iter()
            .map(|chunk| stored.pin(chunk))
            .collect();
        let [checked, pieces] = match &version.bytes {
            ObjectBytes::Inline(bytes) => {
                return Ok(Self {
                    first: Some(slice_clamped(bytes, &range)),
                    rest: stream::empty().boxed(),
                    _pins: pins,
                });
            }
            ObjectBytes::Chunks(chunks) => {
                [(); 2].map(|()| stream::iter(pieces(chunks, &range)).map(Ok).boxed())
            }
            ObjectBytes::Manifests(manifests) => {
                admission.count_body(chunk_list_bytes(manifests, &range))?;
                [CHECKED_MANIFESTS, 1]
                    .map(|ahead| manifest_pieces(replicas, partition, manifests, &range, ahead))
            }
        };
        // The first chunk needs no check, because it is read before this function returns.
        let later = checked.skip(1).map(|piece| piece.map(|(chunk, _)| chunk.id));
        let is_remote = replicas
            .check_available(partition, later.boxed(), admission)
            .await?;
        let pieces = if is_remote {
            Prefetcher::wrap(pieces, replicas, partition, admission)
        } else {
            pieces.map(|piece| (piece, None)).boxed()
        };
        let replicas = Arc::clone(replicas);
        let admission = admission.clone();
        let mut previous = None;
        let is_tiered_by_access = version.storage().class.tier().is_none();
        let read = pieces.map(move |(piece, prefetch)| {
            if is_tiered_by_access && let Ok((chunk, _)) = &piece {
                replicas.record_access(&chunk.id);
            }
            let (finished, next) = oneshot::channel();
            let mut permits = ChunkPermits {
                admission: admission.clone(),
                is_first: previous.is_none(),
                previous: previous.replace(next),
                _finished: finished,
            };
            let replicas = Arc::clone(&replicas);
            async move { read_piece(&replicas, partition, piece?, prefetch, &mut permits).await }
        });
        let mut rest = read.buffered(limits::READ_AHEAD_CHUNKS).boxed();
        let first = rest.next().await.transpose()?;
        Ok(Self {
            first,
            rest,
            _pins: pins,
        })
    }
}

/// Streams the chunk ranges that cover `range`, loading `concurrency` manifests at a time.
fn manifest_pieces(
    replicas: &Arc<ChunkReplicas>,
    partition: PartitionId,
    manifests: &[ManifestRef],
    range: &Range<u64>,
    concurrency: usize,
) -> BoxStream<'static, Result<ChunkSlice, RequestError>> {
    let manifests = split_range(
        manifests.iter().map(|manifest| (manifest.id, manifest.len)),
        range,
    );
    let replicas = Arc::clone(replicas);
    let listed = stream::iter(manifests).map(move |(manifest, range)| {
        let replicas = Arc::clone(&replicas);
        async move {
            let listed = replicas.read_manifest(partition, manifest).await;
            let found = listed
                .map(|listed| pieces(&listed, &range))
                .map(|pieces| pieces.into_iter().map(Ok).collect());
            found.unwrap_or_else(|error| vec![Err(error)])
        }
    });
    listed.buffered(concurrency).flat_map(stream::iter).boxed()
}

/// Repeats a fetch that failed with `error` after the response had started, when a failure can only
/// abort the download. The chunk was available at the start, so it has probably just moved into a
/// pack, or its node is busy.
async fn refetch<F: Future<Output = Result<Bytes, RequestError>>>(
    mut error: RequestError,
    fetch: impl Fn() -> F,
) -> Result<Bytes, RequestError> {
    let deadline = Instant::now() + REFETCH_TIME_MAX;
    let mut retrier = REFETCH_RETRY.start();
    for _ in 0..REFETCH_ATTEMPTS_MAX {
        if Instant::now() >= deadline {
            break;
        }
        retrier.pause().await;
        match fetch().await {
            Ok(bytes) => return Ok(bytes),
            Err(latest) => error = latest,
        }
    }
    tracing::warn!(%error, "aborting a download because a chunk is unavailable");
    Err(error)
}

async fn read_chunk(
    replicas: &ChunkReplicas,
    partition: PartitionId,
    chunk: ChunkRef,
    permits: &mut ChunkPermits,
) -> Result<(Bytes, Permit), RequestError> {
    let permit = permits.acquire(Queue::ReadChunks).await?;
    if let Some(bytes) = replicas.read_local(chunk.id).await {
        return Ok((bytes, permit));
    }
    // Release the read permit, so that a slow fetch does not block local reads.
    drop(permit);
    let permit = permits.acquire(Queue::FetchedChunks).await?;
    let bytes = match replicas.fetch(partition, chunk.id).await {
        Err(error) if !permits.is_first => {
            Box::pin(refetch(error, || replicas.chunk(partition, chunk.id))).await?
        }
        fetched => fetched?,
    };
    Ok((bytes, permit))
}

async fn read_piece(
    replicas: &ChunkReplicas,
    partition: PartitionId,
    (chunk, range): ChunkSlice,
    prefetch: Option<Prefetch>,
    permits: &mut ChunkPermits,
) -> Result<Bytes, RequestError> {
    let prefetched = match prefetch {
        Some(task) => task.await.ok().flatten(),
        None => None,
    };
    let (bytes, permit) = match prefetched {
        Some(prefetched) => prefetched,
        None => read_chunk(replicas, partition, chunk, permits).await?,
    };
    if bytes.len() as u64 != u64::from(chunk.len) {
        let message = format!(
            "the length of chunk {} does not match the object's metadata",
            chunk.id
        );
        return Err(RequestError::Internal(message));
    }
    Ok(Bytes::from_owner(BytesWithPermit {
        bytes: slice_clamped(&bytes, &range),
        _permit: permit,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn started_download_survives_a_brief_failure() {
        let busy = || RequestError::unavailable("the node is busy");
        for (outage_seconds, survives) in [(1, true), (60, false)] {
            let recovery = Instant::now() + Duration::from_secs(outage_seconds);
            let fetch = || std::future::ready((Instant::now() >= recovery).then(Bytes::new).ok_or_else(busy));
            assert_eq!(refetch(busy(), fetch).await.is_ok(), survives);
        }
    }

    #[test]
    fn range_is_split_at_item_boundaries() {
        let parts = |range: Range<u64>| split_range([('a', 3), ('b', 0), ('c', 2), ('d', 4)], &range);
        assert_eq!(parts(0..9), [('a', 0..3), ('c', 0..2), ('d', 0..4)]);
        assert_eq!(parts(2..6), [('a', 2..3), ('c', 0..2), ('d', 0..1)]);
        assert_eq!(parts(4..5), [('c', 1..2)]);
        assert!(parts(3..3).is_empty() && parts(9..20).is_empty());
        let huge = split_range([('a', u64::MAX), ('b', 7)], &(5..u64::MAX));
        assert_eq!(huge, [('a', 5..u64::MAX)], "nothing overflows");
    }
}
