//! Selects and calls other nodes in the region for partitions that this node does not hold or lead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::context::peer_node::PeerNode;
use crate::model::agreement::cover::cover;
use crate::model::agreement::liveness::HEARTBEAT_INTERVAL_MS;
use crate::model::agreement::{MemberId, REGION_GROUP};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::partition_set::PartitionSet;
use crate::model::raft::RaftIndex;
use crate::peers::service::AnswerError;
use crate::peers::{CallError, PeerConnections, question};
use crate::ports::link::Connection;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{Appended, GroupAnswer, GroupRequest};

/// A member counts as slow if it is still missing an entry that another member has acknowledged,
/// despite a head start of at least this long.
const HEAD_START: Duration = Duration::from_millis(10);

/// Time allowed for a deposed leader to report the outcome of an in-flight request.
const FAREWELL: Duration = Duration::from_millis(300);

/// Node and partition pairs that have already been tried without success.
pub type AskedInVain = BTreeSet<(NodeId, PartitionId)>;

/// Kind of a forwarded request, which determines its transport and when it is abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// A write to a partition that the target leads. It shares permits with Raft traffic, so it
    /// must finish quickly and wait for nothing but the write.
    ToWrite(PartitionId),
    /// A request that only the partition's leader can serve.
    AsLeader(PartitionId),
    /// A request that any replica can serve.
    AsHolder,
}

fn decode_answer(node: NodeId, answer: &[u8]) -> Result<GroupAnswer, CallError> {
    match GroupAnswer::decode(answer) {
        Ok(GroupAnswer::Starting) => Err(CallError::starting(node)),
        decoded => decoded.map_err(|error| CallError::new(error.to_string(), true)),
    }
}

impl MultiRaft {
    /// Returns the reachable nodes to try for a partition that has no local replica, excluding
    /// failed attempts. The leader comes first, followed by the planned replicas in order.
    ///
    /// If none of them remain, returns all other reachable nodes, which may still have a replica
    /// during a membership change.
    pub fn left_to_ask(&self, partition: PartitionId, in_vain: &AskedInVain) -> Vec<NodeId> {
        let heard = self.others();
        let is_left = |node: &NodeId| heard.contains(node) && !in_vain.contains(&(*node, partition));
        let leader = self.context.groups.leader(partition);
        let mut found: Vec<NodeId> = leader.into_iter().filter(is_left).collect();
        let planned = self.lock().plan.order(partition).to_vec();
        found.extend(planned.iter().map(|member| member.node).filter(is_left));
        if found.is_empty() {
            found.extend(heard.iter().copied().filter(is_left));
        }
        found
    }

    /// Returns the planned voters of a partition. Data stored on a majority of them is as durable
    /// as the partition.
    pub(crate) fn planned_voters(&self, partition: PartitionId) -> Vec<NodeId> {
        let state = self.lock();
        let voters = state.plan.order(partition).iter();
        voters.map(|member| member.node).collect()
    }

