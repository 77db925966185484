//! Commands that change the nodes, regions, placements and configuration of a cluster.

pub(crate) mod config;
mod config_check;
mod config_shared;
mod departure;
pub(crate) mod invite;
pub(crate) mod link;
pub(crate) mod nodes;
pub(crate) mod placement;
mod readmit;
mod recover;
pub(crate) mod region;
pub(crate) mod upgrade;
