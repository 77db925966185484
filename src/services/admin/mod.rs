//! Operator commands and jobs for nodes, regions, placements and upgrades.

pub mod bandwidth;
pub mod configuration;
pub mod departure_survey;
pub mod departures;
pub mod dropped_data;
pub mod durability;
pub mod encryption;
pub mod exposure;
pub mod inspector;
pub mod node_admin;
pub mod placement_admin;
pub mod region_admin;
pub mod replication_admin;
pub mod upgrades;
pub mod usage;
