//! Command errors, hints and exit codes.
//!
//! Exit codes are part of the interface: 0 for success, 1 for a failure or a negative result (not
//! found, not equal), and 2 for a usage error.

use std::error::Error as _;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use atoll_core::config::ConfigError;

use crate::client::{self, ClientError, DotSegment};
use crate::text;

/// Exit code for invalid arguments.
pub(crate) const USAGE_EXIT_CODE: u8 = 2;

/// The result of a command that completed without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandOutcome {
    /// The command succeeded (exit code 0).
    Success,
    /// The command completed with a negative result, such as "not found" or "not equal" (exit code
    /// 1). The result has already been printed.
    Negative,
}

impl From<bool> for CommandOutcome {
    fn from(positive: bool) -> Self {
        if positive { Self::Success } else { Self::Negative }
    }
}

/// An error that terminates a command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A non-idempotent write failed but may have been applied.
    #[error("{message}")]
    OutcomeUnknown { message: String, key: String },
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Invalid arguments. The message explains the correct usage.
    #[error("{0}")]
    Usage(String),
    #[error("cannot {action}")]
    Io {
        action: String,
        #[source]
        source: io::Error,
    },
    /// Input data, such as a file or a response, is invalid.
    #[error("{0}")]
    Input(String),
    /// A job failed or was canceled.
    #[error("{0}")]
    JobFailed(String),
    /// The output pipe was closed, as in `atoll list … | head`. Not treated as a failure.
    #[error("the output pipe was closed")]
    OutputClosed,
}

impl From<DotSegment> for CliError {
    fn from(error: DotSegment) -> Self {
        Self::Client(error.into())
    }
}

impl CliError {
    /// Creates an I/O error with the message "cannot `action`".
    pub(crate) fn io(action: impl Into<String>, source: io::Error) -> Self {
        Self::Io {
            action: action.into(),
            source,
        }
    }

    /// Creates an I/O error with the message "cannot `verb` `path`".
    pub(crate) fn file(verb: &str, path: &Path, source: io::Error) -> Self {
        Self::io(format!("{verb} {}", path.display()), source)
    }

    /// Prints the error with its causes and a hint, and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if matches!(self, Self::OutputClosed) {
            return ExitCode::SUCCESS;
        }
        // Ignore a closed stderr. Panicking would mask the exit code.
        let _ = writeln!(io::stderr(), "{}", self.describe());
        match self {
            Self::Usage(_) => ExitCode::from(USAGE_EXIT_CODE),
            _ => ExitCode::FAILURE,
        }
    }

    /// The text that [`CliError::report`] prints.
    pub(crate) fn describe(&self) -> String {
        let mut message = format!("error: {self}");
        let mut cause = self.source();
        while let Some(error) = cause {
            message.push_str(": ");
            message.push_str(&error.to_string());
            cause = error.source();
        }
        let mut message = text::escape_lines(&message).into_owned();
        let hint = match self {
            Self::Client(error) => client::hint(error),
            Self::OutcomeUnknown { key, .. } => Some(format!(
                "the write may have been applied; retry with --idempotency-key {key} to apply it \
                 exactly once, and name the region of the first attempt with --retry-of REGION"
            )),
            _ => None,
        };
        let is_unknown = match self {
            Self::Client(ClientError::Rejected { problem, .. }) => {
                problem.may_have_run() && !problem.is_committed()
            }
            Self::Client(ClientError::TimedOut { .. } | ClientError::InvalidResponse { .. }) => true,
            _ => false,
        };
        if is_unknown {
            message.push_str(
                "\nnote: if this was a write, its outcome is unknown; read it back before retrying",
            );
        }
        if let Some(hint) = hint {
            message.push_str("\nhint: ");
            message.push_str(&hint);
        }
        message
    }
}

/// Prints a message to stderr, ignoring write errors.
pub(crate) fn note(message: &str) {
    let _ = writeln!(io::stderr(), "{message}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_errors_show_their_cause() {
        let error = CliError::io(
            "read packages.tsv",
            io::Error::new(io::ErrorKind::NotFound, "no such file"),
        );
        assert_eq!(error.describe(), "error: cannot read packages.tsv: no such file");
    }
}
