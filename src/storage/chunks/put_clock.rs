//! Clock for chunk put times and idle checks.

use std::sync::Arc;
use std::time::Duration;

use crate::model::hlc::WallTime;
use crate::model::tick::Tick;
use crate::ports::clock::Clock;

/// Starts at the wall time and then advances monotonically, so that a clock adjustment cannot make
/// a recently written chunk appear old.
pub(super) struct PutClock {
    clock: Arc<dyn Clock>,
    begun: WallTime,
    begun_at: Tick,
}

impl PutClock {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            begun: clock.now(),
            begun_at: clock.tick(),
            clock,
        }
    }

    pub(super) fn now(&self) -> WallTime {
        self.begun.plus(self.clock.tick().after(self.begun_at))
    }

    /// Returns whether at least `idle` has passed since `put_at`.
    pub(super) fn is_idle(&self, put_at: WallTime, idle: Duration) -> bool {
        // Inclusive, so that a zero duration is always satisfied.
        put_at.plus(idle) <= self.now()
    }
}
