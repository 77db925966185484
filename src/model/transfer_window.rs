//! Decides how many chunk requests are in flight to one source, and when each starts (decision 0109).
//!
//! Concurrent responses share a link equally. Requests that start together would therefore finish
//! together, and leave the link idle for a round trip.

use std::time::Duration;

use crate::model::tick::Tick;

/// Initial and minimum size. Covers the round trip of a link of up to 50 Mbit/s.
pub const SIZE_MIN: usize = 4;
/// Maximum size. At 1 MiB per response, covers two round trips of 100 ms at 1 Gbit/s.
const SIZE_MAX: usize = 32;
/// Duration of a request below which the window grows. Allows for several retransmissions.
const DURATION_MIN: Duration = Duration::from_secs(2);
/// Duration above which the window shrinks. The window can double before the durations reflect its
/// size, so a lower value would make it oscillate.
const DURATION_MAX: Duration = Duration::from_secs(4);

/// A sliding window that holds two to four seconds of transfers.
#[derive(Debug)]
pub struct TransferWindow {
    size: usize,
    /// Minimum interval between the starts of two requests.
    spacing: Duration,
    next_start: Tick,
}

impl Default for TransferWindow {
    fn default() -> Self {
        Self {
            size: SIZE_MIN,
            spacing: Duration::ZERO,
            next_start: Tick::default(),
        }
    }
}

impl TransferWindow {
    /// Returns the number of requests that may be in flight.
    #[must_use]
    pub fn size(&self) -> usize {
        self.size
    }

    /// Schedules a request, and returns the delay before it may start.
    pub fn schedule(&mut self, now: Tick) -> Duration {
        let start = self.next_start.max(now);
        self.next_start = start.plus(self.spacing);
        start.duration_since(now)
    }

    /// Records the duration of a successful request, excluding its delay.
    pub fn on_completed(&mut self, duration: Duration) {
        let size = self.size + usize::from(duration < DURATION_MIN) - usize::from(duration > DURATION_MAX);
        self.size = size.clamp(SIZE_MIN, SIZE_MAX);
        // Twice the current rate, so that the spacing never limits throughput.
        self.spacing = duration.min(DURATION_MAX) / (2 * self.size as u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transfers chunks for a minute over a link that shares its rate equally. Returns the percentage
    /// of the time in which the link was busy, and the final window size.
    fn simulate(delay_ms: u64, megabits: u64) -> (u64, usize) {
        let mut window = TransferWindow::default();
        // The start time and the remaining bytes of each request.
        let mut requests: Vec<(u64, u64)> = Vec::new();
        let mut busy_ms = 0;
        for now in 0..60_000 {
            while requests.len() < window.size() {
                let wait = window.schedule(Tick::from_millis(now));
                requests.push((now + u64::try_from(wait.as_millis()).unwrap(), 1 << 20));
            }
            let sending = requests
                .iter()
                .filter(|request| request.0 + delay_ms <= now)
                .count();
            busy_ms += u64::from(sending > 0);
            for request in requests.iter_mut().filter(|request| request.0 + delay_ms <= now) {
                request.1 = request.1.saturating_sub(megabits * 125 / sending as u64);
                if request.1 == 0 {
                    window.on_completed(Duration::from_millis(now - request.0));
                }
            }
            requests.retain(|request| request.1 > 0);
        }
        (busy_ms / 600, window.size())
    }

    #[test]
    fn window_keeps_links_busy_and_stays_small_on_a_slow_link() {
        // The delays include a retransmission and a disk write.
        for (delay_ms, megabits) in [(250, 300), (600, 100), (120, 1000)] {
            let (busy_percent, _) = simulate(delay_ms, megabits);
            assert!(busy_percent >= 95, "{busy_percent}% of {megabits} Mbit/s");
        }
        assert_eq!(simulate(100, 5).1, SIZE_MIN);
    }
}
