//! The committed Raft entries that a partition has not written yet (decision 0063).
//!
//! The queue outlives the partition's actor, and an entry stays queued until its rows are written.
//! A partition therefore recovers from a panic or a failed write without involving its group.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_cluster::state::PartitionQueue;
use atoll_core::format::group::{PartitionProposal, ProposalBatch};
use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::raft::decode_entry;
use atoll_core::model::consensus::{GroupId, RaftIndex, takes_effect};
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{read_applied, read_value};
use parking_lot::Mutex;

use crate::raft::{AppliedRecord, CommittedEntry, RaftApplyError};

/// Memory beyond which a queue keeps only log indexes. Exceeds the size of an append request, so
/// that a healthy follower does not reread its log. The queues of a group share their entries.
const MEMORY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Amount of log to reread at a time. Limits how long the actor occupies its thread.
const REREAD_BYTES_MAX: usize = 1024 * 1024;
/// Approximate memory use of a decoded entry, excluding its payload.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
/// Amount of log that a stopped partition may keep from being purged. Beyond this, the
/// group stops on this node instead of filling the disk.
const PINNED_BYTES_MAX: usize = 1024 * 1024 * 1024;

fn memory_bytes(entry: &CommittedEntry) -> usize {
    entry.size_bytes + ENTRY_OVERHEAD_BYTES
}

#[derive(Debug, Default)]
struct State {
    /// The group that delivers entries, if any.
    group: Option<GroupId>,
    /// Incremented when the queue is cleared, which invalidates a concurrent reread.
    generation: u64,
    entries: VecDeque<Arc<CommittedEntry>>,
    memory_bytes: usize,
    /// Indexes of the entries that follow `entries` and must be reread from the log.
    overflow: VecDeque<RaftIndex>,
    /// A log position before the first queued entry, or `None` for the stored checkpoint.
    floor: Option<AppliedRecord>,
    /// Highest index delivered by any instance of the group.
    last: Option<RaftIndex>,
    /// The partition's stored applied index.
    written: Option<RaftIndex>,
    /// Growth of the log while the partition was stopped, since it last applied an entry.
    pinned_bytes: usize,
    /// Reason that the group must restart and deliver the entries again.
    failure: Option<RaftApplyError>,
}

impl State {
    fn len(&self) -> usize {
        self.entries.len() + self.overflow.len()
    }

    fn keep(&mut self, entry: Arc<CommittedEntry>) {
        self.memory_bytes += memory_bytes(&entry);
        self.entries.push_back(entry);
    }

    fn clear(&mut self) {
        self.generation += 1;
        self.entries = VecDeque::new();
        self.overflow = VecDeque::new();
        self.memory_bytes = 0;
    }

