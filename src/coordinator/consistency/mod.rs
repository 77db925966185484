//! Consistency levels, session guarantees and release consistency.

pub mod barriers;
pub mod forwarded_writes;
pub mod frontiers;
pub mod global_quorum;
pub mod guarantees;
pub mod lookups;
pub mod proxied;
pub mod release_gate;
pub mod retries;
pub mod session_requests;
pub mod sessions;
pub mod staleness;
