//! Commands that report the health and convergence of a cluster.

pub mod digest;
pub mod exposure;
pub mod health;
pub mod status;
pub mod worker;
