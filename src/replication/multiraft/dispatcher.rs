//! Distributes a Raft group's committed entries and snapshots to its partitions, and maintains the
//! group's checkpoint (decision 0063).
//!
//! Dispatching never waits for a partition. A slow partition only holds back the checkpoint, the
//! log position through which every partition has written its entries.

use std::sync::Arc;

use atoll_cluster::state::{GroupTable, PartitionTable};
use atoll_core::format::keys::raft;
use atoll_core::format::raft::StoredApplied;
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, RaftIndex};
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use atoll_storage::Database;
use atoll_storage::partition::{
    PartitionSlot, SnapshotError, SnapshotReceiver, read_applied, read_checkpoint,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{oneshot, watch};

use crate::multiraft::group_partitions::GroupPartitions;
use crate::partition::{PartitionHandle, PartitionMessage, ReceivedSnapshot};
use crate::raft::{AppliedRecord, CommittedEntry, GroupFailure, GroupMachine, RaftApplyError};

#[derive(Default)]
struct State {
    is_closed: bool,
    /// The last dispatched entry.
    dispatched: Option<AppliedRecord>,
    /// Size of the entries dispatched since the checkpoint was last computed.
    recent_bytes: usize,
    /// Highest checkpoint submitted to the committer. Keeps concurrent writes from lowering it.
    submitted: Option<AppliedRecord>,
    /// Receiver of the incoming snapshot, stored between chunks.
    receiving: Option<((PartitionId, SnapshotId), SnapshotReceiver)>,
}

/// The state machine of one openraft instance.
pub(super) struct Dispatcher {
    group: GroupId,
    /// Handles of all partitions of the node.
    handles: Arc<[PartitionHandle]>,
    groups: Arc<GroupTable>,
    table: Arc<PartitionTable>,
    database: Database,
    /// Locked while queuing entries or writes, so that nothing is queued after `close` returns.
    state: Mutex<State>,
    failure: watch::Sender<Option<RaftApplyError>>,
}

impl Dispatcher {
    /// Connects to the group's partitions. Their previous dispatcher must have been closed.
    ///
    /// # Errors
    /// Fails if a permanently stopped partition pins too much of the log.
    pub(super) fn new(
        group: GroupId,
        partitions: &GroupPartitions,
        database: Database,
    ) -> Result<Self, GroupFailure> {
        let dispatcher = Self {
            group,
            handles: Arc::clone(&partitions.handles),
            groups: Arc::clone(&partitions.groups),
            table: Arc::clone(&partitions.table),
            database,
            state: Mutex::default(),
            failure: watch::Sender::default(),
        };
        for handle in dispatcher.handles() {
            let opened = handle.apply_queue.open(group);
            opened.map_err(|RaftApplyError(reason)| GroupFailure { group, reason })?;
        }
        Ok(dispatcher)
    }

    /// Disconnects from the partitions, because openraft may keep applying entries after the group
    /// stops. The next instance delivers the unwritten entries again. Idempotent.
    pub(super) fn close(&self) {
        if let Ok(mut state) = self.lock_open() {
            state.is_closed = true;
            self.handles().for_each(|handle| handle.apply_queue.close());
        }
    }

    /// Waits until a partition requires the group to restart. Cancel safe.
    pub(super) async fn failed(&self) -> GroupFailure {
        let group = self.group;
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(RaftApplyError(reason)) = failure.borrow_and_update().clone() {
                return GroupFailure { group, reason };
            }
            // Cannot fail, because `self` owns the sender.
            let _ = failure.changed().await;
        }
    }

    fn handle(&self, partition: PartitionId) -> &PartitionHandle {
        &self.handles[usize::from(partition.0)]
    }

    fn handles(&self) -> impl Iterator<Item = &PartitionHandle> {
        self.group.partitions().map(|partition| self.handle(partition))
    }

    fn lock_open(&self) -> Result<MutexGuard<'_, State>, RaftApplyError> {
        let state = self.state.lock();
        if state.is_closed {
            return Err(RaftApplyError(
                "the Raft group has stopped on this node".to_owned(),
            ));
        }
        Ok(state)
    }

    fn take_receiver(
        &self,
        partition: PartitionId,
        id: SnapshotId,
    ) -> Result<Option<SnapshotReceiver>, RaftApplyError> {
        let receiving = self.lock_open()?.receiving.take();
        Ok(receiving.and_then(|(key, receiver)| (key == (partition, id)).then_some(receiver)))
    }

    /// Returns a position through which every partition has written its entries.
    fn written_through(&self) -> Result<Option<AppliedRecord>, RaftApplyError> {
        let mut state = self.lock_open()?;
        let mut through = state.dispatched.clone();
        let bytes = std::mem::take(&mut state.recent_bytes);
        inject_bug!(CheckpointBeforeApply, return Ok(through));
        for handle in self.handles() {
            let is_stopped = self.table.read(handle.partition(), |view| view.stopped.is_some());
            let limited = handle
                .apply_queue
                .limit_checkpoint(through, if is_stopped { bytes } else { 0 });
            through = limited.inspect_err(|error| drop(self.failure.send_replace(Some(error.clone()))))?;
        }
        Ok(through)
    }

    fn stored_checkpoint(&self) -> Result<StoredApplied, RaftApplyError> {
        read_checkpoint(self.database.store.as_ref(), self.group).map_err(RaftApplyError::caused_by)
    }

    /// Fails if reopening the store has lost rows that a partition reported as written. The
    /// partition detects the loss only when it reloads.
    async fn verify_written(&self) -> Result<(), RaftApplyError> {
        let written = |handle: &PartitionHandle| (handle.partition(), handle.apply_queue.written());
        let written: Vec<_> = self.handles().map(written).collect();
        let verify = move |store: &dyn Store| {
            // Generation 0 means that the store has never been reopened.
            if store.recover().map_err(RaftApplyError::caused_by)? == 0 {
                return Ok(());
            }
            for (partition, index) in written {
                let stored = read_applied(store, partition).map_err(RaftApplyError::caused_by)?;
                if stored.last.map(|id| id.index) < index {
                    return Err(RaftApplyError(format!(
                        "partition {partition} has lost applied entries"
                    )));
                }
            }
            Ok(())
        };
        self.database
            .run(verify)
            .await
            .map_err(RaftApplyError::caused_by)?
    }

    /// Stores `checkpoint`, or a higher checkpoint if one was submitted earlier. The write follows
    /// the rows in the write-ahead log, so it survives a crash only if the rows do.
    async fn store_checkpoint(
        &self,
        checkpoint: Option<AppliedRecord>,
        durability: Durability,
    ) -> Result<(), RaftApplyError> {
        self.verify_written().await?;
        // A partition may have reloaded and detected a loss in the meantime.
        self.written_through()?;
        let key = raft::checkpoint(self.group);
        let submit = |mut set: WriteSet| {
            set.mark_admitted();
            let mut state = self.lock_open()?;
            state.submitted = state.submitted.take().max(checkpoint.clone());
            if let Some(highest) = &state.submitted {
                set.put(Family::Raft, &key, &highest.bytes);
            }
            Ok::<_, RaftApplyError>(self.database.submit(set, durability))
        };
        let mut written = submit(WriteSet::new())?.await;
        if let Ok(Err(StoreError::DiskFull { .. })) = written {
            // Purging the log requires a checkpoint. A trim may use the disk reserve, but range
            // deletions slow down reads, so it is only the fallback.
            let mut trim = WriteSet::new();
            trim.trim(Family::Raft, &key);
            written = submit(trim)?.await;
        }
        written
            .unwrap_or(Err(StoreError::Closed))
            .map_err(RaftApplyError::caused_by)
    }
}

