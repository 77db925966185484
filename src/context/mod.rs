//! State shared by a node's components: identity, ports and settings ([`NodeContext`]), state
//! tables that one component writes and others read, admission control, and common error and view
//! types.
//!
//! This module spawns no tasks and sends no messages. It calls higher layers through small traits
//! such as [`PeerRequestHandler`](peer_node::PeerRequestHandler). Locks are held briefly and never
//! across an await.

pub mod access;
pub mod admissions;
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
pub mod local_replica;
pub mod namespace_usage;
pub mod namespaces;
pub mod new_references;
pub mod node;
pub mod node_table;
pub mod overview;
pub mod partition_queue;
pub mod partition_table;
pub mod pauses;
pub mod peer_node;
pub mod peer_region;
pub mod policies;
pub mod pools;
pub mod salvage;
pub(crate) mod status;
mod system_records;
pub mod tracer;
pub mod views;
pub mod violations;

pub use node::{NodeContext, NodeIdentity};
