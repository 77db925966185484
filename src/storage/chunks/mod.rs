//! Stores object chunks in append-only segment files, with an index in the store (decision 0036).
//!
//! ```text
//! put, remove ──> queue ──> writer (a thread) ──> one segment per disk, then index
//! get, has ─────> reader ──────────────────────> index, then segment
//! ```
//!
//! Invariant 23 (docs/internals/invariants.md): once a put returns, the chunk stays intact until
//! a removal that starts later. Only recovery may depend on how chunks are referenced.

mod appender;
mod check;
mod index;
mod live_chunks;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod put_clock;
mod queue;
mod reader;
mod recovery;
mod segment;
mod stalls;
mod writer;

#[cfg(test)]
mod appender_test;
#[cfg(test)]
pub(super) mod conformance;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::format::{ChunkLocation, SegmentNumber};
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{Chunk, ChunkOwner};
use atoll_crypto::Cipher;
use atoll_runtime::env::blocking::{ErasedOutput, ErasedWork, erase};
use atoll_runtime::env::store::{Store, StoreError};
use atoll_runtime::env::{
    ChunkError, ChunkInfo, ChunkPage, ChunkPin, ChunkPins, ChunkStore, ChunkUsage, Clock, DiskChanges, IsUsed,
};
use atoll_runtime::supervision::{ThreadExit, spawn_thread};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use self::appender::Appender;
use self::index::Index;
use self::put_clock::PutClock;
use self::queue::{ChunkWriteQueue, Put};
use self::reader::SegmentReader;
use self::stalls::DiskOperations;
use self::writer::SegmentWriter;
use crate::compression::{compress, is_compressible};
use crate::disks::{Disks, store_error};

pub(super) use check::check_chunks;
#[cfg(any(test, feature = "testing"))]
pub use memory::{ChunkMemory, MemoryChunks};

/// Number of segments that an erasure or the encryption of old data rewrites in one step.
/// Bounds the memory for the locations of their chunks.
const REWRITTEN_SEGMENTS_MAX: usize = 16;

/// Number of segments that are moved off a draining disk between checks for lost segments.
const DRAINED_SEGMENTS_MAX: usize = 4;

/// Free space that compaction needs on a full disk. Exceeds the stored size of any chunk.
const TRUNCATION_STEP_BYTES: u64 = 2 * limits::CHUNK_BYTES_MAX as u64;

/// A chunk and its index entry.
type Located = (ChunkId, ChunkLocation);

/// File-backed chunk store of one engine. Flushes queued writes on drop.
pub struct FileChunks {
    index: Arc<Index>,
    reader: Arc<SegmentReader>,
    queue: Arc<ChunkWriteQueue>,
    pins: Arc<ChunkPins>,
    /// Remaining capacity of the write queue, in bytes.
    queue_capacity: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    operations: Arc<DiskOperations>,
    thread: Mutex<Option<JoinHandle<()>>>,
    exit: ThreadExit,
    clock: PutClock,
    /// The zstd level for new chunks, or 0 to store them uncompressed.
    compression_level: i32,
}

