//! Clock that timestamps chunk writes and measures how long a chunk has been idle.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::Clock;

/// A clock that starts at the current wall time and then advances monotonically. Adjusting the
/// system clock therefore cannot make a recently written chunk appear old.
#[derive(Clone)]
pub(super) struct PutClock {
    clock: Arc<dyn Clock>,
    start_time: WallTime,
    start_tick: Tick,
}

impl PutClock {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            start_time: clock.now(),
            start_tick: clock.tick(),
            clock,
        }
    }

    pub(super) fn now(&self) -> WallTime {
        self.start_time
            .plus(self.clock.tick().duration_since(self.start_tick))
    }

    /// Returns the time since `put_at`. A time in the future stems from an earlier process with a
    /// faster clock, and counts as the start of this process.
    pub(super) fn age(&self, put_at: WallTime) -> Duration {
        let now = self.now();
        let put_at = if put_at > now { self.start_time } else { put_at };
        Duration::from_millis(now.millis_since(put_at))
    }

    /// Returns whether at least `idle` has passed since `put_at`.
    pub(super) fn is_idle(&self, put_at: WallTime, idle: Duration) -> bool {
        // Inclusive, so that a zero duration is always satisfied.
        self.age(put_at) >= idle
    }
}
