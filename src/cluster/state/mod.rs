//! This node's view of the cluster: its identity, the other nodes and regions, and the leader and
//! state of each partition. Higher layers publish their state in these tables.
//!
//! This module spawns no tasks and sends no messages. Locks are held briefly and never across an
//! await.

pub mod continuity;
pub mod counterparts;
pub mod feature_levels;
pub mod fenced_nodes;
pub mod frontier_waiter;
pub mod group_table;
pub mod identity;
pub mod link;
pub mod local_replica;
pub mod log_watchers;
pub mod node_table;
pub mod partition_queue;
pub mod partition_table;
pub mod pauses;
pub mod peer_region;
pub mod peer_regions;
pub mod peer_view;
pub mod region_table;
pub mod routing;
pub mod salvage;
pub mod takeover;
