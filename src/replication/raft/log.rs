//! Stores a group's Raft log, vote and purge marker through the store port.
//!
//! Guarantees that openraft 0.9.26 relies on:
//! - Each call returns after its write completes, and openraft makes calls sequentially. A group's
//!   writes therefore take effect in order, while sharing fsyncs with all other groups.
//! - Entries and votes are synced. Truncations and purges are not, because they are never
//!   acknowledged. A crash preserves a prefix of the writes, so the next entry or vote makes them
//!   durable. A lost truncation is repeated by the leader that the entries conflict with. A lost
//!   purge is repeated by the next compaction.
//! - An entry is readable only once it is written, so `append` waits for the write, as openraft
//!   requires. This adds no latency, because openraft waits for the fsync right after the call
//!   anyway.
//! - Only entries confirmed by the committer are cached ([`super::recent`]), so a write with an
//!   unknown outcome needs no invalidation. Openraft stops the group after any error. The group may
//!   restart, with an empty cache, only once none of its writes are in flight.
//! - Openraft's replication tasks can outlive the leadership or membership that started them. If
//!   the log is concurrently truncated or overwritten, the entries they read must not be sent
//!   ([`GroupLogReader::sendable`]).
//!
//! The state machine stores the checkpoint and each partition's applied index.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_core::format::codec::DecodeError;
use atoll_core::format::group::{self, ProposalBatch};
use atoll_core::format::keys::meta;
use atoll_core::format::keys::raft::{self, RaftEntryKey};
use atoll_core::format::raft::{
    StoredEntry, StoredLogId, StoredMembers, StoredPayload, decode_entry, decode_log_id, decode_vote,
    encode_entry, encode_log_id, encode_timestamp, encode_vote,
};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, LeaderEpoch, MemberId, NodeRole, RaftIndex, RaftNodeId, Term};
use atoll_core::model::limits;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Durability, Family, Store, StoreError, WriteSet};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, EntryPayload, LogIdOptionExt as _, LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::ports::VotePolicy;
use super::recent::RecentEntries;
use super::sizes::EntrySizes;
use super::types::{GroupTypes, LogId, OpenraftEntry, OpenraftVote, StorageError, StorageIoError, epoch_of};
use crate::raft::VoteOutcome;
use crate::raft::stored::{IntoOpenraft, IntoStored};

/// Error from reading a group's stored state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stored data is corrupt.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// Returns whether a Raft entry stores client data. A malformed entry counts as data.
fn adds_data(entry: &OpenraftEntry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return false;
    };
    let Ok(batch) = ProposalBatch::decode(&proposal.0) else {
        return true;
    };
    let proposals = batch.proposals.into_iter();
    let encoded = proposals.filter_map(|(_, proposal)| proposal.entry);
    let mut decoded = encoded.map(|bytes| group::decode_entry(&bytes));
    decoded.any(|entry| entry.map_or(true, |entry| entry.adds_data()))
}

/// Reads a group's entries.
#[derive(Clone)]
pub(crate) struct GroupLogReader {
    group: GroupId,
    store: Arc<dyn Store>,
    blocking: BlockingWork,
    recent: RecentEntries,
    /// Detects whether this node's vote has moved to another candidate or term since this reader
    /// was created.
    candidacy: VotePeriod,
}

/// A period during which this node's vote stays with the same candidate or leader in the same term.
/// Openraft tasks can outlive the leadership that started them, so they must check whether this
/// period has ended.
#[derive(Debug, Clone, Default)]
pub(super) struct VotePeriod {
    /// Number of times that this node's vote has moved to a different candidate or term.
    changes: Arc<AtomicU64>,
    /// Value of `changes` at the start of this candidacy.
    number: u64,
}

impl VotePeriod {
    /// Returns the current candidacy.
    pub(super) fn current(&self) -> Self {
        Self {
            changes: Arc::clone(&self.changes),
            number: self.changes.load(Ordering::Acquire),
        }
    }

