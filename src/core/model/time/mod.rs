//! Hybrid logical clocks, monotonic time and cluster-wide time estimates.

pub mod backoff;
pub mod hlc;
pub mod steady_time;
pub mod tick;
