//! What openraft applies entries to: the partition, behind [`GroupMachine`]. Here is only the bookkeeping: how far the group
//! is, and who its members are.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership,
};

use super::ports::{Agreed, GroupMachine};
use super::types::{Entry, EntryApplied, GroupTypes, LogId, SnapshotData, StorageError, StorageIoError};
use crate::model::agreement::NodeRole;
use crate::model::ids::PartitionId;
use crate::model::raft::RaftNodeId;
use crate::ports::store::{Family, Store};
use crate::wire::keys::raft;
use crate::wire::raft::{StoredApplied, decode_applied};

type Members = StoredMembership<RaftNodeId, NodeRole>;
type Meta = SnapshotMeta<RaftNodeId, NodeRole>;

/// A partition as openraft sees it.
pub(super) struct StateMachine {
    partition: PartitionId,
    store: Arc<dyn Store>,
    machine: Arc<dyn GroupMachine>,
    /// How far openraft knows the partition to be. The store may be further: a snapshot is put into its place before openraft hears of
    /// it, and it never does where the sender has gone meanwhile.
    applied: StoredApplied,
}

impl StateMachine {
    /// `applied` is what the store says now.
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

    fn snapshot_mark(&self) -> SnapshotBuilder {
        SnapshotBuilder(meta_of(&self.applied))
    }
}

/// How far a group's entries are in the rows.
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
        let mut agreed = Vec::new();
        for entry in entries {
            let id = entry.log_id.into();
            applied.last = Some(id);
            if let EntryPayload::Membership(members) = &entry.payload {
                applied.members_from = Some(id);
                applied.members = members.into();
            }
            agreed.push(Agreed {
                entry: entry.into(),
                applied: applied.clone(),
            });
        }
        let count = agreed.len();
        let done = self.machine.apply(agreed).await;
        done.map_err(|error| StorageIoError::write_state_machine(AnyError::new(&error)))?;
        self.applied = applied;
        Ok(vec![EntryApplied; count])
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_mark()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::default())
    }

    /// What came was put into its place, durably, before openraft heard of it: so a crash cannot leave a log that begins
    /// after what is applied.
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
        let snapshot = self.snapshot_mark().build_snapshot().await?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Says how far a snapshot would be. Nothing is copied before one is sent.
pub(super) struct SnapshotBuilder(Meta);

impl RaftSnapshotBuilder<GroupTypes> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<GroupTypes>, StorageError> {
        Ok(Snapshot {
            meta: self.0.clone(),
            snapshot: Box::default(),
        })
    }
}

/// What openraft wants to know of a partition that is so far.
pub(super) fn meta_of(applied: &StoredApplied) -> Meta {
    let last_log_id = applied.last.map(LogId::from);
    Meta {
        snapshot_id: last_log_id.map_or_else(String::new, |id| id.to_string()),
        last_log_id,
        last_membership: members_of(applied),
    }
}