    /// Ends the current period for all clones.
    fn end(&self) {
        self.changes.fetch_add(1, Ordering::Release);
    }

    pub(super) fn is_over(&self) -> bool {
        self.changes.load(Ordering::Acquire) != self.number
    }
}

impl GroupLogReader {
    /// Reads the entries in `first..end`, stopping before `bytes_max` is exceeded. The first entry
    /// is included regardless of its size.
    fn entries(
        &self,
        first: RaftIndex,
        end: RaftIndex,
        bytes_max: usize,
    ) -> Result<Vec<OpenraftEntry>, ReadError> {
        let range = RaftEntryKey::range(self.group, first, end);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut corruption = None;
        self.store
            .scan(Family::Raft, &range.from, &range.to, &mut |key, value| {
                bytes += value.len();
                // The limit is inclusive.
                if !entries.is_empty() && bytes > bytes_max {
                    return ControlFlow::Break(());
                }
                match decode_at(key, value) {
                    Ok(entry) => {
                        entries.push(entry.into_openraft());
                        ControlFlow::Continue(())
                    }
                    Err(error) => {
                        corruption = Some(error);
                        ControlFlow::Break(())
                    }
                }
            })?;
        corruption.map_or(Ok(entries), |error| Err(error.into()))
    }

    /// Returns `entries` if they are safe to send to a follower that has everything before `start`.
    /// Otherwise returns an empty list, which openraft sends as an empty append.
    ///
    /// Entries that do not start at `start`, because of a concurrent purge, would leave a gap in
    /// the follower's log. If the vote has changed since this reader was created, the preceding
    /// entries may have been replaced.
    fn sendable(&self, start: u64, entries: Vec<OpenraftEntry>) -> Vec<OpenraftEntry> {
        let is_next = entries.first().is_some_and(|entry| entry.log_id.index == start);
        if is_next && !self.candidacy.is_over() {
            entries
        } else {
            Vec::new()
        }
    }

    fn last_entry(&self) -> Result<Option<LogId>, ReadError> {
        let all = RaftEntryKey::range(self.group, RaftIndex(0), RaftIndex::END);
        let last = self.store.last(Family::Raft, &all.from, &all.to)?;
        let entry = last.map(|(key, value)| decode_at(&key, &value)).transpose()?;
        Ok(entry.map(|entry| entry.id.into_openraft()))
    }

    fn purged(&self) -> Result<Option<LogId>, ReadError> {
        let mark = self.store.get(Family::Raft, &raft::purged(self.group))?;
        let mark = mark.map(|bytes| decode_log_id(&bytes)).transpose()?;
        Ok(mark.map(IntoOpenraft::into_openraft))
    }

    fn vote(&self) -> Result<Option<OpenraftVote>, ReadError> {
        let vote = self.store.get(Family::Raft, &raft::vote(self.group))?;
        let vote = vote.map(|bytes| decode_vote(&bytes)).transpose()?;
        Ok(vote.map(IntoOpenraft::into_openraft))
    }
}

impl RaftLogReader<GroupTypes> for GroupLogReader {
    /// Returns all entries in the range without a size limit, because openraft treats a short read
    /// as a gap in the log. These reads are cheap: apart from batches of 64 at startup, openraft
    /// only requests recently written entries, which are in the cache or in the store's memory.
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<OpenraftEntry>, StorageError> {
        let (first, end) = half_open(&range);
        if let Some(entries) = self.recent.read(first.0, end.0, usize::MAX) {
            return Ok(entries);
        }
        self.entries(first, end, usize::MAX).map_err(read_logs)
    }

    /// Returns the entries for one append request. Old entries may need disk I/O, so cache misses
    /// run on the blocking pool.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<OpenraftEntry>, StorageError> {
        if let Some(entries) = self.recent.read(start, end, limits::RAFT_READ_BYTES_MAX) {
            return Ok(self.sendable(start, entries));
        }
        let reader = self.clone();
        let read = self
            .blocking
            .run(move || reader.entries(RaftIndex(start), RaftIndex(end), limits::RAFT_READ_BYTES_MAX));
        match read.await {
            // Check after reading: the vote always changes before any entry is overwritten.
            Ok(entries) => Ok(self.sendable(start, entries.map_err(read_logs)?)),
            Err(error) => Err(StorageIoError::read_logs(AnyError::new(&error)).into()),
        }
    }
}