    /// Returns the other reachable nodes in the region.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let now = self.now();
        let state = self.lock();
        let gone = state.liveness.suspected(now);
        let members = state.plan.members().keys();
        members
            .filter(|member| **member != self.own && !gone.contains(member))
            .map(|member| member.node)
            .collect()
    }

    /// Selects a small set of nodes that together serve all `wanted` partitions, excluding failed
    /// attempts. On failure, returns the partitions that have no candidates left.
    pub fn cover(
        &self,
        wanted: PartitionSet,
        in_vain: &AskedInVain,
    ) -> Result<BTreeMap<NodeId, PartitionSet>, Box<PartitionSet>> {
        cover(wanted, |partition| self.left_to_ask(partition, in_vain))
    }

    fn connections(&self) -> Result<&PeerConnections, CallError> {
        let starts = || CallError::new("this node is starting".to_owned(), false);
        self.connections.get().ok_or_else(starts)
    }

    /// Returns the connection to another node in the region, for opening streams.
    pub(crate) fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.connections()?.connection(node)
    }

    /// Sends a request to a partition's group on another node. Requests that concern no partition
    /// use the region group.
    pub(super) async fn ask_group(
        &self,
        node: NodeId,
        partition: PartitionId,
        request: &GroupRequest,
        timeout: Duration,
    ) -> Result<GroupAnswer, CallError> {
        let (connections, body) = (self.connections()?, request.encode());
        decode_answer(node, &connections.call(node, partition, body, timeout).await?)
    }

    /// Replicates the entries through `last` to a follower. They are first
    /// [delayed](super::commit_index::CommitIndexQueue::hold) if the follower is not needed for a
    /// quorum and no request on it is waiting for them.
    pub(super) async fn send_entries(
        &self,
        member: MemberId,
        partition: PartitionId,
        entries: &GroupRequest,
        last: RaftIndex,
        timeout: Duration,
    ) -> Result<GroupAnswer, CallError> {
        let (connections, body) = (self.connections()?, entries.encode());
        // A large batch means that the follower is lagging, and a delay would also tie up its
        // buffer for longer.
        let is_urgent = body.len() >= limits::CALL_PLACE_BYTES;
        // The members that form a quorum without this follower, if it can be delayed.
        let others = self.needed(partition);
        let others = others.filter(|others| !is_urgent && !others.contains(&member));
        let asked_at = Instant::now();
        if others.is_some() {
            self.commit_indexes.hold(member.node, partition).await;
        }
        let answer = connections.call(member.node, partition, body, timeout);
        let answer = decode_answer(member.node, &answer.await?)?;
        // The quorum members were sent the entries at least this long ago.
        if let Some(others) = others
            && asked_at.elapsed() >= HEAD_START
            && matches!(answer, GroupAnswer::Appended(Appended::All))
        {
            self.note_overtaken(partition, last, others);
        }
        Ok(answer)
    }

    /// Returns the fastest followers that complete a quorum, or `None` if all are needed.
    fn needed(&self, partition: PartitionId) -> Option<Vec<MemberId>> {
        let now = self.now();
        let state = self.lock();
        let order = state.liveness.fastest_first(now, state.plan.order(partition));
        let voters = &state.groups[usize::from(partition.0)].members.voters;
        voters.needed(self.own, order)
    }

    /// Handles a delayed follower acknowledging `entry`. Marks the `needed` members that are still
    /// missing it as slow, so that the next quorum avoids them.
    fn note_overtaken(&self, partition: PartitionId, entry: RaftIndex, mut needed: Vec<MemberId>) {
        let Some(group) = self.group(partition) else {
            return;
        };
        needed.retain(|member| !group.has(*member, entry));
        let now = self.now();
        let mut state = self.lock();
        for member in needed {
            state.liveness.overtaken(now, member);
        }
    }

    /// Sends an encoded [`PeerRequest`](crate::wire::requests::PeerRequest) to a node, even if the
    /// failure detector suspects it.
    async fn ask_node(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        self.connections()?.ask(node, request, timeout).await
    }

    /// Awaits a future, or returns `None` if `node` becomes unreachable first.
    async fn while_heard<T>(&self, node: NodeId, asking: impl Future<Output = T>) -> Option<T> {
        let is_silent = || {
            let now = self.now();
            let silent = self.lock().liveness.suspected(now);
            silent.iter().any(|member| member.node == node)
        };
        let lost = async {
            while !is_silent() {
                sleep(Duration::from_millis(HEARTBEAT_INTERVAL_MS)).await;
            }
        };
        tokio::select! {
            biased;
            answer = asking => Some(answer),
            () = lost => None,
        }
    }

    /// Like [`Self::ask_node`], but gives up early to allow failover. A call to a leader is
    /// abandoned shortly after leadership changes, and a call to a replica when the node becomes
    /// unreachable.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        asked: Asked,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let mut calling = std::pin::pin!(async {
            let Asked::ToWrite(partition) = asked else {
                return self.ask_node(node, request, timeout).await;
            };
            let request = GroupRequest::Execute(request);
            let GroupAnswer::Executed(answer) = self.ask_group(node, partition, &request, timeout).await?
            else {
                let reason = "the node sent an unexpected response";
                return Err(CallError::new(reason.to_owned(), true));
            };
            Ok(answer)
        });
        let (Asked::ToWrite(partition) | Asked::AsLeader(partition)) = asked else {
            let silent = || Err(CallError::new(format!("{node} is no longer reachable"), true));
            return self.while_heard(node, calling).await.unwrap_or_else(silent);
        };
        if let Some(answered) = self.while_leading(partition, node, calling.as_mut()).await {
            return answered;
        }
        // After a graceful transfer, the old leader still responds. If it has failed, the outcome
        // is unknown.
        tokio::time::timeout(FAREWELL, calling).await.unwrap_or_else(|_| {
            let reason = format!(
                "{node} stopped responding while handling the request; another node is now the leader"
            );
            Err(CallError::new(reason, true))
        })
    }

    /// Returns the highest timestamp of this region's commits on any other reachable node.
    pub async fn own_through_anywhere(&self) -> Hlc {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let asking = self.others().into_iter().map(|node| async move {
            let asked = self.ask_group(node, REGION_GROUP, &GroupRequest::OwnThrough, timeout);
            match asked.await {
                Ok(GroupAnswer::OwnThrough(stamp)) => stamp,
                _ => Hlc::ZERO,
            }
        });
        join_all(asking).await.into_iter().max().unwrap_or_default()
    }

    /// Executes a request forwarded by another node in the region.
    pub(super) async fn answer_call(&self, from: NodeId, request: &[u8]) -> Result<Bytes, AnswerError> {
        let region = self.context.identity.region;
        question::execute(&self.context, PeerNode { region, node: from }, request).await
    }
}

#[cfg(test)]
#[path = "asking_test.rs"]
mod tests;
