//! Constructs each component from the handles that it uses (decision 0062).

pub mod api;
pub mod consumers;
pub mod coordinator;
pub mod erasure_coding;
pub mod handles;
pub mod maintenance;
pub mod metrics;
pub mod multiraft;
pub mod net;
pub mod objects;
pub mod operations;
pub mod partition;
pub mod redaction;
pub mod replication;
