//! Health reports, metrics, traces and worker status.

mod exposure;
mod health;
pub(crate) mod metrics;
mod traces;
mod workers;
