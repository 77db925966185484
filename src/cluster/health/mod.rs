//! Region health as seen by this node. Samples the node several times per second, steps the state
//! machine in `atoll-core`, logs each transition, and exposes the state to probes, `status`,
//! metrics and admission control.
//!
//! The state machine makes all decisions. Requesting a report triggers a new check, so a report is
//! never older than the request.
//!
//! Components report to [`conditions`], [`monitor`] and [`scrub`]. [`checker`] samples the node,
//! and [`status`] builds the reports.

pub(crate) mod checker;
mod conditions;
mod durability;
mod losses;
mod monitor;
pub mod overview;
pub mod problems;
mod readiness;
mod scrub;
pub(crate) mod status;

pub use checker::{HealthChecker, WORKER_FAILING};
pub use conditions::Conditions;
pub use durability::{DataDurability, DatedSurvey, DurabilityCache, DurabilityReport};
pub use losses::DetectedLosses;
pub use monitor::{HealthMonitor, HealthReport};
pub use scrub::ScrubState;
pub use status::{HealthView, PlacementStatus, RequestTotals, RequestTotalsFn, StatusReporter, StatusView};
