//! Dispatches group requests from peers and implements the ports that Raft groups depend on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::context::NodeContext;
use crate::context::breaches::Breach;
use crate::model::agreement::recovery::LogPosition;
use crate::model::agreement::{Epoch, MemberId};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::RaftIndex;
use crate::partition::{Arrived, PartitionHandle, PartitionMessage};
use crate::peers::service::AnswerError;
use crate::ports::error_chain;
use crate::raft::{Agreed, GroupMachine, GroupNetwork, NoAnswer, NotApplied, VotePolicy};
use crate::region::divergence::Divergence;
use crate::region::multi_raft::MultiRaft;
use crate::storage::partition::{Place, SnapshotError, SnapshotReceiver};
use crate::wire::group::{CommittedUpto, GroupAnswer, GroupRequest};
use crate::wire::raft::StoredVote;
use crate::wire::snapshot::SnapshotId;

impl MultiRaft {
    /// Returns the region's members according to the local plan.
    pub(super) fn members(&self) -> BTreeSet<MemberId> {
        self.lock().plan.members().keys().copied().collect()
    }

    /// Decodes and dispatches a group request from another node.
    pub(super) async fn answer(
        &self,
        from: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<Bytes, AnswerError> {
        let request = GroupRequest::decode(&body).map_err(|error| AnswerError(error_chain(&error)))?;
        if let Some(speaker) = request.speaker().filter(|speaker| speaker.node() != Some(from)) {
            let detail = format!("it claims to be {speaker} in the Raft group of partition {partition}");
            self.context.breaches.note(Breach::OtherName, &from, &detail);
            return Err(AnswerError(format!("{from} was rejected: {detail}")));
        }
        let answer = match request {
            GroupRequest::Health => GroupAnswer::Health(self.own_health()),
            GroupRequest::Pauses(told) => self.answer_pauses(told),
            GroupRequest::Committed(told) => self.answer_committed(from, told).await?,
            GroupRequest::ReadIndex => self.answer_read_index(from, partition).await?,
            GroupRequest::OwnThrough => GroupAnswer::OwnThrough(self.context.partitions.own_through()),
            GroupRequest::Execute(request) => {
                self.will_wait(from, partition);
                GroupAnswer::Executed(self.answer_call(from, &request).await?)
            }
            GroupRequest::TellAgain => {
                if let Some(group) = self.group(partition) {
                    group.tell_again().await;
                }
                GroupAnswer::ToldAgain
            }
            GroupRequest::DrainHome => self.answer_drain_home(partition).await?,
            GroupRequest::Yield { epoch, next } => self.answer_yield(partition, epoch, next).await,
            GroupRequest::ChangeNode { node, change } => self.answer_change(node, change).await,
            GroupRequest::Survey(partitions) => self.answer_survey(from, partitions).await,
            GroupRequest::Salvage { term, vector } => self.answer_salvage(from, partition, term, vector),
            GroupRequest::Members => self.answer_members().await,
            GroupRequest::Groups(wanted) => GroupAnswer::Groups(self.led_groups(wanted).await),
            request @ (GroupRequest::Append { .. }
            | GroupRequest::Vote { .. }
            | GroupRequest::Snapshot { .. }
            | GroupRequest::Install { .. }) => {
                let group = self.group(partition).ok_or_else(|| {
                    AnswerError(format!(
                        "the Raft group of partition {partition} is not running on this node"
                    ))
                })?;
                let answer = group.answer(request).await;
                let answer = answer.map_err(|NoAnswer(why)| AnswerError(why))?;
                if matches!(answer, GroupAnswer::Installed(_)) {
                    self.context.groups.counts.snapshots_received.note();
                }
                answer
            }
        };
        Ok(answer.encode())
    }
}

#[async_trait]
impl GroupNetwork for MultiRaft {
    async fn ask(
        &self,
        member: MemberId,
        partition: PartitionId,
        request: GroupRequest,
        timeout: Duration,
    ) -> Result<GroupAnswer, NoAnswer> {
        if self.context.nodes.incarnation(&member.node) != Some(member.incarnation) {
            let text = format!("{member} is not connected, or its disk has been replaced");
            return Err(NoAnswer(text));
        }
        let last = match &request {
            GroupRequest::Append { entries, .. } => entries.last().map(|entry| entry.id.index),
            _ => None,
        };
        let answer = match last {
            Some(last) => {
                self.send_entries(member, partition, &request, last, timeout)
                    .await
            }
            None => self.ask_group(member.node, partition, &request, timeout).await,
        };
        if answer.is_err() && matches!(request, GroupRequest::Install { .. }) {
            // If the local rows are corrupt, every snapshot is rejected until a scrub finds them.
            self.context.scrub().doubted.insert(partition);
        }
        let answer = answer.map_err(|error| NoAnswer(error.reason))?;
        if matches!(answer, GroupAnswer::Installed(_)) {
            self.context.groups.counts.snapshots_sent.note();
        }
        Ok(answer)
    }

    fn tell(&self, member: MemberId, committed: CommittedUpto) {
        self.tell_committed(member, committed);
    }
}

impl VotePolicy for MultiRaft {
    fn begins(&self, partition: PartitionId, stored: Option<Epoch>) {
        self.begins(partition, stored);
    }

    fn saw(&self, partition: PartitionId, epoch: Epoch) {
        self.saw(partition, epoch);
    }

    fn may_vote(&self, partition: PartitionId, candidate: Epoch) -> bool {
        self.may_vote(partition, candidate)
    }

