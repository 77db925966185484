//! Operator commands for the region's nodes and their configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::state::{Counterparts, LocalReplica, NodeIdentity, PeerRegions};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::consensus::{ChangeNodeError, NodeChange, RecoverError, RecoveryPlan};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_objects::erasure_coding::PackReader;
use atoll_replication::multiraft::{NodeState, NodesView, RaftHandles, RegionNodeView};
use atoll_runtime::env::Network;
use futures_util::future::join_all;

use crate::admin::configuration::{ConfigProvider, ConfigurationView, ReloadMode};
use crate::admin::durability::DurabilitySurveyor;
use crate::admin::encryption::EncryptionAdmin;

/// An engine's other regions, and whether this node is connected to each.
pub type OtherRegions = Vec<(RegionId, bool)>;

/// Whether a recovery from a lost quorum is executed or only planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumRecoveryMode {
    Plan,
    Execute,
}

/// The recovery of all engines of a region.
pub struct RegionRecovery {
    pub plan: RecoveryPlan,
    /// The placements that need a recovery.
    pub placements: Vec<(PlacementName, RecoveryPlan, OtherRegions)>,
    /// The errors of placements that a dry run could not plan. They do not block other engines.
    pub failures: Vec<String>,
}

/// Lists and changes the region's members, and reloads this node's configuration.
pub struct NodeAdmin {
    pub identity: NodeIdentity,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub configuration: Arc<dyn ConfigProvider>,
    pub network: Arc<dyn Network>,
    /// `None` if the node does not encrypt its data.
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
    pub scope: EngineScope,
    pub packs: Arc<PackReader>,
    pub surveyor: Arc<DurabilitySurveyor>,
    /// Empty in a placement engine.
    pub engines: Arc<Counterparts<NodeAdmin>>,
}

impl NodeAdmin {
    /// Lets all engines of this region act as home regions without ruling out a rollback.
    pub fn resume_homes(&self) {
        self.local_replica.skip_verification();
        for (_, engine) in self.engines.running() {
            engine.local_replica.skip_verification();
        }
        tracing::warn!(region = %self.identity.region, "resuming as a home region without a check for lost writes");
    }

    /// Returns the region's nodes and their membership state, as reported by the group leaders.
    /// The counts include the region's placements.
    pub async fn nodes(&self) -> NodesView {
        let mut view = self.engine_nodes().await;
        let mut queries = Vec::new();
        for (placement, engine) in self.engines.expected(&self.peers, self.identity.region) {
            queries.push(async move {
                match engine {
                    Some(engine) => (placement, Some(engine.engine_nodes().await)),
                    None => (placement, None),
                }
            });
        }
        for (placement, placed) in join_all(queries).await {
            view.include(placement, placed.as_ref());
        }
        view
    }

