//! Commands that run nodes or inspect their data directories.

mod serve;
pub(crate) mod signals;
pub(crate) mod telemetry;
mod verify;

use std::error::Error;
use std::process::ExitCode;

pub(super) use serve::ServeArgs;
pub(super) use verify::VerifyArgs;

use crate::cli::error::note;
use crate::node::LogGuard;
use crate::ports::error_chain;
use crate::storage::permissions;
use signals::Signals;

/// Prints an error with its causes and returns the failure exit code.
pub(super) fn fail(error: &dyn Error) -> ExitCode {
    note(&format!("error: {}", error_chain(error)));
    ExitCode::FAILURE
}

/// Runs a server to completion. Signal handlers are installed before anything else is started, so
/// that signals during startup are deferred instead of killing the process.
pub(crate) fn run<F: Future<Output = Result<(), Box<dyn Error>>>>(
    start_logs: impl FnOnce() -> LogGuard,
    server: impl FnOnce(Signals) -> F,
) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    let signals = match runtime.block_on(async { Signals::new() }) {
        Ok(signals) => signals,
        Err(error) => return fail(&error),
    };
    permissions::create_private_files();
    let _logs = start_logs();
    let result = runtime.block_on(server(signals));
    let code = result.map_or_else(|error| fail(&*error), |()| ExitCode::SUCCESS);
    // Tasks may still log while the runtime shuts down.
    drop(runtime);
    code
}
