//! Dispatches group requests from peers and implements the ports that Raft groups depend on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::context::NodeContext;
use crate::model::consensus::recovery::LogPosition;
use crate::model::consensus::{Epoch, MemberId};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::RaftIndex;
use crate::partition::{PartitionHandle, PartitionMessage, ReceivedSnapshot};
use crate::peers::service::HandlerError;
use crate::ports::error_chain;
use crate::raft::{CommittedEntry, GroupMachine, GroupNetwork, GroupRpcError, RaftApplyError, VotePolicy};
use crate::region::divergence::Divergence;
use crate::region::multi_raft::MultiRaft;
use crate::storage::partition::{PartitionPlacement, SnapshotError, SnapshotReceiver};
use crate::telemetry::violations::Violation;
use crate::wire::group::{CommittedUpto, GroupRequest, GroupResponse};
use crate::wire::raft::StoredVote;
use crate::wire::snapshot::SnapshotId;

impl MultiRaft {
    /// Returns the region's members according to this node's placement plan.
    pub(super) fn members(&self) -> BTreeSet<MemberId> {
        self.lock().plan.members().keys().copied().collect()
    }

    /// Decodes and dispatches a group request from another node.
    pub(super) async fn handle_request(
        &self,
        from: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<Bytes, HandlerError> {
        let request = GroupRequest::decode(&body).map_err(|error| HandlerError(error_chain(&error)))?;
        if let Some(claimed_sender) = request
            .claimed_sender()
            .filter(|claimed_sender| claimed_sender.node() != Some(from))
        {
            let detail =
                format!("it claims to be {claimed_sender} in the Raft group of partition {partition}");
            self.context
                .violations
                .record(Violation::Impersonation, &from, &detail);
            return Err(HandlerError(format!("{from} was rejected: {detail}")));
        }
        let response = match request {
            GroupRequest::Health => GroupResponse::Health(self.local_health()),
            GroupRequest::Pauses(updates) => self.handle_pauses(updates),
            GroupRequest::Committed(updates) => self.handle_commit_notices(from, updates).await?,
            GroupRequest::ReadIndex => self.handle_read_index(from, partition).await?,
            GroupRequest::LocalThrough => {
                GroupResponse::LocalThrough(self.context.partitions.max_local_timestamp())
            }
            GroupRequest::Execute(request) => {
                self.expedite_next_entry(from, partition);
                GroupResponse::Executed(self.execute_forwarded(from, &request).await?)
            }
            GroupRequest::ResendCommitted => {
                if let Some(group) = self.group(partition) {
                    group.resend_commit_index().await;
                }
                GroupResponse::CommittedResent
            }
            GroupRequest::DrainHome => self.handle_drain_home(partition).await?,
            GroupRequest::Yield { epoch, next } => self.handle_yield(partition, epoch, next).await,
            GroupRequest::ChangeNode { node, change } => self.handle_change_node(node, change).await,
            GroupRequest::Survey(partitions) => self.handle_survey(from, partitions).await,
            GroupRequest::Salvage { term, vector } => self.handle_salvage(from, partition, term, vector),
            GroupRequest::Members => self.handle_members().await,
            GroupRequest::Groups(wanted) => GroupResponse::Groups(self.led_groups(wanted).await),
            request @ (GroupRequest::Append { .. }
            | GroupRequest::Vote { .. }
            | GroupRequest::Snapshot { .. }
            | GroupRequest::Install { .. }) => {
                let group = self.group(partition).ok_or_else(|| {
                    HandlerError(format!(
                        "the Raft group of partition {partition} is not running on this node"
                    ))
                })?;
                let response = group.handle_request(request).await;
                let response = response.map_err(|GroupRpcError(reason)| HandlerError(reason))?;
                if matches!(response, GroupResponse::Installed(_)) {
                    self.context.groups.counts.snapshots_received.increment();
                }
                response
            }
        };
        Ok(response.encode())
    }
}

#[async_trait]
impl GroupNetwork for MultiRaft {
    async fn send_rpc(
        &self,
        member: MemberId,
        partition: PartitionId,
        request: GroupRequest,
        timeout: Duration,
    ) -> Result<GroupResponse, GroupRpcError> {
        if self.context.nodes.incarnation(&member.node) != Some(member.incarnation) {
            let text = format!("{member} is not connected, or its disk has been replaced");
            return Err(GroupRpcError(text));
        }
        let last = match &request {
            GroupRequest::Append { entries, .. } => entries.last().map(|entry| entry.id.index),
            _ => None,
        };
        let response = match last {
            Some(last) => {
                self.send_entries(member, partition, &request, last, timeout)
                    .await
            }
            None => self.call_group(member.node, partition, &request, timeout).await,
        };
        if response.is_err() && matches!(request, GroupRequest::Install { .. }) {
            // If the local rows are corrupt, every snapshot is rejected until a scrub finds them.
            self.context.scrub.progress().suspect.insert(partition);
        }
        let response = response.map_err(|error| GroupRpcError(error.reason))?;
        if matches!(response, GroupResponse::Installed(_)) {
            self.context.groups.counts.snapshots_sent.increment();
        }
        Ok(response)
    }

