//! Faults that a swarm seed can enable.

pub mod transient;
