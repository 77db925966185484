//! Operator commands for the region's nodes and their configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::coordinator::configuration::{Configuration, ConfigurationView};
use crate::model::consensus::lost_quorum::{RecoverError, RecoveryPlan};
use crate::model::consensus::{ChangeNodeError, NodeChange};
use crate::model::errors::RegionError;
use crate::model::ids::{NodeId, RegionId};
use crate::region::RaftHandles;
use crate::region::nodes_view::{NodeState, NodesView, RegionNodeView};
use crate::topology::identity::NodeIdentity;
use crate::topology::local_replica::LocalReplica;
use crate::topology::peer_regions::PeerRegions;

/// Lists and changes the region's members, and reloads this node's configuration.
pub(crate) struct NodeAdmin {
    pub(crate) identity: NodeIdentity,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) peers: Arc<PeerRegions>,
    /// `None` in a single-node region.
    pub(crate) raft: Option<RaftHandles>,
    pub(crate) configuration: Arc<dyn Configuration>,
}

impl NodeAdmin {
    /// Returns the region's nodes and their membership state, as reported by the group leaders.
    pub(crate) async fn nodes(&self) -> NodesView {
        if let Some(raft) = &self.raft {
            return raft.membership.nodes_view().await;
        }
        let (identity, local_replica) = (&self.identity, &self.local_replica);
        let partitions = identity.partitions.get();
        NodesView {
            region: identity.region,
            replication_factor: 1,
            partitions,
            settled: partitions,
            nodes: vec![RegionNodeView {
                node: identity.node,
                state: NodeState::Active,
                incarnation: Some(local_replica.replica().incarnation),
                is_reachable: true,
                replicas: partitions,
                votes: partitions,
                leads: partitions,
            }],
            groups: Vec::new(),
        }
    }

    /// Changes a node's membership state. Returns once the change is committed. Rebalancing
    /// continues in the background, and [`Self::nodes`] reports its progress.
    pub(crate) async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), RegionError> {
        let Some(raft) = &self.raft else {
            return Err(RegionError::Conflict(format!(
                "region {} is a single-node region, so its membership cannot be changed: add \
                 nodes to it in regions.toml and restart its node",
                self.identity.region
            )));
        };
        let changed = raft.membership.change_node(node, change).await;
        changed.map_err(|error| to_region_error(&error))
    }

    /// Recovers the region from the permanent loss of the `lost` nodes, or only plans the recovery.
    pub(crate) async fn recover(
        &self,
        lost: &BTreeSet<NodeId>,
        is_dry_run: bool,
    ) -> Result<RecoveryPlan, RegionError> {
        let Some(raft) = &self.raft else {
            return Err(RegionError::Conflict(format!(
                "region {} is a single-node region, so it has no quorum to recover: to replace a \
                 lost disk, start its node with an empty data directory",
                self.identity.region
            )));
        };
        let plan = match is_dry_run {
            true => Box::pin(raft.recovery.plan(lost)).await,
            false => Box::pin(raft.recovery.recover(lost)).await,
        };
        plan.map_err(|error| {
            let reason = error.to_string();
            match error {
                RecoverError::NotAMember(_) => RegionError::NotFound(reason),
                RecoverError::Reachable(_) | RecoverError::Unnamed(_) | RecoverError::HasQuorum => {
                    RegionError::Conflict(reason)
                }
                RecoverError::NotRunning { .. } => RegionError::unavailable(reason),
                RecoverError::Interrupted(_) => RegionError::Unavailable {
                    reason,
                    outcome_unknown: true,
                },
            }
        })
    }

    /// Returns the other regions, and whether this node is connected to each.
    pub(crate) fn other_regions(&self) -> Vec<(RegionId, bool)> {
        let regions = self.peers.iter().map(|peer| peer.region());
        regions
            .map(|region| (region, !self.peers.connections(&region).is_empty()))
            .collect()
    }

    /// Returns this node's running configuration.
    pub(crate) fn configuration(&self) -> ConfigurationView {
        self.configuration.view()
    }

    /// Reloads this node's configuration. See [`Configuration::reload`].
    pub(crate) fn reload_configuration(&self) -> Result<ConfigurationView, RegionError> {
        let members = match &self.raft {
            Some(raft) => raft.router.region_nodes(),
            None => vec![self.identity.node],
        };
        let members: Vec<String> = members.iter().map(ToString::to_string).collect();
        self.configuration.reload(&members)
    }
}

fn to_region_error(error: &ChangeNodeError) -> RegionError {
    let text = error.to_string();
    match error {
        ChangeNodeError::NotConfigured(_) | ChangeNodeError::NotAMember(_) => RegionError::NotFound(text),
        ChangeNodeError::OtherIncarnation { .. }
        | ChangeNodeError::LastNode(_)
        | ChangeNodeError::TooFewReplicas { .. } => RegionError::Conflict(text),
        ChangeNodeError::Unreachable(_)
        | ChangeNodeError::NoLeader(_)
        | ChangeNodeError::TooManyUnreachable { .. }
        | ChangeNodeError::InProgress => RegionError::unavailable(text),
        ChangeNodeError::Unknown(_) => RegionError::Unavailable {
            reason: text,
            outcome_unknown: true,
        },
    }
}
