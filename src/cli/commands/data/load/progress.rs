//! Reports load progress on stderr: a progress bar on a terminal, otherwise periodic lines. Never
//! writes to stdout.

use std::io::{self, IsTerminal as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use parking_lot::Mutex;

use super::stats::{LineCounts, LoadStats};
use crate::error::note;
use crate::progress::{self, REDRAW_INTERVAL};
use crate::{limits, text};

/// Interval between progress messages when stderr is not a terminal. A one-hour bulk load prints
/// 360 lines.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Prints the progress and errors of a bulk load.
pub(crate) struct LoadProgress {
    /// The progress bar, or `None` if stderr is not a terminal.
    bar: Option<ProgressBar>,
    input_size_bytes: Option<u64>,
    errors_printed: AtomicU64,
}

impl LoadProgress {
    pub(crate) fn new(input_size_bytes: Option<u64>) -> Self {
        Self {
            bar: io::stderr().is_terminal().then(|| bar(input_size_bytes)),
            input_size_bytes,
            errors_printed: AtomicU64::new(0),
        }
    }

    /// Prints an error above the bar. Errors beyond [`limits::ERRORS_PRINTED_MAX`] are only
    /// counted.
    pub(crate) fn error(&self, message: &str) {
        let printed = self.errors_printed.fetch_add(1, Ordering::Relaxed);
        if printed < limits::ERRORS_PRINTED_MAX {
            self.print(&format!("error: {}", text::escape_lines(message)));
        } else if printed == limits::ERRORS_PRINTED_MAX {
            self.print("warning: further errors are only counted");
        }
    }

    fn print(&self, message: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| note(message)),
            None => note(message),
        }
    }

    /// Periodically reports the progress in `stats`. Never returns.
    pub(crate) async fn report_periodically(&self, stats: &Mutex<LoadStats>) {
        let interval = if self.bar.is_some() {
            REDRAW_INTERVAL
        } else {
            LINE_INTERVAL
        };
        let started = Instant::now();
        loop {
            tokio::time::sleep(interval).await;
            let (counts, input_bytes) = {
                let stats = stats.lock();
                (stats.counts, stats.input_bytes)
            };
            let message = describe(&counts, started.elapsed());
            match (&self.bar, self.input_size_bytes) {
                (Some(bar), _) => {
                    bar.set_position(input_bytes);
                    bar.set_message(message);
                }
                (None, Some(size)) if size > 0 => {
                    let percent = input_bytes.saturating_mul(100) / size;
                    note(&format!("{percent} % read, {message}"));
                }
                (None, _) => note(&message),
            }
        }
    }

    /// Clears the progress bar.
    pub(crate) fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn bar(input_size_bytes: Option<u64>) -> ProgressBar {
    match input_size_bytes {
        Some(size) => progress::bar(size, "{wide_bar} {percent:>3} %  {msg}  {eta} left"),
        None => progress::spinner("{spinner} {elapsed}  {msg}"),
    }
}

fn describe(counts: &LineCounts, elapsed: Duration) -> String {
    let rate = counts.loaded as f64 / elapsed.as_secs_f64();
    let mut message = format!("{} loaded, {rate:.0}/s", text::count(counts.loaded));
    if counts.errors() > 0 {
        message.push_str(&format!(", {}", text::plural(counts.errors(), "error")));
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_bars_have_valid_templates() {
        bar(Some(10)).finish_and_clear();
        bar(None).finish_and_clear();
    }
}
