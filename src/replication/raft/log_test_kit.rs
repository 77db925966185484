//! Fixtures for Raft log tests: sample entries and crashable machines backed by either store.

use std::path::Path;
use std::sync::Arc;

use atoll_core::model::consensus::{GroupId, RaftNodeId};
use atoll_core::model::ids::{Incarnation, PartitionId};
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Store};
use atoll_storage::rocks::test_kit::{crash_copy, open};
use atoll_storage::{CommitterThread, MemoryStore, NoopCommitObserver};
use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use openraft::{CommittedLeaderId, EntryPayload, RaftLogReader};
use tempfile::TempDir;

use super::log::GroupLog;
use super::types::{EncodedProposal, LogId, OpenraftEntry};

pub(super) const GROUP: GroupId = GroupId {
    first: PartitionId(3),
    last: PartitionId(4),
};

pub(super) fn node(name: &str) -> RaftNodeId {
    RaftNodeId::new(name.parse().unwrap(), Incarnation(1))
}

pub(super) fn id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, node("n1")), index)
}

pub(super) fn entry_with_payload(term: u64, index: u64, proposal: Bytes) -> OpenraftEntry {
    OpenraftEntry {
        log_id: id(term, index),
        payload: EntryPayload::Normal(EncodedProposal(proposal)),
    }
}

pub(super) fn entry(term: u64, index: u64) -> OpenraftEntry {
    entry_with_payload(term, index, Bytes::from(format!("group {index} of term {term}")))
}

pub(super) fn entries(term: u64, indexes: std::ops::Range<u64>) -> Vec<OpenraftEntry> {
    indexes.map(|index| entry(term, index)).collect()
}

pub(super) fn log_on(group: GroupId, store: &Arc<dyn Store>, committer: &Arc<dyn Committer>) -> GroupLog {
    GroupLog::new(
        group,
        Arc::clone(store),
        Arc::clone(committer),
        BlockingWork::Inline,
    )
}

pub(super) async fn all_entries(log: &mut GroupLog) -> Vec<OpenraftEntry> {
    log.try_get_log_entries(..).await.unwrap()
}

/// Returns the last purged log ID and the last log ID.
pub(super) async fn log_bounds(log: &mut GroupLog) -> (Option<LogId>, Option<LogId>) {
    let state = log.get_log_state().await.unwrap();
    (state.last_purged_log_id, state.last_log_id)
}

/// A store and its committer, with crash simulation.
pub(super) struct Machine {
    pub(super) store: Arc<dyn Store>,
    pub(super) committer: Arc<dyn Committer>,
    disk: Disk,
}

enum Disk {
    Memory(MemoryStore),
    Rocks(TempDir),
}

impl Machine {
    pub(super) fn in_memory(memory: &MemoryStore) -> Self {
        Self::start(Arc::new(memory.clone()), Disk::Memory(memory.clone()))
    }

    pub(super) fn on_rocks() -> Self {
        Self::in_dir(tempfile::tempdir().unwrap())
    }

    fn in_dir(dir: TempDir) -> Self {
        let path: &Path = dir.path();
        let store = open(path).0;
        Self::start(Arc::new(store), Disk::Rocks(dir))
    }

    fn start(store: Arc<dyn Store>, disk: Disk) -> Self {
        let committer = CommitterThread::start(Arc::clone(&store), Arc::new(NoopCommitObserver)).unwrap();
        Self {
            store,
            committer: Arc::new(committer),
            disk,
        }
    }

    /// Returns one machine per store implementation.
    pub(super) fn on_both_stores() -> [Self; 2] {
        [Self::in_memory(&MemoryStore::new()), Self::on_rocks()]
    }

    pub(super) fn log(&self, group: GroupId) -> GroupLog {
        log_on(group, &self.store, &self.committer)
    }

    /// Simulates a crash and restart. The in-memory store loses all writes since the last sync, as
    /// in a power failure. RocksDB keeps all writes, as in a process crash.
    pub(super) fn crash(self) -> Self {
        match &self.disk {
            Disk::Memory(memory) => {
                memory.crash(0);
                Self::in_memory(memory)
            }
            Disk::Rocks(dir) => Self::in_dir(crash_copy(dir.path())),
        }
    }
}
