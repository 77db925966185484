//! Polling and progress output for commands that wait. Progress is always written to stderr.
//!
//! A [`Poller`] prints a line whenever an operation reaches another stage. A [`StatusLine`] or a
//! [`bar`] displays figures that change continuously.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use crate::error::note;

/// Refresh interval of bars and spinners, short enough to appear responsive.
pub(crate) const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between status lines if stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(200);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The length of the pauses between polls.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PollPace {
    /// For operations that may finish within a second.
    Fast,
    /// For operations that move or scan data.
    Slow,
    /// Pauses for at least as long as the last poll took, which leaves the disks time for repairs.
    Adaptive,
}

/// Paces a polling loop and prints each change of its progress.
pub(crate) struct Poller {
    pace: PollPace,
    resumed_at: Instant,
    last_report: Vec<String>,
}

impl Poller {
    pub(crate) fn new(pace: PollPace) -> Self {
        Self {
            pace,
            resumed_at: Instant::now(),
            last_report: Vec::new(),
        }
    }

    /// Prints the lines that were not part of the previous report. The caller escapes them.
    pub(crate) fn report(&mut self, lines: Vec<String>) {
        for line in lines.iter().filter(|line| !self.last_report.contains(line)) {
            note(line);
        }
        self.last_report = lines;
    }

    /// Waits until the next poll is due.
    pub(crate) async fn pause(&mut self) {
        let duration = match self.pace {
            PollPace::Fast => FAST_POLL_INTERVAL,
            PollPace::Slow => SLOW_POLL_INTERVAL,
            PollPace::Adaptive => self.resumed_at.elapsed().max(SLOW_POLL_INTERVAL),
        };
        sleep(duration).await;
        self.resumed_at = Instant::now();
    }

    /// Prints `progress` if it has changed, and waits until the next poll is due.
    pub(crate) async fn report_and_pause(&mut self, progress: String) {
        self.report(vec![progress]);
        self.pause().await;
    }
}

/// Shows progress in place on a terminal, and otherwise as occasional lines.
pub(crate) struct StatusLine {
    spinner: ProgressBar,
    log_at: Instant,
}

impl Default for StatusLine {
    fn default() -> Self {
        Self {
            spinner: ProgressBar::new_spinner(),
            log_at: Instant::now() + LOG_INTERVAL / 2,
        }
    }
}

impl StatusLine {
    pub(crate) fn show(&mut self, line: String) {
        if self.spinner.is_hidden() && Instant::now() >= self.log_at {
            note(&line);
            self.log_at = Instant::now() + LOG_INTERVAL;
        }
        self.spinner.set_message(line);
        self.spinner.tick();
    }
}

/// Creates a spinner from an `indicatif` template. It is hidden unless stderr is a terminal.
pub(crate) fn spinner(template: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the constant templates are valid");
    ProgressBar::new_spinner().with_style(style)
}

/// Like [`spinner`], for a known amount of work.
pub(crate) fn bar(length: u64, template: &'static str) -> ProgressBar {
    let bar = spinner(template);
    bar.set_length(length);
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn adaptive_pause_is_as_long_as_the_last_poll() {
        let mut poller = Poller::new(PollPace::Adaptive);
        let long = Duration::from_secs(7);
        for (poll, expected) in [(long, long), (Duration::ZERO, SLOW_POLL_INTERVAL)] {
            sleep(poll).await;
            let started = Instant::now();
            poller.pause().await;
            assert_eq!(started.elapsed(), expected);
        }
    }
}