    fn notify_commit(&self, member: MemberId, committed: CommittedUpto) {
        self.queue_commit_notice(member, committed);
    }
}

impl VotePolicy for MultiRaft {
    fn on_group_start(&self, partition: PartitionId, stored: Option<Epoch>) {
        self.on_group_start(partition, stored);
    }

    fn observe_epoch(&self, partition: PartitionId, epoch: Epoch) {
        self.observe_epoch(partition, epoch);
    }

    fn may_vote(&self, partition: PartitionId, candidate: Epoch) -> bool {
        self.may_vote(partition, candidate)
    }

    fn on_vote_finished(&self, partition: PartitionId, is_granted: bool) {
        self.on_vote_finished(partition, is_granted);
    }

    fn on_rejected_for_stale_log(&self, partition: PartitionId) {
        self.on_rejected_for_stale_log(partition);
    }

    fn floor(&self) -> Hlc {
        self.floor()
    }

    fn on_voter_floor(&self, partition: PartitionId, candidate: Epoch, floor: Hlc) {
        self.on_voter_floor(partition, candidate, floor);
    }

    fn adopt_floor(&self, partition: PartitionId, epoch: Epoch) -> Option<Hlc> {
        self.adopt_floor(partition, epoch)
    }

    fn on_floor_adopted(&self, floor: Hlc, is_durable: bool) {
        self.on_floor_adopted(floor, is_durable);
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
pub(super) struct PartitionMachine {
    pub(super) context: Arc<NodeContext>,
    pub(super) handle: PartitionHandle,
    /// Whether forwarding to the partition has stopped. The read lock is held while sending, so
    /// that no message is sent after `close` returns.
    is_closed: RwLock<bool>,
    /// Receiver of the incoming snapshot, stored between chunks.
    receiving: Mutex<Option<(SnapshotId, SnapshotReceiver)>>,
}

impl PartitionMachine {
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

    fn send(&self, message: PartitionMessage) -> Result<(), RaftApplyError> {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return Err(RaftApplyError(
                "the Raft group has stopped on this node".to_owned(),
            ));
        }
        match self.handle.send(message) {
            true => Ok(()),
            false => Err(partition_failed()),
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

fn partition_failed() -> RaftApplyError {
    RaftApplyError("the partition failed and is restarting".to_owned())
}

#[async_trait]
impl GroupMachine for PartitionMachine {
    async fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), RaftApplyError> {
        let (done, applied) = tokio::sync::oneshot::channel();
        self.send(PartitionMessage::Committed(entries, done))?;
        applied.await.unwrap_or_else(|_| Err(partition_failed()))
    }

    async fn stage(&self, id: SnapshotId, chunk: Bytes) -> Result<Option<u32>, RaftApplyError> {
        let receiver = self.take_receiver(id);
        let place = PartitionPlacement {
            partition: self.handle.partition(),
            count: self.context.identity.partitions,
        };
        let store = Arc::clone(&self.context.database.store);
        let work = move || {
            let mut receiver = match receiver {
                Some(receiver) => receiver,
                None => SnapshotReceiver::start(store, place, id)?,
            };
            let next_chunk = if chunk.is_empty() {
                receiver.next_expected()
            } else {
                receiver.receive(&chunk)?
            };
            Ok::<_, SnapshotError>((receiver, next_chunk))
        };
        let not_applied = |error: &dyn std::error::Error| RaftApplyError(error_chain(error));
        let staged = self.context.database.blocking.run(work).await;
        let staged = staged.map_err(|error| not_applied(&error))?;
        let (receiver, next_chunk) = staged.map_err(|error| not_applied(&error))?;
        self.put_receiver(id, receiver);
        Ok(next_chunk)
    }

    async fn install(&self, id: SnapshotId, upto: Option<RaftIndex>) -> Result<(), RaftApplyError> {
        let receiver = self.take_receiver(id);
        let receiver = receiver
            .ok_or_else(|| RaftApplyError("the snapshot is incomplete: resend its chunks".to_owned()))?;
        let (done, installed) = tokio::sync::oneshot::channel();
        let snapshot = ReceivedSnapshot {
            receiver: Box::new(receiver),
            last_index: upto,
        };
        self.send(PartitionMessage::Install(snapshot, done))?;
        installed.await.unwrap_or_else(|_| Err(partition_failed()))
    }
}

/// Returns [`MultiRaft`] as the vote policy for its groups.
pub(super) fn vote_policy(raft: &Arc<MultiRaft>) -> Arc<dyn VotePolicy> {
    Arc::<MultiRaft>::clone(raft)
}
