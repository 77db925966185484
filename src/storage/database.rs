//! A node's handle to its store of rows and logs.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_runtime::env::blocking::{BlockingTaskError, BlockingWork};
use atoll_runtime::env::store::{Committer, Durability, Store, StoreError, WriteSet, commit};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// A store, its single writer and the executor for slow reads. Cheap to clone. The store stays open
/// until all clones are dropped.
#[derive(Clone)]
pub struct Database {
    pub store: Arc<dyn Store>,
    /// Commits writes to the store. No other component writes to the store directly.
    pub committer: Arc<dyn Committer>,
    /// Runs work that may block on disk I/O.
    pub blocking: BlockingWork,
}

impl Database {
    /// Runs `work` on the store without blocking other tasks.
    ///
    /// # Errors
    /// Fails if `work` panics or the runtime shuts down.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> T + Send + 'static,
    ) -> Result<T, BlockingTaskError> {
        let store = Arc::clone(&self.store);
        self.blocking.run(move || work(store.as_ref())).await
    }

    /// Runs `work` on the store at low priority, so that client requests take precedence under CPU
    /// contention. Starts a thread, so `work` should cover a batch of reads.
    ///
    /// # Errors
    /// Fails if `work` panics or the runtime shuts down.
    pub async fn run_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> T + Send + 'static,
    ) -> Result<T, BlockingTaskError> {
        let store = Arc::clone(&self.store);
        self.blocking.run_background(move || work(store.as_ref())).await
    }

    /// Queues a write set immediately and returns a channel for its result. Dropping the channel
    /// does not cancel the write.
    pub fn submit(&self, set: WriteSet, durability: Durability) -> oneshot::Receiver<Result<(), StoreError>> {
        let (done, written) = oneshot::channel();
        let on_written = Box::new(move |result| drop(done.send(result)));
        self.committer.submit(set, durability, on_written);
        written
    }

    /// Queues a write set and waits for its result.
    pub(crate) async fn commit(&self, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
        commit(self.committer.as_ref(), set, durability).await
    }

    /// Waits until every write previously submitted to the committer has either succeeded or
    /// definitely failed.
    ///
    /// # Errors
    /// Fails if the outcome of those writes cannot be determined yet.
    pub async fn flush(&self) -> Result<(), StoreError> {
        // An empty write set acts as a barrier behind earlier submissions. Its result is
        // irrelevant, unless it was never queued.
        let barrier = self.submit(WriteSet::new(), Durability::Synced);
        if let Ok(Err(error @ StoreError::Overloaded { .. })) = barrier.await {
            return Err(error);
        }
        // A write reported as failed may have reached the disk, which only becomes visible after
        // reopening the store.
        match self.run(|store| store.recover()).await {
            Ok(recovered) => recovered.map(drop),
            Err(_) => Err(StoreError::Closed), // The runtime is shutting down.
        }
    }
}

/// Returns the result with which a visitor continues or stops a scan.
pub(crate) fn continue_if(should_continue: bool) -> ControlFlow<()> {
    if should_continue {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// Runs long work that cannot use [`Database::run`] because its caller is synchronous. The other
/// tasks of this runtime thread, such as heartbeats, move to another thread first.
pub(crate) fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    let runtime = Handle::try_current();
    if runtime.is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_in_place_does_not_block_other_tasks() {
        let task = tokio::spawn(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            run_in_place(|| receiver.recv_timeout(Duration::from_secs(30)))
        });
        task.await.unwrap().unwrap();
    }
}
