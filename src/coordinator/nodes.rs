//! Operator commands for listing and changing the region's nodes.

use crate::coordinator::LocalRegion;
use crate::model::consensus::{ChangeNodeError, NodeChange};
use crate::model::errors::RegionError;
use crate::model::ids::NodeId;
use crate::region::nodes_view::{NodeState, NodesView, RegionNodeView};

impl LocalRegion {
    /// Returns the region's nodes and their membership state, as reported by the partition leaders.
    pub async fn nodes(&self) -> NodesView {
        if let Some(groups) = &self.parts.groups {
            return groups.nodes_view().await;
        }
        let (identity, local_replica) = (&self.parts.context.identity, &self.parts.context.local_replica);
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
        }
    }

    /// Changes a node's membership state. Returns once the change is committed. Rebalancing
    /// continues in the background, and [`LocalRegion::nodes`] reports its progress.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), RegionError> {
        let Some(groups) = &self.parts.groups else {
            return Err(RegionError::Conflict(format!(
                "region {} is a single-node region, so its membership cannot be changed: add \
                 nodes to it in regions.toml and restart its node",
                self.parts.context.identity.region
            )));
        };
        let changed = groups.change_node(node, change).await;
        changed.map_err(|error| to_region_error(&error))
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
