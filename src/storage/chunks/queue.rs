//! Work queue and group commit for the chunk writer thread.
//!
//! Each batch costs an fsync. The callers in a finished batch usually submit again soon, while
//! other callers are already queued. Flushing immediately would split the callers into two
//! alternating groups, with each fsync serving only half of them. The next batch therefore waits
//! briefly for the previous batch's callers to submit again. If they do not submit in time, the
//! next few batches skip the wait. A lone caller never waits.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use atoll_core::format::{ChunkLocation, SegmentNumber};
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::store::StoreError;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::appender::FileOutcome;
use super::writer::SegmentWriter;

/// Number of batches that skip the group commit delay after a delay has collected too few puts.
const IMMEDIATE_BATCHES: u32 = 15;

/// A chunk to be stored.
pub(super) struct Put {
    pub(super) id: ChunkId,
    /// The chunk in its stored form, which may be compressed.
    pub(super) bytes: Bytes,
    /// Size of the chunk before compression.
    pub(super) len: u32,
    /// The chunk's old location, if compaction is moving the chunk. The move is skipped if the
    /// chunk is no longer at that location.
    pub(super) moved_from: Option<ChunkLocation>,
    /// Number of failed attempts to write the chunk.
    pub(super) retries: usize,
    /// Whether an attempt was abandoned because its disk did not respond.
    pub(super) has_timed_out: bool,
    pub(super) done: oneshot::Sender<Result<(), StoreError>>,
    /// Queue capacity held by this put, released on drop.
    pub(super) _permit: OwnedSemaphorePermit,
}

/// An operation that must run on the writer thread.
pub(super) type WriterTask = Box<dyn FnOnce(&mut SegmentWriter) + Send>;

/// Next unit of work for the writer thread.
pub(super) enum WorkItem {
    Task(WriterTask),
    Puts(Vec<Put>),
    /// A file operation on another thread has ended.
    Outcome(SegmentNumber, FileOutcome),
    Timeout,
}

struct QueueState {
    tasks: VecDeque<WriterTask>,
    puts: VecDeque<Put>,
    /// Ended file operations, at most one per disk.
    outcomes: VecDeque<(SegmentNumber, FileOutcome)>,
    is_closed: bool,
    /// Target number of puts in the next batch. The batch is delayed until this many puts are
    /// queued or the deadline passes.
    expected: usize,
    deadline: Instant,
    /// Number of upcoming batches to flush without waiting.
    immediate_batches: u32,
}

impl QueueState {
    fn is_gathering(&self) -> bool {
        let bytes = || self.puts.iter().map(|put| put.bytes.len()).sum::<usize>();
        let is_awaiting = self.puts.len() < self.expected && Instant::now() < self.deadline;
        // Stop waiting once the batch is full.
        is_awaiting && !self.is_closed && bytes() < limits::CHUNK_BATCH_BYTES_MAX
    }

    fn take_puts(&mut self) -> Vec<Put> {
        // Suspend waiting if fewer than three quarters of the expected puts arrived.
        if self.puts.len() * 4 < self.expected * 3 {
            self.immediate_batches = IMMEDIATE_BATCHES;
        }
        let mut bytes = 0;
        let fits = |put: &&Put| {
            bytes += put.bytes.len();
            // The limit is inclusive.
            bytes <= limits::CHUNK_BATCH_BYTES_MAX
        };
        let fitting = self.puts.iter().take(limits::CHUNK_BATCH_MAX).take_while(fits);
        // Always take the first put, regardless of its size.
        let count = fitting.count().max(1);
        self.puts.drain(..count).collect()
    }
}

pub(super) struct ChunkWriteQueue {
    state: Mutex<QueueState>,
    arrived: Condvar,
}

