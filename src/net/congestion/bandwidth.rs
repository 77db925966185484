//! Estimates a path's bandwidth as the highest recent delivery rate.
//!
//! Sampling follows draft-cheng-iccrg-delivery-rate-estimation, but tracks only a few packets per
//! round trip.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Number of busy rounds for which a sample counts. Spans one probe cycle and its feedback.
const HISTORY_ROUNDS: usize = 10;

/// Number of packets tracked per base round trip.
const SAMPLES_PER_ROUND: u32 = 8;

/// Maximum number of tracked packets. Reached when only acknowledgments are sent, since the peer
/// does not acknowledge those.
const TRACKED_MAX: usize = 64;

/// The state of delivery at one acknowledgment.
#[derive(Debug, Clone, Copy)]
struct Progress {
    total_bytes: u64,
    sent: Instant,
    acked: Instant,
}

#[derive(Debug, Clone)]
pub(super) struct BandwidthEstimator {
    progress: Progress,
    /// Send time of each tracked packet, with the progress at that time.
    tracked: VecDeque<(Instant, Progress)>,
    /// Highest rate of each round in bytes per second, newest first.
    history: [f64; HISTORY_ROUNDS],
}

impl BandwidthEstimator {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            progress: Progress {
                total_bytes: 0,
                sent: now,
                acked: now,
            },
            tracked: VecDeque::new(),
            history: [0.0; HISTORY_ROUNDS],
        }
    }

    pub(super) fn bytes_per_second(&self) -> f64 {
        self.history.into_iter().fold(0.0, f64::max)
    }

    /// Returns whether the current round has raised the estimate by more than a tenth.
    pub(super) fn is_growing(&self) -> bool {
        let [current, earlier @ ..] = self.history;
        earlier.into_iter().all(|rate| current > 1.1 * rate)
    }

    pub(super) fn on_sent(&mut self, now: Instant, round_trip: Duration) {
        let spacing = round_trip / SAMPLES_PER_ROUND;
        let is_due = self.tracked.back().is_none_or(|(sent, _)| now - *sent > spacing);
        if is_due && self.tracked.len() < TRACKED_MAX {
            self.tracked.push_back((now, self.progress));
        }
    }

    /// Records a delivered packet, and returns whether that completed a sample.
    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64) -> bool {
        let total_bytes = self.progress.total_bytes + bytes;
        self.progress = Progress {
            total_bytes,
            sent,
            acked: now,
        };
        let completed = self.tracked.iter().take_while(|(time, _)| *time <= sent).count();
        let Some((_, start)) = self.tracked.drain(..completed).next_back() else {
            return false;
        };
        // Acknowledgments can arrive in bursts, but delivery is never faster than sending.
        let elapsed = (now - start.acked).max(sent - start.sent);
        if !elapsed.is_zero() {
            let rate = (total_bytes - start.total_bytes) as f64 / elapsed.as_secs_f64();
            self.history[0] = self.history[0].max(rate);
        }
        true
    }

    /// Discards the samples of the oldest round.
    pub(super) fn expire_round(&mut self) {
        self.history.rotate_right(1);
        self.history[0] = 0.0;
    }
}
