//! Sends partition snapshots to members that are too far behind to catch up from the log.

use std::sync::Arc;

use bytes::Bytes;

use super::commit_tracker::CommitTracker;
use super::ports::{GroupNetwork, GroupRpcError, TRANSFER_TIMEOUT};
use crate::model::consensus::MemberId;
use crate::model::ids::PartitionId;
use crate::ports::blocking::BlockingWork;
use crate::ports::entropy::Entropy;
use crate::ports::store::Store;
use crate::storage::partition::SnapshotSource;
use crate::wire::group::{GroupRequest, GroupResponse};
use crate::wire::raft::StoredVote;
use crate::wire::snapshot::SnapshotId;

#[derive(Clone)]
pub(super) struct SnapshotSender {
    pub(super) partition: PartitionId,
    pub(super) store: Arc<dyn Store>,
    pub(super) blocking: BlockingWork,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) network: Arc<dyn GroupNetwork>,
    pub(super) commit_tracker: Arc<CommitTracker>,
}

impl SnapshotSender {
    /// Sends a snapshot of the partition's current state. Returns the member's vote once it has
    /// installed the snapshot.
    pub(super) async fn send(&self, member: MemberId, vote: StoredVote) -> Result<StoredVote, GroupRpcError> {
        let id = SnapshotId(self.entropy.next_u64());
        let (store, partition) = (Arc::clone(&self.store), self.partition);
        let open = move || SnapshotSource::open(store.as_ref(), partition, id);
        let mut source = self
            .blocking
            .run(open)
            .await
            .map_err(rpc_error)?
            .map_err(rpc_error)?;
        let (applied, vector) = (source.applied().clone(), source.vector().clone());
        self.commit_tracker.advance(applied.last.map(|id| id.index.0));
        let mut chunk = Bytes::new();
        loop {
            let request = GroupRequest::Snapshot { id, chunk };
            let number = match self.call(member, request).await? {
                GroupResponse::NextSnapshotChunk(Some(number)) => number,
                GroupResponse::NextSnapshotChunk(None) => break,
                _ => return Err(unexpected(member)),
            };
            let read = move || {
                let chunk = source.chunk(number);
                (source, chunk)
            };
            let sent;
            (source, sent) = self.blocking.run(read).await.map_err(rpc_error)?;
            chunk = sent.map_err(rpc_error)?.bytes;
        }
        let request = GroupRequest::Install {
            id,
            vote,
            applied,
            vector,
        };
        match self.call(member, request).await? {
            GroupResponse::Installed(vote) => Ok(vote),
            _ => Err(unexpected(member)),
        }
    }

    async fn call(&self, member: MemberId, request: GroupRequest) -> Result<GroupResponse, GroupRpcError> {
        let response = self
            .network
            .send_rpc(member, self.partition, request, TRANSFER_TIMEOUT);
        response.await
    }
}

fn rpc_error(error: impl std::error::Error) -> GroupRpcError {
    GroupRpcError(error.to_string())
}

fn unexpected(member: MemberId) -> GroupRpcError {
    GroupRpcError(format!("{member} sent an unexpected response"))
}
