//! Work queue and group commit for the chunk writer thread.
//!
//! Each batch costs an fsync. Its writers usually submit again soon, while other writers are
//! already queued. Flushing immediately would split the writers into two alternating groups, with
//! each fsync serving only half of them. The next batch therefore waits briefly for the previous
//! batch's writers. A lone writer never waits, and waiting is suspended for a while if the writers
//! do not return in time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::writer::Writer;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::ports::store::StoreError;
use crate::wire::chunks::ChunkPlace;

/// Number of batches flushed immediately after a wait that gathered too few puts.
const HASTY_BATCHES: u32 = 15;

/// A chunk to be stored.
pub(super) struct Put {
    pub(super) id: ChunkId,
    pub(super) bytes: Bytes,
    /// Source location for a compaction move, which is skipped if the chunk is no longer there.
    pub(super) moved_from: Option<ChunkPlace>,
    pub(super) done: oneshot::Sender<Result<(), StoreError>>,
    /// Queue capacity held by this put, released on drop.
    pub(super) _room: OwnedSemaphorePermit,
}

/// An operation that must run on the writer thread.
pub(super) type Task = Box<dyn FnOnce(&mut Writer) + Send>;

/// Next unit of work for the writer thread.
pub(super) enum Turn {
    Task(Task),
    Puts(Vec<Put>),
}

struct Waiting {
    tasks: VecDeque<Task>,
    puts: VecDeque<Put>,
    is_closed: bool,
    /// Number of puts that the next batch waits for, up to its deadline.
    expected: usize,
    until: Instant,
    /// Number of upcoming batches to flush without waiting.
    hasty: u32,
}

impl Waiting {
    fn is_gathering(&self) -> bool {
        let bytes = || self.puts.iter().map(|put| put.bytes.len()).sum::<usize>();
        let is_awaiting = self.puts.len() < self.expected && Instant::now() < self.until;
        // Stop waiting once the batch is full.
        is_awaiting && !self.is_closed && bytes() < limits::CHUNK_BATCH_BYTES_MAX
    }

    fn take_puts(&mut self) -> Vec<Put> {
        // Suspend waiting if fewer than three quarters of the expected puts arrived.
        if self.puts.len() * 4 < self.expected * 3 {
            self.hasty = HASTY_BATCHES;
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

pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    arrived: Condvar,
}

impl Queue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Mutex::new(Waiting {
                tasks: VecDeque::new(),
                puts: VecDeque::new(),
                is_closed: false,
                expected: 0,
                until: Instant::now(),
                hasty: 0,
            }),
            arrived: Condvar::new(),
        }
    }

    /// Queues a put. The queue is bounded by the permit that each put holds.
    pub(super) fn put(&self, put: Put) -> Result<(), StoreError> {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(StoreError::Closed);
        }
        waiting.puts.push_back(put);
        let count = waiting.puts.len();
        // In all other cases the writer is busy or still gathering, and a wakeup would waste a
        // system call per put.
        let is_awaited = count == 1 || count >= waiting.expected;
        drop(waiting);
        if is_awaited {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Queues a task ahead of all puts. A caller must wait for its task before queuing another.
    pub(super) fn run(&self, task: Task) -> Result<(), StoreError> {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(StoreError::Closed);
        }
        waiting.tasks.push_back(task);
        drop(waiting);
        self.arrived.notify_one();
        Ok(())
    }

    /// Stops accepting work.
    pub(super) fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.arrived.notify_one();
    }

    /// Drops all queued work after the writer thread exits, so that waiting callers receive an
    /// error.
    pub(super) fn abandon(&self) {
        let mut waiting = self.waiting.lock();
        waiting.is_closed = true;
        let left = (
            std::mem::take(&mut waiting.tasks),
            std::mem::take(&mut waiting.puts),
        );
        drop(waiting);
        drop(left);
    }

    /// Blocks until work is ready. Returns `None` once the queue is closed and empty.
    pub(super) fn wait(&self) -> Option<Turn> {
        let mut waiting = self.waiting.lock();
        loop {
            if let Some(task) = waiting.tasks.pop_front() {
                return Some(Turn::Task(task));
            }
            if waiting.puts.is_empty() {
                if waiting.is_closed {
                    return None;
                }
                self.arrived.wait(&mut waiting);
            } else if waiting.is_gathering() {
                let until = waiting.until;
                self.arrived.wait_until(&mut waiting, until);
            } else {
                return Some(Turn::Puts(waiting.take_puts()));
            }
        }
    }

    /// Sets the next batch's target size and deadline after writing `count` puts in `duration`.
    /// Call this before completing those puts.
    pub(super) fn expect_again(&self, count: usize, duration: Duration) {
        let patience = (duration / 4).min(Duration::from_micros(limits::CHUNK_GATHERING_US_MAX));
        let mut waiting = self.waiting.lock();
        waiting.expected = match waiting.hasty {
            0 => (waiting.puts.len() + count).min(limits::CHUNK_BATCH_MAX),
            _ => 0,
        };
        waiting.hasty = waiting.hasty.saturating_sub(1);
        waiting.until = Instant::now() + patience;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    fn put(queue: &Queue, len: usize) {
        let room = Arc::new(Semaphore::new(1));
        let added = queue.put(Put {
            id: ChunkId::of(b""),
            bytes: Bytes::from(vec![0; len]),
            moved_from: None,
            done: oneshot::channel().0,
            _room: room.try_acquire_owned().unwrap(),
        });
        added.unwrap();
    }

    fn next(queue: &Queue) -> usize {
        match queue.wait() {
            Some(Turn::Puts(puts)) => puts.len(),
            Some(Turn::Task(_)) => panic!("no task was queued"),
            None => 0,
        }
    }

    #[test]
    fn a_batch_has_so_many_chunks_and_bytes_and_one_at_least() {
        let queue = Queue::new();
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
    fn the_next_batch_waits_for_those_who_come_again_but_not_for_long() {
        let queue = Queue::new();
        put(&queue, 1);
        // No puts are expected yet.
        assert!(!queue.waiting.lock().is_gathering());
        queue.expect_again(2, Duration::from_secs(1));
        let mut waiting = queue.waiting.lock();
        let patience = waiting.until.saturating_duration_since(Instant::now());
        assert!(patience <= Duration::from_micros(limits::CHUNK_GATHERING_US_MAX));
        // Extend the deadline so that scheduling delays cannot affect the test.
        waiting.until = Instant::now() + Duration::from_secs(3600);
        assert!(waiting.is_gathering());
        drop(waiting);
        put(&queue, 1);
        assert!(queue.waiting.lock().is_gathering());
        put(&queue, 1);
        assert_eq!(next(&queue), 3, "all expected puts have arrived");
    }

    #[test]
    fn after_waiting_in_vain_batches_go_at_once_for_a_while() {
        let queue = Queue::new();
        queue.expect_again(4, Duration::ZERO);
        put(&queue, 1);
        assert_eq!(next(&queue), 1, "the deadline has passed");
        for _ in 0..HASTY_BATCHES {
            queue.expect_again(4, Duration::ZERO);
            assert_eq!(queue.waiting.lock().expected, 0);
        }
        queue.expect_again(4, Duration::ZERO);
        assert_eq!(queue.waiting.lock().expected, 4);
    }
}
