//! Computes the digests of an upload while its next bytes are received and stored (decision 0151).

use std::sync::LazyLock;

use atoll_core::model::RequestError;
use atoll_runtime::env::blocking::BlockingWork;
use bytes::{Bytes, BytesMut};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{JoinHandle, spawn_blocking, yield_now};

/// Bytes to hash in the request's task before yielding to other tasks, about 0.1 ms of work.
const YIELD_BYTES: usize = 64 * 1024;
/// Smallest block that is worth a handoff to another thread, about 0.5 ms of work.
const BLOCK_BYTES_MIN: usize = 256 * 1024;

/// Permits for hashing on other threads, one per two cores. Each thread holds one block in memory.
/// More threads would only take CPU time from the runtime, which also sends the heartbeats.
static THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new(cores / 2)
});

/// Receives the plaintext of an upload in order, possibly on another thread.
pub trait BodyDigest: Send + 'static {
    /// Adds the next bytes.
    fn absorb(&mut self, bytes: &[u8]);

    /// Returns `false` if the bytes are not needed.
    fn is_enabled(&self) -> bool {
        true
    }
}

impl BodyDigest for () {
    fn absorb(&mut self, _: &[u8]) {}

    fn is_enabled(&self) -> bool {
        false
    }
}

impl<D: BodyDigest> BodyDigest for Option<D> {
    fn absorb(&mut self, bytes: &[u8]) {
        if let Some(digest) = self {
            digest.absorb(bytes);
        }
    }

    fn is_enabled(&self) -> bool {
        self.is_some()
    }
}

enum DigestState<D> {
    Idle(Box<D>),
    Running(JoinHandle<Box<D>>),
    /// An update panicked or was canceled.
    Lost,
}

/// The hashing stage of an upload. At most one block is in flight.
pub(crate) struct DigestStage<D> {
    blocking: BlockingWork,
    is_enabled: bool,
    state: DigestState<D>,
    /// Small pieces that have not been hashed yet.
    gathered: BytesMut,
}

impl<D: BodyDigest> DigestStage<D> {
    pub(crate) fn new(blocking: BlockingWork, digest: D) -> Self {
        Self {
            blocking,
            is_enabled: digest.is_enabled(),
            state: DigestState::Idle(Box::new(digest)),
            gathered: BytesMut::new(),
        }
    }

    /// Waits for the previous block, and starts to hash `block`. [`Self::finish`] reports failures.
    pub(crate) async fn push_block(&mut self, block: Bytes) {
        if !self.is_enabled {
            return;
        }
        let Some(mut digest) = self.take_digest().await else {
            return;
        };
        if let Some(permit) = self.thread_for(&block) {
            self.state = DigestState::Running(spawn_blocking(move || {
                digest.absorb(&block);
                drop(permit);
                digest
            }));
            return;
        }
        for (index, part) in block.chunks(YIELD_BYTES).enumerate() {
            if index > 0 {
                yield_now().await;
            }
            digest.absorb(part);
        }
        self.state = DigestState::Idle(digest);
    }

    /// Copies a piece of any size into blocks. An upload uses either this or [`Self::push_block`].
    pub(crate) async fn push_piece(&mut self, mut piece: &[u8]) {
        while self.is_enabled && !piece.is_empty() {
            let (head, rest) = piece.split_at(piece.len().min(BLOCK_BYTES_MIN - self.gathered.len()));
            self.gathered.extend_from_slice(head);
            piece = rest;
            if self.gathered.len() == BLOCK_BYTES_MIN {
                let block = std::mem::replace(&mut self.gathered, BytesMut::with_capacity(BLOCK_BYTES_MIN));
                self.push_block(block.freeze()).await;
            }
        }
    }

    /// Returns the digest once it has received all bytes.
    pub(crate) async fn finish(mut self) -> Result<D, RequestError> {
        let rest = std::mem::take(&mut self.gathered);
        self.push_block(rest.freeze()).await;
        match self.take_digest().await {
            Some(digest) => Ok(*digest),
            None => Err(RequestError::internal(
                "the checksums of the upload could not be computed",
            )),
        }
    }

    fn thread_for(&self, block: &[u8]) -> Option<SemaphorePermit<'static>> {
        if self.blocking == BlockingWork::Inline || block.len() < BLOCK_BYTES_MIN {
            return None;
        }
        THREADS.try_acquire().ok()
    }

    async fn take_digest(&mut self) -> Option<Box<D>> {
        match std::mem::replace(&mut self.state, DigestState::Lost) {
            DigestState::Idle(digest) => Some(digest),
            DigestState::Running(thread) => thread.await.ok(),
            DigestState::Lost => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl BodyDigest for Vec<u8> {
        fn absorb(&mut self, bytes: &[u8]) {
            self.extend_from_slice(bytes);
        }
    }

    #[tokio::test]
    async fn digest_receives_every_byte_in_order() {
        let body: Bytes = (0..3 * BLOCK_BYTES_MIN + 7)
            .map(|index| (index % 251) as u8)
            .collect();
        for piece_bytes in [1000, BLOCK_BYTES_MIN, BLOCK_BYTES_MIN + 1, body.len()] {
            let mut blocks = DigestStage::new(BlockingWork::Threads, Vec::<u8>::new());
            let mut pieces = DigestStage::new(BlockingWork::Threads, Vec::<u8>::new());
            for piece in body.chunks(piece_bytes) {
                blocks.push_block(body.slice_ref(piece)).await;
                pieces.push_piece(piece).await;
            }
            assert!(blocks.finish().await.unwrap() == body);
            assert!(pieces.finish().await.unwrap() == body);
        }
    }
}
