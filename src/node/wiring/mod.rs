//! Connects replication and the transport to an engine. The other layers have their own
//! constructors (decision 0125).

pub mod maintenance;
pub mod multiraft;
pub mod net;
pub mod partition;
pub mod peer_requests;
pub mod replication;