impl GroupMachine for Dispatcher {
    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), RaftApplyError> {
        let mut idle = Vec::new();
        let mut state = self.lock_open()?;
        for entry in entries.into_iter().map(Arc::new) {
            let push = |handle: &PartitionHandle| {
                let was_empty = handle.apply_queue.push(&entry, state.dispatched.as_ref())?;
                if was_empty {
                    idle.push(handle.partition());
                }
                Ok::<_, RaftApplyError>(())
            };
            if let Some(batch) = &entry.batch {
                self.groups.counts.entries.increment();
                self.groups.counts.proposals.add(batch.proposals.len() as u64);
                let partitions = batch.proposals.iter().map(|(partition, _)| *partition);
                let local = partitions.filter(|partition| self.group.contains(*partition));
                local.map(|partition| self.handle(partition)).try_for_each(push)?;
            } else {
                self.handles().try_for_each(push)?;
            }
            state.recent_bytes += entry.size_bytes;
            state.dispatched = Some(entry.applied.clone());
        }
        drop(state);
        // Wake the partitions last, so that each replays its entries in one batch. A failed
        // partition checks its queue when it restarts.
        self.database.committer.coalesce(&|| {
            for partition in &idle {
                self.handle(*partition).send(PartitionMessage::Committed);
            }
        });
        Ok(())
    }

    fn last_dispatched(&self, partition: PartitionId) -> Option<RaftIndex> {
        self.handle(partition).apply_queue.last()
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<StoredApplied, RaftApplyError>> {
        Box::pin(async move {
            let through = self.written_through()?;
            let stored = self.stored_checkpoint()?;
            if through.as_ref().map(|through| through.index) <= stored.last.map(|id| id.index) {
                return Ok(stored);
            }
            self.store_checkpoint(through, Durability::Deferred).await?;
            self.stored_checkpoint()
        })
    }

    fn stage(
        &self,
        partition: PartitionId,
        id: SnapshotId,
        chunk: Bytes,
    ) -> BoxFuture<'_, Result<Option<u32>, RaftApplyError>> {
        Box::pin(async move {
            let staging = self.handle(partition).lock_staging().await;
            let receiver = self.take_receiver(partition, id)?;
            let store = Arc::clone(&self.database.store);
            let count = self.groups.layout().partitions();
            let work = move || {
                let _staging = staging;
                let mut receiver = match receiver {
                    Some(receiver) => receiver,
                    None => SnapshotReceiver::start(store, PartitionSlot { partition, count }, id)?,
                };
                let next_chunk = if chunk.is_empty() {
                    receiver.next_expected()
                } else {
                    receiver.receive(&chunk)?
                };
                Ok::<_, SnapshotError>((receiver, next_chunk))
            };
            let staged = self
                .database
                .blocking
                .run(work)
                .await
                .map_err(RaftApplyError::caused_by)?;
            let (receiver, next_chunk) = staged.map_err(RaftApplyError::caused_by)?;
            self.lock_open()?.receiving = Some(((partition, id), receiver));
            Ok(next_chunk)
        })
    }

    fn install(
        &self,
        partition: PartitionId,
        id: SnapshotId,
        upto: Option<RaftIndex>,
    ) -> BoxFuture<'_, Result<(), RaftApplyError>> {
        Box::pin(async move {
            let handle = self.handle(partition);
            let staging = handle.lock_staging().await;
            let incomplete = || RaftApplyError("the snapshot is incomplete: resend its chunks".to_owned());
            let snapshot = ReceivedSnapshot {
                receiver: Box::new(self.take_receiver(partition, id)?.ok_or_else(incomplete)?),
                last_index: upto,
                staging: Arc::new(staging),
            };
            let (done, installed) = oneshot::channel();
            {
                let _open = self.lock_open()?;
                handle.send(PartitionMessage::Install(snapshot, done));
            }
            installed
                .await
                .map_err(|_| RaftApplyError(format!("partition {partition} has failed")))?
        })
    }

    fn finish_snapshot<'a>(
        &'a self,
        applied: &'a StoredApplied,
    ) -> BoxFuture<'a, Result<(), RaftApplyError>> {
        Box::pin(async move {
            let checkpoint = AppliedRecord::new(applied).max(AppliedRecord::new(&self.stored_checkpoint()?));
            self.store_checkpoint(checkpoint, Durability::Synced).await
        })
    }
}

#[cfg(test)]
#[path = "dispatcher_test.rs"]
mod tests;
