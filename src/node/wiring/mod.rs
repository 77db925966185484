//! Constructs each component from the handles that it uses (decision 0062).

pub(crate) mod api;
pub(crate) mod consumers;
pub(crate) mod coordinator;
pub(crate) mod erasure;
pub(crate) mod handles;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod net;
pub(crate) mod objects;
pub(crate) mod operations;
pub(crate) mod packs;
pub(crate) mod partition;
pub(crate) mod region;
pub(crate) mod replication;
