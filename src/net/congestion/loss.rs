//! Detects heavy loss that Atoll itself causes, for example at a policer, which builds no queue.
//!
//! Loss that continues at the halved rate of a drain is a property of the path, and is tolerated.

use super::window::PACKET_BYTES;

/// Lost bytes per delivered byte that are tolerated on any path.
const TOLERANCE_MIN: f64 = 0.06;
/// Highest tolerance, which also applies until the path's own loss has been measured.
const TOLERANCE_MAX: f64 = 0.25;
/// Loss beyond the tolerance that counts as heavy. Fewer packets are often lost by chance.
const HEAVY_BYTES: f64 = 16.0 * PACKET_BYTES as f64;
/// Number of rounds whose unused tolerance is saved. A busy receiver drops packets in bursts.
const CREDIT_ROUNDS: f64 = 16.0;
/// Smallest sample from which the path's own loss is estimated.
const SAMPLE_BYTES_MIN: u64 = 64 * PACKET_BYTES;

#[derive(Debug, Clone)]
pub(super) struct Loss {
    tolerance: f64,
    /// Lost bytes that deliveries have not offset.
    excess_bytes: f64,
    sampled_bytes: u64,
    sampled_lost_bytes: u64,
}

impl Loss {
    pub(super) fn new() -> Self {
        Self {
            tolerance: TOLERANCE_MAX,
            excess_bytes: 0.0,
            sampled_bytes: 0,
            sampled_lost_bytes: 0,
        }
    }

    pub(super) fn on_ack(&mut self, bytes: u64, window_bytes: u64) {
        let credit_bytes = CREDIT_ROUNDS * self.tolerance * window_bytes as f64;
        self.excess_bytes = (self.excess_bytes - self.tolerance * bytes as f64).max(-credit_bytes);
    }

    /// Records a loss, and returns whether the loss since the last such result is heavy.
    pub(super) fn on_loss(&mut self, bytes: u64) -> bool {
        self.excess_bytes += bytes as f64;
        let is_heavy = self.excess_bytes > HEAVY_BYTES;
        if is_heavy {
            self.excess_bytes = 0.0;
        }
        is_heavy
    }

    pub(super) fn on_drain(&mut self, acked_bytes: u64, lost_bytes: u64) {
        self.sampled_bytes += acked_bytes;
        self.sampled_lost_bytes += lost_bytes;
        if self.sampled_bytes >= SAMPLE_BYTES_MIN {
            let ratio = self.sampled_lost_bytes as f64 / self.sampled_bytes as f64;
            // The factor allows for the error of a small sample.
            self.tolerance = (TOLERANCE_MIN + 2.0 * ratio).min(TOLERANCE_MAX);
            self.sampled_bytes = 0;
            self.sampled_lost_bytes = 0;
        }
    }
}
