//! Connects replication and the transport to an engine. The other layers have their own
//! constructors (decision 0125).

pub(crate) mod maintenance;
pub(crate) mod multiraft;
pub(crate) mod net;
pub(crate) mod partition;
pub(crate) mod peer_requests;
pub(crate) mod replication;
