//! Cross-region replication. Each node dials every node in every other region. It ships its
//! region's commits and heartbeats on outbound connections ([`shipper`]) and receives on inbound
//! connections (`links`, `inbound`). If no log has the required commits, the partition is resynced
//! from rows (decision 0027).
//!
//! In a cluster with hubs, commits are shipped only between neighbors, and hubs also ship the
//! commits of other regions (decision 0083).
//!
//! [`Link`](atoll_cluster::state::link::Link) holds the state for one pair of nodes, and
//! [`PeerRegion`](atoll_cluster::state::peer_region::PeerRegion) the state for a whole region. Decisions
//! about what to fetch from which region belong in `atoll_core::model::replication`.

mod construction;
pub(crate) mod heartbeats;
mod inbound;
mod lane;
mod leading;
mod link_manager;
pub(crate) mod links;
mod queries;
mod region_survey;
mod replica_id;
mod resync;
mod row_import;
pub(crate) mod shipper;

pub(crate) use heartbeats::HeartbeatReceiver;
pub use inbound::CommitReceiver;
pub use link_manager::LinkManager;
pub use links::LinkService;
pub use queries::QueryServer;
pub use region_survey::PeerSurveyor;
pub use replica_id::ReplicaIdCheck;
pub use resync::Resyncer;
pub use row_import::RowImporter;
pub use shipper::{ShipperShared, Shippers};
