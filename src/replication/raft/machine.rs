//! Openraft state machine adapter. Forwards entries to the partitions through [`GroupMachine`] and
//! tracks the applied position and membership.

use std::sync::{Arc, Weak};

use atoll_core::format::raft::StoredApplied;
use atoll_core::model::consensus::{GroupId, NodeRole, RaftIndex, RaftNodeId};
use atoll_runtime::env::store::Store;
use atoll_storage::partition::read_checkpoint;
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership};
use tokio::sync::watch;

use super::committed::CommittedEntry;
use super::ports::GroupMachine;
use super::proposer::Proposer;
use super::types::{
    EntryApplied, GroupTypes, LogId, OpenraftEntry, SnapshotData, StorageError, StorageIoError,
};
use crate::raft::stored::{IntoOpenraft, IntoStored};

type Members = StoredMembership<RaftNodeId, NodeRole>;
type Meta = SnapshotMeta<RaftNodeId, NodeRole>;

/// Adapts a group's partitions to openraft's state machine trait.
pub(super) struct StateMachine {
    group: GroupId,
    store: Arc<dyn Store>,
    machine: Arc<dyn GroupMachine>,
    /// Weak, because the proposer holds a handle that keeps openraft running.
    proposer: Weak<Proposer>,
    /// Index of the last dispatched entry. Openraft's metrics would lag behind by a log append.
    pub(super) dispatched: watch::Sender<RaftIndex>,
    /// Last dispatched log ID and membership, which openraft considers applied. A partition may be
    /// behind this value, or ahead of it after a restart or a snapshot.
    applied: StoredApplied,
    /// The checkpoint that openraft uses as its current snapshot. Never moves backward.
    snapshot: Meta,
}

impl StateMachine {
    /// Creates the adapter. `applied` must be the stored checkpoint.
    pub(super) fn new(
        group: GroupId,
        store: Arc<dyn Store>,
        machine: Arc<dyn GroupMachine>,
        proposer: &Arc<Proposer>,
        applied: StoredApplied,
    ) -> Self {
        Self {
            group,
            store,
            machine,
            proposer: Arc::downgrade(proposer),
            dispatched: watch::Sender::new(index_of(&applied)),
            snapshot: snapshot_meta(&applied),
            applied,
        }
    }
}

fn index_of(applied: &StoredApplied) -> RaftIndex {
    applied.last.map(|id| id.index).unwrap_or_default()
}

fn members_of(applied: &StoredApplied) -> Members {
    Members::new(
        applied.members_from.map(IntoOpenraft::into_openraft),
        applied.members.clone().into_openraft(),
    )
}

impl RaftStateMachine<GroupTypes> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Members), StorageError> {
        Ok((
            self.applied.last.map(IntoOpenraft::into_openraft),
            members_of(&self.applied),
        ))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<EntryApplied>, StorageError>
    where
        I: IntoIterator<Item = OpenraftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let decode = |entry: OpenraftEntry| CommittedEntry::decode(entry.into_stored(), &mut self.applied);
        let committed: Result<Vec<_>, _> = entries.into_iter().map(decode).collect();
        let committed = committed.map_err(|error| StorageIoError::read_logs(AnyError::new(&error)))?;
        // Submit the next batch first, so that it is replicated while these entries are applied.
        if let Some(proposer) = self.proposer.upgrade() {
            proposer.on_committed(&committed);
        }
        let count = committed.len();
        let done = self.machine.apply(committed);
        done.map_err(|error| StorageIoError::write_state_machine(AnyError::new(&error)))?;
        self.dispatched.send_replace(index_of(&self.applied));
        Ok(vec![EntryApplied; count])
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // If the read fails, the snapshot does not advance and the next compaction retries.
        let stored = read_checkpoint(self.store.as_ref(), self.group).unwrap_or_default();
        // A received snapshot raises the checkpoint before openraft has committed that position.
        let next = std::cmp::min_by_key(&stored, &self.applied, |applied| {
            applied.last.map(IntoOpenraft::into_openraft)
        });
        if next.last.map(IntoOpenraft::into_openraft) > self.snapshot.last_log_id {
            self.snapshot = snapshot_meta(next);
        }
        SnapshotBuilder(self.snapshot.clone())
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::default())
    }

    /// Updates the applied state. The snapshot data is durably installed before openraft is
    /// notified, so a crash cannot leave a gap between the applied state and the start of the log.
    async fn install_snapshot(&mut self, meta: &Meta, _: Box<SnapshotData>) -> Result<(), StorageError> {
        let stored = read_checkpoint(self.store.as_ref(), self.group)
            .map_err(|error| StorageIoError::read_state_machine(AnyError::new(&error)))?;
        if stored.last.map(IntoOpenraft::into_openraft) < meta.last_log_id {
            let error = AnyError::error("the snapshot data was not installed");
            return Err(StorageIoError::write_snapshot(None, error).into());
        }
        self.applied = applied_of(meta);
        self.snapshot = meta.clone();
        self.dispatched.send_replace(index_of(&self.applied));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<GroupTypes>>, StorageError> {
        let snapshot = SnapshotBuilder(self.snapshot.clone()).build_snapshot().await?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Builds only snapshot metadata. The data is read when a snapshot is sent.
pub(super) struct SnapshotBuilder(Meta);

impl RaftSnapshotBuilder<GroupTypes> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<GroupTypes>, StorageError> {
        Ok(Snapshot {
            meta: self.0.clone(),
            snapshot: Box::default(),
        })
    }
}

/// Returns the openraft snapshot metadata for an applied state.
pub(super) fn snapshot_meta(applied: &StoredApplied) -> Meta {
    let last_log_id = applied.last.map(IntoOpenraft::into_openraft);
    Meta {
        snapshot_id: last_log_id.map_or_else(String::new, |id| id.to_string()),
        last_log_id,
        last_membership: members_of(applied),
    }
}

/// Inverse of [`snapshot_meta`].
pub(super) fn applied_of(meta: &Meta) -> StoredApplied {
    StoredApplied {
        last: meta.last_log_id.map(IntoStored::into_stored),
        members_from: meta.last_membership.log_id().map(IntoStored::into_stored),
        members: meta.last_membership.membership().into_stored(),
    }
}
