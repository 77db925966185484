//! Faults that a swarm seed can enable.

pub mod bit_rot;
pub mod clocks;
pub mod external;
pub mod stale_metadata;
pub mod transient;
