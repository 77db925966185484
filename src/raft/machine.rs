//! Openraft state machine adapter. Forwards entries to the partition through [`GroupMachine`] and
//! tracks the applied position and membership.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership,
};

use super::ports::{CommittedEntry, GroupMachine};
use super::types::{Entry, EntryApplied, GroupTypes, LogId, SnapshotData, StorageError, StorageIoError};
use crate::model::consensus::NodeRole;
use crate::model::ids::PartitionId;
use crate::model::raft::RaftNodeId;
use crate::ports::store::{Family, Store};
use crate::wire::keys::raft;
use crate::wire::raft::{StoredApplied, decode_applied};

type Members = StoredMembership<RaftNodeId, NodeRole>;
type Meta = SnapshotMeta<RaftNodeId, NodeRole>;

/// Adapts a partition to openraft's state machine trait.
pub(super) struct StateMachine {
    partition: PartitionId,
    store: Arc<dyn Store>,
    machine: Arc<dyn GroupMachine>,
    /// Last applied log ID and membership, as reported to openraft. The store may be ahead of this
    /// value, because a snapshot is installed before openraft is notified. If the snapshot's sender
    /// disconnects between those steps, openraft is not notified at all.
    applied: StoredApplied,
}

impl StateMachine {
    /// Creates the adapter. `applied` must be the currently stored state.
    pub(super) fn new(
        partition: PartitionId,
        store: Arc<dyn Store>,
        machine: Arc<dyn GroupMachine>,
        applied: StoredApplied,
    ) -> Self {
        Self {
            partition,
            store,
            machine,
            applied,
        }
    }

    fn snapshot_builder(&self) -> SnapshotBuilder {
        SnapshotBuilder(snapshot_meta(&self.applied))
    }
}

/// Reads a group's applied position and membership from the store.
pub(super) fn stored_applied(
    store: &dyn Store,
    partition: PartitionId,
) -> Result<StoredApplied, StorageError> {
    let failed = |error: AnyError| StorageError::from(StorageIoError::read_state_machine(error));
    let stored = store.get(Family::Raft, &raft::applied(partition));
    let stored = stored.map_err(|error| failed(AnyError::new(&error)))?;
    let applied = stored.map(|bytes| decode_applied(&bytes)).transpose();
    let applied = applied.map_err(|error| failed(AnyError::new(&error)))?;
    Ok(applied.unwrap_or_default())
}

fn members_of(applied: &StoredApplied) -> Members {
    Members::new(
        applied.members_from.map(LogId::from),
        applied.members.clone().into(),
    )
}

impl RaftStateMachine<GroupTypes> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Members), StorageError> {
        Ok((self.applied.last.map(LogId::from), members_of(&self.applied)))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<EntryApplied>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = self.applied.clone();
        let mut committed = Vec::new();
        for entry in entries {
            let id = entry.log_id.into();
            applied.last = Some(id);
            if let EntryPayload::Membership(members) = &entry.payload {
                applied.members_from = Some(id);
                applied.members = members.into();
            }
            committed.push(CommittedEntry {
                entry: entry.into(),
                applied: applied.clone(),
            });
        }
        let count = committed.len();
        let done = self.machine.apply(committed).await;
        done.map_err(|error| StorageIoError::write_state_machine(AnyError::new(&error)))?;
        self.applied = applied;
        Ok(vec![EntryApplied; count])
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_builder()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::default())
    }

    /// Updates the applied state. The snapshot data is durably installed before openraft is
    /// notified, so a crash cannot leave a gap between the applied state and the start of the log.
    async fn install_snapshot(&mut self, meta: &Meta, _: Box<SnapshotData>) -> Result<(), StorageError> {
        let stored = stored_applied(self.store.as_ref(), self.partition)?;
        if stored.last.map(LogId::from) < meta.last_log_id {
            let error = AnyError::error("the snapshot data was not installed");
            return Err(StorageIoError::write_snapshot(None, error).into());
        }
        self.applied = StoredApplied {
            last: meta.last_log_id.map(Into::into),
            members_from: meta.last_membership.log_id().map(Into::into),
            members: meta.last_membership.membership().into(),
        };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<GroupTypes>>, StorageError> {
        let snapshot = self.snapshot_builder().build_snapshot().await?;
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
    let last_log_id = applied.last.map(LogId::from);
    Meta {
        snapshot_id: last_log_id.map_or_else(String::new, |id| id.to_string()),
        last_log_id,
        last_membership: members_of(applied),
    }
}