/// A group's log, vote and purge marker.
pub(crate) struct GroupLog {
    reader: GroupLogReader,
    committer: Arc<dyn Committer>,
    /// The local member ID and the policy to notify of votes.
    policy: Option<(MemberId, Arc<dyn VotePolicy>)>,
    /// Candidate of the most recent vote.
    candidate: Option<LeaderEpoch>,
    pub(super) sizes: EntrySizes,
}

impl GroupLog {
    /// Opens the stored log of `group`.
    #[must_use]
    pub(crate) fn new(
        group: GroupId,
        store: Arc<dyn Store>,
        committer: Arc<dyn Committer>,
        blocking: BlockingWork,
    ) -> Self {
        let reader = GroupLogReader {
            group,
            store,
            blocking,
            recent: RecentEntries::new(group.partition_count()),
            candidacy: VotePeriod::default(),
        };
        Self {
            reader,
            committer,
            policy: None,
            candidate: None,
            sizes: EntrySizes::default(),
        }
    }

    pub(super) fn candidacy(&self) -> VotePeriod {
        self.reader.candidacy.current()
    }

    /// Reports every vote to `policy`.
    #[must_use]
    pub(crate) fn with_policy(self, local_id: MemberId, policy: Arc<dyn VotePolicy>) -> Self {
        let policy = Some((local_id, policy));
        Self { policy, ..self }
    }

    /// Writes the initial membership as entry 0, unless a log or vote already exists. All members
    /// write an identical entry, so no election is needed.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub(super) async fn initialize(&mut self, members: &BTreeSet<MemberId>) -> Result<(), StorageError> {
        let last = self.get_log_state().await?.last_log_id;
        if last.is_some() || self.read_vote().await?.is_some() {
            return Ok(());
        }
        let voters: BTreeSet<RaftNodeId> = members.iter().copied().map(RaftNodeId::from).collect();
        let entry = StoredEntry {
            id: StoredLogId {
                term: Term(0),
                leader: RaftNodeId::default(),
                index: RaftIndex(0),
            },
            payload: StoredPayload::Members(StoredMembers {
                nodes: voters.iter().map(|node| (*node, NodeRole::Active)).collect(),
                voters: vec![voters],
            }),
        };
        let mut set = WriteSet::new();
        let key = RaftEntryKey {
            group: self.reader.group,
            index: entry.id.index,
        }
        .encode();
        set.put(Family::Raft, &key, &encode_entry(&entry));
        self.write(set, Durability::Synced).await.map_err(write_logs)
    }

    /// Prepares the log for a group that restarts from `checkpoint`.
    ///
    /// A crash at the end of a snapshot can leave a log that does not contain the checkpoint. Such
    /// a log is obsolete and is discarded (Ongaro and Ousterhout 2014, section 7).
    pub(super) async fn resume_from(&mut self, checkpoint: Option<LogId>) -> Result<(), StorageError> {
        let purged = self.reader.purged().map_err(read_logs)?;
        // Openraft does not detect this gap.
        if purged.index() > checkpoint.index() {
            let reason = "entries between the checkpoint and the start of the log are lost; remove \
                 the node and add it again";
            return Err(StorageIoError::read_logs(AnyError::error(reason)).into());
        }
        if let Some(id) = checkpoint.filter(|id| Some(id.index) > purged.index()) {
            let found = self.try_get_log_entries(id.index..=id.index).await?;
            if found.first().map(|entry| entry.log_id) != checkpoint {
                self.truncate(id).await?;
                self.purge(id).await?;
            }
        }
        let state = self.get_log_state().await?;
        let stored = state.last_purged_log_id.next_index()..state.last_log_id.next_index();
        self.sizes.set_unmeasured(stored);
        Ok(())
    }

    /// Notifies the vote policy that a vote is about to be stored. If this node won the election
    /// and must adopt a new closed timestamp floor, adds that floor to `set` and returns the floor.
    fn before_save_vote(&self, vote: &OpenraftVote, set: &mut WriteSet) -> Option<Hlc> {
        let (local_id, policy) = self.policy.as_ref()?;
        let epoch = epoch_of(vote)?;
        policy.observe_epoch(self.reader.group, epoch);
        if !vote.committed || epoch.leader != *local_id {
            return None;
        }
        let floor = policy.adopt_floor(self.reader.group, epoch)?;
        set.put(
            Family::Meta,
            &meta::closed_timestamp_floor(),
            &encode_timestamp(floor),
        );
        Some(floor)
    }

    fn after_save_vote(&self, vote: &OpenraftVote, adopted: Option<Hlc>, is_durable: bool) {
        let Some((local_id, policy)) = &self.policy else {
            return;
        };
        if let Some(floor) = adopted {
            policy.on_floor_adopted(floor, is_durable);
        }
        let is_local = epoch_of(vote).is_some_and(|epoch| epoch.leader == *local_id);
        if is_local && !vote.committed {
            let outcome = if is_durable {
                VoteOutcome::Granted
            } else {
                VoteOutcome::NotGranted
            };
            policy.on_vote_finished(self.reader.group, outcome);
        }
    }

    async fn write(&self, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        let callback = Box::new(move |result| drop(done.send(result)));
        self.committer.submit(set, durability, callback);
        outcome(written).await
    }
}

