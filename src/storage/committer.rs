//! Group commit: a single thread writes all queued write sets with one fsync, or without an fsync
//! if no set requires one.
//!
//! Invariant 11 (see docs/internals/invariants.md) has two parts:
//! - Sets take effect in submission order. Completions are called in that order, each exactly once.
//! - A synced set completes with `Ok` only after a synced store write has returned. A deferred set
//!   completes after either kind of write has returned.
//!
//! The thread waits only for the disk. The next batch accumulates while the current one is being
//! synced, so a lone write is never delayed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use atoll_runtime::env::store::{Committer, Completion, Durability, Store, WriteSet};
use atoll_runtime::supervision::{ThreadExit, panic_text, spawn_thread};

use crate::commit_queue::{CommitBatch, CommitQueue};

/// Statistics for one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitReport {
    /// Number of write sets in the batch.
    pub sets: usize,
    /// Total size of the keys and values.
    pub bytes: usize,
    /// Time spent on the write and the fsync.
    pub duration: Duration,
    /// Whether the batch was fsynced. The fsync is skipped if no set requires it.
    pub durability: Durability,
    /// Whether the write succeeded.
    pub written: bool,
}

/// Observes batches for metrics. Runs on the committer thread before the batch's completions and
/// must not block.
pub trait CommitObserver: Send + Sync + 'static {
    /// Called after each batch write, whether or not it succeeded.
    fn batch_finished(&self, report: &CommitReport);
}

/// An observer that does nothing.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug, Clone, Copy, Default)]
pub struct NoopCommitObserver;

#[cfg(any(test, feature = "testing"))]
impl CommitObserver for NoopCommitObserver {
    fn batch_finished(&self, _report: &CommitReport) {}
}

/// A node's committer. Dropping it flushes the queue and stops the thread.
pub struct CommitterThread {
    queue: Arc<CommitQueue>,
    thread: Mutex<Option<JoinHandle<()>>>,
    exit: ThreadExit,
}

impl CommitterThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(store: Arc<dyn Store>, observer: Arc<dyn CommitObserver>) -> std::io::Result<Self> {
        let queue = Arc::new(CommitQueue::default());
        let worker = Worker {
            queue: Arc::clone(&queue),
            store,
            observer,
        };
        let mut batch = CommitBatch::default();
        let (thread, exit) = spawn_thread("committer", move || worker.run(&mut batch))?;
        Ok(Self {
            queue,
            thread: Mutex::new(Some(thread)),
            exit,
        })
    }

    /// Returns the signal through which a supervisor watches the thread.
    pub fn thread_exit(&self) -> ThreadExit {
        self.exit.clone()
    }

    /// Stops accepting write sets, flushes the queue and waits until all completion callbacks have
    /// run. If called from a completion callback, returns immediately and the flush happens
    /// afterward.
    pub fn close(&self) {
        self.queue.close();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!("the committer thread panicked; queued writes were not applied");
        }
    }
}

impl Committer for CommitterThread {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        self.queue.submit(set, durability, done);
    }

    fn coalesce(&self, submit: &dyn Fn()) {
        self.queue.coalesce(submit);
    }

    fn batch_in_flight(&self) -> Option<u64> {
        self.queue.batch_in_flight()
    }
}

impl Drop for CommitterThread {
    fn drop(&mut self) {
        self.close();
    }
}

struct Worker {
    queue: Arc<CommitQueue>,
    store: Arc<dyn Store>,
    observer: Arc<dyn CommitObserver>,
}

impl Worker {
    /// Runs until the queue is closed. Panics in the store, the observer and the completions are
    /// caught where they occur. After any other panic, `batch` has the unfinished write sets.
    fn run(&self, batch: &mut CommitBatch) {
        batch.abandon();
        while let Some(next) = self.queue.wait() {
            *batch = next;
            let started = Instant::now();
            let result = batch.write(self.store.as_ref());
            self.report(batch, started.elapsed(), result.is_ok());
            batch.complete(self.store.as_ref(), &result);
        }
    }

    fn report(&self, batch: &CommitBatch, duration: Duration, written: bool) {
        let bytes = batch.sets().iter().map(WriteSet::size_bytes).sum();
        let report = CommitReport {
            sets: batch.sets().len(),
            bytes,
            duration,
            durability: batch.durability(),
            written,
        };
        let observed = catch_unwind(AssertUnwindSafe(|| self.observer.batch_finished(&report)));
        if let Err(panic) = observed {
            tracing::error!(
                panic = panic_text(panic.as_ref()),
                "the committer's observer panicked"
            );
        }
    }
}

#[cfg(test)]
#[path = "committer_test.rs"]
mod tests;
