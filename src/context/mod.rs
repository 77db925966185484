//! What the parts of a node share: its identity, ports and settings ([`NodeContext`]), tables of state that one part writes and
//! others read, the admission of requests, and the errors and views in which all of them speak.
//!
//! Starts no task and sends nothing. Where it must call a folder above, it has a small trait for that, such as
//! [`AnswerPeers`](peer_node::AnswerPeers). Locks are held for a look only, never over an await.

pub mod access;
pub mod admissions;
pub mod breaches;
pub mod chunk_sweeps;
pub mod configuration;
pub mod counts;
pub mod errors;
pub mod failures;
pub mod group_table;
pub mod health;
pub mod homes;
pub mod key_usage;
pub mod link;
pub mod namespace_usage;
pub mod namespaces;
pub mod new_references;
pub mod node;
pub mod node_table;
pub mod overview;
pub mod own_name;
mod own_records;
pub mod partition_queue;
pub mod partition_table;
pub mod pauses;
pub mod peer_node;
pub mod peer_region;
pub mod policies;
pub mod pools;
pub mod salvage;
pub(crate) mod status;
pub mod tracer;
pub mod views;

pub use node::{NodeContext, NodeIdentity};
