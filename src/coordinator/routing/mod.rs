//! Sends a request to the node, region or placement that can execute it.

pub(crate) mod failover;
pub(crate) mod forward;
pub(crate) mod gather;
pub(crate) mod home_claims;
pub(crate) mod node_forwarder;
mod page_shares;
pub(crate) mod placements;
pub(crate) mod regions;
mod relay;

pub use placements::PlacementRouter;
pub use regions::{ClusterRegions, RegionRoute};
pub use relay::{RelayRouter, RelayTarget};
