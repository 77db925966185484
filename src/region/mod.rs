//! Coordination within a multi-node region (decision 0018): per-partition Raft groups, leadership,
//! membership, leases and bootstrap.
//!
//! - [`peer_calls`]: forwards requests for partitions that this node does not hold or lead.
//! - `dropping`: removes replicas that this node no longer needs.
//! - [`bootstrap`]: one-time formation of the region.
//! - `leadership_transfer`: transfers leadership to the preferred member.
//! - `homes`: home region writes, and draining them for a handover.
//! - `multi_raft`: leases, votes and other state across all groups.
//! - `service`: sends and handles group requests.
//! - `membership`: adds, drains and removes nodes, and reconciles the groups.
//! - `pauses`: propagates operator link pauses to the other nodes.
//! - `peers`: serves heartbeats, bootstrap queries and requests on peer connections.
//! - `requests`: leader lookup, writes and read indexes.
//! - `recovery`, `divergence`: rejoining groups after a restart, and replacing replicas after a
//!   rollback.
//! - `run`: background tasks that drive the groups.
//! - `group_members`: collects group memberships.
//! - `commit_index`: batches commit index notifications.
//! - `node_health`: polls the health of the other nodes.
//!
//! This module must use openraft only through `raft`. Decision logic belongs in `model/consensus`.

pub mod bootstrap;
mod commit_index;
mod divergence;
mod dropping;
mod group_members;
mod homes;
mod leadership_transfer;
mod membership;
mod multi_raft;
mod node_health;
pub mod nodes_view;
mod pauses;
pub mod peer_calls;
pub(crate) mod peers;
mod recovery;
mod requests;
mod run;
mod service;

pub use multi_raft::{MultiRaft, MultiRaftParts};
pub use requests::WriteRequirement;
pub use run::GroupTasks;
