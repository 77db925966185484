//! The async runtime, output handling and error reporting of commands that connect to running
//! nodes.

use std::process::ExitCode;

use serde::Serialize;

use crate::connection::ConnectionArgs;
use crate::error::{CliError, CommandOutcome};
use crate::output::Output;

/// Connection settings and output shared by client commands.
pub(crate) struct Context {
    pub(crate) connection: ConnectionArgs,
    pub(crate) output: Output,
}

impl Context {
    /// Prints `json` if `--json` is set, and `text` otherwise.
    pub(crate) fn show(&mut self, json: &impl Serialize, text: &str) -> Result<(), CliError> {
        if self.connection.json {
            self.output.json(json)
        } else {
            self.output.line(text)
        }
    }

    /// Prints `json` if `--json` is set, and nothing otherwise.
    pub(crate) fn show_if_json(&mut self, json: &impl Serialize) -> Result<(), CliError> {
        if self.connection.json {
            self.output.json(json)?;
        }
        Ok(())
    }
}

/// Runs a command and returns its exit code.
pub(crate) fn run(
    connection: ConnectionArgs,
    command: impl AsyncFnOnce(&mut Context) -> Result<CommandOutcome, CliError>,
) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(source) => return CliError::io("start the runtime", source).report(),
    };
    let mut context = Context {
        connection,
        output: Output::stdout(),
    };
    let result = runtime.block_on(async {
        let outcome = command(&mut context).await;
        // Flush even after an error, so that partial output is not lost.
        let flushed = context.output.flush();
        let outcome = outcome?;
        match flushed {
            // A closed pipe must not turn a negative result into a success.
            Ok(()) | Err(CliError::OutputClosed) => Ok(outcome),
            Err(error) => Err(error),
        }
    });
    // A pending stdin read must not block the exit.
    runtime.shutdown_background();
    match result {
        Ok(CommandOutcome::Success) => ExitCode::SUCCESS,
        Ok(CommandOutcome::Negative) => ExitCode::FAILURE,
        Err(error) => error.report(),
    }
}
