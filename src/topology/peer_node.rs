//! The identity of a node in another region.

use derive_more::derive::Display;

use crate::model::ids::{NodeId, RegionId};
use crate::ports::link::{DialTarget, PeerIdentity};

/// A node of another region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{region}/{node}")]
pub struct PeerNode {
    pub region: RegionId,
    pub node: NodeId,
}

impl From<&DialTarget> for PeerNode {
    fn from(target: &DialTarget) -> Self {
        Self {
            region: target.region,
            node: target.node,
        }
    }
}

impl From<&PeerIdentity> for PeerNode {
    fn from(identity: &PeerIdentity) -> Self {
        Self {
            region: identity.region,
            node: identity.node,
        }
    }
}