    fn voted(&self, partition: PartitionId, is_granted: bool) {
        self.voted(partition, is_granted);
    }

    fn lacks_entries(&self, partition: PartitionId) {
        self.lacks_entries(partition);
    }

    fn floor(&self) -> Hlc {
        self.floor()
    }

    fn told(&self, partition: PartitionId, candidate: Epoch, floor: Hlc) {
        self.told(partition, candidate, floor);
    }

    fn adopt(&self, partition: PartitionId, epoch: Epoch) -> Option<Hlc> {
        self.adopt(partition, epoch)
    }

    fn adopted(&self, floor: Hlc, is_durable: bool) {
        self.adopted(floor, is_durable);
    }

    fn is_recovered(&self, partition: PartitionId) -> bool {
        self.lock().groups[usize::from(partition.0)].recovery.is_finished
    }

    fn required_log(&self, partition: PartitionId) -> Option<LogPosition> {
        self.lock().groups[usize::from(partition.0)].recovery.required_log
    }

    fn on_vote_blocked(&self, partition: PartitionId) {
        let now = self.now();
        let mut state = self.lock();
        let recovery = &mut state.groups[usize::from(partition.0)].recovery;
        recovery.blocked_since.get_or_insert(now);
    }

    fn on_diverged(&self, partition: PartitionId, leader: StoredVote) {
        let mut state = self.lock();
        let divergence = &mut state.groups[usize::from(partition.0)].divergence;
        if divergence.is_none_or(|known| known.leader != leader && !known.is_resolved) {
            *divergence = Some(Divergence::new(leader));
        }
    }
}

/// Forwards committed entries to the partition actor until closed. Closing is needed because
/// openraft may keep applying entries after the group stops.
pub(super) struct ToPartition {
    pub(super) context: Arc<NodeContext>,
    pub(super) handle: PartitionHandle,
    /// Read-locked while sending, so that no message is sent after `close` returns.
    is_closed: RwLock<bool>,
    /// Receiver of the incoming snapshot, stored between chunks.
    receiving: Mutex<Option<(SnapshotId, SnapshotReceiver)>>,
}

impl ToPartition {
    pub(super) fn new(context: Arc<NodeContext>, handle: PartitionHandle) -> Self {
        Self {
            context,
            handle,
            is_closed: RwLock::default(),
            receiving: Mutex::default(),
        }
    }

    /// Stops forwarding messages to the partition.
    pub(super) fn close(&self) {
        *self.is_closed.write() = true;
    }

    fn send(&self, message: PartitionMessage) -> Result<(), NotApplied> {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return Err(NotApplied("the Raft group has stopped on this node".to_owned()));
        }
        match self.handle.send(message) {
            true => Ok(()),
            false => Err(has_failed()),
        }
    }

    fn take_receiver(&self, id: SnapshotId) -> Option<SnapshotReceiver> {
        let mut receiving = self.receiving.lock();
        let (found, receiver) = receiving.take()?;
        (found == id).then_some(receiver)
    }

    fn put_receiver(&self, id: SnapshotId, receiver: SnapshotReceiver) {
        let mut receiving = self.receiving.lock();
        *receiving = Some((id, receiver));
    }
}

fn has_failed() -> NotApplied {
    NotApplied("the partition failed and is restarting".to_owned())
}

#[async_trait]
impl GroupMachine for ToPartition {
    async fn apply(&self, entries: Vec<Agreed>) -> Result<(), NotApplied> {
        let (done, applied) = tokio::sync::oneshot::channel();
        self.send(PartitionMessage::Agreed(entries, done))?;
        applied.await.unwrap_or_else(|_| Err(has_failed()))
    }

    async fn stage(&self, id: SnapshotId, chunk: Bytes) -> Result<Option<u32>, NotApplied> {
        let receiver = self.take_receiver(id);
        let place = Place {
            partition: self.handle.partition(),
            count: self.context.identity.partitions,
        };
        let store = Arc::clone(&self.context.store);
        let work = move || {
            let mut receiver = match receiver {
                Some(receiver) => receiver,
                None => SnapshotReceiver::begin(store, place, id)?,
            };
            let due = if chunk.is_empty() {
                receiver.due()
            } else {
                receiver.take(&chunk)?
            };
            Ok::<_, SnapshotError>((receiver, due))
        };
        let not_applied = |error: &dyn std::error::Error| NotApplied(error_chain(error));
        let staged = self.context.blocking.run(work).await;
        let staged = staged.map_err(|error| not_applied(&error))?;
        let (receiver, due) = staged.map_err(|error| not_applied(&error))?;
        self.put_receiver(id, receiver);
        Ok(due)
    }

    async fn install(&self, id: SnapshotId, upto: Option<RaftIndex>) -> Result<(), NotApplied> {
        let receiver = self.take_receiver(id);
        let receiver =
            receiver.ok_or_else(|| NotApplied("the snapshot is incomplete: resend its chunks".to_owned()))?;
        let (done, installed) = tokio::sync::oneshot::channel();
        let snapshot = Arrived {
            receiver: Box::new(receiver),
            upto,
        };
        self.send(PartitionMessage::Install(snapshot, done))?;
        installed.await.unwrap_or_else(|_| Err(has_failed()))
    }
}

/// Returns [`MultiRaft`] as the vote policy for its groups.
pub(super) fn vote_policy(raft: &Arc<MultiRaft>) -> Arc<dyn VotePolicy> {
    Arc::<MultiRaft>::clone(raft)
}
