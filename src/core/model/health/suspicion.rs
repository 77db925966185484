//! The phi accrual failure detector (Hayashibara, Défago, Yared, Katayama 2004).
//!
//! Heartbeat inter-arrival times are modeled as a normal distribution over a bounded window. The
//! standard deviation has a lower bound. Without it, the perfectly regular heartbeats of an idle
//! machine or a simulation would make one late packet infinitely improbable.

use std::collections::VecDeque;

use crate::model::time::Tick;

/// Number of inter-arrival times retained: 30 s at the default interval, so the detector adapts
/// quickly to network changes.
const WINDOW: usize = 100;
/// Upper bound on phi. Exceeds every valid threshold and keeps the value readable.
const PHI_MAX: f64 = 40.0;
/// Longest gap between heartbeats that is included in the statistics, in heartbeat intervals. A
/// longer gap is an outage and does not help predict the next heartbeat.
const GAP_INTERVALS_MAX: u64 = 10;

/// A phi accrual failure detector for one peer.
#[derive(Debug)]
pub struct FailureDetector {
    /// Expected interval between heartbeats.
    interval_ms: u64,
    gaps_ms: VecDeque<u64>,
    /// Sum of `gaps_ms`.
    gap_sum: u64,
    /// Sum of the squares of `gaps_ms`.
    square_sum: u64,
    last_heartbeat_at: Option<Tick>,
}

impl FailureDetector {
    /// Creates a detector for a peer that sends a heartbeat every `interval_ms`.
    #[must_use]
    pub fn new(interval_ms: u64) -> Self {
        Self {
            // A zero interval would make any delay infinitely improbable.
            interval_ms: interval_ms.max(1),
            gaps_ms: VecDeque::new(),
            gap_sum: 0,
            square_sum: 0,
            last_heartbeat_at: None,
        }
    }

    /// Records the arrival of a heartbeat.
    pub fn on_heartbeat(&mut self, now: Tick) {
        if let Some(previous) = self.last_heartbeat_at {
            let gap = now.millis_since(previous);
            // `<=`: the limit is inclusive.
            if gap <= self.interval_ms * GAP_INTERVALS_MAX {
                if self.gaps_ms.len() == WINDOW
                    && let Some(oldest) = self.gaps_ms.pop_front()
                {
                    self.gap_sum -= oldest;
                    self.square_sum -= oldest * oldest;
                }
                self.gap_sum += gap;
                self.square_sum += gap * gap;
                self.gaps_ms.push_back(gap);
            }
        }
        self.last_heartbeat_at = Some(now);
    }

    /// Excludes the pause that the last heartbeat has announced from the gap after that heartbeat.
    pub fn expect_pause(&mut self, pause_ms: u64) {
        self.last_heartbeat_at = self.last_heartbeat_at.map(|at| at.plus_millis(pause_ms));
    }

    /// Subtracts a local process pause from the time since the last heartbeat, so that the pause is
    /// not mistaken for a peer failure. The pause lasted `pause_ms` and ended at `now`.
    pub fn discount_pause(&mut self, pause_ms: u64, now: Tick) {
        self.last_heartbeat_at = self.last_heartbeat_at.map(|at| at.plus_millis(pause_ms).min(now));
    }

    /// Returns the suspicion level at `now`: a heartbeat gap at least this long has probability
    /// 10^-phi. Returns `None` before the first heartbeat.
    #[must_use]
    pub fn phi(&self, now: Tick) -> Option<f64> {
        let elapsed_ms = as_float(now.millis_since(self.last_heartbeat_at?));
        let interval = as_float(self.interval_ms);
        let count = self.gaps_ms.len();
        let (mean, deviation) = if count == 0 {
            (interval, interval)
        } else {
            let count = as_float(count as u64);
            let mean = as_float(self.gap_sum) / count;
            let variance = (as_float(self.square_sum) / count - mean * mean).max(0.0);
            // The lower bounds keep a burst of heartbeats after an outage from making the next
            // heartbeat appear late.
            (mean.max(interval), variance.sqrt().max(interval))
        };
        Some(phi_from_deviations((elapsed_ms - mean) / deviation))
    }
}

/// Returns -log10 of the normal distribution's tail probability, using the logistic approximation
/// (Bowling et al. 2009) as Akka does.
fn phi_from_deviations(deviations: f64) -> f64 {
    let exponent = -deviations * (1.5976 + 0.070_566 * deviations * deviations);
    // log10(e^x / (1 + e^x)), written so that neither end overflows.
    let tail = if exponent < 0.0 {
        exponent * std::f64::consts::LOG10_E - exponent.exp().ln_1p() * std::f64::consts::LOG10_E
    } else {
        -(-exponent).exp().ln_1p() * std::f64::consts::LOG10_E
    };
    (-tail).clamp(0.0, PHI_MAX)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "times and counts that matter here stay far below 2^52"
)]
fn as_float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    fn steady() -> FailureDetector {
        let mut detector = FailureDetector::new(200);
        for number in 0..200 {
            detector.on_heartbeat(at(number * 200));
        }
        detector
    }

    const LAST: u64 = 199 * 200;

    #[test]
    fn phi_is_none_before_first_heartbeat() {
        assert_eq!(FailureDetector::new(200).phi(at(1_000_000)), None);
    }

    #[test]
    fn phi_grows_until_next_heartbeat() {
        let mut detector = steady();
        let phis: Vec<f64> = (0..20)
            .map(|step| detector.phi(at(LAST + step * 200)).unwrap())
            .collect();
        assert!(phis.windows(2).all(|pair| pair[0] <= pair[1]), "{phis:?}");
        assert!(phis[0] < 0.5 && phis[19] > 30.0, "{phis:?}");
        detector.on_heartbeat(at(LAST + 4000));
        assert!(detector.phi(at(LAST + 4000)).unwrap() < 0.5);
    }

    #[test]
    fn tolerates_late_heartbeat_after_regular_arrivals() {
        let detector = steady();
        assert!(detector.phi(at(LAST + 600)).unwrap() < 3.0);
        assert!(detector.phi(at(LAST + 1000)).unwrap() < 8.0);
        assert!(detector.phi(at(LAST + 2000)).unwrap() > 8.0);
    }

    #[test]
    fn outage_is_excluded_from_samples() {
        let mut detector = steady();
        detector.on_heartbeat(at(LAST + 1_000_000));
        assert!(detector.phi(at(LAST + 1_002_000)).unwrap() > 8.0);
    }

    #[test]
    fn local_pause_is_discounted() {
        let mut detector = steady();
        detector.discount_pause(10_000, at(LAST + 10_000));
        assert!(detector.phi(at(LAST + 10_000)).unwrap() < 0.5);
    }

    #[test]
    fn phi_stays_in_range_for_any_gap() {
        let detector = steady();
        for elapsed_ms in [0, 1, u64::MAX / 4000] {
            let phi = detector.phi(at(LAST + elapsed_ms)).unwrap();
            assert!((0.0..=PHI_MAX).contains(&phi), "{phi}");
        }
    }
}