    async fn engine_nodes(&self) -> NodesView {
        if let Some(raft) = &self.raft {
            return raft.membership.nodes_view().await;
        }
        let identity = &self.identity;
        let local_replica = &self.local_replica;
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
            unsettled_placements: Vec::new(),
        }
    }

    /// Changes a node's membership state. Returns once the change is committed. Rebalancing
    /// continues in the background, and [`Self::nodes`] reports its progress.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), RequestError> {
        if self.scope.placement.is_some() {
            return Err(RequestError::Invalid(format!(
                "{node} cannot be changed in only one placement: repeat the request without a placement"
            )));
        }
        let Some(raft) = &self.raft else {
            return Err(RequestError::Conflict(format!(
                "region {} is a single-node region, so its membership cannot be changed: add \
                 nodes to it in regions.toml and restart its node",
                self.identity.region
            )));
        };
        if matches!(change, NodeChange::Remove { .. }) {
            self.packs.region.check_removal(node)?;
        }
        let changed = raft.membership.change_node(node, change).await;
        changed.map_err(|error| to_region_error(&error))
    }

    /// Recovers the region from the permanent loss of the `lost` nodes, or only plans the recovery.
    pub async fn recover(
        &self,
        lost: &BTreeSet<NodeId>,
        mode: QuorumRecoveryMode,
    ) -> Result<RegionRecovery, RequestError> {
        let Some(raft) = &self.raft else {
            return Err(RequestError::Conflict(format!(
                "region {} is a single-node region, so it has no quorum to recover: to replace a \
                 lost disk, start its node with an empty data directory",
                self.identity.region
            )));
        };
        let global = match recover_engine(raft, lost, mode).await {
            Err(RecoverError::HasQuorum) => None,
            result => Some(result.map_err(|error| recovery_error(&error))?),
        };
        let mut placements = Vec::new();
        let mut failures = Vec::new();
        for (placement, engine) in self.engines.expected(&self.peers, self.identity.region) {
            let name = placement.id.name;
            let Some(engine @ Self { raft: Some(raft), .. }) = engine.as_deref() else {
                failures.push(format!("placement {name} is not running on this node"));
                continue;
            };
            // The engine may already have removed a lost node, or may never have added it.
            let named = lost & &raft.router.region_nodes().into_iter().collect();
            match recover_engine(raft, &named, mode).await {
                Ok(plan) if plan.lost.is_empty() && plan.groups.is_empty() => {}
                Ok(plan) => placements.push((name, plan, engine.other_regions())),
                Err(RecoverError::HasQuorum) => {}
                Err(error) => failures.push(format!("placement {name}: {error}")),
            }
        }
        if !failures.is_empty()
            && (mode == QuorumRecoveryMode::Execute || (global.is_none() && placements.is_empty()))
        {
            return Err(recovery_error(&RecoverError::Interrupted(failures.join("; "))));
        }
        let plan = match (global, placements.first()) {
            (Some(plan), _) => plan,
            (None, None) => return Err(recovery_error(&RecoverError::HasQuorum)),
            // Only placements have lost a quorum, so an ordinary removal suffices here.
            (None, Some((_, placed, _))) => {
                if mode == QuorumRecoveryMode::Execute {
                    let removal = NodeChange::Remove { fewer_replicas: true };
                    for node in lost {
                        let removed = self.change_node(*node, removal).await;
                        removed.map_err(|error| error.after_commit("the placements were recovered"))?;
                    }
                }
                RecoveryPlan {
                    groups: Vec::new(),
                    ..placed.clone()
                }
            }
        };
        Ok(RegionRecovery {
            plan,
            placements,
            failures,
        })
    }

    /// Returns the other regions, and whether this node is connected to each.
    pub fn other_regions(&self) -> OtherRegions {
        let regions = self.peers.iter().map(|peer| peer.region());
        regions
            .map(|region| (region, !self.peers.connections(&region).is_empty()))
            .collect()
    }

    /// Returns this node's running configuration.
    pub fn configuration(&self) -> ConfigurationView {
        self.configuration.view()
    }

    /// Reloads this node's configuration. See [`ConfigProvider::reload`].
    ///
    /// Revoked certificates are rejected when this returns, even if the configuration is invalid.
    pub fn reload_configuration(&self, mode: ReloadMode) -> Result<ConfigurationView, RequestError> {
        self.network.reload_revocations();
        let mut members = match &self.raft {
            Some(raft) => raft.router.region_nodes(),
            None => vec![self.identity.node],
        };
        for (_, engine) in self.engines.running() {
            members.extend(engine.raft.iter().flat_map(|raft| raft.router.region_nodes()));
        }
        members.sort();
        members.dedup();
        let members: Vec<String> = members.iter().map(ToString::to_string).collect();
        self.configuration.reload(&members, mode)
    }
}

async fn recover_engine(
    raft: &RaftHandles,
    lost: &BTreeSet<NodeId>,
    mode: QuorumRecoveryMode,
) -> Result<RecoveryPlan, RecoverError> {
    match mode {
        QuorumRecoveryMode::Plan => Box::pin(raft.recovery.plan(lost)).await,
        QuorumRecoveryMode::Execute => Box::pin(raft.recovery.recover(lost)).await,
    }
}

fn recovery_error(error: &RecoverError) -> RequestError {
    let reason = error.to_string();
    match error {
        RecoverError::NotAMember(_) => RequestError::NotFound(reason),
        RecoverError::Reachable(_) | RecoverError::Unnamed(_) | RecoverError::HasQuorum => {
            RequestError::Conflict(reason)
        }
        RecoverError::NotRunning { .. } => RequestError::unavailable(reason),
        RecoverError::Interrupted(_) => RequestError::Unavailable {
            reason,
            outcome_unknown: true,
        },
    }
}

fn to_region_error(error: &ChangeNodeError) -> RequestError {
    let text = error.to_string();
    match error {
        ChangeNodeError::NotConfigured(_) | ChangeNodeError::NotAMember(_) => RequestError::NotFound(text),
        ChangeNodeError::OtherIncarnation { .. }
        | ChangeNodeError::LastNode(_)
        | ChangeNodeError::TooFewReplicas { .. } => RequestError::Conflict(text),
        ChangeNodeError::Unreachable(_)
        | ChangeNodeError::NoLeader(_)
        | ChangeNodeError::TooManyUnreachable { .. }
        | ChangeNodeError::InProgress => RequestError::unavailable(text),
        ChangeNodeError::Unknown(_) => RequestError::Unavailable {
            reason: text,
            outcome_unknown: true,
        },
    }
}
