//! Sends partition snapshots to members that are too far behind to catch up from the log.

use std::sync::Arc;

use bytes::Bytes;

use super::network::{CommittedTold, TRANSFER_TIMEOUT};
use super::ports::{GroupNetwork, NoAnswer};
use crate::model::agreement::MemberId;
use crate::model::ids::PartitionId;
use crate::ports::blocking::BlockingWork;
use crate::ports::entropy::Entropy;
use crate::ports::store::Store;
use crate::storage::partition::SnapshotSource;
use crate::wire::group::{GroupAnswer, GroupRequest};
use crate::wire::raft::StoredVote;
use crate::wire::snapshot::SnapshotId;

#[derive(Clone)]
pub(super) struct Sending {
    pub(super) partition: PartitionId,
    pub(super) store: Arc<dyn Store>,
    pub(super) blocking: BlockingWork,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) network: Arc<dyn GroupNetwork>,
    pub(super) told: Arc<CommittedTold>,
}

impl Sending {
    /// Sends a snapshot of the partition's current state. Returns the member's vote once it has
    /// installed the snapshot.
    pub(super) async fn send(&self, member: MemberId, vote: StoredVote) -> Result<StoredVote, NoAnswer> {
        let id = SnapshotId(self.entropy.next_u64());
        let (store, partition) = (Arc::clone(&self.store), self.partition);
        let open = move || SnapshotSource::open(store.as_ref(), partition, id);
        let mut source = self
            .blocking
            .run(open)
            .await
            .map_err(no_answer)?
            .map_err(no_answer)?;
        let (applied, vector) = (source.applied().clone(), source.vector().clone());
        self.told.note(applied.last.map(|id| id.index.0));
        let mut chunk = Bytes::new();
        loop {
            let request = GroupRequest::Snapshot { id, chunk };
            let number = match self.ask(member, request).await? {
                GroupAnswer::SnapshotDue(Some(number)) => number,
                GroupAnswer::SnapshotDue(None) => break,
                _ => return Err(unexpected(member)),
            };
            let read = move || {
                let chunk = source.chunk(number);
                (source, chunk)
            };
            let sent;
            (source, sent) = self.blocking.run(read).await.map_err(no_answer)?;
            chunk = sent.map_err(no_answer)?.bytes;
        }
        let request = GroupRequest::Install {
            id,
            vote,
            applied,
            vector,
        };
        match self.ask(member, request).await? {
            GroupAnswer::Installed(vote) => Ok(vote),
            _ => Err(unexpected(member)),
        }
    }

    async fn ask(&self, member: MemberId, request: GroupRequest) -> Result<GroupAnswer, NoAnswer> {
        let answer = self
            .network
            .ask(member, self.partition, request, TRANSFER_TIMEOUT);
        answer.await
    }
}

fn no_answer(error: impl std::error::Error) -> NoAnswer {
    NoAnswer(error.to_string())
}

fn unexpected(member: MemberId) -> NoAnswer {
    NoAnswer(format!("{member} sent an unexpected response"))
}
