//! Handles the requests of a group snapshot ([`super::snapshot_sender`]) on the receiving member.
//!
//! The store is the only record of a transfer's progress. An interrupted transfer leaves some
//! partitions ahead of the log. They contain only committed entries, so any leader can continue
//! with another snapshot or with its log, even after a restart or a split.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::format::group::{Appended, GroupRequest, GroupResponse, GroupSnapshot, PartitionPosition};
use atoll_core::format::raft::{StoredLogId, StoredVote};
use atoll_core::inject_bug;
use atoll_core::model::ids::PartitionId;
use atoll_storage::partition::read_position;
use openraft::Snapshot;

use super::group::Group;
use super::machine::snapshot_meta;
use super::ports::{GroupRpcError, rpc_error};
use crate::raft::stored::{IntoOpenraft, IntoStored};

impl Group {
    /// Handles snapshot requests one at a time. A request runs to completion even if the caller
    /// cancels, so that a retry cannot discard the staged chunks of an installation in progress.
    pub(super) async fn receive_snapshot(
        &self,
        request: GroupRequest,
    ) -> Result<GroupResponse, GroupRpcError> {
        let exclusive = Arc::clone(&self.snapshot_lock).lock_owned().await;
        let group = self.clone();
        let handled = tokio::spawn(async move {
            let _exclusive = exclusive;
            group.snapshot_step(request).await
        });
        handled.await.map_err(rpc_error)?
    }

    async fn snapshot_step(&self, request: GroupRequest) -> Result<GroupResponse, GroupRpcError> {
        let is_whole = |snapshot: &GroupSnapshot| {
            let listed = snapshot.partitions.iter().map(|position| position.partition);
            listed.eq(self.id.partitions())
        };
        match request {
            GroupRequest::BeginSnapshot { vote, snapshot, .. } if is_whole(&snapshot) => {
                let last = snapshot.checkpoint.last;
                if let Some(higher) = self.follow(vote, last, &snapshot.partitions).await? {
                    return Ok(GroupResponse::SnapshotFinished(higher));
                }
                // A leader whose log is empty sends a snapshot even to members that are up to date.
                if self.raft.data_metrics().borrow().last_applied >= last.map(IntoOpenraft::into_openraft) {
                    return Ok(GroupResponse::SnapshotFinished(vote));
                }
                self.partitions_behind(&snapshot)
                    .map(GroupResponse::PartitionsNeeded)
            }
            GroupRequest::Snapshot {
                partition, id, chunk, ..
            } if self.id.contains(partition) => {
                let next = self.machine.stage(partition, id, chunk).await;
                next.map(GroupResponse::NextSnapshotChunk).map_err(rpc_error)
            }
            GroupRequest::Install {
                id, vote, position, ..
            } if self.id.contains(position.partition) => {
                let partition = position.partition;
                let upto = position.last.map(|last| last.index);
                if let Some(higher) = self.follow(vote, None, &[position]).await? {
                    return Ok(GroupResponse::SnapshotFinished(higher));
                }
                self.machine
                    .install(partition, id, upto)
                    .await
                    .map_err(rpc_error)?;
                Ok(GroupResponse::Installed)
            }
            GroupRequest::FinishSnapshot { vote, snapshot, .. } if is_whole(&snapshot) => {
                let finished = self.finish_snapshot(vote, &snapshot).await;
                finished.map(GroupResponse::SnapshotFinished)
            }
            _ => Err(GroupRpcError(format!(
                "the snapshot does not match the partitions of group {}",
                self.id
            ))),
        }
    }

    /// Checks for divergence and stores the leader's vote, so that no partition ever contains
    /// entries from a later term than the vote. Returns the local vote if the leader is deposed.
    async fn follow(
        &self,
        leader: StoredVote,
        checkpoint: Option<StoredLogId>,
        positions: &[PartitionPosition],
    ) -> Result<Option<StoredVote>, GroupRpcError> {
        self.check_leader(leader, checkpoint.into_iter(), positions)
            .await?;
        match self.append(leader, None, Vec::new(), None).await? {
            GroupResponse::Appended(Appended::HigherVote(vote)) => Ok(Some(vote)),
            _ => Ok(None),
        }
    }

    /// Returns the local partitions that may be missing entries through the snapshot's checkpoint.
    fn partitions_behind(&self, snapshot: &GroupSnapshot) -> Result<BTreeSet<PartitionId>, GroupRpcError> {
        let index = |id: Option<StoredLogId>| id.map(|id| id.index);
        let mut behind = BTreeSet::new();
        for remote in &snapshot.partitions {
            let local = read_position(self.store.as_ref(), remote.partition).map_err(rpc_error)?;
            // No entry between the leader's position and the checkpoint concerns the partition.
            if index(local.last) < index(remote.last).min(index(snapshot.checkpoint.last)) {
                behind.insert(remote.partition);
            }
        }
        inject_bug!(
            SnapshotSkipsPartition,
            if self.id.partition_count() > 1 {
                behind.remove(&self.id.last);
            }
        );
        Ok(behind)
    }

    /// Moves the checkpoint and the log to the snapshot's checkpoint. Returns the local vote.
    async fn finish_snapshot(
        &self,
        vote: StoredVote,
        snapshot: &GroupSnapshot,
    ) -> Result<StoredVote, GroupRpcError> {
        let checkpoint = &snapshot.checkpoint;
        if let Some(higher) = self.follow(vote, checkpoint.last, &snapshot.partitions).await? {
            return Ok(higher);
        }
        // This node may have restarted or dropped its replica since the transfer started.
        if let Some(partition) = self.partitions_behind(snapshot)?.first() {
            return Err(GroupRpcError(format!(
                "the snapshot of partition {partition} is not installed"
            )));
        }
        self.machine
            .finish_snapshot(checkpoint)
            .await
            .map_err(rpc_error)?;
        let marker = Snapshot {
            meta: snapshot_meta(checkpoint),
            snapshot: Box::default(),
        };
        let installed = self
            .raft
            .install_full_snapshot(vote.into_openraft(), marker)
            .await;
        Ok(installed.map_err(rpc_error)?.vote.into_stored())
    }
}
