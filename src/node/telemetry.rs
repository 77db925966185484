//! Logging to standard error, as text or JSON.
//!
//! A dedicated thread writes the logs. If the process that reads standard error stalls or exits,
//! log lines are dropped and the node is otherwise unaffected.

use std::io::IsTerminal as _;

use atoll_core::model::limits;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

/// Filter used if `RUST_LOG` is not set: `info` for Atoll and `warn` for dependencies. Excludes
/// openraft, which warns during normal elections, and s3s, which logs every rejected request as an
/// error.
const FILTER_DEFAULT: &str = "warn,atoll=info,openraft=off,s3s=off";

/// The prefix of log targets in version 1.0, which was a single crate.
const TARGET_PREFIX_1_0: &str = "atoll::";

/// Guard that flushes buffered log lines when dropped. Hold it until the process exits.
#[derive(Debug)]
pub struct LogGuard {
    _worker: WorkerGuard,
}

/// Returns the filter directives for a `RUST_LOG` value. s3s stays off unless explicitly enabled,
/// because at `debug` it logs both the received and the expected request signatures.
fn directives(rust_log: &str) -> String {
    // Treat an empty value as unset. It usually comes from expanding an undefined variable.
    if rust_log.trim().is_empty() {
        FILTER_DEFAULT.to_owned()
    } else if rust_log.contains(TARGET_PREFIX_1_0) {
        // Many top-level modules of 1.0 are now crates. The warning about the others must pass the filter.
        let translated = rust_log.replace(TARGET_PREFIX_1_0, "atoll_");
        format!("s3s=off,{}=warn,{translated}", module_path!())
    } else {
        format!("s3s=off,{rust_log}")
    }
}

/// The encoding of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogEncoding {
    Text,
    Json,
}

/// Initializes logging as text or JSON, filtered by `RUST_LOG`.
pub fn init_telemetry(encoding: LogEncoding) -> LogGuard {
    let rust_log = std::env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let filter = EnvFilter::try_new(directives(&rust_log));
    let parse_error = filter.as_ref().err().map(ToString::to_string);
    // Use color only on terminals, to keep escape sequences out of files and pipes.
    let use_color =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let (writer, worker) = NonBlockingBuilder::default()
        .buffered_lines_limit(limits::LOG_LINES_QUEUED_MAX)
        .thread_name("logs")
        .finish(std::io::stderr());
    let builder = tracing_subscriber::fmt()
        .with_ansi(use_color)
        .with_env_filter(filter.unwrap_or_else(|_| EnvFilter::new(FILTER_DEFAULT)))
        .with_writer(writer)
        // Internal errors are printed to standard error, which panics if that stream is broken.
        .log_internal_errors(false)
        .with_target(false);
    // Initialization fails only if a subscriber is already installed, as in tests. Keep that
    // subscriber.
    let _ = if encoding == LogEncoding::Json {
        // The innermost span suffices, because the only span is that of the traced request.
        builder.json().with_span_list(false).try_init()
    } else {
        builder.try_init()
    };
    if let Some(error) = parse_error {
        tracing::warn!(
            value = rust_log,
            error,
            "invalid RUST_LOG, using the default filter"
        );
    } else if rust_log.contains(TARGET_PREFIX_1_0) {
        tracing::warn!(
            value = rust_log,
            "RUST_LOG has outdated targets that may match nothing, use crate names such as atoll_replication"
        );
    }
    LogGuard { _worker: worker }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_of_version_1_0_select_crates_and_enable_the_warning() {
        assert_eq!(
            directives("atoll::replication=debug"),
            "s3s=off,atoll_node::telemetry=warn,atoll_replication=debug"
        );
        assert_eq!(directives("atoll=debug"), "s3s=off,atoll=debug");
    }

    #[test]
    fn s3s_logging_requires_explicit_directive() {
        for (rust_log, expected) in [
            ("", "s3s=off"),
            (" ", "s3s=off"),
            ("debug", "s3s=off"),
            ("debug,s3s=debug", "s3s=debug"),
        ] {
            let filter = EnvFilter::new(directives(rust_log)).to_string();
            assert!(
                filter.split(',').any(|directive| directive == expected),
                "{rust_log}: {filter}"
            );
        }
    }
}
