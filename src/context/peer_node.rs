//! The identity of a node in another region, and the trait for handling requests from other nodes.

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;

use crate::model::ids::{NodeId, RegionId};
use crate::ports::link::{DialTarget, PeerIdentity};
use crate::wire::codec::DecodeError;

/// A node of another region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerNode {
    pub region: RegionId,
    pub node: NodeId,
}

impl fmt::Display for PeerNode {
    /// Formats as `region/node`, for example `eu-west/eu-west-1`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.node)
    }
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

/// Handles requests from nodes of any region in the same way as client requests.
#[async_trait]
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Executes an encoded [`PeerRequest`](crate::wire::requests::PeerRequest) within its timeout
    /// and returns the encoded response. Dropping the future does not undo its writes.
    async fn handle_peer_request(&self, from: PeerNode, request: &[u8]) -> Result<Bytes, DecodeError>;
}
