//! Consistency levels, session guarantees and release consistency.

pub(crate) mod barriers;
pub(crate) mod forwarded_writes;
mod frontiers;
pub(crate) mod global_quorum;
pub(crate) mod guarantees;
mod lookups;
pub mod proxied;
pub(crate) mod release_gate;
mod retries;
mod session_requests;
mod sessions;
pub(crate) mod staleness;

pub use barriers::Barriers;
pub use frontiers::Frontiers;
pub use global_quorum::GlobalQuorum;
pub use lookups::{RemoteLookups, is_miss};
pub use proxied::cleanup::Cleanup;
pub use proxied::member::{BucketAccess, DependencyReadiness, FAILOVER_ADVICE, prepare_conditional_write};
pub use retries::{Retry, unknown_outcome};
pub use session_requests::SessionRequest;
pub use sessions::Sessions;
