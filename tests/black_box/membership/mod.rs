//! Multi-node regions, and changes to the nodes and regions of a cluster.

mod departures;
mod invites;
pub(crate) mod nodes;
pub(crate) mod placement;
mod regions;
mod splits;
