//! Sends group snapshots to members that are too far behind to catch up from the log.
//!
//! A group snapshot is fuzzy (decision 0063). It consists of a checkpoint and one snapshot per
//! partition, each taken at a different time after that checkpoint. The member then replays the log
//! from the checkpoint, and each partition skips the entries that it already contains.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_core::format::group::{GroupRequest, GroupResponse, GroupSnapshot, PartitionPosition};
use atoll_core::format::raft::{StoredApplied, StoredVote};
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::consensus::{GroupId, MemberId};
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::Entropy;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::Store;
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::partition::{SnapshotSource, read_checkpoint, read_position};
use bytes::Bytes;
use tokio::time::Instant;

use super::commit_tracker::CommitTracker;
use super::ports::{GroupNetwork, GroupRpcError, TRANSFER_TIMEOUT, rpc_error};
use super::retention::RaftLogRetention;

#[derive(Clone)]
pub(super) struct SnapshotSender {
    pub(super) group: GroupId,
    pub(super) store: Arc<dyn Store>,
    pub(super) blocking: BlockingWork,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) network: Arc<dyn GroupNetwork>,
    pub(super) commit_tracker: Arc<CommitTracker>,
    pub(super) retention: Arc<RaftLogRetention>,
}

impl SnapshotSender {
    /// Brings every partition of `member` to at least `checkpoint`. Returns the member's vote.
    pub(super) async fn send(
        &self,
        member: MemberId,
        vote: StoredVote,
        checkpoint: StoredApplied,
    ) -> Result<StoredVote, GroupRpcError> {
        let store = Arc::clone(&self.store);
        let group = self.group;
        let index = checkpoint.last.map_or(0, |id| id.index.0);
        let snapshot = self
            .blocking
            .run(move || describe(store.as_ref(), group, checkpoint));
        let snapshot = snapshot.await.map_err(rpc_error)??;
        self.commit_tracker.advance(Some(index));
        let begin = GroupRequest::BeginSnapshot {
            group,
            vote,
            snapshot: snapshot.clone(),
        };
        let needed = match self.call(member, begin).await? {
            GroupResponse::PartitionsNeeded(needed) => needed,
            GroupResponse::SnapshotFinished(vote) => return Ok(vote),
            _ => return Err(unexpected(member)),
        };
        let mut queue: VecDeque<_> = group.partitions().filter(|id| needed.contains(id)).collect();
        let mut retrier = RetryPolicy::ADMIN.start();
        while let Some(partition) = queue.pop_front() {
            self.retention.pin(member, index);
            if !self.send_partition(member, vote, partition, index).await? {
                queue.push_back(partition);
                retrier.pause().await;
            }
        }
        self.retention.pin(member, index);
        let finish = GroupRequest::FinishSnapshot {
            group,
            vote,
            snapshot,
        };
        match self.call(member, finish).await? {
            GroupResponse::SnapshotFinished(vote) => Ok(vote),
            _ => Err(unexpected(member)),
        }
    }

    /// Sends and installs the partition's current state, and keeps the log pinned at `checkpoint`.
    /// Returns `false` without sending anything if the partition's rows are being rewritten.
    async fn send_partition(
        &self,
        member: MemberId,
        vote: StoredVote,
        partition: PartitionId,
        checkpoint: u64,
    ) -> Result<bool, GroupRpcError> {
        let id = SnapshotId(self.entropy.next_u64());
        let store = Arc::clone(&self.store);
        let group = self.group;
        let open = self
            .blocking
            .run(move || SnapshotSource::open_if_stable(store.as_ref(), partition, id));
        let Some(mut source) = open.await.map_err(rpc_error)?.map_err(rpc_error)? else {
            return Ok(false);
        };
        let last = source.applied().last;
        let vector = source.vector().clone();
        self.commit_tracker.advance(last.map(|id| id.index.0));
        let mut chunk = Bytes::new();
        loop {
            let request = GroupRequest::Snapshot {
                group,
                partition,
                id,
                chunk,
            };
            let number = match self.call(member, request).await? {
                GroupResponse::NextSnapshotChunk(Some(number)) => number,
                GroupResponse::NextSnapshotChunk(None) => break,
                _ => return Err(unexpected(member)),
            };
            self.retention.pin(member, checkpoint);
            let read = move || (source.chunk(number), source);
            let sent;
            (sent, source) = self.blocking.run(read).await.map_err(rpc_error)?;
            chunk = sent.map_err(rpc_error)?.bytes;
        }
        drop(source);
        let position = PartitionPosition {
            partition,
            last,
            vector,
        };
        let request = GroupRequest::Install {
            group,
            id,
            vote,
            position,
        };
        match self.call(member, request).await? {
            GroupResponse::Installed => Ok(true),
            GroupResponse::SnapshotFinished(_) => Err(GroupRpcError(format!("{member} has a newer leader"))),
            _ => Err(unexpected(member)),
        }
    }

    async fn call(&self, member: MemberId, request: GroupRequest) -> Result<GroupResponse, GroupRpcError> {
        let started = Instant::now();
        let response = self
            .network
            .send_rpc(member, self.group, request, TRANSFER_TIMEOUT)
            .await;
        // Installing a large partition blocks requests for longer than their timeout. If the pin
        // expired meanwhile, the checkpoint would move, and the transfer would start over forever.
        if started.elapsed() >= TRANSFER_TIMEOUT / 2 {
            self.retention.renew(member);
        }
        response
    }
}

/// Reads the position of each partition, and checks that all of them cover `checkpoint`.
fn describe(
    store: &dyn Store,
    group: GroupId,
    checkpoint: StoredApplied,
) -> Result<GroupSnapshot, GroupRpcError> {
    // Reopening the store can lose unsynced rows, along with the checkpoint that covered them.
    let generation = store.generation();
    let stored = read_checkpoint(store, group).map_err(rpc_error)?;
    let partitions: Vec<_> = group
        .partitions()
        .map(|partition| read_position(store, partition))
        .collect::<Result<_, _>>()
        .map_err(rpc_error)?;
    let is_covered = stored.last.map(|id| id.index) >= checkpoint.last.map(|id| id.index)
        && partitions.iter().all(|position| position.last.is_some())
        && store.generation() == generation;
    if is_covered {
        Ok(GroupSnapshot {
            checkpoint,
            partitions,
        })
    } else {
        Err(GroupRpcError(
            "a local partition is behind the checkpoint".to_owned(),
        ))
    }
}

fn unexpected(member: MemberId) -> GroupRpcError {
    GroupRpcError(format!("{member} sent an unexpected response"))
}
