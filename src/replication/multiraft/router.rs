//! Selects and calls other nodes in the region for partitions that this node does not hold or lead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{CallError, EncodedRpc, RpcError, broadcast};
use atoll_cluster::state::GroupTable;
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::consensus::{NodeRole, cover};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::time::Hlc;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::wait::{ChangeWaiter, RetryPolicy, Subscription, wait_until};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;

/// Time allowed for a deposed leader to report the outcome of an in-flight request.
const DEPOSED_LEADER_GRACE: Duration = Duration::from_millis(300);

/// Node and partition pairs that have already been tried without success.
pub type FailedAttempts = BTreeSet<(NodeId, PartitionId)>;

/// Kind of a forwarded request, which determines its transport and when it is abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// A write to a partition that the target node leads. It counts toward the same in-flight
    /// request limit as Raft traffic. Its handler must therefore finish quickly and wait for
    /// nothing except the write itself.
    Write(PartitionId),
    /// A request that only the partition's leader can serve.
    Leader(PartitionId),
    /// A request that any replica can serve.
    AnyReplica,
}

/// Locates the leader and the replicas of a partition, and forwards requests to them.
pub struct Router {
    pub(super) consensus: Arc<Consensus>,
    pub(super) client: Arc<NodeClient>,
    pub(super) groups: Arc<GroupTable>,
    /// The time by which each node that has announced a reload should be back.
    pub(super) reloads: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Router {
    /// Makes requests wait for `node` during the next `duration`, instead of failing without a quorum.
    pub fn expect_reload(&self, node: NodeId, duration: Duration) {
        self.reloads.lock().insert(node, Instant::now() + duration);
    }

    fn is_any_reloading(&self, nodes: &[NodeId]) -> bool {
        let reloads = self.reloads.lock();
        nodes
            .iter()
            .any(|node| reloads.get(node).is_some_and(|until| Instant::now() < *until))
    }

    /// Returns the partition's leader, waiting for an election as long as a quorum is reachable.
    /// The caller must apply a timeout.
    pub async fn leader_of(&self, partition: PartitionId) -> Result<NodeId, RequestError> {
        let mut waiter = ChangeWaiter::default();
        loop {
            // A removed node must not act on its view of the region.
            if let Some(reason) = self.groups.expelled() {
                return Err(RequestError::unavailable(reason));
            }
            if let Some(unreachable) = self.consensus.lost_majority(partition) {
                if self.is_any_reloading(&unreachable) {
                    RetryPolicy::ADMIN.start().pause().await;
                    continue;
                }
                let unreachable: Vec<String> = unreachable.iter().map(ToString::to_string).collect();
                return Err(RequestError::unavailable(format!(
                    "this node cannot reach {}: too few nodes in this region remain for a \
                     quorum. Nothing was changed. Service resumes automatically when they return; \
                     until then, use another region or read at eventual consistency. If they are \
                     permanently lost, run `atoll node recover`",
                    unreachable.join(" and ")
                )));
            }
            if let Some(leader) = self.groups.leader(partition) {
                return Ok(leader);
            }
            waiter.wait(|| self.subscribe()).await;
        }
    }

    /// Subscribes to changes of the leaders, to the loss of quorums and to this node's removal.
    pub(super) fn subscribe(&self) -> Subscription {
        self.groups.subscribe().or(self.consensus.subscribe_to_failures())
    }

    pub(super) fn has_reachable_quorum(&self, partition: PartitionId) -> bool {
        self.consensus.lost_majority(partition).is_none()
    }

    /// Awaits a future, or returns `None` if a node other than `leader` becomes the leader first.
    pub(super) async fn while_leading<T>(
        &self,
        partition: PartitionId,
        leader: NodeId,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let deposed = self.groups.wait_until(partition, |view| {
            let is_other = view.leader.is_some_and(|(other, _)| other != leader);
            is_other.then_some(())
        });
        tokio::select! {
            biased;
            output = future => Some(output),
            () = deposed => None,
        }
    }

    /// Returns the reachable nodes to try for a partition that has no local replica, excluding
    /// nodes that have already failed. The leader comes first, followed by the replicas in the
    /// order of the placement plan.
    ///
    /// If none of those nodes remain, returns all other reachable nodes. During a membership
    /// change, one of them may still have a replica.
    pub fn remaining_candidates(
        &self,
        partition: PartitionId,
        failed_attempts: &FailedAttempts,
    ) -> Vec<NodeId> {
        self.candidates_among(&self.reachable_peers(), partition, failed_attempts)
    }

    fn candidates_among(
        &self,
        reachable: &[NodeId],
        partition: PartitionId,
        failed_attempts: &FailedAttempts,
    ) -> Vec<NodeId> {
        let is_candidate =
            |node: &NodeId| reachable.contains(node) && !failed_attempts.contains(&(*node, partition));
        let leader = self.groups.leader(partition);
        let mut found: Vec<NodeId> = leader.into_iter().filter(is_candidate).collect();
        let planned = self.consensus.lock().planned_voters(partition).to_vec();
        found.extend(planned.iter().map(|member| member.node).filter(is_candidate));
        if found.is_empty() {
            found.extend(reachable.iter().copied().filter(is_candidate));
        }
        found
    }

    /// Returns the nodes that the placement plan assigns as the partition's voters. Data stored on
    /// a majority of them is as durable as the partition.
    pub fn planned_voters(&self, partition: PartitionId) -> Vec<NodeId> {
        let state = self.consensus.lock();
        let voters = state.planned_voters(partition).iter();
        voters.map(|member| member.node).collect()
    }

    /// Returns the region's member nodes according to this node's placement plan.
    #[must_use]
    pub fn region_nodes(&self) -> Vec<NodeId> {
        let state = self.consensus.lock();
        state.plan.members().keys().map(|member| member.node).collect()
    }

    /// Returns the region's member nodes that are not being removed.
    pub fn staying_nodes(&self) -> Vec<NodeId> {
        let state = self.consensus.lock();
        let staying = state
            .plan
            .members()
            .iter()
            .filter(|(_, role)| **role != NodeRole::Leaving);
        staying.map(|(member, _)| member.node).collect()
    }

    /// Returns the other reachable nodes in the region.
    pub fn reachable_peers(&self) -> Vec<NodeId> {
        self.consensus.reachable_peers()
    }

    /// Selects a small set of nodes that together serve all `wanted` partitions, excluding failed
    /// attempts. On failure, returns the partitions that have no candidates left.
    pub fn cover(
        &self,
        wanted: PartitionSet,
        failed_attempts: &FailedAttempts,
    ) -> Result<BTreeMap<NodeId, PartitionSet>, Box<PartitionSet>> {
        let reachable = self.reachable_peers();
        cover(wanted, |partition| {
            self.candidates_among(&reachable, partition, failed_attempts)
        })
    }

    /// Awaits a future, or returns `None` if `node` becomes unreachable first.
    async fn while_reachable<T>(&self, node: NodeId, future: impl Future<Output = T>) -> Option<T> {
        let is_unreachable = || {
            let now = self.consensus.now();
            let unreachable = self.consensus.lock().liveness.suspected(now);
            unreachable.iter().any(|member| member.node == node)
        };
        let lost = wait_until(|| self.consensus.subscribe_to_failures(), is_unreachable);
        tokio::select! {
            biased;
            response = future => Some(response),
            () = lost => None,
        }
    }

    /// Sends a request, but gives up early to allow failover. A call that needs the
    /// leader is abandoned shortly after leadership changes. A call that any replica can serve is
    /// abandoned when the target node becomes unreachable.
    pub async fn call<T>(
        &self,
        node: NodeId,
        kind: CallKind,
        rpc: EncodedRpc<T>,
        timeout: Duration,
    ) -> Result<T, RpcError> {
        rpc.send(|request| self.send_request(node, kind, request, timeout))
            .await
    }

    /// The transport of [`Self::call`]. Returns the encoded response.
    pub async fn send_request(
        &self,
        node: NodeId,
        kind: CallKind,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let mut call = std::pin::pin!(async {
            let CallKind::Write(partition) = kind else {
                return self.client.query_node(node, request, timeout).await;
            };
            let request = GroupRequest::Execute(request);
            let GroupResponse::Executed(response) =
                self.client.call_group(node, partition, &request, timeout).await?
            else {
                let reason = "the node sent an unexpected response";
                return Err(CallError::after_send(reason.to_owned()));
            };
            Ok(response)
        });
        let (CallKind::Write(partition) | CallKind::Leader(partition)) = kind else {
            let unreachable = || Err(CallError::after_send(format!("{node} is no longer reachable")));
            return self.while_reachable(node, call).await.unwrap_or_else(unreachable);
        };
        if let Some(result) = self.while_leading(partition, node, call.as_mut()).await {
            return result;
        }
        // A full node transfers its leadership, possibly while its writes wait for a compaction.
        if matches!(kind, CallKind::Write(_))
            && self.groups.is_full_node(node)
            && let Some(result) = self.while_reachable(node, call.as_mut()).await
        {
            return result;
        }
        // After a graceful transfer, the old leader still responds. If it has failed, the outcome
        // is unknown.
        tokio::time::timeout(DEPOSED_LEADER_GRACE, call)
            .await
            .unwrap_or_else(|_| {
                let reason = format!(
                    "{node} stopped responding while handling the request; another node is now the leader"
                );
                Err(CallError::after_send(reason))
            })
    }

    /// Queries the other reachable nodes in the region and returns the highest timestamp among
    /// their commits that originated in this region.
    pub async fn max_local_timestamp_on_peers(&self) -> Hlc {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let calls = broadcast(self.reachable_peers(), |node| async move {
            let call = self.client.call_node(node, &GroupRequest::LocalThrough, timeout);
            match call.await {
                Ok(GroupResponse::LocalThrough(timestamp)) => timestamp,
                _ => Hlc::ZERO,
            }
        });
        calls.responses().await.into_iter().max().unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "router_test.rs"]
mod tests;
