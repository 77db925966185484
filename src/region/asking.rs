//! Asking other nodes of the region what this one does not hold or does not lead: who can be asked, and the way to them.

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

/// A member is slow when it still lacks an entry that another one has, which got it so much later.
const HEAD_START: Duration = Duration::from_millis(10);

/// How long a leader that was deposed may take to say what became of what it was asked.
const FAREWELL: Duration = Duration::from_millis(300);

/// Nodes and partitions that they were asked for in vain.
pub type AskedInVain = BTreeSet<(NodeId, PartitionId)>;

/// How a node is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// For a write of a partition that it leads and that waits for nothing else: it goes with what groups ask each other, and must not
    /// take their places for long.
    ToWrite(PartitionId),
    /// For what only the leader of this partition knows.
    AsLeader(PartitionId),
    /// For what it holds.
    AsHolder,
}

fn decode_answer(node: NodeId, answer: &[u8]) -> Result<GroupAnswer, CallError> {
    match GroupAnswer::decode(answer) {
        Ok(GroupAnswer::Starting) => Err(CallError::starting(node)),
        decoded => decoded.map_err(|error| CallError::new(error.to_string(), true)),
    }
}

impl MultiRaft {
    /// Who can be asked for a partition that is not here, beside those that it was asked of in vain: who leads it, then those who are to
    /// have it, in their order. Where none of them is left, anybody else: while members are being changed, others may still have it.
    /// Only of those that are heard.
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

    /// The nodes that are to vote for a partition. What a majority of them has survives with it.
    pub(crate) fn planned_voters(&self, partition: PartitionId) -> Vec<NodeId> {
        let state = self.lock();
        let voters = state.plan.order(partition).iter();
        voters.map(|member| member.node).collect()
    }

    /// Anybody else that is heard.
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

    /// Few nodes that can be asked for all of the partitions, beside what was in vain; or the partitions that nobody is left to be
    /// asked for.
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

    /// The connection to another node of the region, for streams.
    pub(crate) fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.connections()?.connection(node)
    }

    /// Asks another node about the group of a partition; of the region's, where it is about none.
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

    /// Sends entries of a group that this node leads to a member, up to `last`. Where a majority has them without it and nobody waits for them
    /// there, they are [held back](super::commit_index::CommitIndexQueue::hold) first.
    pub(super) async fn send_entries(
        &self,
        member: MemberId,
        partition: PartitionId,
        entries: &GroupRequest,
        last: RaftIndex,
        timeout: Duration,
    ) -> Result<GroupAnswer, CallError> {
        let (connections, body) = (self.connections()?, entries.encode());
        // `>=`: who lacks so much is behind, and would hold room for it longer.
        let is_urgent = body.len() >= limits::CALL_PLACE_BYTES;
        // Those that make a majority without this member, if it can wait.
        let others = self.needed(partition);
        let others = others.filter(|others| !is_urgent && !others.contains(&member));
        let asked_at = Instant::now();
        if others.is_some() {
            self.commit_indexes.hold(member.node, partition).await;
        }
        let answer = connections.call(member.node, partition, body, timeout);
        let answer = decode_answer(member.node, &answer.await?)?;
        // `>=`: they have had the entries for so long.
        if let Some(others) = others
            && asked_at.elapsed() >= HEAD_START
            && matches!(answer, GroupAnswer::Appended(Appended::All))
        {
            self.note_overtaken(partition, last, others);
        }
        Ok(answer)
    }

    /// Whom this leader needs to agree on an entry; none for everybody.
    fn needed(&self, partition: PartitionId) -> Option<Vec<MemberId>> {
        let now = self.now();
        let state = self.lock();
        let order = state.liveness.fastest_first(now, state.plan.order(partition));
        let voters = &state.groups[usize::from(partition.0)].members.voters;
        voters.needed(self.own, order)
    }

    /// A member has an entry that it has got later than those that were needed. Who of them still lacks it is not waited for next time.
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

    /// Lets another node answer a [`PeerRequest`](crate::wire::requests::PeerRequest), of which these are the bytes, whether it is heard or
    /// not.
    async fn ask_node(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        self.connections()?.ask(node, request, timeout).await
    }

    /// What the future gives, unless the node that it waits for falls silent before.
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

    /// The same as [`Self::ask_node`], of a node that others can stand in for. A leader is given up soon after another one leads, and who
    /// is asked for what it holds when it is not heard any more.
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
        // It may have handed over in order, and says so; or it is gone, and nobody knows what it has still done.
        tokio::time::timeout(FAREWELL, calling).await.unwrap_or_else(|_| {
            let reason = format!(
                "{node} stopped responding while handling the request; another node is now the leader"
            );
            Err(CallError::new(reason, true))
        })
    }

    /// The highest stamp of an own commit that any node of the region which is heard has.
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

    /// Another node lets this one answer.
    pub(super) async fn answer_call(&self, from: NodeId, request: &[u8]) -> Result<Bytes, AnswerError> {
        let region = self.context.identity.region;
        question::execute(&self.context, PeerNode { region, node: from }, request).await
    }
}

#[cfg(test)]
#[path = "asking_test.rs"]
mod tests;
