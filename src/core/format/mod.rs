//! The encodings of all persisted and transmitted data. Formats are versioned and pinned by
//! the fuzz corpus (`tests/fuzz`).
//!
//! - [`keys`]: typed storage keys, one module per key family.
//! - [`values`], [`raft`], [`bootstrap`], [`pauses`], [`fenced`], [`chunks`], [`region_list`]:
//!   stored values.
//! - [`manifest`]: chunks that list other chunks.
//! - [`messages`], `batch`, [`heartbeat`]: messages between nodes.
//! - [`group`], [`snapshot`]: Raft group RPCs and partition snapshots.
//! - [`requests`]: requests between nodes on behalf of clients and operators.
//! - [`namespace`], [`access_key`], [`kms`]: system records.
//! - [`codec`]: the bincode wrapper.

pub mod access_key;
pub mod agreement;
pub mod batch;
pub mod binding;
pub mod bootstrap;
pub mod chunks;
pub mod codec;
pub mod durability;
pub mod fenced;
pub mod group;
pub mod heartbeat;
pub mod idempotency;
pub mod keys;
pub mod kms;
pub mod manifest;
pub mod merge_handler;
pub mod messages;
pub mod namespace;
pub mod packs;
pub mod pauses;
pub mod raft;
pub mod redaction;
pub mod region_list;
pub mod relay;
pub mod request_scope;
pub mod requests;
pub mod session;
pub mod snapshot;
pub mod values;

pub mod consumer;
pub mod log_requests;
#[cfg(test)]
mod samples_test;
