//! Port for work that may block on disk I/O. Runs the work on dedicated threads, or inline when
//! execution must be deterministic.

use std::any::Any;

use atoll_core::model::RequestError;

/// Amount added to the Unix nice value of background threads. Under CPU contention, a background
/// thread gets about a third of the CPU time of a normal thread. Clients take priority, but a fully
/// loaded region still replicates its writes.
const NICENESS: i32 = 5;

/// Execution strategy for work that may block on disk I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockingWork {
    /// Runs on the runtime's blocking pool, so that other tasks are not blocked.
    Threads,
    /// Runs in the calling task after a yield. Used in simulation, where the disk never blocks.
    Inline,
}

/// The blocking task panicked or was canceled by runtime shutdown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("blocking task did not complete: {0}")]
pub struct BlockingTaskError(String);

impl From<BlockingTaskError> for RequestError {
    fn from(error: BlockingTaskError) -> Self {
        Self::Internal(error.to_string())
    }
}

/// Blocking work with its type erased. Tokio's task code is large, and would otherwise be compiled
/// again for each closure.
pub type ErasedWork = Box<dyn FnOnce() -> ErasedOutput + Send>;

/// The result of [`ErasedWork`].
pub type ErasedOutput = Box<dyn Any + Send>;

/// Erases the type of `work`. Also returns the function that restores the type of its result.
pub fn erase<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (ErasedWork, fn(ErasedOutput) -> T) {
    let erased = move || -> ErasedOutput { Box::new(work()) };
    (Box::new(erased), restore_type::<T>)
}

fn restore_type<T: 'static>(output: ErasedOutput) -> T {
    *output
        .downcast::<T>()
        .expect("the output comes from work that returns this type")
}

impl BlockingWork {
    /// Runs `work` and returns its result.
    ///
    /// # Errors
    /// Returns [`BlockingTaskError`] if `work` panics or the runtime shuts down.
    pub async fn run<T, F>(self, work: F) -> Result<T, BlockingTaskError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (work, restore) = erase(work);
        self.run_erased(work).await.map(restore)
    }

    async fn run_erased(self, work: ErasedWork) -> Result<ErasedOutput, BlockingTaskError> {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work)
                .await
                .map_err(|error| BlockingTaskError(error.to_string())),
            Self::Inline => {
                tokio::task::yield_now().await;
                Ok(work())
            }
        }
    }

    /// Runs `work` at low priority, so that client requests take precedence under CPU contention.
    ///
    /// # Errors
    /// Returns [`BlockingTaskError`] if `work` panics or the runtime shuts down.
    pub async fn run_background<T, F>(self, work: F) -> Result<T, BlockingTaskError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (work, restore) = erase(work);
        let work: ErasedWork = match self {
            Self::Threads => Box::new(move || with_low_priority(work)),
            Self::Inline => work,
        };
        self.run_erased(work).await.map(restore)
    }

    /// Runs `work` at low priority if `is_long`. Otherwise runs it inline, which is cheaper than a
    /// thread handoff.
    ///
    /// # Errors
    /// Returns [`BlockingTaskError`] if offloaded work panics or the runtime shuts down.
    pub async fn run_background_if<T, F>(self, is_long: bool, work: F) -> Result<T, BlockingTaskError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        if is_long {
            self.run_background(work).await
        } else {
            Ok(work())
        }
    }
}

/// Runs `work` on a temporary low-priority thread. An existing thread cannot be used, because an
/// unprivileged thread cannot raise its priority after lowering it. Blocks the caller, and
/// therefore runtime shutdown, until `work` finishes.
fn with_low_priority(work: ErasedWork) -> ErasedOutput {
    let thread = std::thread::spawn(move || {
        lower_thread_priority();
        work()
    });
    let done = thread.join();
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Permanently lowers the priority of the current thread. Only for threads that never serve
/// clients.
pub fn lower_thread_priority() {
    // On other platforms, `nice` affects the whole process. If the call is not permitted, the work
    // runs at normal priority.
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(NICENESS);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn panic_in_work_is_returned_as_an_error() {
        let work = || -> u8 { panic!("injected panic") };
        assert!(BlockingWork::Threads.run(work).await.is_err());
        assert!(BlockingWork::Threads.run_background(work).await.is_err());
    }

    #[tokio::test]
    async fn only_background_work_runs_at_low_priority() {
        let niceness = || getpriority_process(None).unwrap();
        let baseline = niceness();
        let background = BlockingWork::Threads.run_background(niceness).await;
        // 19 is the lowest priority.
        assert_eq!(background, Ok((baseline + NICENESS).min(19)));
        assert_eq!(BlockingWork::Threads.run(niceness).await, Ok(baseline));
    }
}
