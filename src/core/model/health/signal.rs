//! A health signal with hysteresis. It activates after staying at or above its threshold for a
//! grace period, and clears well below the threshold.

use crate::model::time::Tick;

/// Percentage of the threshold below which a signal clears. Fluctuations of up to a quarter of the
/// threshold do not toggle the signal.
pub(crate) const CLEAR_PERCENT: u64 = 75;

/// The hysteresis state of one health signal.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Signal {
    is_active: bool,
    over_since: Option<Tick>,
}

impl Signal {
    /// Records a measurement and returns whether the signal is active.
    pub(crate) fn measure(&mut self, now: Tick, value: u64, threshold: u64, grace_period_ms: u64) -> bool {
        // `>=`: the threshold is inclusive.
        let is_over = value >= threshold;
        // Use 128 bits so that arbitrarily large measurements cannot overflow.
        let is_under = u128::from(value) * 100 < u128::from(threshold) * u128::from(CLEAR_PERCENT);
        self.update(now, is_over, is_under, grace_period_ms)
    }

    /// Records a Boolean condition and returns whether the signal is active.
    pub(crate) fn observe(&mut self, now: Tick, is_present: bool, grace_period_ms: u64) -> bool {
        self.update(now, is_present, !is_present, grace_period_ms)
    }

    fn update(&mut self, now: Tick, is_over: bool, is_under: bool, grace_period_ms: u64) -> bool {
        if is_over {
            let since = *self.over_since.get_or_insert(now);
            // `>=`: a zero grace period activates the signal immediately.
            self.is_active |= now.millis_since(since) >= grace_period_ms;
        } else {
            self.over_since = None;
            self.is_active &= !is_under;
        }
        self.is_active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    #[test]
    fn short_spike_is_ignored() {
        let mut signal = Signal::default();
        assert!(!signal.measure(at(0), 10, 10, 100));
        assert!(!signal.measure(at(99), 10, 10, 100));
        assert!(!signal.measure(at(100), 9, 10, 100));
        assert!(!signal.measure(at(101), 10, 10, 100));
        assert!(signal.measure(at(201), 10, 10, 100));
    }

    #[test]
    fn clears_well_below_threshold() {
        let mut signal = Signal::default();
        assert!(signal.measure(at(0), 100, 100, 0));
        assert!(signal.measure(at(1), 75, 100, 0));
        assert!(!signal.measure(at(2), 74, 100, 0));
        assert!(!signal.measure(at(3), 99, 100, 0));
    }
}
