//! An entry on its way to the store, and the commands that replicate and write it.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::format::group::PartitionProposal;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::{Durability, WriteSet};
use atoll_storage::partition::{BuiltEntry, SnapshotError};

use crate::partition::maintenance::MaintenanceReply;
use crate::partition::message::PendingWrite;
use crate::raft::CommittedEntry;

/// An action that the partition engine returns for its I/O layer, `PartitionShell`, to execute.
pub(super) enum PartitionCommand {
    /// Wait for the next message.
    Wait,
    /// Nothing needs to be written. Poll the engine again.
    Continue,
    /// Poll the engine again on the partition's actor, after the queued messages.
    Yield,
    Write(WriteSet, Durability),
    /// Propose an entry to the Raft group.
    Propose(PartitionProposal),
    /// Install a snapshot or another region's rows, and report the result.
    Install(Box<dyn FnOnce() -> Result<(), SnapshotError> + Send>),
}

/// The parties to notify of an entry's outcome.
#[derive(Default)]
pub(super) struct Waiters {
    /// Client writes, in the order of the entry's results.
    pub(super) writes: Vec<PendingWrite>,
    /// Regions that sent commits included in the entry.
    pub(super) sources: BTreeSet<RegionId>,
    /// Completion channel of a maintenance operation.
    pub(super) done: Option<MaintenanceReply>,
}

/// An entry that is being replicated or written.
pub(super) struct InFlight {
    pub(super) built: BuiltEntry,
    pub(super) waiters: Waiters,
    /// Committed Raft entries that this entry applies, in order.
    pub(super) committed: Vec<Arc<CommittedEntry>>,
    /// Whether this is the barrier entry that starts this node's leadership.
    pub(super) is_barrier: bool,
    /// Whether the entry must be rebuilt because the digest has since been reloaded.
    pub(super) is_outdated: bool,
    /// Whether the proposal was withdrawn before it reached the log, and awaits its rollback.
    pub(super) is_withdrawn: bool,
}

impl InFlight {
    pub(super) fn new(built: BuiltEntry, waiters: Waiters) -> Self {
        Self {
            built,
            waiters,
            committed: Vec::new(),
            is_barrier: false,
            is_outdated: false,
            is_withdrawn: false,
        }
    }
}
