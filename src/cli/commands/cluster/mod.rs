//! Commands that change the nodes, regions, placements and configuration of a cluster.

pub mod config;
pub mod departure;
pub mod link;
pub mod nodes;
pub mod placement;
pub mod readmit;
pub mod recover;
pub mod region;
pub mod upgrade;