    fn check(&self) -> Result<(), RaftApplyError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Passes committed entries from a Raft group to one of its partitions.
#[derive(Debug)]
pub(crate) struct ApplyQueue {
    partition: PartitionId,
    gauges: Arc<PartitionQueue>,
    /// Never locked during I/O.
    state: Mutex<State>,
}

impl ApplyQueue {
    pub(super) fn new(partition: PartitionId, gauges: &Arc<PartitionQueue>) -> Arc<Self> {
        Arc::new(Self {
            partition,
            gauges: Arc::clone(gauges),
            state: Mutex::default(),
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.gauges.set_unapplied(state.len());
        result
    }

    fn fail(&self, state: &mut State, reason: &str) {
        state.clear();
        state.failure = Some(RaftApplyError(format!("partition {} {reason}", self.partition)));
    }

    /// Prepares for an instance of `group`, which delivers every entry after its stored checkpoint.
    ///
    /// # Errors
    /// Fails if the partition has stopped and pins too much of the log.
    pub(crate) fn open(&self, group: GroupId) -> Result<(), RaftApplyError> {
        self.update(|state| {
            if state.pinned_bytes <= PINNED_BYTES_MAX {
                state.clear();
                state.group = Some(group);
                state.failure = None;
            }
            state.check()
        })
    }

    /// Lets the group start again for the retry of a stopped partition. The group stops again unless
    /// the partition applies an entry.
    pub(super) fn allow_retry(&self) {
        self.update(|state| state.pinned_bytes = state.pinned_bytes.min(PINNED_BYTES_MAX));
    }

    /// Discards the queued entries because the group has stopped. The partition remains behind
    /// [`Self::last`] until the next instance delivers them again.
    pub(crate) fn close(&self) {
        self.update(State::clear);
    }

    /// Discards all state because the replica is being dropped. The group must have stopped.
    pub(super) fn reset(&self) {
        self.update(|state| {
            state.clear();
            state.last = None;
            state.written = None;
            state.pinned_bytes = 0;
        });
    }

    /// Queues an entry. `previous` is the entry that the group dispatched before it. Returns
    /// whether the queue was empty, in which case the partition needs a wakeup.
    ///
    /// # Errors
    /// Fails if the group must restart.
    pub(crate) fn push(
        &self,
        entry: &Arc<CommittedEntry>,
        previous: Option<&AppliedRecord>,
    ) -> Result<bool, RaftApplyError> {
        self.update(|state| {
            state.check()?;
            let was_empty = state.len() == 0;
            if was_empty {
                state.floor = previous.cloned();
            }
            state.last = state.last.max(Some(entry.applied.index));
            if state.overflow.is_empty() && state.memory_bytes < MEMORY_BYTES_MAX {
                state.keep(Arc::clone(entry));
            } else {
                state.overflow.push_back(entry.applied.index);
            }
            Ok(was_empty)
        })
    }

    /// Returns the index of the last delivered entry, whether or not it has been written.
    pub(crate) fn last(&self) -> Option<RaftIndex> {
        self.state.lock().last
    }

    /// Returns the applied index that was last written to or loaded from the store.
    pub(crate) fn written(&self) -> Option<RaftIndex> {
        self.state.lock().written
    }

    /// Lowers `checkpoint` to a position before the first unwritten entry. `pinned_bytes` is the
    /// growth of the log since the last call if the partition has stopped, and zero otherwise.
    ///
    /// # Errors
    /// Fails if the group must restart.
    pub(crate) fn limit_checkpoint(
        &self,
        checkpoint: Option<AppliedRecord>,
        pinned_bytes: usize,
    ) -> Result<Option<AppliedRecord>, RaftApplyError> {
        self.update(|state| {
            if state.len() == 0 {
                return state.check().map(|()| checkpoint);
            }
            state.pinned_bytes += pinned_bytes;
            if state.pinned_bytes > PINNED_BYTES_MAX {
                self.fail(state, "has stopped, so the Raft log cannot be purged");
            }
            state.check().map(|()| checkpoint.min(state.floor.clone()))
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().len() == 0
    }

    /// Returns the first queued entry if it is in memory.
    pub(super) fn front(&self) -> Option<Arc<CommittedEntry>> {
        self.state.lock().entries.front().cloned()
    }

    /// Returns the entry that follows the queued entry at `index`, if both are in memory.
    pub(super) fn after(&self, index: RaftIndex) -> Option<Arc<CommittedEntry>> {
        let entries = &self.state.lock().entries;
        let at = entries.binary_search_by_key(&index, |entry| entry.applied.index);
        entries.get(at.ok()? + 1).cloned()
    }

    /// Returns this partition's proposal in `entry` and its batch, unless the batch was logged in
    /// an epoch in which it has no effect.
    pub(super) fn proposal_in<'a>(
        &self,
        entry: &'a CommittedEntry,
    ) -> Option<(&'a ProposalBatch, &'a PartitionProposal)> {
        let batch = entry.batch.as_ref()?;
        let (_, proposal) = batch
            .proposals
            .iter()
            .find(|(partition, _)| *partition == self.partition)?;
        takes_effect(batch.epoch, entry.epoch?).then_some((batch, proposal))
    }

    /// Removes the entries through `index`, whose rows are in the store.
    pub(super) fn on_written(&self, index: RaftIndex) {
        self.update(|state| {
            state.written = state.written.max(Some(index));
            let count = state
                .entries
                .partition_point(|entry| entry.applied.index <= index);
            for entry in state.entries.drain(..count) {
                state.memory_bytes -= memory_bytes(&entry);
                state.floor = Some(entry.applied.clone());
                state.pinned_bytes = 0;
            }
        });
    }

    /// Records the applied index that the partition has loaded from the store. If the index moved
    /// backward, the queued entries no longer follow it, so the group must restart.
    pub(super) fn on_loaded(&self, applied: Option<RaftIndex>) {
        self.update(|state| {
            let has_lost_entries = applied < state.written;
            state.written = applied;
            if has_lost_entries {
                self.fail(state, "lost applied entries when the store was reopened");
            }
        });
    }

    /// Rereads the next entries from the log if none are in memory. A failure restarts the group.
    pub(super) fn refill(&self, store: &dyn Store) {
        let wanted = self.update(|state| {
            let group = state.group.filter(|_| state.entries.is_empty())?;
            // Entries that a snapshot covers may have been purged.
            let covered = state
                .overflow
                .partition_point(|index| Some(*index) <= state.written);
            state.overflow.drain(..covered);
            let indexes = state
                .overflow
                .iter()
                .take(REREAD_BYTES_MAX / ENTRY_OVERHEAD_BYTES);
            Some((state.generation, group, indexes.copied().collect()))
        });
        let Some((generation, group, indexes)) = wanted else {
            return;
        };
        let read = self.reread(store, group, indexes);
        self.update(|state| match read {
            _ if state.generation != generation => {}
            Ok(entries) => {
                for entry in entries {
                    state.overflow.pop_front();
                    state.keep(Arc::new(entry));
                }
            }
            Err(error) => self.fail(state, &format!("failed to reread the Raft log: {error}")),
        });
    }

    fn reread(
        &self,
        store: &dyn Store,
        group: GroupId,
        indexes: Vec<RaftIndex>,
    ) -> Result<Vec<CommittedEntry>, RaftApplyError> {
        // Every membership entry concerns every partition, so the stored membership is current.
        let mut applied = read_applied(store, self.partition).map_err(RaftApplyError::caused_by)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            let key = RaftEntryKey { group, index }.encode();
            let stored = read_value(store, Family::Raft, &key, decode_entry)
                .map_err(RaftApplyError::caused_by)?
                .ok_or_else(|| RaftApplyError(format!("entry {index} is missing")))?;
            let entry = CommittedEntry::decode(stored, &mut applied).map_err(RaftApplyError::caused_by)?;
            bytes += memory_bytes(&entry);
            entries.push(entry);
            if bytes >= REREAD_BYTES_MAX {
                break;
            }
        }
        Ok(entries)
    }
}
