//! This node's view of the cluster: its identity, the other nodes and regions, and the leader and
//! state of each partition. Higher layers publish their state in these tables.
//!
//! This module spawns no tasks and sends no messages. Locks are held briefly and never across an
//! await.

mod continuity;
mod counterparts;
mod feature_levels;
mod fenced_nodes;
mod frontier_waiter;
mod group_table;
mod identity;
pub mod link;
mod local_replica;
mod log_watchers;
mod node_table;
mod partition_queue;
pub(crate) mod partition_table;
mod pauses;
pub mod peer_region;
mod peer_regions;
mod peer_view;
mod region_table;
mod routing;
mod salvage;
mod takeover;

pub use continuity::Continuity;
pub use counterparts::Counterparts;
pub use feature_levels::{FeatureLevels, LevelError, Release};
pub use fenced_nodes::FencedNodes;
pub use frontier_waiter::{FrontierStatus, FrontierWaiter};
pub use group_table::{GroupLiveness, GroupTable, GroupView, SuspectedFailures};
pub use identity::NodeIdentity;
pub use local_replica::LocalReplica;
pub use log_watchers::Watch;
pub use node_table::{ConditionsVersion, NodeTable};
pub use partition_queue::PartitionQueue;
pub use partition_table::{PartitionTable, PartitionView, WHOLE_LOG};
pub use pauses::PauseTable;
pub use peer_regions::{PeerEpoch, PeerRegions, RegionListScope};
pub use peer_view::{LinkState, PeerView};
pub use region_table::{RegionTable, RegionTableParts};
pub use routing::HeartbeatReport;
pub use salvage::{SalvageRequest, SalvageRequests};