impl RaftLogReader<GroupTypes> for GroupLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<OpenraftEntry>, StorageError> {
        self.reader.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<OpenraftEntry>, StorageError> {
        self.get_log_reader()
            .await
            .limited_get_log_entries(start, end)
            .await
    }
}

impl RaftLogStorage<GroupTypes> for GroupLog {
    type LogReader = GroupLogReader;

    async fn get_log_state(&mut self) -> Result<LogState<GroupTypes>, StorageError> {
        let last_purged_log_id = self.reader.purged().map_err(read_logs)?;
        let last_entry = self.reader.last_entry().map_err(read_logs)?;
        Ok(LogState {
            last_purged_log_id,
            // The purge after a snapshot may have removed every entry.
            last_log_id: last_entry.or(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> GroupLogReader {
        GroupLogReader {
            candidacy: self.candidacy(),
            ..self.reader.clone()
        }
    }

    async fn save_vote(&mut self, vote: &OpenraftVote) -> Result<(), StorageError> {
        // Invalidate existing readers before writing anything under the new vote.
        let candidate = epoch_of(vote);
        if self.candidate != candidate {
            self.candidate = candidate;
            self.reader.candidacy.end();
        }
        let mut set = WriteSet::new();
        let value = encode_vote(&vote.into_stored());
        set.put(Family::Raft, &raft::vote(self.reader.group), &value);
        inject_bug!(ForgetVote, set = WriteSet::new());
        set.mark_admitted();
        let adopted = self.before_save_vote(vote, &mut set);
        let written = self.write(set, Durability::Synced).await;
        self.after_save_vote(vote, adopted, written.is_ok());
        written.map_err(|error| StorageIoError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<OpenraftVote>, StorageError> {
        let vote = self
            .reader
            .vote()
            .map_err(|error| StorageIoError::read_vote(AnyError::new(&error)))?;
        // A restarted leader continues its candidacy.
        self.candidate = self.candidate.or_else(|| epoch_of(vote.as_ref()?));
        Ok(vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<GroupTypes>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = OpenraftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut set = WriteSet::new();
        // The leader rejects new data when disks are full, but deletes must still commit.
        set.mark_admitted();
        let entries: Vec<OpenraftEntry> = entries.into_iter().collect();
        // Decoding every entry would slow down the appends on a disk with enough space.
        let is_writable = self.reader.store.check_writable(0).is_ok();
        if !is_writable && entries.iter().any(adds_data) {
            set.mark_adding_data();
        }
        for entry in &entries {
            let entry = entry.clone().into_stored();
            let key = RaftEntryKey {
                group: self.reader.group,
                index: entry.id.index,
            };
            let encoded = encode_entry(&entry);
            self.sizes.append(key.index.0, encoded.len() as u64);
            set.put(Family::Raft, &key.encode(), &encoded);
        }
        let (done, written) = oneshot::channel();
        let on_written = Box::new(move |result: Result<(), StoreError>| {
            callback.log_io_completed(result.clone().map_err(std::io::Error::other));
            drop(done.send(result));
        });
        let mut durability = Durability::Synced;
        inject_bug!(AppendBeforeSync, durability = Durability::Deferred);
        self.committer.submit(set, durability, on_written);
        outcome(written).await.map_err(write_logs)?;
        self.reader.recent.extend(entries);
        Ok(())
    }

    /// Removes the entries from `since` onward.
    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        self.reader.recent.truncate(since.index);
        let range = RaftEntryKey::range(self.reader.group, RaftIndex(since.index), RaftIndex::END);
        let mut set = WriteSet::new();
        set.delete_range(Family::Raft, &range.from, &range.to);
        self.write(set, Durability::Deferred).await.map_err(write_logs)
    }

    /// Removes the entries through `upto` and stores the purge marker. The write frees space, so it
    /// is allowed on a full disk.
    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let purged = self.reader.purged().map_err(read_logs)?;
        // Repeating a purge is a no-op, and the marker never moves backward.
        if purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        self.reader.recent.purge(upto.index);
        self.sizes.purge(upto.index);
        // Start at the previous marker, because RocksDB keeps a fragment for each pair of
        // overlapping range tombstones.
        let first = purged.map_or(0, |purged| purged.index + 1);
        let range = RaftEntryKey::range(self.reader.group, RaftIndex(first), RaftIndex(upto.index + 1));
        let mut set = WriteSet::new();
        set.delete_range(Family::Raft, &range.from, &range.to);
        let mark = encode_log_id(&upto.into_stored());
        set.put(Family::Raft, &raft::purged(self.reader.group), &mark);
        self.write(set, Durability::Deferred).await.map_err(write_logs)
    }
}

/// Decodes an entry and checks that its index matches its key.
fn decode_at(key: &[u8], value: &[u8]) -> Result<StoredEntry, DecodeError> {
    let key = RaftEntryKey::decode(key)?;
    let entry = decode_entry(value)?;
    if entry.id.index == key.index {
        Ok(entry)
    } else {
        let detail = format!("entry {} is stored at index {}", entry.id.index, key.index);
        Err(DecodeError::new("a raft entry", detail))
    }
}

/// Waits for the result of a write submitted to the committer. Returns `StoreError::Closed` if the
/// committer drops the callback without calling it, which happens only during shutdown.
async fn outcome(written: oneshot::Receiver<Result<(), StoreError>>) -> Result<(), StoreError> {
    written.await.unwrap_or(Err(StoreError::Closed))
}

fn half_open(range: &impl RangeBounds<u64>) -> (RaftIndex, RaftIndex) {
    // Saturating is safe because no entry exists beyond the maximum index.
    let first = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => RaftIndex::END.0,
    };
    (RaftIndex(first), RaftIndex(end))
}

#[expect(clippy::needless_pass_by_value, reason = "used as an argument to `map_err`")]
fn read_logs(error: ReadError) -> StorageError {
    StorageIoError::read_logs(AnyError::new(&error)).into()
}

#[expect(clippy::needless_pass_by_value, reason = "used as an argument to `map_err`")]
fn write_logs(error: StoreError) -> StorageError {
    StorageIoError::write_logs(AnyError::new(&error)).into()
}

#[cfg(test)]
#[path = "log_test.rs"]
mod tests;
