//! Logging to standard error, as text or JSON.
//!
//! A dedicated thread writes the logs. If the reader stalls or exits, lines are dropped and the
//! node is otherwise unaffected.

use std::io::IsTerminal as _;

use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

use crate::model::limits;

/// Filter used if `RUST_LOG` is not set: `info` for Atoll and `warn` for dependencies. Excludes
/// openraft, which warns during normal elections, and s3s, which logs every rejected request as an
/// error.
const FILTER_DEFAULT: &str = "warn,atoll=info,openraft=off,s3s=off";

/// Guard that flushes buffered log lines when dropped. Hold it until the process exits.
#[derive(Debug)]
pub struct Logs {
    _writing: WorkerGuard,
}

/// Returns the filter directives for a `RUST_LOG` value. s3s stays off unless explicitly enabled,
/// because at `debug` it logs both the received and the expected request signatures.
fn directives(chosen: &str) -> String {
    // Treat an empty value as unset. It usually comes from expanding an undefined variable.
    match chosen.trim().is_empty() {
        true => FILTER_DEFAULT.to_owned(),
        false => format!("s3s=off,{chosen}"),
    }
}

/// Initializes logging as text or JSON, filtered by `RUST_LOG`.
pub fn init_telemetry(as_json: bool) -> Logs {
    let chosen = std::env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let filter = EnvFilter::try_new(directives(&chosen));
    let mistake = filter.as_ref().err().map(ToString::to_string);
    // Use color only on terminals, to keep escape sequences out of files and pipes.
    let wants_colour =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let (writer, writing) = NonBlockingBuilder::default()
        .buffered_lines_limit(limits::LOG_LINES_WAITING_MAX)
        .thread_name("logs")
        .finish(std::io::stderr());
    let builder = tracing_subscriber::fmt()
        .with_ansi(wants_colour)
        .with_env_filter(filter.unwrap_or_else(|_| EnvFilter::new(FILTER_DEFAULT)))
        .with_writer(writer)
        // Internal errors are printed to standard error, which panics if that stream is broken.
        .log_internal_errors(false)
        .with_target(false);
    // Initialization fails only if a subscriber is already installed, as in tests. Keep that
    // subscriber.
    let _ = match as_json {
        false => builder.try_init(),
        // The innermost span suffices, because the only span is that of the traced request.
        true => builder.json().with_span_list(false).try_init(),
    };
    if let Some(error) = mistake {
        tracing::warn!(
            value = chosen,
            error,
            "invalid RUST_LOG, using the default filter"
        );
    }
    Logs { _writing: writing }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_are_logged_only_where_s3s_is_named() {
        for (chosen, expected) in [
            ("", "s3s=off"),
            (" ", "s3s=off"),
            ("debug", "s3s=off"),
            ("debug,s3s=debug", "s3s=debug"),
        ] {
            let filter = EnvFilter::new(directives(chosen)).to_string();
            assert!(filter.split(',').any(|one| one == expected), "{chosen}: {filter}");
        }
    }
}
