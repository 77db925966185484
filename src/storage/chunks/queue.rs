//! What waits for the thread that writes chunks, and what goes together.
//!
//! Each batch costs an fsync. Those whose writes it has made durable come again soon, mostly, while others wait already: if these went at
//! once, two groups would take turns, and each fsync would serve half of the writers. So the next batch waits a moment for as many as there
//! were. A lone writer waits for nobody, and where they do not come in time, it is seldom tried.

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

/// So many batches go at once after one that has waited in vain.
const HASTY_BATCHES: u32 = 15;

/// A chunk to be stored.
pub(super) struct Put {
    pub(super) id: ChunkId,
    pub(super) bytes: Bytes,
    /// It is only to be moved from there, if it is there still.
    pub(super) moved_from: Option<ChunkPlace>,
    pub(super) done: oneshot::Sender<Result<(), StoreError>>,
    /// Its share of what may wait, given back when it is dropped.
    pub(super) _room: OwnedSemaphorePermit,
}

/// Something else that only the thread may do.
pub(super) type Task = Box<dyn FnOnce(&mut Writer) + Send>;

/// What the thread does next.
pub(super) enum Turn {
    Task(Task),
    Puts(Vec<Put>),
}

struct Waiting {
    tasks: VecDeque<Task>,
    puts: VecDeque<Put>,
    is_closed: bool,
    /// So many puts are expected until then.
    expected: usize,
    until: Instant,
    /// Batches that wait for nobody.
    hasty: u32,
}

impl Waiting {
    fn is_gathering(&self) -> bool {
        let bytes = || self.puts.iter().map(|put| put.bytes.len()).sum::<usize>();
        let is_awaiting = self.puts.len() < self.expected && Instant::now() < self.until;
        // `<`: more would not go with them.
        is_awaiting && !self.is_closed && bytes() < limits::CHUNK_BATCH_BYTES_MAX
    }

    fn take_puts(&mut self) -> Vec<Put> {
        // `<`: of four who were expected, three are enough to go on so.
        if self.puts.len() * 4 < self.expected * 3 {
            self.hasty = HASTY_BATCHES;
        }
        let mut bytes = 0;
        let fits = |put: &&Put| {
            bytes += put.bytes.len();
            // `<=`: those that fit exactly still do.
            bytes <= limits::CHUNK_BATCH_BYTES_MAX
        };
        let fitting = self.puts.iter().take(limits::CHUNK_BATCH_MAX).take_while(fits);
        // The first goes whatever its size.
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

    /// Adds a chunk. What limits their number is that each has a place.
    pub(super) fn put(&self, put: Put) -> Result<(), StoreError> {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(StoreError::Closed);
        }
        waiting.puts.push_back(put);
        let count = waiting.puts.len();
        // Else the thread is at work, or goes on gathering: to wake it would cost a system call for each.
        let is_awaited = count == 1 || count >= waiting.expected;
        drop(waiting);
        if is_awaited {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Adds a task, which goes before all chunks. Whoever does waits for it before the next one.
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

    /// Takes nothing more.
    pub(super) fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.arrived.notify_one();
    }

    /// The thread has ended: whoever waits still hears that it waits in vain.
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

    /// What comes next, for the thread; None when closed and empty.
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

    /// A batch of so many was written, which has taken so long. To be called before they hear of it.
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
        // Nobody is expected yet.
        assert!(!queue.waiting.lock().is_gathering());
        queue.expect_again(2, Duration::from_secs(1));
        let mut waiting = queue.waiting.lock();
        let patience = waiting.until.saturating_duration_since(Instant::now());
        assert!(patience <= Duration::from_micros(limits::CHUNK_GATHERING_US_MAX));
        // This thread may pause for as long as it likes.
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
