//! Decides which writes a partition leader admits when disks are full (decision 0100).
//!
//! The decision precedes consensus, because a replica cannot skip a committed entry. If new data
//! filled the Raft log, the deletes behind it could never be applied.

use std::sync::Arc;

use atoll_core::format::access_key;
use atoll_core::inject_bug;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::import::ImportChange;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::records::change::{Change, Commit, Delta};
use atoll_core::model::records::{BoundedOperation, RecordId};
use atoll_core::model::request::{Operation, Transaction};
use atoll_runtime::env::store::{ReserveShare, Store, StoreError};

use crate::partition::entry::InFlight;
use crate::partition::services::EngineServices;

/// The disk space that is available for a partition's next entry.
pub(super) enum Space {
    Available,
    /// This node's disk has reached its reserve.
    Full {
        store: Arc<dyn Store>,
        reason: String,
    },
    /// Every quorum includes another node whose disk has reached its reserve.
    QuorumFull,
}

impl Space {
    pub(super) fn measure(services: &EngineServices, partition: PartitionId) -> Self {
        match services.database.store.check_writable(0) {
            Err(error @ StoreError::DiskFull { .. }) => Self::Full {
                store: Arc::clone(&services.database.store),
                reason: error.to_string(),
            },
            _ if services.groups.needs_full_node(partition) => Self::QuorumFull,
            _ => Self::Available,
        }
    }

    /// Returns the reason to reject a write, if any. Calls `share` only if a disk is full.
    pub(super) fn rejection(&self, share: impl FnOnce() -> ReserveShare) -> Option<&str> {
        match self {
            Self::Available => None,
            Self::Full { store, reason } => (!store.has_reserve(share())).then_some(reason.as_str()),
            Self::QuorumFull => (share() < ReserveShare::Deletion).then_some(
                "disk full on too many nodes of this region: delete data or free space on the nodes \
                 that `atoll status` lists, and writes will resume automatically",
            ),
        }
    }
}

/// Returns whether an entry may be written to a disk that has reached its reserve.
pub(super) fn is_admitted(entry: &InFlight) -> bool {
    let mut writes = entry.waiters.writes.iter();
    !entry.committed.is_empty()
        || !entry.waiters.sources.is_empty()
        || !entry.built.entry.aged.is_empty()
        || matches!(entry.built.entry.resync_step, Some(ResyncStep::RedactLog(_)))
        || writes.any(|write| transaction_share(&write.transaction) > ReserveShare::None)
}

/// Returns the share of the reserve that a local transaction may use.
pub(super) fn transaction_share(transaction: &Transaction) -> ReserveShare {
    let shares = transaction.record_writes().iter().map(|write| {
        if write.namespace.is_system() {
            system_share(&write.record())
        } else if is_deleting_operation(&write.operation) {
            ReserveShare::Deletion
        } else {
            ReserveShare::None
        }
    });
    shares.min().unwrap_or(ReserveShare::None)
}

/// Returns the share of the reserve that a commit of another region may use.
pub(super) fn commit_share(commit: &Commit) -> ReserveShare {
    let shares = commit.changes.iter().map(|Change { record, delta }| match delta {
        Delta::Purge(_) => ReserveShare::Essential,
        _ if record.namespace.is_system() => system_share(record),
        _ if delta.is_deletion() => ReserveShare::Deletion,
        _ => ReserveShare::Remote,
    });
    shares.min().unwrap_or(ReserveShare::Remote)
}

/// Drops, erasures, lifecycle rules and the cursors that release logs are all system records.
fn system_share(record: &RecordId) -> ReserveShare {
    inject_bug!(FullDiskRejectsDrops, return ReserveShare::None);
    if access_key::is_key(record) {
        ReserveShare::Essential
    } else {
        ReserveShare::Deletion
    }
}

fn is_deleting_operation(operation: &Operation) -> bool {
    inject_bug!(FullDiskRejectsDeletes, return false);
    match operation {
        Operation::DeleteRegister { .. }
        | Operation::ResetCounter
        | Operation::DeleteFlag
        | Operation::RemoveObjectVersion { .. }
        | Operation::ExpireVersion { .. }
        | Operation::Drop(_)
        | Operation::Sweep(_)
        | Operation::Erase { .. }
        // A legal hold or a governance retention must be released before the delete.
        | Operation::LockObject { .. } => true,
        Operation::Bounded(operation) => matches!(operation, BoundedOperation::Delete),
        Operation::Import { change, .. } => {
            matches!(**change, ImportChange::Exclude | ImportChange::Prune { .. })
        }
        Operation::UpdateSet { add, .. } => add.is_empty(),
        Operation::UpdateMap { set, .. } => set.is_empty(),
        Operation::UpdateFields(_, update) => update.only_removes(),
        Operation::UpdateUpload { set, .. } => set.is_empty(),
        Operation::PutObject { version, .. } => version.is_delete_marker,
        _ => false,
    }
}
