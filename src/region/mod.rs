//! The nodes of this region, where it has several (decision 0018): a raft group for each partition, who leads and who votes, leases, and
//! the bootstrap of the region.
//!
//! - [`asking`]: other nodes answer for partitions that this one does not hold or lead.
//! - `dropping`: copies go that this node has no part in any more.
//! - [`bootstrap`]: the nodes agree that there is a region, once.
//! - `handing_over`: a group goes to the member that should lead it.
//! - `homes`: writes that rely on the region being a home, and what a new home must have of them.
//! - `multi_raft`: what a node has promised, and the decisions; `service`: what it says to other nodes and answers them.
//! - `membership`: operators add, drain and remove nodes; the groups follow.
//! - `pauses`: links that operators have paused, told to the other nodes.
//! - `peers`: what the connections between the nodes are for: heartbeats, the bootstrap, requests.
//! - `requests`: who leads a partition, its writes there, and how far reads must wait.
//! - `recovery`, `divergence`: rejoining groups after a restart, and replacing replicas after a rollback.
//! - `run`: the tasks that keep groups going.
//! - `group_members`: who is in which group.
//! - `commit_index`: how far groups have agreed, told to the other nodes.
//! - `node_health`: how the other nodes are.
//!
//! Must not know openraft, which is behind `raft`, nor decide by itself: the decisions are in `model/agreement`.

pub mod asking;
pub mod bootstrap;
mod commit_index;
mod divergence;
mod dropping;
mod group_members;
mod handing_over;
mod homes;
mod membership;
mod multi_raft;
mod node_health;
mod pauses;
pub(crate) mod peers;
mod recovery;
mod requests;
mod run;
mod service;

pub use multi_raft::{MultiRaft, MultiRaftParts};
pub use requests::Reliance;
pub use run::GroupTasks;
