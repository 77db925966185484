//! The port for work that may wait for the disk: on threads of its own, or at once where the order of events must be
//! reproducible.

/// How much lower the priority is of work for which no client waits. Where all processors are busy, its thread gets about a third of what
/// another gets: clients go first, and a region under full load still ships what it has written.
const NICENESS: i32 = 5;

/// Where work that may wait for the disk runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockingWork {
    /// On the runtime's blocking threads, so that nobody else waits with it.
    Threads,
    /// In the task that asks, after the others had their turn: for simulation, where the disk never waits.
    AtOnce,
}

/// The work did not end: the runtime stops, or the work has panicked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("blocking task did not complete: {0}")]
pub struct EndedEarly(String);

impl BlockingWork {
    /// Does the work and gives its result.
    ///
    /// # Errors
    /// [`EndedEarly`].
    pub async fn run<T, F>(self, work: F) -> Result<T, EndedEarly>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work)
                .await
                .map_err(|error| EndedEarly(error.to_string())),
            Self::AtOnce => {
                tokio::task::yield_now().await;
                Ok(work())
            }
        }
    }

    /// The same for work for which no client waits: where processors are busy, it gives way to what clients need.
    ///
    /// # Errors
    /// [`EndedEarly`].
    pub async fn run_behind<T, F>(self, work: F) -> Result<T, EndedEarly>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        match self {
            Self::Threads => self.run(move || with_low_priority(work)).await,
            Self::AtOnce => self.run(work).await,
        }
    }

    /// The same for work that may be so short that to hand it over would cost more than to do it here.
    ///
    /// # Errors
    /// [`EndedEarly`].
    pub async fn run_behind_if<T, F>(self, is_long: bool, work: F) -> Result<T, EndedEarly>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        if is_long {
            self.run_behind(work).await
        } else {
            Ok(work())
        }
    }
}

/// On a thread that ends with the work: without privileges a thread cannot take back the priority that it gave up. The caller waits for it,
/// and so does a runtime that stops.
fn with_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(move || {
        give_way();
        work()
    });
    let done = thread.join();
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lowers the priority of this thread for good, which does nothing for which a client waits.
pub(crate) fn give_way() {
    // Elsewhere it would count for the whole process. Where it is forbidden, the work is done all the same.
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(NICENESS);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn work_behind_that_of_clients_has_a_lower_priority_and_leaves_theirs_as_it_is() {
        let niceness = || getpriority_process(None).unwrap();
        let own = niceness();
        let behind = BlockingWork::Threads.run_behind(niceness).await;
        // 19 is the lowest priority there is.
        assert_eq!(behind, Ok((own + NICENESS).min(19)));
        assert_eq!(BlockingWork::Threads.run(niceness).await, Ok(own));
    }
}
