//! Collects the evidence of a disk rollback from other nodes and regions (decision 0101).
//!
//! A restored node cannot detect the rollback itself, and a single intact node can have the only
//! evidence. A survey therefore needs every node of this region and every other region.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::define_rpcs;
use atoll_cluster::rpc::{Rpc, RpcError, broadcast, query};
use atoll_cluster::state::{LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::PeerRequest;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_core::model::ids::{Incarnation, NodeId, PartitionId};
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::wait::RetryPolicy;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::consistency::global_quorum::query_region_vectors;
use crate::request::Writer;

/// Timeout for a distant node, in round trips.
const NODE_ROUND_TRIPS: u32 = 3;
/// Minimum timeout for a node of the same region, which responds from memory.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for reaching all regions and applying their changes. Far above the usual lag.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The response to [`PeerRequest::Rollback`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RollbackReport {
    /// The version vectors of all replicas on the node, including diverged replicas.
    pub vectors: Vec<(PartitionId, VersionVector)>,
    lost_incarnation: Option<Incarnation>,
    /// The partitions with committed entries that `vectors` may not include yet.
    pub applying: Vec<PartitionId>,
    /// Whether a rollback of the node's disk has been ruled out.
    pub is_intact: bool,
    /// The incarnation in which each partition was found to have all earlier writes.
    pub verified: BTreeMap<PartitionId, Incarnation>,
}

define_rpcs! {
    PeerRequest:
    GetRollbackReport -> RollbackReport = PeerRequest::Rollback;
}

/// Sends and serves [`PeerRequest::Rollback`].
pub struct RollbackSurvey {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub local_replica: Arc<LocalReplica>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub writer: Arc<Writer>,
}

impl RollbackSurvey {
    pub fn report(&self) -> RollbackReport {
        let is_applying = |id: &PartitionId| self.partitions.queue(*id).unapplied() > 0;
        // The vectors are read last, so that they are at least as recent as the other fields.
        RollbackReport {
            applying: self.partitions.ids().filter(is_applying).collect(),
            is_intact: self.local_replica.continuity.is_intact(),
            verified: self.local_replica.continuity.verified(),
            vectors: self.partitions.vectors(),
            lost_incarnation: self.local_replica.lost_incarnation(),
        }
    }

    /// Returns the latest incarnation of this region that has lost data, according to any node or
    /// region.
    pub async fn lost_incarnation(&self) -> Result<Option<Incarnation>, RequestError> {
        // A partition records the loss when it recovers a change of its own region.
        self.wait_for_changes(|change| change.replica.region == self.identity.region)
            .await?;
        let reports = self.reports().await?;
        Ok(reports.iter().filter_map(|report| report.lost_incarnation).max())
    }

    /// Waits until this region's leaders have every matching change that any of its nodes or any
    /// other region applied before the call.
    pub async fn wait_for_changes(
        &self,
        filter: impl Fn(&Dot) -> bool + Send + Sync,
    ) -> Result<(), RequestError> {
        let reports = self.reports().await?;
        let mut wanted: Vec<_> = reports.into_iter().flat_map(|report| report.vectors).collect();
        let ids = Vec::from_iter(self.partitions.ids());
        let queries = broadcast(self.peers.iter(), |peer| {
            query_region_vectors(peer, ids.clone(), ids.clone())
        });
        let recovering = async {
            for vectors in queries.responses().await {
                wanted.extend(vectors);
            }
            let mut retrier = RetryPolicy::BACKGROUND.start();
            loop {
                let applied = self.writer.settled_vectors().await?;
                wanted.retain(|(partition, vector)| {
                    let is_missing = |change| {
                        applied
                            .get(partition)
                            .is_none_or(|applied| !applied.covers(&change))
                    };
                    vector.iter().filter(&filter).any(is_missing)
                });
                if wanted.is_empty() {
                    return Ok(());
                }
                retrier.pause().await;
            }
        };
        let recovered = timeout(RECOVERY_TIMEOUT, recovering).await;
        recovered.map_err(|_| {
            RequestError::unavailable("this region has not caught up with all regions: see `atoll status`")
        })?
    }

    /// Returns the reports of all nodes of this region, except for nodes that run Atoll 1.0.
    async fn reports(&self) -> Result<Vec<RollbackReport>, RequestError> {
        let Some(raft) = &self.raft else {
            return Ok(vec![self.report()]);
        };
        let queries = broadcast(raft.router.region_nodes(), |node| self.query(raft, node));
        let reports = queries.try_all().await?;
        Ok(reports.into_iter().filter_map(|(_, report)| report).collect())
    }

    pub async fn query(
        &self,
        raft: &RaftHandles,
        node: NodeId,
    ) -> Result<Option<RollbackReport>, RequestError> {
        if node == self.identity.node {
            return Ok(Some(self.report()));
        }
        let region = self.identity.region;
        query_report(&self.peers, raft, PeerNode { region, node }).await
    }
}

/// Requests the report of another node of this region. Returns `None` if the node runs Atoll 1.0.
pub(crate) async fn query_report(
    peers: &PeerRegions,
    raft: &RaftHandles,
    peer: PeerNode,
) -> Result<Option<RollbackReport>, RequestError> {
    let node = peer.node;
    let unreachable = || {
        RequestError::unavailable(format!(
            "node {node} is unreachable and may have newer writes: start it, or remove it if it is lost"
        ))
    };
    let connection = raft.client.connection(node).map_err(|_| unreachable())?;
    let release = peers.levels.release_of(&peer);
    if release.is_some_and(|release| release.supported < FeatureLevel::V3) {
        return Ok(None);
    }
    let limit = NODE_TIMEOUT.max(NODE_ROUND_TRIPS * connection.round_trip());
    match query::call(connection.as_ref(), GetRollbackReport.encode(), limit).await {
        Ok(report) => Ok(Some(report)),
        Err(RpcError::Call(_)) => Err(unreachable()),
        Err(RpcError::Decode(error)) => Err(error.into()),
    }
}
