//! A health signal with hysteresis. It activates after staying at or above its threshold for a
//! grace period, and clears well below the threshold.

use crate::model::tick::Tick;

/// Percentage of the threshold below which a signal clears. Fluctuations of up to a quarter of the
/// threshold do not toggle the signal.
pub const LEAVE_PERCENT: u64 = 75;

/// The hysteresis state of one health signal.
#[derive(Debug, Clone, Copy, Default)]
pub struct Signal {
    is_on: bool,
    over_since: Option<Tick>,
}

impl Signal {
    /// Records a measurement and returns whether the signal is active.
    pub fn measure(&mut self, now: Tick, value: u64, threshold: u64, patience_ms: u64) -> bool {
        // `>=`: the threshold is inclusive.
        let is_over = value >= threshold;
        // Use 128 bits so that arbitrarily large measurements cannot overflow.
        let is_under = u128::from(value) * 100 < u128::from(threshold) * u128::from(LEAVE_PERCENT);
        self.judge(now, is_over, is_under, patience_ms)
    }

    /// Records a Boolean condition and returns whether the signal is active.
    pub fn observe(&mut self, now: Tick, is_there: bool, patience_ms: u64) -> bool {
        self.judge(now, is_there, !is_there, patience_ms)
    }

    fn judge(&mut self, now: Tick, is_over: bool, is_under: bool, patience_ms: u64) -> bool {
        if is_over {
            let since = *self.over_since.get_or_insert(now);
            // `>=`: a zero grace period activates the signal immediately.
            self.is_on |= now.millis_since(since) >= patience_ms;
        } else {
            self.over_since = None;
            self.is_on &= !is_under;
        }
        self.is_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    #[test]
    fn what_is_short_does_not_count() {
        let mut signal = Signal::default();
        assert!(!signal.measure(at(0), 10, 10, 100));
        assert!(!signal.measure(at(99), 10, 10, 100));
        assert!(!signal.measure(at(100), 9, 10, 100));
        assert!(!signal.measure(at(101), 10, 10, 100));
        assert!(signal.measure(at(201), 10, 10, 100));
    }

    #[test]
    fn it_ends_well_under_its_threshold() {
        let mut signal = Signal::default();
        assert!(signal.measure(at(0), 100, 100, 0));
        assert!(signal.measure(at(1), 75, 100, 0));
        assert!(!signal.measure(at(2), 74, 100, 0));
        assert!(!signal.measure(at(3), 99, 100, 0));
    }
}
