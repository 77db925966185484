//! Region health as a state machine: healthy → degraded → unhealthy → recovering → healthy.
//!
//! This module defines the health signals, when they activate and clear, and when the state
//! changes. Time is passed as an argument. Three mechanisms prevent flapping: measured signals have
//! hysteresis ([`signal`]), they must persist for a grace period, and the state only improves after
//! a stabilization period ([`machine`]). A failure in another region never makes this region
//! unhealthy.
//!
//! - [`state`]: the four states.
//! - [`thresholds`]: configurable thresholds and their defaults.
//! - [`inputs`], [`findings`]: the observations of a health check, and their evaluation.
//! - [`condition`]: problems that other components report.
//! - [`machine`]: state transitions.
//! - [`aggregate`](mod@aggregate): aggregation across the nodes of a region.
//! - [`suspicion`], [`commit_delay`], [`clock_error`]: failure detection, commit latency and clock
//!   skew.

mod aggregate;
mod clock_error;
mod commit_delay;
mod condition;
mod findings;
mod inputs;
mod machine;
#[cfg(test)]
mod machine_test;
mod signal;
mod state;
mod suspicion;
mod thresholds;

pub use aggregate::{NodeHealth, aggregate};
pub use clock_error::{ClockOffsets, clock_offset_ms, median_ms};
pub use commit_delay::{CommitDelay, CommitDelays};
pub use condition::{Condition, Severity, Subject};
pub use inputs::{HealthInputs, PeerInput};
pub use machine::{HealthMachine, Transition};
pub use state::RegionState;
pub use suspicion::FailureDetector;
pub use thresholds::HealthThresholds;
