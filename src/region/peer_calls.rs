//! Selects and calls other nodes in the region for partitions that this node does not hold or lead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::model::consensus::cover::cover;
use crate::model::consensus::liveness::HEARTBEAT_INTERVAL_MS;
use crate::model::consensus::{MemberId, REGION_GROUP};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::partition_set::PartitionSet;
use crate::model::raft::RaftIndex;
use crate::peers::service::HandlerError;
use crate::peers::{CallError, PeerConnections};
use crate::ports::link::Connection;
use crate::region::multi_raft::MultiRaft;
use crate::topology::peer_node::PeerNode;
use crate::wire::group::{Appended, GroupRequest, GroupResponse};

/// Threshold for detecting slow followers. A follower counts as slow if it was sent an entry at
/// least this long ago and still has not acknowledged it, although a follower with delayed
/// replication has.
const HEAD_START: Duration = Duration::from_millis(10);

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

fn decode_response(node: NodeId, response: &[u8]) -> Result<GroupResponse, CallError> {
    match GroupResponse::decode(response) {
        Ok(GroupResponse::Starting) => Err(CallError::starting(node)),
        decoded => decoded.map_err(|error| CallError::new(error.to_string(), true)),
    }
}

impl MultiRaft {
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
        let reachable = self.reachable_peers();
        let is_candidate =
            |node: &NodeId| reachable.contains(node) && !failed_attempts.contains(&(*node, partition));
        let leader = self.context.groups.leader(partition);
        let mut found: Vec<NodeId> = leader.into_iter().filter(is_candidate).collect();
        let planned = self.lock().plan.order(partition).to_vec();
        found.extend(planned.iter().map(|member| member.node).filter(is_candidate));
        if found.is_empty() {
            found.extend(reachable.iter().copied().filter(is_candidate));
        }
        found
    }

    /// Returns the nodes that the placement plan assigns as the partition's voters. Data stored on
    /// a majority of them is as durable as the partition.
    pub(crate) fn planned_voters(&self, partition: PartitionId) -> Vec<NodeId> {
        let state = self.lock();
        let voters = state.plan.order(partition).iter();
        voters.map(|member| member.node).collect()
    }

    /// Returns the other reachable nodes in the region.
    pub(crate) fn reachable_peers(&self) -> Vec<NodeId> {
        let now = self.now();
        let state = self.lock();
        let suspected = state.liveness.suspected(now);
        let members = state.plan.members().keys();
        members
            .filter(|member| **member != self.local_id && !suspected.contains(member))
            .map(|member| member.node)
            .collect()
    }

    /// Selects a small set of nodes that together serve all `wanted` partitions, excluding failed
    /// attempts. On failure, returns the partitions that have no candidates left.
    pub fn cover(
        &self,
        wanted: PartitionSet,
        failed_attempts: &FailedAttempts,
    ) -> Result<BTreeMap<NodeId, PartitionSet>, Box<PartitionSet>> {
        cover(wanted, |partition| {
            self.remaining_candidates(partition, failed_attempts)
        })
    }

    fn connections(&self) -> Result<&PeerConnections, CallError> {
        let starting = || CallError::new("this node is starting".to_owned(), false);
        self.connections.get().ok_or_else(starting)
    }

    /// Returns the connection to another node in the region, for opening streams.
    pub(crate) fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.connections()?.connection(node)
    }

    /// Sends a request to a partition's group on another node. Requests that concern no partition
    /// use the region group.
    pub(super) async fn call_group(
        &self,
        node: NodeId,
        partition: PartitionId,
        request: &GroupRequest,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        let (connections, body) = (self.connections()?, request.encode());
        decode_response(node, &connections.call(node, partition, body, timeout).await?)
    }

    /// Replicates the entries through `last` to a follower. If the follower is not needed for a
    /// quorum, the entries are [delayed](super::commit_index::CommitIndexQueue::hold) for batching,
    /// unless a request on the follower is waiting for them.
    pub(super) async fn send_entries(
        &self,
        member: MemberId,
        partition: PartitionId,
        entries: &GroupRequest,
        last: RaftIndex,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        let (connections, body) = (self.connections()?, entries.encode());
        // A large batch means that the follower is lagging, and a delay would also tie up its
        // buffer for longer.
        let is_urgent = body.len() >= limits::CALL_SLOT_BYTES;
        // The members that form a quorum without this follower, if it can be delayed.
        let quorum = self.quorum_followers(partition);
        let quorum = quorum.filter(|quorum| !is_urgent && !quorum.contains(&member));
        let started = Instant::now();
        if quorum.is_some() {
            self.commit_indexes.hold(member.node, partition).await;
        }
        let response = connections.call(member.node, partition, body, timeout);
        let response = decode_response(member.node, &response.await?)?;
        // The quorum members were sent the entries at least this long ago.
        if let Some(quorum) = quorum
            && started.elapsed() >= HEAD_START
            && matches!(response, GroupResponse::Appended(Appended::All))
        {
            self.mark_overtaken(partition, last, quorum);
        }
        Ok(response)
    }

    /// Returns the fastest followers that form a quorum together with this node, or `None` if a
    /// quorum needs every follower.
    fn quorum_followers(&self, partition: PartitionId) -> Option<Vec<MemberId>> {
        let now = self.now();
        let state = self.lock();
        let order = state.liveness.fastest_first(now, state.plan.order(partition));
        let voters = &state.groups[usize::from(partition.0)].members.voters;
        voters.quorum_followers(self.local_id, order)
    }

    /// Marks each member in `needed` as slow if it has not acknowledged `entry` yet. Called when a
    /// follower whose append was deliberately delayed has acknowledged the entry. Slow members are
    /// avoided when the next quorum is selected.
    fn mark_overtaken(&self, partition: PartitionId, entry: RaftIndex, mut needed: Vec<MemberId>) {
        let Some(group) = self.group(partition) else {
            return;
        };
        needed.retain(|member| !group.has_replicated(*member, entry));
        let now = self.now();
        let mut state = self.lock();
        for member in needed {
            state.liveness.on_overtaken(now, member);
        }
    }

    /// Sends an encoded [`PeerRequest`](crate::wire::requests::PeerRequest) to a node, even if the
    /// failure detector suspects it.
    async fn query_node(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        self.connections()?.query(node, request, timeout).await
    }

    /// Awaits a future, or returns `None` if `node` becomes unreachable first.
    async fn while_reachable<T>(&self, node: NodeId, future: impl Future<Output = T>) -> Option<T> {
        let is_unreachable = || {
            let now = self.now();
            let unreachable = self.lock().liveness.suspected(now);
            unreachable.iter().any(|member| member.node == node)
        };
        let lost = async {
            while !is_unreachable() {
                sleep(Duration::from_millis(HEARTBEAT_INTERVAL_MS)).await;
            }
        };
        tokio::select! {
            biased;
            response = future => Some(response),
            () = lost => None,
        }
    }

    /// Like [`Self::query_node`], but gives up early to allow failover. A call that needs the
    /// leader is abandoned shortly after leadership changes. A call that any replica can serve is
    /// abandoned when the target node becomes unreachable.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        kind: CallKind,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let mut call = std::pin::pin!(async {
            let CallKind::Write(partition) = kind else {
                return self.query_node(node, request, timeout).await;
            };
            let request = GroupRequest::Execute(request);
            let GroupResponse::Executed(response) =
                self.call_group(node, partition, &request, timeout).await?
            else {
                let reason = "the node sent an unexpected response";
                return Err(CallError::new(reason.to_owned(), true));
            };
            Ok(response)
        });
        let (CallKind::Write(partition) | CallKind::Leader(partition)) = kind else {
            let unreachable = || Err(CallError::new(format!("{node} is no longer reachable"), true));
            return self.while_reachable(node, call).await.unwrap_or_else(unreachable);
        };
        if let Some(result) = self.while_leading(partition, node, call.as_mut()).await {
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
                Err(CallError::new(reason, true))
            })
    }

    /// Queries the other reachable nodes in the region and returns the highest timestamp among
    /// their commits that originated in this region.
    pub async fn max_local_timestamp_on_peers(&self) -> Hlc {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let calls = self.reachable_peers().into_iter().map(|node| async move {
            let call = self.call_group(node, REGION_GROUP, &GroupRequest::LocalThrough, timeout);
            match call.await {
                Ok(GroupResponse::LocalThrough(timestamp)) => timestamp,
                _ => Hlc::ZERO,
            }
        });
        join_all(calls).await.into_iter().max().unwrap_or_default()
    }

    /// Executes a request forwarded by another node in the region.
    pub(super) async fn execute_forwarded(
        &self,
        from: NodeId,
        request: &[u8],
    ) -> Result<Bytes, HandlerError> {
        let region = self.context.identity.region;
        self.context
            .peer_handler
            .execute(PeerNode { region, node: from }, request)
            .await
    }
}

#[cfg(test)]
#[path = "peer_calls_test.rs"]
mod tests;
