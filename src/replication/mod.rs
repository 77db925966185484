//! Cross-region replication. Each node dials every node in every other region. It ships its
//! region's commits and heartbeats on outbound connections ([`shipper`]) and receives on inbound
//! connections (`links`, `inbound`). If no log has the required commits, the partition is resynced
//! from rows (decision 0027).
//!
//! In a cluster with hubs, commits are shipped only between neighbors, and hubs also ship the
//! commits of other regions (decision 0083).
//!
//! [`Link`](crate::topology::link::Link) holds the state for one pair of nodes, and
//! [`PeerRegion`](crate::topology::peer_region::PeerRegion) the state for a whole region. Decisions
//! about what to fetch from which region belong in `model/replication`.

mod construction;
mod heartbeats;
mod inbound;
#[cfg(test)]
pub(crate) mod kit_test;
mod lane;
mod leading;
mod link_manager;
mod links;
mod queries;
mod region_survey;
mod replica_id;
mod resync;
mod row_import;
pub mod shipper;

pub(crate) use heartbeats::HeartbeatReceiver;
pub(crate) use inbound::CommitReceiver;
pub(crate) use link_manager::LinkManager;
pub(crate) use links::LinkService;
pub(crate) use queries::QueryServer;
pub(crate) use region_survey::PeerSurveyor;
pub(crate) use replica_id::ReplicaIdCheck;
pub(crate) use resync::Resyncer;
pub(crate) use row_import::RowImporter;
