//! Read-ahead for an object whose data is still in another region (decision 0109).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use atoll_core::model::RequestError;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkId, ChunkRef};
use atoll_core::model::objects::transfer_window::TransferWindow;
use atoll_runtime::admission::{Admission, Permit, Queue};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, Fuse};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::replicas::ChunkReplicas;

/// A byte range within a chunk.
pub(super) type ChunkSlice = (ChunkRef, Range<u64>);

/// A task that returns a chunk with the permit for its memory, or `None` if the fetch failed.
pub(super) type Prefetch = AbortOnDropHandle<Option<(Bytes, Permit)>>;

type PrefetchedPiece = (Result<ChunkSlice, RequestError>, Option<Prefetch>);

/// Fetches a window of chunks ahead of a download. Uses only spare permits, so it never holds a permit
/// that a download is waiting for.
pub(super) struct Prefetcher {
    replicas: Arc<ChunkReplicas>,
    partition: PartitionId,
    admission: Admission,
    pieces: Fuse<BoxStream<'static, Result<ChunkSlice, RequestError>>>,
    window: Arc<Mutex<TransferWindow>>,
    started: VecDeque<PrefetchedPiece>,
}

impl Prefetcher {
    /// Pairs each piece with the fetch of its chunk, if a permit was available.
    pub(super) fn wrap(
        pieces: BoxStream<'static, Result<ChunkSlice, RequestError>>,
        replicas: &Arc<ChunkReplicas>,
        partition: PartitionId,
        admission: &Admission,
    ) -> BoxStream<'static, PrefetchedPiece> {
        let prefetcher = Self {
            replicas: Arc::clone(replicas),
            partition,
            admission: admission.clone(),
            pieces: pieces.fuse(),
            window: Arc::default(),
            started: VecDeque::new(),
        };
        stream::unfold(prefetcher, Self::advance).boxed()
    }

    async fn advance(mut self) -> Option<(PrefetchedPiece, Self)> {
        let size = self.window.lock().size();
        while self.started.len() < size {
            let Some(permit) = self.admission.try_acquire_spare(Queue::FetchedChunks) else {
                break;
            };
            let Some(piece) = self.pieces.next().await else {
                break;
            };
            let prefetch = piece.as_ref().ok().map(|(chunk, _)| self.spawn(chunk.id, permit));
            self.started.push_back((piece, prefetch));
        }
        let next = match self.started.pop_front() {
            Some(started) => started,
            None => (self.pieces.next().await?, None),
        };
        Some((next, self))
    }

    fn spawn(&self, id: ChunkId, permit: Permit) -> Prefetch {
        let replicas = Arc::clone(&self.replicas);
        let window = Arc::clone(&self.window);
        let partition = self.partition;
        AbortOnDropHandle::new(tokio::spawn(async move {
            if let Some(bytes) = replicas.read_local(id).await {
                return Some((bytes, permit));
            }
            let delay = window.lock().schedule(replicas.now());
            sleep(delay).await;
            let started_at = Instant::now();
            let Ok(bytes) = replicas.chunk(partition, id).await else {
                window.lock().on_aborted(started_at.elapsed());
                return None;
            };
            let hops = replicas.hops(partition);
            window.lock().on_completed(started_at.elapsed(), hops);
            Some((bytes, permit))
        }))
    }
}