impl FileChunks {
    /// Opens the chunk store on `disks`, with its index in `store`. Blocks on disk I/O. With
    /// `cipher`, new segments are encrypted.
    ///
    /// # Errors
    /// Same as [`Store::get`] and [`Store::write`].
    pub fn open(
        disks: Disks,
        store: Arc<dyn Store>,
        cipher: Option<Arc<Cipher>>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, StoreError> {
        Self::open_with(disks, store, cipher, clock, limits::CHUNK_SEGMENT_BYTES)
    }

    fn open_with(
        disks: Disks,
        store: Arc<dyn Store>,
        cipher: Option<Arc<Cipher>>,
        clock: Arc<dyn Clock>,
        segment_bytes: u64,
    ) -> Result<Self, StoreError> {
        let dir = disks.data_root();
        let clock = PutClock::new(clock);
        // Read the generation before the index, so that any later reopen is detected.
        let generation = store.generation();
        let opened = recovery::open(disks, store, cipher)?;
        let index = Arc::new(opened.index);
        let reader = Arc::new(SegmentReader::new(Arc::clone(&index)));
        let queue = Arc::new(ChunkWriteQueue::new());
        let pins = Arc::<ChunkPins>::default();
        let operations = Arc::<DiskOperations>::default();
        let appender = Appender {
            index: Arc::clone(&index),
            reader: Arc::clone(&reader),
            queue: Arc::clone(&queue),
            operations: Arc::clone(&operations),
            clock: clock.clone(),
            segment_bytes,
            newest: opened.newest,
            idle: opened.segments,
            pending: [].into(),
            in_flight: Vec::new(),
            abandoned: Vec::new(),
            selections: 0,
        };
        let mut writer = SegmentWriter {
            index: Arc::clone(&index),
            reader: Arc::clone(&reader),
            pins: Arc::clone(&pins),
            queue: Arc::clone(&queue),
            clock: clock.clone(),
            appender,
            generation: Some(generation),
            has_started: false,
            removing: Vec::new(),
            lost: index.lost_segments(),
            scanned: Vec::new(),
            scanned_newest: SegmentNumber::default(),
            scan_failure: opened.scan_failure,
            checks_since_failure: 0,
        };
        let spawned = spawn_thread("chunks", move || writer.run());
        let (thread, exit) = spawned.map_err(|error| store_error(&dir, &error))?;
        Ok(Self {
            index,
            reader,
            queue,
            pins,
            queue_capacity: Arc::new(Semaphore::new(limits::CHUNK_QUEUE_BYTES_MAX)),
            reads: Arc::new(Semaphore::new(limits::CHUNK_READS_MAX)),
            operations,
            thread: Mutex::new(Some(thread)),
            exit,
            clock,
            compression_level: 0,
        })
    }

    /// Compresses new chunks with the given zstd level, unless it is 0.
    #[must_use]
    pub fn with_compression(mut self, level: i32) -> Self {
        self.compression_level = level;
        self
    }

    /// Returns the signal through which a supervisor watches the writer thread.
    pub fn thread_exit(&self) -> ThreadExit {
        self.exit.clone()
    }

    /// Returns the size of the segments that were written before encryption was enabled.
    pub fn unencrypted_bytes(&self) -> u64 {
        self.index
            .awaiting_encryption()
            .iter()
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Rewrites some of the segments that were written before encryption was enabled. A segment
    /// with a corrupt chunk remains until the chunk is repaired.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a read or write fails.
    pub async fn encrypt_some(&self) -> Result<(), ChunkError> {
        let segments = self
            .index
            .awaiting_encryption()
            .into_iter()
            .map(|(number, _)| number)
            .collect();
        self.rewrite_some(segments, REWRITTEN_SEGMENTS_MAX)
            .await
            .map(drop)
    }

    /// Rewrites up to `count` of the sorted `segments`. Returns the bytes freed.
    async fn rewrite_some(&self, segments: Vec<SegmentNumber>, count: usize) -> Result<u64, ChunkError> {
        let mut segments = self.run(|writer| writer.seal(segments)).await?;
        let corrupt = self.reader.corrupt_segments();
        segments.sort_by_key(|number| corrupt.contains(number));
        segments.truncate(count);
        self.compact_segments(segments).await
    }

    /// Moves some segments off the draining disks. Returns whether any segment was moved.
    async fn drain_some(&self) -> Result<bool, ChunkError> {
        let draining = self.index.draining_segments();
        if !draining.is_empty() && self.rewrite_some(draining, DRAINED_SEGMENTS_MAX).await? > 0 {
            return Ok(true);
        }
        // Rewriting leaves the segments that have a corrupt chunk or cannot be decoded.
        for (number, path) in self.index.draining_files() {
            // A file with bad sectors must not occupy the writer thread on every attempt.
            let is_readable = self.read(move |_| {
                let copied = File::open(path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
                Ok(copied.is_ok())
            });
            if is_readable.await? && self.run(move |writer| writer.evacuate_segment(number)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stops accepting writes and waits for the queue to drain.
    ///
    /// If called on the writer thread itself, returns immediately, and the queue drains afterward.
    /// This happens when an `is_used` callback drops the last reference to the chunk store.
    pub fn close(&self) {
        self.queue.close();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!("the chunk writer thread panicked; queued chunks were not stored");
        }
    }

    /// Runs a blocking read in a separate task, which releases its read permit even if the caller
    /// stops polling. Otherwise a caller that prefetches for a slow client would hold the permit
    /// for as long as it waits for that client.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SegmentReader) -> Result<T, ChunkError> + Send + 'static,
    ) -> Result<T, ChunkError> {
        let reader = Arc::clone(&self.reader);
        let (work, restore) = erase(move || work(&reader));
        restore(self.read_erased(work).await?)
    }

    async fn read_erased(&self, work: ErasedWork) -> Result<ErasedOutput, ChunkError> {
        let reads = Arc::clone(&self.reads);
        let (_caller, canceled) = oneshot::channel::<()>();
        let reading = tokio::spawn(async move {
            // A canceled request has released its pool permits, so its read must leave the queue.
            let _permit = tokio::select! {
                biased;
                _ = canceled => return Ok(Err(ChunkError::Store(StoreError::Closed))),
                permit = reads.acquire() => permit.expect("the semaphore is never closed"),
            };
            tokio::task::spawn_blocking(work).await.map(Ok)
        });
        let done = reading.await.flatten();
        done.unwrap_or_else(|error| {
            Err(ChunkError::Store(StoreError::Engine {
                path: self.index.data_root(),
                detail: error.to_string(),
            }))
        })
    }

    /// Queues a chunk for a batched write and waits for the result.
    async fn write(
        &self,
        id: ChunkId,
        bytes: Bytes,
        moved_from: Option<ChunkLocation>,
    ) -> Result<(), ChunkError> {
        assert!(
            bytes.len() <= limits::CHUNK_BYTES_MAX,
            "the chunk exceeds the maximum size"
        );
        let len = u32::try_from(bytes.len()).expect("checked above");
        let level = self.compression_level;
        let bytes = if bytes.len() <= limits::INLINE_COMPRESSION_BYTES_MAX {
            compress(&bytes, level)
        } else if is_compressible(&bytes, level) {
            self.read(move |_| Ok(compress(&bytes, level))).await?
        } else {
            bytes
        };
        let permits = bytes.len().max(limits::CHUNK_QUEUE_BYTES_MIN);
        let permits = u32::try_from(permits).expect("a chunk is at most one megabyte");
        let permit = Arc::clone(&self.queue_capacity).acquire_many_owned(permits).await;
        let (done, written) = oneshot::channel();
        self.queue.put(Put {
            id,
            bytes,
            len,
            moved_from,
            retries: 0,
            has_timed_out: false,
            done,
            _permit: permit.expect("the semaphore is never closed"),
        })?;
        Ok(written.await.unwrap_or(Err(StoreError::Closed))?)
    }

    /// Runs `task` on the writer thread between batches.
    async fn run<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut SegmentWriter) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ChunkError> {
        let (done, result) = oneshot::channel();
        self.queue.run(Box::new(move |writer: &mut SegmentWriter| {
            // The caller may have stopped waiting.
            let _ = done.send(task(writer));
        }))?;
        Ok(result.await.unwrap_or(Err(StoreError::Closed))?)
    }

    /// Returns the live chunks of sealed segments, in disk order.
    async fn live_chunks(
        &self,
        segments: &[SegmentNumber],
    ) -> Result<BTreeMap<SegmentNumber, Vec<Located>>, ChunkError> {
        let segments = segments.to_vec();
        self.read(move |reader| Ok(live_chunks::find(reader.index(), &segments)?))
            .await
    }

    /// Moves the live chunks out of sealed segments and deletes the files. Returns the bytes freed.
    /// A segment that fails does not keep the remaining segments from being compacted.
    async fn compact_segments(&self, segments: Vec<SegmentNumber>) -> Result<u64, ChunkError> {
        let generation = self.index.store().generation();
        let mut live = self.live_chunks(&segments).await?;
        let mut result = Ok(0);
        for number in segments {
            let chunks = live.remove(&number).unwrap_or_default();
            let freed = self.compact_segment(number, chunks, generation).await;
            result = result.and_then(|total| Ok(total + freed?));
        }
        result
    }

    /// Compacts one segment. If its disk has no room for a copy of `chunks`, moves them from the end
    /// of the file in small steps, and truncates the file after each step.
    async fn compact_segment(
        &self,
        number: SegmentNumber,
        mut chunks: Vec<Located>,
        generation: u64,
    ) -> Result<u64, ChunkError> {
        let size = |(_, location): &Located| u64::from(location.size.stored_len);
        let bytes = chunks.iter().map(size).sum();
        let disk = self.index.disk_of(number);
        let mut truncates = disk.is_some_and(|disk| disk.is_writable() && disk.check_space(bytes).is_err());
        while truncates && !chunks.is_empty() {
            let mut step_bytes = 0;
            let last_kept = chunks.iter().rposition(|chunk| {
                step_bytes += size(chunk);
                step_bytes > TRUNCATION_STEP_BYTES
            });
            let tail = chunks.split_off(last_kept.map_or(0, |index| index + 1));
            self.move_chunks(&tail).await?;
            truncates = self
                .run(move |writer| writer.truncate_segment(&tail, generation))
                .await?;
        }
        self.move_chunks(&chunks).await?;
        self.run(move |writer| writer.remove_segment(number)).await
    }

    /// Moves chunks to the open segments.
    async fn move_chunks(&self, chunks: &[Located]) -> Result<(), ChunkError> {
        for batch in chunks.chunks(limits::CHUNK_MOVES_MAX) {
            let moving: Vec<_> = batch
                .iter()
                .map(|(id, from)| self.move_chunk(*id, *from))
                .collect();
            for moved in join_all(moving).await {
                moved?;
            }
        }
        Ok(())
    }

    /// Moves a chunk if it is still at `from`. A corrupt chunk stays in place until a put repairs
    /// it.
    async fn move_chunk(&self, id: ChunkId, from: ChunkLocation) -> Result<(), ChunkError> {
        match self.read(move |reader| reader.read(&id)).await {
            Ok(Some(bytes)) => self.write(id, bytes, Some(from)).await,
            Ok(None) | Err(ChunkError::Corrupt { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Drop for FileChunks {
    fn drop(&mut self) {
        self.close();
    }
}

#[async_trait]
impl ChunkStore for FileChunks {
    async fn put(&self, chunk: Chunk) -> Result<ChunkId, ChunkError> {
        self.write(chunk.id(), chunk.bytes().clone(), None).await?;
        Ok(chunk.id())
    }

    async fn get(&self, id: ChunkId) -> Result<Option<Bytes>, ChunkError> {
        let operations = Arc::clone(&self.operations);
        self.read(move |reader| {
            let _in_flight = operations.start();
            reader.read(&id)
        })
        .await
    }

    async fn get_many(&self, ids: &[ChunkId]) -> Vec<Option<Bytes>> {
        let operations = Arc::clone(&self.operations);
        let wanted = ids.to_vec();
        let reading = self.read(move |reader| Ok(reader.read_many(&wanted, &operations)));
        reading.await.unwrap_or_else(|_| vec![None; ids.len()])
    }

    fn time_until_stall(&self) -> Option<std::time::Duration> {
        Some(self.operations.time_until_stall(std::time::Instant::now()))
    }

    async fn has(&self, ids: &[ChunkId]) -> Result<Vec<bool>, ChunkError> {
        let ids = ids.to_vec();
        let pins = Arc::clone(&self.pins);
        self.read(move |reader| {
            // Check for a removal first. A removal that starts later observes the caller's pin.
            let has = |id: &ChunkId| -> Result<bool, ChunkError> {
                Ok(!pins.is_being_removed(id) && reader.has(id)?)
            };
            ids.iter().map(has).collect()
        })
        .await
    }

    fn pin(&self, id: ChunkId) -> ChunkPin {
        self.pins.pin(id)
    }

    fn is_pinned(&self, id: &ChunkId) -> bool {
        self.pins.is_pinned(id)
    }

    fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError> {
        Ok(self.index.owner_bytes(owner)?)
    }

    async fn list(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        self.read(move |reader| {
            let page = reader.index().page(after.as_ref())?;
            Ok(ChunkPage {
                ids: page.iter().map(|(id, _)| *id).collect(),
                next: page.last().map(|(id, _)| *id),
            })
        })
        .await
    }

    async fn remove(&self, ids: &[ChunkId], idle: Duration, is_used: IsUsed) -> Result<u64, ChunkError> {
        let mut removed = 0;
        for ids in ids.chunks(limits::CHUNK_REMOVALS_MAX) {
            let ids = ids.to_vec();
            let is_used = Arc::clone(&is_used);
            removed += self
                .run(move |writer| writer.remove(&ids, idle, &is_used))
                .await?;
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<u64, ChunkError> {
        let corrupt = self.reader.corrupt_segments();
        let mut segments = self.index.mostly_unused(&corrupt);
        // Compact the open segment last, because on a full disk that needs the space freed from the
        // other segments.
        if segments.is_empty() && self.run(SegmentWriter::seal_segment_if_mostly_unused).await? {
            segments = self.index.mostly_unused(&corrupt);
        }
        if !segments.is_empty() {
            segments = self.run(|writer| writer.seal(segments)).await?;
        }
        self.compact_segments(segments).await
    }

    async fn compact_tightly(&self) -> Result<u64, ChunkError> {
        let freed = self.compact().await?;
        if freed > 0 {
            return Ok(freed);
        }
        let corrupt = self.reader.corrupt_segments();
        let segments = self.index.segments().into_iter();
        let candidates = segments.filter_map(|(number, used)| {
            let unused = used.end.saturating_sub(used.record_bytes());
            let threshold =
                (used.end / limits::LOW_SPACE_GARBAGE_DIVISOR).max(limits::CHUNK_BYTES_MAX as u64);
            (unused >= threshold && !corrupt.contains(&number)).then_some((unused, number))
        });
        match candidates.max() {
            Some((_, number)) => self.rewrite_some(vec![number], 1).await,
            None => Ok(0),
        }
    }

    async fn shred(&self) -> Result<(), ChunkError> {
        let segments = self.run(SegmentWriter::seal_segments_with_garbage).await?;
        for batch in segments.chunks(REWRITTEN_SEGMENTS_MAX) {
            self.compact_segments(batch.to_vec()).await?;
        }
        // A corrupt chunk cannot be moved, and keeps its segment from being deleted.
        for (number, chunks) in self.live_chunks(&segments).await? {
            self.run(move |writer| writer.wipe_segment(number, &chunks))
                .await?;
        }
        // A segment may have lost its last corrupt chunk before the scan.
        for number in segments {
            self.run(move |writer| writer.remove_segment(number)).await?;
        }
        Ok(())
    }

    async fn describe(&self, ids: &[ChunkId]) -> Result<Vec<Option<ChunkInfo>>, ChunkError> {
        let ids = ids.to_vec();
        let clock = self.clock.clone();
        self.read(move |reader| {
            let describe = |id| {
                Ok(reader.index().location(id)?.map(|location| ChunkInfo {
                    size: location.size,
                    age: clock.age(location.put_at),
                }))
            };
            ids.iter().map(describe).collect()
        })
        .await
    }

    async fn reconcile_disks(&self) -> Result<DiskChanges, ChunkError> {
        let has_lost_chunks = self.run(SegmentWriter::rescan).await?;
        // A loss is reported first, because moving chunks may fail.
        let is_moving = !has_lost_chunks && self.drain_some().await?;
        if !has_lost_chunks && !is_moving {
            self.run(|writer| writer.check_scan()).await?;
        }
        Ok(DiskChanges {
            has_lost_chunks,
            is_moving,
        })
    }

    async fn verify_some(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError> {
        self.read(move |reader| reader.verify(after, bytes_max)).await
    }

    fn corruptions_detected(&self) -> u64 {
        self.reader.corruptions_detected()
    }

    fn take_corrupt(&self) -> Vec<ChunkId> {
        self.reader.take_corrupt()
    }

    fn usage(&self) -> ChunkUsage {
        let segments = self.index.segments();
        let mut usage = ChunkUsage::default();
        for (_, used) in segments
            .iter()
            .filter(|(number, _)| self.index.disk_of(**number).is_some())
        {
            usage.chunks += used.chunks;
            usage.bytes += used.bytes;
            usage.disk_bytes += used.end;
        }
        usage
    }
}

#[cfg(test)]
#[path = "chunks_test.rs"]
mod tests;
