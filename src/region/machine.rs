//! Connects a Raft group to its partition, which applies entries and installs snapshots.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::model::ids::PartitionCount;
use crate::model::raft::RaftIndex;
use crate::partition::{PartitionHandle, PartitionMessage, ReceivedSnapshot};
use crate::ports::error_chain;
use crate::raft::{CommittedEntry, GroupMachine, RaftApplyError};
use crate::storage::Database;
use crate::storage::partition::{PartitionPlacement, SnapshotError, SnapshotReceiver};
use crate::wire::snapshot::SnapshotId;

/// Forwards committed entries to the partition actor until closed. Closing is needed because
/// openraft may keep applying entries after the group stops.
pub(super) struct PartitionMachine {
    database: Database,
    partitions: PartitionCount,
    handle: PartitionHandle,
    /// Whether forwarding to the partition has stopped. The read lock is held while sending, so
    /// that no message is sent after `close` returns.
    is_closed: RwLock<bool>,
    /// Receiver of the incoming snapshot, stored between chunks.
    receiving: Mutex<Option<(SnapshotId, SnapshotReceiver)>>,
}

impl PartitionMachine {
    pub(super) fn new(database: Database, partitions: PartitionCount, handle: PartitionHandle) -> Self {
        Self {
            database,
            partitions,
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
            count: self.partitions,
        };
        let store = Arc::clone(&self.database.store);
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
        let staged = self.database.blocking.run(work).await;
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
