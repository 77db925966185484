//! Regions, placements, the links between regions, and feature levels.
//!
//! These modules relate regions to each other. `consensus` covers the nodes within one region.
//!
//! - `region_list`, `paxos`: the list of regions, and consensus on its changes (decision 0064).
//! - `placement`: named subsets of the regions that have separate partitions (decision 0085).
//! - `hubs`, `pauses`, `bandwidth`: the topology of links, and the controls that operators apply.
//! - `exposure`, `witnesses`: the data that exists in only one region (decision 0111).
//! - `feature_level`: the formats that the cluster may use during an upgrade (decision 0094).

pub mod bandwidth;
pub mod exposure;
pub mod feature_level;
pub mod hubs;
pub mod pauses;
pub mod paxos;
pub mod placement;
pub mod region_list;
pub mod witnesses;
