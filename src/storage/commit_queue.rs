//! The group commit queue and the logic for writing one batch.
//! [`CommitterThread`](super::CommitterThread) drives it on a thread, and the simulator drives it
//! on a simulated clock.
//!
//! The queue is bounded by count and by bytes. Submissions beyond either limit fail immediately
//! with [`StoreError::Overloaded`].

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use atoll_core::model::limits;
use atoll_runtime::env::store::{
    Committer, Completion, Durability, ReserveShare, Store, StoreError, WriteSet,
};
use atoll_runtime::supervision::panic_text;

struct QueuedSet {
    set: WriteSet,
    durability: Durability,
    done: Completion,
}

#[derive(Default)]
struct QueueState {
    submitted: VecDeque<QueuedSet>,
    bytes: usize,
    /// The error for new submissions, once the queue is closed.
    closed: Option<StoreError>,
    /// Whether the committer thread is asleep. Submitters notify the thread only while this is set,
    /// because a wakeup costs a system call.
    idle: bool,
    /// Number of running calls to [`Committer::coalesce`], during which deferred sets do not wake
    /// the thread.
    coalescing: usize,
    /// Number of batches dequeued so far.
    batches: u64,
    /// Whether the most recently dequeued batch is still in flight.
    is_writing: bool,
}

/// A queue of write sets waiting to be committed, drained by
/// [`CommitterThread`](super::CommitterThread) or by the simulator.
#[derive(Default)]
pub struct CommitQueue {
    waiting: Mutex<QueueState>,
    arrived: Condvar,
}

impl std::fmt::Debug for CommitQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (sets, _) = self.waiting();
        write!(f, "CommitQueue({sets} sets)")
    }
}

impl CommitQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Poisoning is harmless: the queue is consistent between any two statements under the lock.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of queued write sets and their total size in bytes.
    #[must_use]
    pub(crate) fn waiting(&self) -> (usize, usize) {
        let waiting = self.lock();
        (waiting.submitted.len(), waiting.bytes)
    }

    /// Stops accepting write sets.
    pub fn close(&self) {
        self.lock().closed.get_or_insert(StoreError::Closed);
        self.arrived.notify_all();
    }

    /// Dequeues the next batch, if any, and marks the previous batch as finished.
    pub fn take(&self) -> Option<CommitBatch> {
        Self::gather(&mut self.lock())
    }

    /// Blocking version of [`Self::take`]. Returns `None` once the queue is closed and drained.
    pub(super) fn wait(&self) -> Option<CommitBatch> {
        let mut waiting = self.lock();
        loop {
            if let Some(batch) = Self::gather(&mut waiting) {
                return Some(batch);
            }
            if waiting.closed.is_some() {
                return None;
            }
            waiting.idle = true;
            waiting = self.arrived.wait(waiting).unwrap_or_else(PoisonError::into_inner);
            waiting.idle = false;
        }
    }

    fn gather(waiting: &mut QueueState) -> Option<CommitBatch> {
        let mut batch = CommitBatch::default();
        let mut bytes = 0;
        while let Some(next) = waiting.submitted.front() {
            // The first set is included regardless of its size. `>`: a batch may reach the limit
            // exactly.
            if !batch.sets.is_empty() && bytes + next.set.size_bytes() > limits::COMMIT_BATCH_BYTES_MAX {
                break;
            }
            bytes += next.set.size_bytes();
            let next = waiting.submitted.pop_front().expect("the queue is not empty");
            batch.sets.push(next.set);
            batch.completions.push_back(PendingCompletion {
                durability: next.durability,
                done: next.done,
            });
        }
        waiting.bytes -= bytes;
        waiting.is_writing = !batch.sets.is_empty();
        waiting.batches += u64::from(waiting.is_writing);
        waiting.is_writing.then_some(batch)
    }

    fn enqueue(&self, submitted: QueuedSet) -> Result<(), (Completion, StoreError)> {
        let mut waiting = self.lock();
        if let Some(error) = &waiting.closed {
            return Err((submitted.done, error.clone()));
        }
        let waiting_sets = waiting.submitted.len();
        let waiting_bytes = waiting.bytes;
        let bytes = waiting_bytes + submitted.set.size_bytes();
        // A set larger than the byte limit is still accepted if the queue is empty.
        let too_many_bytes = bytes > limits::COMMIT_QUEUE_BYTES_MAX && waiting_sets > 0;
        if waiting_sets >= limits::COMMIT_QUEUE_SETS_MAX || too_many_bytes {
            return Err((
                submitted.done,
                StoreError::Overloaded {
                    waiting_sets,
                    waiting_bytes,
                },
            ));
        }
        let is_due = waiting.coalescing == 0 || submitted.durability == Durability::Synced;
        waiting.submitted.push_back(submitted);
        waiting.bytes = bytes;
        if is_due {
            self.wake(waiting);
        }
        Ok(())
    }

    /// Wakes the committer thread if it is asleep and has work.
    fn wake(&self, mut waiting: MutexGuard<'_, QueueState>) {
        if waiting.idle && !waiting.submitted.is_empty() {
            waiting.idle = false;
            drop(waiting);
            self.arrived.notify_one();
        }
    }
}

