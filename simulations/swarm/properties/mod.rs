//! The honesty and liveness checks of every run, and the oracle that both use.

mod detections;
pub mod honesty;
pub mod liveness;
pub mod oracle;
