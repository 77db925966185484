//! Faults that a swarm seed can enable.

pub mod clocks;
pub mod transient;
