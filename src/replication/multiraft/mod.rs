//! Coordination within a multi-node region (decision 0018): Raft groups, leadership, membership,
//! leases and [`bootstrap`].
//!
//! The components form four tiers. Each tier depends only on itself and on earlier tiers.
//!
//! 1. Foundations: `consensus` (with `state` and `group_state`), `running`, `client`, `disk`,
//!    `teardowns`, `commit_index`, `group_partitions` and `dispatcher`.
//! 2. Protocols that address groups: `voting`, `leases`, `leaders`, `heartbeats`, `transport`,
//!    `elections`, `transfers`, `log_upkeep`, `recovery`, `directory`, `reconcile`, `divergence`,
//!    `outdated`, `dropping` and `rebuilding`.
//! 3. The interface for higher layers, which addresses partitions: [`Router`], [`ReadIndex`],
//!    [`LeaderWrites`], [`NodeMembership`] and [`QuorumRecovery`].
//! 4. Drivers: `peers`, `heartbeat_stream` and `service` handle messages from other nodes, and
//!    `tasks` supervises `split`, `runner`, `ticker`, `pauses` and `node_health`. `parts` creates
//!    all components.
//!
//! This module must use openraft only through `raft`. Decision logic belongs in
//! `atoll_core::model::consensus`.

mod bootstrap;
mod client;
mod commit_index;
mod consensus;
mod directory;
mod disk;
mod dispatcher;
mod divergence;
mod dropping;
mod elections;
mod group_partitions;
mod group_state;
mod heartbeat_stream;
mod heartbeats;
mod lagging;
mod leaders;
mod leases;
mod log_upkeep;
mod lost_quorum;
mod membership;
mod node_health;
mod nodes_view;
mod outdated;
mod parts;
mod pauses;
mod peers;
mod progress;
mod read_index;
mod rebuilding;
mod reconcile;
mod recovery;
mod router;
mod runner;
mod running;
mod service;
mod split;
mod state;
mod tasks;
mod teardowns;
mod ticker;
mod transfers;
mod transport;
mod voting;
mod writes;

pub use bootstrap::{BootstrapParts, BootstrapRegionError, bootstrap_region};
pub use client::NodeClient;
pub use log_upkeep::LogPurger;
pub use lost_quorum::QuorumRecovery;
pub use membership::NodeMembership;
pub use nodes_view::{NodeState, NodesView, RegionGroupView, RegionNodeView};
pub use parts::RaftParts;
pub use peers::RegionPeers;
pub use read_index::ReadIndex;
pub use router::{CallKind, FailedAttempts, Router};
pub use tasks::GroupTasks;
pub use tasks::RaftHandles;
pub use writes::{LeaderWrites, WriteRequirement};
