//! The phi accrual failure detector (Hayashibara, Défago, Yared, Katayama 2004).
//!
//! Heartbeat inter-arrival times are modeled as a normal distribution over a bounded window. The
//! standard deviation has a lower bound. Without it, the perfectly regular heartbeats of an idle
//! machine or a simulation would make one late packet infinitely improbable.

use std::collections::VecDeque;

use crate::model::tick::Tick;

/// Number of inter-arrival times retained: 30 s at the default interval, so the detector adapts
/// quickly to network changes.
const WINDOW: usize = 100;
/// Upper bound on phi. Exceeds every valid threshold and keeps the value readable.
const PHI_MAX: f64 = 40.0;
/// Longest gap that is sampled, in heartbeat intervals. A longer gap is an outage and does not
/// predict the next heartbeat.
const PAUSE_INTERVALS_MAX: u64 = 10;

/// A phi accrual failure detector for one peer.
#[derive(Debug)]
pub struct Suspicion {
    /// Expected interval between heartbeats.
    interval_ms: u64,
    pauses_ms: VecDeque<u64>,
    heard_at: Option<Tick>,
}

impl Suspicion {
    /// Creates a detector for a peer that sends a heartbeat every `interval_ms`.
    #[must_use]
    pub fn new(interval_ms: u64) -> Self {
        Self {
            // A zero interval would make any delay infinitely improbable.
            interval_ms: interval_ms.max(1),
            pauses_ms: VecDeque::new(),
            heard_at: None,
        }
    }

    /// Records the arrival of a heartbeat.
    pub fn heard(&mut self, now: Tick) {
        if let Some(before) = self.heard_at {
            let pause = now.millis_since(before);
            // `<=`: the limit is inclusive.
            if pause <= self.interval_ms * PAUSE_INTERVALS_MAX {
                if self.pauses_ms.len() == WINDOW {
                    self.pauses_ms.pop_front();
                }
                self.pauses_ms.push_back(pause);
            }
        }
        self.heard_at = Some(now);
    }

    /// Discounts a local process pause of `pause_ms` that ended at `now`, so that it is not
    /// attributed to the peer.
    pub fn forgive(&mut self, pause_ms: u64, now: Tick) {
        self.heard_at = self.heard_at.map(|at| at.plus_millis(pause_ms).min(now));
    }

    /// Returns the suspicion level at `now`: a heartbeat gap at least this long has probability
    /// 10^-phi. Returns `None` before the first heartbeat.
    #[must_use]
    pub fn phi(&self, now: Tick) -> Option<f64> {
        let silence = as_float(now.millis_since(self.heard_at?));
        let interval = as_float(self.interval_ms);
        let count = self.pauses_ms.len();
        let (mean, deviation) = if count == 0 {
            (interval, interval)
        } else {
            let count = as_float(count as u64);
            let mean = self.pauses_ms.iter().map(|pause| as_float(*pause)).sum::<f64>() / count;
            let square = |pause: &u64| (as_float(*pause) - mean).powi(2);
            let variance = self.pauses_ms.iter().map(square).sum::<f64>() / count;
            // The lower bounds keep a burst of heartbeats after an outage from making the next
            // heartbeat appear late.
            (mean.max(interval), variance.sqrt().max(interval))
        };
        Some(improbability((silence - mean) / deviation))
    }
}

/// Returns -log10 of the normal distribution's tail probability, using the logistic approximation
/// (Bowling et al. 2009) as Akka does.
fn improbability(deviations: f64) -> f64 {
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

    fn steady() -> Suspicion {
        let mut suspicion = Suspicion::new(200);
        for number in 0..200 {
            suspicion.heard(at(number * 200));
        }
        suspicion
    }

    const LAST: u64 = 199 * 200;

    #[test]
    fn who_was_never_heard_is_not_judged() {
        assert_eq!(Suspicion::new(200).phi(at(1_000_000)), None);
    }

    #[test]
    fn suspicion_grows_with_silence_and_ends_with_a_word() {
        let mut suspicion = steady();
        let phis: Vec<f64> = (0..20)
            .map(|step| suspicion.phi(at(LAST + step * 200)).unwrap())
            .collect();
        assert!(phis.windows(2).all(|pair| pair[0] <= pair[1]), "{phis:?}");
        assert!(phis[0] < 0.5 && phis[19] > 30.0, "{phis:?}");
        suspicion.heard(at(LAST + 4000));
        assert!(suspicion.phi(at(LAST + 4000)).unwrap() < 0.5);
    }

    #[test]
    fn one_late_heartbeat_is_no_silence_even_where_all_were_punctual() {
        let suspicion = steady();
        assert!(suspicion.phi(at(LAST + 600)).unwrap() < 3.0);
        assert!(suspicion.phi(at(LAST + 1000)).unwrap() < 8.0);
        assert!(suspicion.phi(at(LAST + 2000)).unwrap() > 8.0);
    }

    #[test]
    fn an_outage_is_not_taken_for_the_rule() {
        let mut suspicion = steady();
        suspicion.heard(at(LAST + 1_000_000));
        assert!(suspicion.phi(at(LAST + 1_002_000)).unwrap() > 8.0);
    }

    #[test]
    fn a_pause_of_this_process_is_forgiven() {
        let mut suspicion = steady();
        suspicion.forgive(10_000, at(LAST + 10_000));
        assert!(suspicion.phi(at(LAST + 10_000)).unwrap() < 0.5);
    }

    #[test]
    fn no_silence_gives_a_number_that_is_none() {
        let suspicion = steady();
        for silence in [0, 1, u64::MAX / 4000] {
            let phi = suspicion.phi(at(LAST + silence)).unwrap();
            assert!((0.0..=PHI_MAX).contains(&phi), "{phi}");
        }
    }
}
