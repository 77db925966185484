//! Constructs each component from the handles that it uses.

pub(crate) mod api;
pub(crate) mod coordinator;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod net;
pub(crate) mod objects;
pub(crate) mod partition;
pub(crate) mod region;
pub(crate) mod replication;
