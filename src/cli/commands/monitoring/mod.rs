//! Commands that report the health and convergence of a cluster.

pub(crate) mod digest;
mod exposure;
pub(crate) mod health;
pub(crate) mod status;
pub(crate) mod worker;
