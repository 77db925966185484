//! Sends a request to the node, region or placement that can execute it.

pub mod failover;
pub mod forward;
pub mod gather;
pub mod home_claims;
pub mod node_forwarder;
pub mod placements;
pub mod regions;
pub mod relay;
