//! The services layer of Atoll.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod access;
pub mod admin;
pub mod backup;
pub mod cdc;
pub mod cluster_metadata;
pub mod construction;
pub mod jobs;
pub mod merge_handlers;
pub mod redaction;
