//! Selects the node and the peer connection for an `Atoll-Target` request.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use atoll_cluster::rpc::PeerConnections;
use atoll_cluster::state::{GroupTable, NodeIdentity, NodeTable, PeerRegions};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NameError, NodeId, RegionId};
use atoll_runtime::env::{Clock as _, ClusterClock, Connection};

/// The destination of a relayed request, written as `REGION` or `REGION/NODE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayTarget {
    pub region: RegionId,
    /// `None` selects any node of the region.
    pub node: Option<NodeId>,
}

impl RelayTarget {
    pub fn matches(self, peer: PeerNode) -> bool {
        self.region == peer.region && self.node.is_none_or(|node| node == peer.node)
    }

    /// Returns the error for a request that the target has not executed.
    pub fn unreachable(self, cause: &str) -> RequestError {
        RequestError::unavailable(format!(
            "{self} cannot be reached from here because {cause}: nothing was changed; try again, \
             or send the request there directly"
        ))
    }
}

impl FromStr for RelayTarget {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (region, node) = text.split_once('/').unzip();
        Ok(Self {
            region: region.unwrap_or(text).parse()?,
            node: node.map(str::parse).transpose()?,
        })
    }
}

impl fmt::Display for RelayTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.region)?;
        self.node.map_or(Ok(()), |node| write!(f, "/{node}"))
    }
}

/// Finds the connections to other nodes in any region.
pub struct RelayRouter {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub(crate) local_peers: PeerConnections,
}

impl RelayRouter {
    /// Returns the best connection to `target`, which must not match this node.
    ///
    /// # Errors
    /// Fails immediately if the target is unknown or has stopped sending heartbeats.
    pub fn connection(&self, target: RelayTarget) -> Result<Arc<dyn Connection>, RequestError> {
        let cluster = self.identity.cluster;
        let unknown =
            || RequestError::NotFound(format!("{target} does not exist in {cluster}: see /v1/topology"));
        let down = || target.unreachable("the link is down");
        if target.region == self.identity.region {
            let node = self
                .nodes
                .ids()
                .find(|node| Some(*node) == target.node)
                .ok_or_else(unknown)?;
            if self.groups.unreachable_nodes().suspected.contains(&node) {
                return Err(down());
            }
            return self.local_peers.connection(node).map_err(|_| down());
        }
        let region = self.peers.region(&target.region).ok_or_else(unknown)?;
        if target.node.is_some_and(|node| region.link(&node).is_none()) {
            return Err(unknown());
        }
        if region.is_paused_at_either_end() {
            return Err(target.unreachable("the link is paused"));
        }
        let now = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let found = region
            .connections(now, timeout_ms)
            .into_iter()
            .find(|connection| {
                let peer = PeerNode::from(connection.peer());
                let link = region.link(&peer.node);
                target.matches(peer) && link.is_some_and(|link| link.is_reachable(now, timeout_ms))
            });
        found.ok_or_else(down)
    }
}
