//! Commands that run nodes or inspect their data directories.

pub(crate) mod addresses;
mod banner;
pub(crate) mod config_location;
pub(crate) mod directory;
mod join;
pub(crate) mod local;
pub(crate) mod overrides;
mod provision;
mod serve;
mod setup;
mod shared;
pub(crate) mod signals;
pub(crate) mod telemetry;
mod verify;

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Runtime;

pub(super) use serve::ServeArgs;
pub(super) use verify::VerifyArgs;

use atoll_node::LogGuard;
use atoll_runtime::env::error_chain;
use atoll_storage::permissions;

use crate::error::{CliError, note};
use signals::ProcessSignals;

/// Idle time after which a thread of the blocking pool exits.
///
/// Tokio wakes idle threads in turn, so after a burst the pool shrinks only to the number of tasks
/// that arrive within this time. With the default of 10 s, background work alone keeps every thread
/// alive, and each thread retains megabytes of allocator pages. A lower thread limit would also
/// save memory, but operations on one hung disk could then block the other disks.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(100);

fn server_runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
}

/// Prints an error with its causes and returns the failure exit code.
pub(super) fn fail(error: &dyn Error) -> ExitCode {
    note(&format!("error: {}", error_chain(error)));
    ExitCode::FAILURE
}

/// Runs a server to completion. Signal handlers are installed before anything else is started, so
/// that signals during startup are deferred instead of killing the process.
pub(crate) fn run<F: Future<Output = Result<(), Box<dyn Error>>>>(
    start_logs: impl FnOnce() -> LogGuard,
    server: impl FnOnce(ProcessSignals) -> F,
) -> ExitCode {
    let runtime = match server_runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    let signals = match runtime.block_on(async { ProcessSignals::new() }) {
        Ok(signals) => signals,
        Err(error) => return fail(&error),
    };
    permissions::create_private_files();
    let logs = start_logs();
    let Err(error) = runtime.block_on(server(signals)) else {
        // Tasks may still log while the runtime shuts down.
        drop(runtime);
        return ExitCode::SUCCESS;
    };
    // Flush the logs so that the error is the last line. The error is printed before the runtime
    // shuts down, because a hung disk can block the shutdown.
    drop(logs);
    error
        .downcast_ref::<CliError>()
        .map_or_else(|| fail(&*error), CliError::report)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::{Arc, Barrier};
    use std::thread;

    use super::*;

    #[test]
    fn blocking_pool_shrinks_after_a_burst_despite_background_work() {
        const BURST: usize = 40;
        let runtime = server_runtime().unwrap();
        let barrier = Arc::new(Barrier::new(BURST));
        let burst = [(); BURST].map(|()| {
            let barrier = Arc::clone(&barrier);
            runtime.spawn_blocking(move || {
                barrier.wait();
                thread::current().id()
            })
        });
        let mut unused = HashSet::from(burst.map(|task| runtime.block_on(task).unwrap()));
        for _ in 0..BURST {
            thread::sleep(Duration::from_millis(50));
            let task = runtime.spawn_blocking(|| thread::current().id());
            unused.remove(&runtime.block_on(task).unwrap());
        }
        assert!(unused.len() > BURST / 2, "only {} threads exited", unused.len());
    }
}
