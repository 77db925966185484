//! Hybrid logical clocks, monotonic time and cluster-wide time estimates.
//!
//! Each kind of time has a separate type, so a change of the wall clock cannot affect a timeout.
//! Callers read the clock port of `atoll_runtime` and pass the reading as an argument.
//!
//! - `hlc`: wall time, and the timestamps that order changes.
//! - `tick`: monotonic time for timeouts, which is meaningful only within one process.
//! - `steady_time`: an estimate that one wrong clock cannot move (decision 0100).
//! - `backoff`: the delay between the attempts of a failing operation.

mod backoff;
mod hlc;
mod steady_time;
mod tick;

pub use backoff::Backoff;
pub use hlc::{DriftError, Hlc, HybridClock, WallTime, check_time, check_timestamp};
pub use steady_time::{CHECKPOINT_INTERVAL, STEP_MAX, SteadyTime, SteadyTimeCheckpoint, is_far_future};
pub use tick::Tick;
