//! Finds the other replicas of a partition for repairs and comparisons.

use std::sync::Arc;

use atoll_cluster::health::ScrubState;
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_runtime::env::Connection;

use crate::multiraft::{NodeClient, Router};

/// A currently connected replica of a partition.
pub(super) struct PeerReplica<Id> {
    pub(super) id: Id,
    pub(super) connection: Arc<dyn Connection>,
    /// Whether the replica differed from the local one in the last comparison.
    pub(super) has_differed: bool,
}

/// The replicas of a partition that take part in a comparison. Where their rows differ, the
/// majority decides which rows are correct.
pub(super) struct ReplicaSet<Id> {
    pub(super) local: Id,
    pub(super) others: Vec<PeerReplica<Id>>,
    /// All other replicas, including unreachable ones.
    pub(super) expected: Vec<Id>,
    pub(super) trusted: Option<Id>,
}

/// Lists the replicas of a partition, with connections to the reachable replicas.
pub struct ReplicaFinder {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub scrub: Arc<ScrubState>,
    /// `None` in a single-node region.
    pub raft: Option<(Arc<Router>, Arc<NodeClient>)>,
}

impl ReplicaFinder {
    /// Returns connections to all reachable replicas, starting with the nodes of this region.
    pub(super) fn connections(&self, partition: PartitionId) -> Vec<Arc<dyn Connection>> {
        let nodes = self
            .nodes(partition)
            .others
            .into_iter()
            .map(|node| node.connection);
        let regions = self
            .regions(partition)
            .others
            .into_iter()
            .map(|region| region.connection);
        nodes.chain(regions).collect()
    }

    /// Returns the partition's replicas on the nodes of this region.
    pub(super) fn nodes(&self, partition: PartitionId) -> ReplicaSet<NodeId> {
        let local = self.identity.node;
        let raft = self.raft.as_ref();
        let mut nodes = raft.map_or_else(Vec::new, |(router, _)| router.planned_voters(partition));
        nodes.retain(|node| *node != local);
        let differs = self.partitions.read(partition, |view| view.differs_from_leader);
        let other = |node: &NodeId| {
            let (_, client) = raft?;
            Some(PeerReplica {
                id: *node,
                connection: client.connection(*node).ok()?,
                has_differed: differs && self.groups.leader(partition) == Some(*node),
            })
        };
        ReplicaSet {
            local,
            others: nodes.iter().filter_map(other).collect(),
            expected: nodes,
            trusted: None,
        }
    }

    /// Returns the partition's replicas across regions, each represented by that region's leader.
    pub(super) fn regions(&self, partition: PartitionId) -> ReplicaSet<RegionId> {
        let voters = self.peers.voters();
        let others = voters.iter().filter_map(|peer| {
            // Two nodes may claim leadership during a failover, but a region gets only one vote.
            let mut leaders = peer
                .links()
                .iter()
                .filter(|link| link.leads().contains(partition));
            leaders.find_map(|link| {
                Some(PeerReplica {
                    id: link.peer().region,
                    connection: link.outbound()?,
                    has_differed: link.differing().contains(&partition),
                })
            })
        });
        let others = others.collect();
        ReplicaSet {
            local: self.identity.region,
            others,
            expected: voters.iter().map(|peer| peer.region()).collect(),
            trusted: self.scrub.progress().trusted,
        }
    }
}
