//! Regions, placements, the links between regions, and feature levels.
//!
//! These modules relate regions to each other. `consensus` covers the nodes within one region.
//!
//! - `region_list`, `paxos`: the list of regions, and consensus on its changes (decision 0064).
//! - `placement`: named subsets of the regions that have separate partitions (decision 0085).
//! - `hubs`, `pauses`, `bandwidth`: the topology of links, and the controls that operators apply.
//! - `polls`: limits on the queries for bandwidth, quotas and disks (decision 0152).
//! - `exposure`, `witnesses`: the data that exists in only one region (decision 0111).
//! - `feature_level`: the formats that the cluster may use during an upgrade (decision 0094).

mod bandwidth;
mod exposure;
mod feature_level;
pub(crate) mod hubs;
pub(crate) mod pauses;
mod paxos;
pub mod placement;
mod polls;
pub(crate) mod region_list;
mod witnesses;

pub use bandwidth::{BYTES_PER_MBIT, BandwidthShare, CAP_MBIT_MAX, LinkUsage};
pub use exposure::{
    CONFIRMED_CHUNKS_MAX, ExposureReport, ExposureState, TransferBacklog, TransferRate, WaitingTime,
};
pub use feature_level::{FeatureLevel, LevelState};
pub use hubs::routes::{Announcement, PeerNode, Route, RouteTable};
pub use hubs::{HubLayout, ROUTE_HUBS_MAX};
pub use pauses::{LinkPause, LinkPauses};
pub use paxos::{Acceptor, Ballot, Proposal, Vote};
pub use polls::{bandwidth_pool, poll_spacing};
pub use region_list::{
    Epoch, FinalChanges, MemberState, NodeAddress, RegionEntry, RegionList, RegionListComparison,
    RegionListError, RegionVectors, Secondary, TAKEOVER_AFTER_MS,
};
pub use witnesses::{WitnessReport, Witnesses};