impl ChunkWriteQueue {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(QueueState {
                tasks: VecDeque::new(),
                puts: VecDeque::new(),
                outcomes: VecDeque::new(),
                is_closed: false,
                expected: 0,
                deadline: Instant::now(),
                immediate_batches: 0,
            }),
            arrived: Condvar::new(),
        }
    }

    /// Queues a put. Each put holds a semaphore permit, which bounds the size of the queue.
    pub(super) fn put(&self, put: Put) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(StoreError::Closed);
        }
        state.puts.push_back(put);
        let count = state.puts.len();
        // In all other cases the writer is busy or still gathering, and a wakeup would waste a
        // system call per put.
        let should_wake = count == 1 || count >= state.expected;
        drop(state);
        if should_wake {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Queues a task ahead of all puts. A caller must wait for its task before queuing another.
    pub(super) fn run(&self, task: WriterTask) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(StoreError::Closed);
        }
        state.tasks.push_back(task);
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Reports the end of a file operation, even if the queue is closed.
    pub(super) fn push_outcome(&self, number: SegmentNumber, outcome: FileOutcome) {
        self.state.lock().outcomes.push_back((number, outcome));
        self.arrived.notify_one();
    }

    /// Blocks until a file operation ends or `timeout` passes.
    pub(super) fn wait_for_outcome(&self, timeout: Duration) -> Option<(SegmentNumber, FileOutcome)> {
        let mut state = self.state.lock();
        self.arrived
            .wait_while_for(&mut state, |state| state.outcomes.is_empty(), timeout);
        state.outcomes.pop_front()
    }

    /// Stops accepting work.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.arrived.notify_one();
    }

    /// Drops all queued work after the writer thread exits, so that waiting callers receive an
    /// error.
    pub(super) fn abandon(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let remaining = (std::mem::take(&mut state.tasks), std::mem::take(&mut state.puts));
        drop(state);
        drop(remaining);
    }

    /// Blocks until work is ready. Returns `None` once the queue is closed and empty.
    pub(super) fn wait(&self, timeout: Option<Duration>) -> Option<WorkItem> {
        let mut state = self.state.lock();
        loop {
            if let Some((number, outcome)) = state.outcomes.pop_front() {
                return Some(WorkItem::Outcome(number, outcome));
            }
            if let Some(task) = state.tasks.pop_front() {
                return Some(WorkItem::Task(task));
            }
            if state.puts.is_empty() {
                if state.is_closed {
                    return None;
                }
                let Some(timeout) = timeout else {
                    self.arrived.wait(&mut state);
                    continue;
                };
                if self.arrived.wait_for(&mut state, timeout).timed_out() {
                    return Some(WorkItem::Timeout);
                }
            } else if state.is_gathering() {
                let deadline = state.deadline;
                self.arrived.wait_until(&mut state, deadline);
            } else {
                return Some(WorkItem::Puts(state.take_puts()));
            }
        }
    }

    /// Records that a batch of `count` puts took `duration` to write, and sets the next batch's
    /// target size and deadline. Must be called before the written puts are acknowledged.
    pub(super) fn on_batch_written(&self, count: usize, duration: Duration) {
        let max_wait = (duration / 4).min(Duration::from_micros(limits::CHUNK_BATCH_DELAY_US_MAX));
        let mut state = self.state.lock();
        state.expected = match state.immediate_batches {
            0 => (state.puts.len() + count).min(limits::CHUNK_BATCH_MAX),
            _ => 0,
        };
        state.immediate_batches = state.immediate_batches.saturating_sub(1);
        state.deadline = Instant::now() + max_wait;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    fn put(queue: &ChunkWriteQueue, len: usize) {
        let semaphore = Arc::new(Semaphore::new(1));
        let added = queue.put(Put {
            id: ChunkId::in_default_scope(b""),
            bytes: Bytes::from(vec![0; len]),
            len: 0,
            moved_from: None,
            retries: 0,
            has_timed_out: false,
            done: oneshot::channel().0,
            _permit: semaphore.try_acquire_owned().unwrap(),
        });
        added.unwrap();
    }

    fn next(queue: &ChunkWriteQueue) -> usize {
        match queue.wait(None) {
            Some(WorkItem::Puts(puts)) => puts.len(),
            Some(_) => panic!("only puts were queued"),
            None => 0,
        }
    }

    #[test]
    fn batches_respect_limits_and_are_never_empty() {
        let queue = ChunkWriteQueue::new();
        for _ in 0..limits::CHUNK_BATCH_MAX + 1 {
            put(&queue, 1);
        }
        assert_eq!((next(&queue), next(&queue)), (limits::CHUNK_BATCH_MAX, 1));
        let half = limits::CHUNK_BATCH_BYTES_MAX / 2;
        for len in [half, half, 1, 3 * half, 1] {
            put(&queue, len);
        }
        assert_eq!([(); 4].map(|()| next(&queue)), [2, 1, 1, 1]);
        queue.close();
        assert_eq!(next(&queue), 0);
    }

    #[test]
    fn next_batch_waits_briefly_for_returning_writers() {
        let queue = ChunkWriteQueue::new();
        put(&queue, 1);
        // No puts are expected yet.
        assert!(!queue.state.lock().is_gathering());
        queue.on_batch_written(2, Duration::from_secs(1));
        let mut state = queue.state.lock();
        let max_wait = state.deadline.saturating_duration_since(Instant::now());
        assert!(max_wait <= Duration::from_micros(limits::CHUNK_BATCH_DELAY_US_MAX));
        // Extend the deadline so that scheduling delays cannot affect the test.
        state.deadline = Instant::now() + Duration::from_secs(3600);
        assert!(state.is_gathering());
        drop(state);
        put(&queue, 1);
        assert!(queue.state.lock().is_gathering());
        put(&queue, 1);
        assert_eq!(next(&queue), 3, "all expected puts have arrived");
    }

    #[test]
    fn unsuccessful_wait_suspends_gathering() {
        let queue = ChunkWriteQueue::new();
        queue.on_batch_written(4, Duration::ZERO);
        put(&queue, 1);
        assert_eq!(next(&queue), 1, "the deadline has passed");
        for _ in 0..IMMEDIATE_BATCHES {
            queue.on_batch_written(4, Duration::ZERO);
            assert_eq!(queue.state.lock().expected, 0);
        }
        queue.on_batch_written(4, Duration::ZERO);
        assert_eq!(queue.state.lock().expected, 4);
    }
}