/// Ends a call to [`Committer::coalesce`], even after a panic.
struct CoalesceGuard<'a>(&'a CommitQueue);

impl Drop for CoalesceGuard<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.coalescing -= 1;
        // Every call wakes the thread, so that overlapping calls cannot delay a set indefinitely.
        self.0.wake(waiting);
    }
}

impl Committer for CommitQueue {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        let submitted = QueuedSet {
            set,
            durability,
            done,
        };
        if let Err((done, error)) = self.enqueue(submitted) {
            complete(done, Err(error));
        }
    }

    fn coalesce(&self, submit: &dyn Fn()) {
        self.lock().coalescing += 1;
        let _guard = CoalesceGuard(self);
        submit();
    }

    fn batch_in_flight(&self) -> Option<u64> {
        let waiting = self.lock();
        waiting.is_writing.then_some(waiting.batches)
    }
}

/// Write sets that are written together, with a single fsync if any of them requires one.
#[derive(Default)]
pub struct CommitBatch {
    sets: Vec<WriteSet>,
    /// The pending completion of each write set, in the same order as `sets`.
    completions: VecDeque<PendingCompletion>,
}

/// The requested durability and the completion callback of a write set.
struct PendingCompletion {
    durability: Durability,
    done: Completion,
}

impl std::fmt::Debug for CommitBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CommitBatch({} sets)", self.sets.len())
    }
}

impl CommitBatch {
    /// Returns the write sets in commit order.
    #[must_use]
    pub fn sets(&self) -> &[WriteSet] {
        &self.sets
    }

    /// Returns the strictest durability requested in the batch. Deferred sets in a synced batch
    /// become durable at no extra cost.
    #[must_use]
    pub fn durability(&self) -> Durability {
        let all = self.completions.iter().map(|completion| completion.durability);
        all.fold(Durability::Deferred, Durability::stricter)
    }

    /// Writes the batch. Pass the result to [`CommitBatch::complete`].
    ///
    /// # Errors
    /// See [`Store::write`].
    pub fn write(&self, store: &dyn Store) -> Result<(), StoreError> {
        write(store, &self.sets, self.durability())
    }

    /// Fails the write sets whose callbacks were not called because of a panic.
    pub(super) fn abandon(&mut self) {
        while let Some(pending) = self.completions.pop_front() {
            let error = StoreError::OutcomeUnknown {
                path: PathBuf::from("the data directory"),
                detail: "the committer panicked".to_owned(),
            };
            complete(pending.done, Err(error));
        }
    }

    /// Calls each write set's completion callback with the result of [`CommitBatch::write`], and
    /// leaves the batch empty. After a panic, the batch retains the callbacks that were not called.
    pub fn complete(&mut self, store: &dyn Store, result: &Result<(), StoreError>) {
        let full = matches!(result, Err(StoreError::DiskFull { .. }));
        let retry_alone = full && self.sets.len() > 1;
        for set in &std::mem::take(&mut self.sets) {
            // A set that may use the disk reserve must not fail because it was batched with sets
            // that may not.
            let result = if retry_alone && set.reserve_share() > ReserveShare::None {
                write(store, std::slice::from_ref(set), self.completions[0].durability)
            } else {
                result.clone()
            };
            let completion = self.completions.pop_front().expect("each set has a completion");
            complete(completion.done, result);
        }
    }
}

/// Writes `sets`, converting a panic in the store into an error so that submitters always get a
/// result.
fn write(store: &dyn Store, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
    catch_unwind(AssertUnwindSafe(|| store.write(sets, durability))).unwrap_or_else(|panic| {
        let detail = format!("the store panicked: {}", panic_text(panic.as_ref()));
        tracing::error!(detail, "failed to write a batch");
        Err(StoreError::OutcomeUnknown {
            path: PathBuf::from("the data directory"),
            detail,
        })
    })
}

/// Calls a completion callback. Catches panics so that a bug in one callback cannot stop the
/// committer.
fn complete(done: Completion, result: Result<(), StoreError>) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(move || done(result))) {
        tracing::error!(
            panic = panic_text(panic.as_ref()),
            "a write completion callback panicked"
        );
    }
}

#[cfg(test)]
#[path = "commit_queue_test.rs"]
mod tests;
