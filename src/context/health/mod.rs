//! Region health as seen by this node. Samples the node several times per second, steps the state
//! machine in `model/health`, logs each transition, and exposes the state to probes, `status`,
//! metrics and admission control.
//!
//! The state machine makes all decisions. Requesting a report triggers a new check, so a report is
//! never older than the request.

mod gather;
mod monitor;

pub use monitor::{HealthMonitor, HealthReport};
