//! The honesty and liveness checks of every run, and the oracle that both use.

pub mod honesty;
pub mod liveness;
pub mod oracle;
