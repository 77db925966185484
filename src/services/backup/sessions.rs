//! The state that a node keeps between the requests of a backup's writer (decision 0154).
//!
//! A node holds at most one share per role and one snapshot for each backup. Requests name that
//! state by a random ID, so they fail after a restart or a replacement.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use atoll_core::model::RequestError;
use atoll_core::model::ids::{BackupName, NodeId};
use atoll_core::model::services::backup::BatchId;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::backup::batch::ChunkHash;
use crate::backup::chunk_map::ChunkSet;
use crate::backup::error::BackupError;
use crate::backup::service::BackupService;
use crate::backup::snapshot_copy::SnapshotCopy;
use crate::backup::task::{BackupTask, BackupTaskOutcome, TASK_TIMEOUT, TaskRequest};

/// Identifies one node's share of a set. The node chooses the ID, so no request can recreate a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShareId(pub(super) u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum SetRole {
    /// The chunks that the backup contains.
    Stored,
    /// The chunks that a prune must keep.
    Referenced,
}

/// A request for existing state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SessionRequest {
    /// Checks that a share exists, and discards the state of earlier prunes and snapshots.
    KeepOnly(ShareId),
    Insert(ShareId, Vec<ChunkHash>),
    Contains(ShareId, Vec<ChunkHash>),
    ContinueSnapshot {
        batch: BatchId,
        step: u64,
    },
    /// Adds the chunks of lists that the snapshot's node could not read.
    AddReferences(BatchId, Vec<ChunkHash>),
}

impl SessionRequest {
    /// Executes the request on `node`, which may be this node.
    pub(super) fn send(
        self,
        backups: &BackupService,
        backup: BackupName,
        node: NodeId,
    ) -> BoxFuture<'_, Result<BackupTaskOutcome, BackupError>> {
        if node == backups.identity.node {
            return Box::pin(self.execute(backups, backup));
        }
        let request = TaskRequest::Session(self);
        Box::pin(BackupTask { backup, request }.send(backups, node, TASK_TIMEOUT))
    }

    pub(super) async fn execute(
        self,
        backups: &BackupService,
        backup: BackupName,
    ) -> Result<BackupTaskOutcome, BackupError> {
        let sessions = &backups.sessions;
        match self {
            Self::KeepOnly(id) => {
                let share = sessions.share(id)?;
                if share.hashes.read().await.is_none() {
                    return Err(state_lost());
                }
                sessions.discard_temporary(backup);
            }
            Self::Insert(id, hashes) => {
                let share = sessions.share(id)?;
                let mut slot = share.hashes.write().await;
                let mut set = slot.take().ok_or_else(state_lost)?;
                set.insert_all(hashes, ()).await?;
                *slot = Some(set);
            }
            Self::Contains(id, hashes) => {
                let share = sessions.share(id)?;
                let slot = share.hashes.read().await;
                let values = slot.as_ref().ok_or_else(state_lost)?.get_all(&hashes).await?;
                return Ok(BackupTaskOutcome::Contained(
                    values.iter().map(Option::is_some).collect(),
                ));
            }
            Self::ContinueSnapshot { batch, step } => {
                let copy = sessions.take_snapshot(backup, batch)?;
                return Box::pin(copy.advance(backups, step)).await;
            }
            Self::AddReferences(batch, hashes) => {
                let mut copy = sessions.take_snapshot(backup, batch)?;
                copy.add_references(hashes).await?;
                sessions.suspend_snapshot(backup, copy);
            }
        }
        Ok(BackupTaskOutcome::Done)
    }
}

pub(super) fn state_lost() -> BackupError {
    RequestError::unavailable("the node has restarted or discarded the state of this backup task").into()
}

struct Share {
    id: ShareId,
    /// `None` after a failed or canceled insertion, which may have lost earlier entries.
    hashes: tokio::sync::RwLock<Option<ChunkSet>>,
}

/// This node's shares and unfinished snapshots.
#[derive(Default)]
pub(crate) struct BackupSessions {
    shares: Mutex<BTreeMap<(BackupName, SetRole), Arc<Share>>>,
    snapshots: Mutex<BTreeMap<BackupName, Box<SnapshotCopy>>>,
}

impl BackupSessions {
    /// Creates an empty share, which replaces the previous share of that role.
    pub(super) fn create_share(&self, backup: BackupName, role: SetRole, id: ShareId, empty: ChunkSet) {
        self.discard_temporary(backup);
        let hashes = tokio::sync::RwLock::new(Some(empty));
        // The old database is closed after the lock is released.
        let _replaced = self
            .shares
            .lock()
            .insert((backup, role), Arc::new(Share { id, hashes }));
    }

    fn share(&self, id: ShareId) -> Result<Arc<Share>, BackupError> {
        let shares = self.shares.lock();
        shares
            .values()
            .find(|share| share.id == id)
            .cloned()
            .ok_or_else(state_lost)
    }

    fn discard_temporary(&self, backup: BackupName) {
        let _share = self.shares.lock().remove(&(backup, SetRole::Referenced));
        self.snapshots.lock().remove(&backup);
    }

    pub(super) fn suspend_snapshot(&self, backup: BackupName, copy: Box<SnapshotCopy>) {
        self.snapshots.lock().insert(backup, copy);
    }

    /// Removes a snapshot for the duration of a request, so that an error or a cancellation ends it.
    fn take_snapshot(&self, backup: BackupName, batch: BatchId) -> Result<Box<SnapshotCopy>, BackupError> {
        match self.snapshots.lock().entry(backup) {
            Entry::Occupied(entry) if entry.get().id == batch => Ok(entry.remove()),
            _ => Err(state_lost()),
        }
    }

    /// Releases the database snapshots of a failed writer, which would keep erased rows on disk.
    pub(super) fn discard_abandoned(&self) {
        self.snapshots.lock().retain(|_, copy| !copy.is_abandoned());
    }
}
