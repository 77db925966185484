//! Decides how many chunk requests are in flight to one source, and when each starts (decision 0109).
//!
//! Concurrent responses share a link equally. Requests that start together would therefore finish
//! together, and leave the link idle for a round trip.

use std::time::Duration;

use crate::model::time::Tick;

/// Growth of the window after a transfer that was faster than `DURATION_MIN`.
const FAST_GROWTH: usize = 2;

/// Initial size, and the minimum unless the link is very slow. Covers the round trip of a link of up to
/// 50 Mbit/s.
pub const SIZE_INITIAL: usize = 4;
/// Maximum size per link. At 1 MiB per response, covers two round trips of 100 ms at 1 Gbit/s.
const SIZE_MAX: usize = 32;
/// Total duration below which a window may exceed `SIZE_MAX` to fill several links. Slower requests
/// would report a full link too late: the window would overshoot, and its requests would then all
/// finish together after a pause of several seconds.
const MULTI_HOP_DURATION_MAX: Duration = Duration::from_secs(1);
/// Duration of a request below which the window grows. Allows for several retransmissions.
const DURATION_MIN: Duration = Duration::from_secs(2);
/// Duration above which the window shrinks. The window can triple before the durations reflect its
/// size, so a lower value would make it oscillate.
const DURATION_MAX: Duration = Duration::from_secs(4);
/// Duration from which the window halves, down to one request. Otherwise, requests that share a very
/// slow link could all time out, and start over forever.
const DURATION_SLOW: Duration = Duration::from_secs(10);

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
            size: SIZE_INITIAL,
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
    ///
    /// `hops` is the number of links that the response crossed, and is at least 1. A hub receives a whole
    /// chunk before it responds, so each link needs a full window.
    pub fn on_completed(&mut self, total: Duration, hops: u32) {
        let duration = total / hops;
        if total < MULTI_HOP_DURATION_MAX {
            self.size = (self.size + FAST_GROWTH).min(SIZE_MAX * hops as usize);
        } else if duration < DURATION_MIN {
            self.size += SIZE_MAX.saturating_sub(self.size).min(FAST_GROWTH);
        } else if duration <= DURATION_MAX {
            self.size += usize::from(self.size < SIZE_INITIAL * hops as usize);
        } else if duration < DURATION_SLOW {
            self.size -= usize::from(self.size > SIZE_INITIAL);
        } else {
            self.size = self.size.div_ceil(2);
        }
        // At least twice the current rate, so that the spacing never limits throughput. The cap keeps
        // the first requests, which include the slow start of each link, from delaying the next ones.
        self.spacing = total.min(DURATION_MIN) / (2 * self.size as u32);
    }

    /// Records a request that failed or became unnecessary. Later requests start without delay, because
    /// thousands may end in the same way.
    pub fn on_aborted(&mut self, duration: Duration) {
        if duration >= DURATION_SLOW {
            self.size = self.size.div_ceil(2);
        }
        self.spacing = Duration::ZERO;
        self.next_start = Tick::default();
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
                    window.on_completed(Duration::from_millis(now - request.0), 1);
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
        assert_eq!(simulate(100, 5).1, SIZE_INITIAL);
        assert_eq!(simulate(100, 1).1, 1);
    }

    #[test]
    fn each_fast_hop_has_a_full_window_and_spacing_follows_the_total_duration() {
        for (total_ms, hops, size, spacing_ms) in [(1280, 1, 32, 20), (640, 2, 64, 5), (1280, 2, 32, 20)] {
            let mut window = TransferWindow::default();
            for _ in 0..100 {
                window.on_completed(Duration::from_millis(total_ms), hops);
            }
            assert_eq!(window.size(), size);
            assert_eq!(window.spacing, Duration::from_millis(spacing_ms));
        }
    }

    #[test]
    fn slow_start_of_two_links_does_not_stall_the_next_requests() {
        let mut window = TransferWindow::default();
        for _ in 0..SIZE_INITIAL {
            window.on_completed(Duration::from_millis(4400), 2);
        }
        assert_eq!(window.size(), 2 * SIZE_INITIAL);
        let delays = (0..window.size()).map(|_| window.schedule(Tick::default()));
        assert!(delays.max().unwrap() < Duration::from_secs(1));
    }

    #[test]
    fn timeouts_shrink_the_window_and_failures_are_not_paced() {
        let mut window = TransferWindow::default();
        window.on_completed(DURATION_MAX, 1);
        for (duration, size) in [
            (Duration::ZERO, 4),
            (DURATION_SLOW, 2),
            (DURATION_SLOW, 1),
            (DURATION_SLOW, 1),
        ] {
            window.on_aborted(duration);
            assert_eq!(window.size(), size);
            assert_eq!(window.schedule(Tick::default()), Duration::ZERO);
        }
    }
}
