//! Region health as seen by this node. Samples the node several times per second, steps the state
//! machine in `atoll-core`, logs each transition, and exposes the state to probes, `status`,
//! metrics and admission control.
//!
//! The state machine makes all decisions. Requesting a report triggers a new check, so a report is
//! never older than the request.
//!
//! Components report to [`conditions`], [`monitor`] and [`scrub`]. [`checker`] samples the node,
//! and [`status`] builds the reports.

pub mod checker;
pub mod conditions;
pub mod durability;
pub mod monitor;
pub mod overview;
pub mod problems;
pub mod scrub;
pub mod status;
