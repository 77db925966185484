//! The replication layer of Atoll.

pub mod geo;
pub mod maintenance;
pub mod multiraft;
pub mod partition;
pub mod raft;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;
