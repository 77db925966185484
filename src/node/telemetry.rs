//! Where logs go: standard error, as lines for people or as JSON.
//!
//! A thread of its own writes them. Whoever reads them may stand still or be gone, and then lines are lost, and nothing else.

use std::io::IsTerminal as _;

use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

use crate::model::limits;

/// What is logged where `RUST_LOG` does not say: this program's own `info` and others' warnings, without openraft, which warns
/// of what is usual at elections, and s3s, for which whatever a client is refused is an error.
const FILTER_DEFAULT: &str = "warn,atoll=info,openraft=off,s3s=off";

/// Writes what was logged, when it is dropped: to be held until the process ends.
#[derive(Debug)]
pub struct Logs {
    _writing: WorkerGuard,
}

/// What is logged. s3s is silent where nobody has named it: at `debug` it logs requests with their signatures, and which would have been right.
fn directives(chosen: &str) -> String {
    // Empty is what is left of a variable that somebody else's variable should have filled.
    match chosen.trim().is_empty() {
        true => FILTER_DEFAULT.to_owned(),
        false => format!("s3s=off,{chosen}"),
    }
}

/// Starts logging: lines for people, or JSON objects. `RUST_LOG` chooses what is logged.
pub fn init_telemetry(as_json: bool) -> Logs {
    let chosen = std::env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let filter = EnvFilter::try_new(directives(&chosen));
    let mistake = filter.as_ref().err().map(ToString::to_string);
    // Colours are for terminals: in files and pipes they would be escape sequences among the words.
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
        // It would say so on standard error, and panic where that is what is broken.
        .log_internal_errors(false)
        .with_target(false);
    // An error means that logging was started before, as in tests: then it stays as it is.
    let _ = match as_json {
        false => builder.try_init(),
        // The innermost span is enough: there is one, of the request that is traced.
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
