//! The runtime layer of Atoll.

pub mod admission;
pub mod env;
pub mod supervision;
pub mod telemetry;
pub mod wait;
