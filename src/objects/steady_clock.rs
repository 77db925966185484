//! The clock that measures how long a chunk has been unreferenced.

use std::sync::Arc;

use crate::model::hlc::WallTime;
use crate::model::tick::Tick;
use crate::ports::clock::{Clock as _, ClusterClock};

/// Reads the wall clock once and then advances with monotonic time, so that setting the system
/// clock does not age chunks.
pub(crate) struct SteadyClock {
    wall: WallTime,
    tick: Tick,
    clock: Arc<ClusterClock>,
}

impl SteadyClock {
    pub(crate) fn new(clock: Arc<ClusterClock>) -> Self {
        Self {
            wall: clock.now(),
            tick: clock.tick(),
            clock,
        }
    }

    pub(super) fn now(&self) -> WallTime {
        self.wall.plus(self.clock.tick().duration_since(self.tick))
    }
}
