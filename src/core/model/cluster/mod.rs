//! Regions, placements, the links between regions, and feature levels.

pub mod bandwidth;
pub mod exposure;
pub mod feature_level;
pub mod hubs;
pub mod pauses;
pub mod paxos;
pub mod placement;
pub mod region_list;
pub mod witnesses;
