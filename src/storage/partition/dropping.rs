//! Drops a node's replica of a Raft group in crash-safe steps.
//!
//! The first step atomically deletes the group's log and writes a drop marker for each partition.
//! The partitions are then deleted one at a time, and must not be read until their drop is marked
//! as finished. Every marker write is fsynced. After a crash, the unfinished partitions are
//! deleted before any read.
//!
//! **Retained state.** This node's acknowledgments may have counted toward committing entries. The
//! node must therefore not vote for a candidate that is missing those entries (Raft's election
//! restriction; Ongaro and Ousterhout 2014, 5.4.1). To enforce this, the node keeps its last log ID
//! permanently, even if it hosts the partition again. It also keeps its Raft vote. If the leader
//! that reported the node's removal has a higher vote, the node stores that vote instead.

use atoll_core::format::keys::raft::{self, RaftEntryKey};
use atoll_core::format::keys::staging::Staged;
use atoll_core::format::keys::{
    ChunkQueue, ConflictLogKey, NameKey, RowKey, ScoreKeys, lifecycle, purge, search,
};
use atoll_core::format::raft::{
    StoredDrop, StoredLogId, StoredVote, decode_drop, decode_entry, decode_log_id, decode_vote, encode_drop,
    encode_vote,
};
use atoll_core::format::snapshot::Section;
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, RaftIndex};
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::records::rows::chunks_of;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};

use crate::partition::InitialSync;
use crate::partition::metadata::{read_checkpoint, set_synced};
use crate::partition::references::{decode_if_has_chunks, release, update_references};
use crate::partition::rows::{RangePager, ReadError, StoredRows, read_value};
use crate::partition::search_index::SearchIndex;
use crate::partition::snapshot_stream::{family_of, range_of};
use crate::partition::staged::{SnapshotError, remove_staged};

/// Deletes all data of a partition in steps of bounded size. Each step must be written before the
/// next is requested.
///
/// The removal can be restarted, because each step finds whatever an earlier attempt left. Listing
/// entries and chunk references are located through the rows, so they are deleted first. The rows
/// and all other per-partition key ranges are then deleted in one step.
#[derive(Debug)]
pub(super) struct Removal {
    partition: PartitionId,
    /// The key at which the deletion of the search indexes continues, unless it has finished.
    search_from: Option<Vec<u8>>,
    rows: RangePager,
    conflict_log: RangePager,
    /// Size of the rows that the last step deletes.
    row_bytes: u64,
    is_done: bool,
    /// The queue that receives the chunks of the rows.
    inbox: ChunkQueue,
    /// Whether the chunks of the rows are released instead of quarantined.
    pub(super) releases_chunks: bool,
}

impl Removal {
    pub(super) fn new(partition: PartitionId, inbox: ChunkQueue) -> Self {
        Self {
            partition,
            search_from: Some(Vec::new()),
            rows: RangePager::new(RowKey::partition_range(partition)),
            conflict_log: RangePager::new(ConflictLogKey::full_range()),
            row_bytes: 0,
            is_done: false,
            inbox,
            releases_chunks: false,
        }
    }

    /// Returns the next step, or `None` when the removal is complete. Blocks on disk I/O.
    pub(super) fn step(&mut self, store: &dyn Store) -> Result<Option<WriteSet>, SnapshotError> {
        let mut set = WriteSet::new();
        if let Some(from) = &self.search_from {
            let rows = StoredRows {
                store,
                partition: self.partition,
            };
            for (bucket, _) in SearchIndex(&rows).read_states()?.iter() {
                set.delete(Family::Search, &search::state_key(self.partition, bucket));
            }
            self.search_from = SearchIndex(&rows).remove(&mut set, None, from)?;
            if !set.is_empty() {
                return Ok(Some(set));
            }
        }
        while let Some(rows) = self.rows.next_from_store(store, Family::Rows)? {
            let mut last = None;
            for (bytes, row) in rows {
                self.row_bytes += (bytes.len() + row.len()) as u64;
                let key = RowKey::decode(&bytes)?;
                let row = decode_if_has_chunks(&key, &row);
                update_references(&mut set, key.partition, &bytes, row.as_ref(), None, self.inbox);
                if self.releases_chunks {
                    release(&mut set, &key.row, row.iter().flat_map(chunks_of));
                }
                let record = key.row.record;
                if last.as_ref() != Some(&record) {
                    for name in NameKey::encode_all(&record) {
                        set.delete(Family::Names, &name);
                    }
                    last = Some(record);
                }
            }
            if !set.is_empty() {
                return Ok(Some(set));
            }
        }
        while let Some(conflict_log) = self.conflict_log.next_from_store(store, Family::ConflictLog)? {
            for (key, _) in conflict_log {
                if ConflictLogKey::decode(&key)?.partition == self.partition {
                    set.delete(Family::ConflictLog, &key);
                }
            }
            if !set.is_empty() {
                return Ok(Some(set));
            }
        }
        if self.is_done {
            return Ok(None);
        }
        self.is_done = true;
        Ok(Some(self.last_step()))
    }

    /// Returns the step that deletes the rows and all other key ranges of the partition.
    fn last_step(&self) -> WriteSet {
        let mut set = WriteSet::new();
        set.add_freed_row_bytes(self.row_bytes);
        let sections = Section::ALL.into_iter();
        for section in sections.filter(|section| *section != Section::ConflictLog) {
            if let Some(range) = range_of(section, self.partition) {
                set.delete_range(family_of(section), &range.from, &range.to);
            }
        }
        for range in purge::partition_ranges(self.partition) {
            set.delete_range(Family::Meta, &range.from, &range.to);
        }
        let lifecycle = lifecycle::partition_range(self.partition);
        for index in [lifecycle, ScoreKeys::partition_range(self.partition)] {
            set.delete_range(Family::Search, &index.from, &index.to);
        }
        // This also deletes the join-in-progress marker.
        remove_staged(&mut set, self.partition, Staged::Rows);
        set
    }
}

/// An in-progress deletion of this node's replica of a Raft group. The caller must write each step
/// to the store before requesting the next step.
#[derive(Debug)]
pub struct ReplicaDrop {
    last: Option<StoredLogId>,
    /// Progress of each partition that has not been deleted completely.
    removals: Vec<Removal>,
}

impl ReplicaDrop {
    /// Starts dropping the replica and returns the first write set, which the caller must write
    /// with an fsync. After that write, the replica counts as dropped even though its data is still
    /// on disk.
    ///
    /// The group must have no writes in flight. `leader` is the Raft vote of the leader that
    /// reported this node's removal from the group. Blocks on disk I/O.
    pub fn start(
        store: &dyn Store,
        group: GroupId,
        leader: StoredVote,
    ) -> Result<(Self, WriteSet), SnapshotError> {
        let mut last = highest_log_id(store, group)?;
        let vote = read_value(store, Family::Raft, &raft::vote(group), decode_vote)?;
        let rank = |vote: &StoredVote| (vote.term, vote.leader, vote.is_committed);
        let vote = vote.filter(|vote| rank(vote) > rank(&leader)).unwrap_or(leader);
        let mut set = WriteSet::new();
        // The write frees the log, but the markers of a large group exceed the size of a trim.
        set.mark_essential();
        let state = raft::group_range(group);
        set.delete_range(Family::Raft, &state.from, &state.to);
        set.put(Family::Raft, &raft::vote(group), &encode_vote(&vote));
        inject_bug!(VoteAfterDropping, {
            set.delete(Family::Raft, &raft::vote(group));
            last = None;
        });
        let marker = StoredDrop {
            last,
            is_in_progress: true,
        };
        for partition in group.partitions() {
            set.put(Family::Raft, &raft::dropped(partition), &encode_drop(&marker));
            remove_staged(&mut set, partition, Staged::Snapshot);
        }
        Ok((Self::resume(group, last), set))
    }

    /// Resumes a drop whose markers have already been written.
    fn resume(group: GroupId, last: Option<StoredLogId>) -> Self {
        let removals = group
            .partitions()
            .map(|partition| Removal::new(partition, ChunkQueue::Moved))
            .collect();
        Self { last, removals }
    }

    /// Returns the next step and its required durability, or `None` when the drop is complete.
    /// Blocks on disk I/O.
    pub fn step(&mut self, store: &dyn Store) -> Result<Option<(WriteSet, Durability)>, SnapshotError> {
        let Some(removal) = self.removals.last_mut() else {
            return Ok(None);
        };
        if let Some(mut set) = removal.step(store)? {
            // Startup finishes an interrupted drop, and must succeed on a full disk.
            set.mark_essential();
            return Ok(Some((set, Durability::Deferred)));
        }
        let partition = removal.partition;
        self.removals.pop();
        let mut set = WriteSet::new();
        // Replacing the marker with a trim lets the write succeed on a full disk.
        set.trim(Family::Raft, &raft::dropped(partition));
        let marker = StoredDrop {
            last: self.last,
            is_in_progress: false,
        };
        set.put(Family::Raft, &raft::dropped(partition), &encode_drop(&marker));
        // A future replica gets this flag from the data it receives.
        set_synced(&mut set, partition, InitialSync::Pending);
        Ok(Some((set, Durability::Synced)))
    }
}

/// Finishes drops that were interrupted by a crash. Must be called at startup, with no concurrent
/// writers, before reading any data shared between partitions.
pub fn finish_drops(store: &dyn Store, count: PartitionCount) -> Result<(), SnapshotError> {
    for partition in count.ids() {
        let Some(marker) = read_drop(store, partition)?.filter(|marker| marker.is_in_progress) else {
            continue;
        };
        tracing::info!(%partition, "resuming the interrupted removal of a dropped replica");
        let mut dropping = ReplicaDrop::resume(GroupId::single(partition), marker.last);
        while let Some((set, durability)) = dropping.step(store)? {
            store.write(&[set], durability)?;
        }
    }
    Ok(())
}

/// Reads the marker left by a dropped replica.
pub fn read_drop(store: &dyn Store, partition: PartitionId) -> Result<Option<StoredDrop>, ReadError> {
    read_value(store, Family::Raft, &raft::dropped(partition), decode_drop)
}

/// Returns the highest Raft log ID that this node has ever stored for the group. Ignores the
/// partitions of an unfinished snapshot, whose entries the node has not acknowledged.
pub fn highest_log_id(store: &dyn Store, group: GroupId) -> Result<Option<StoredLogId>, SnapshotError> {
    let entries = RaftEntryKey::range(group, RaftIndex(0), RaftIndex::END);
    let last = store.last(Family::Raft, &entries.from, &entries.to)?;
    let last = last.map(|(_, value)| decode_entry(&value)).transpose()?;
    let purged = read_value(store, Family::Raft, &raft::purged(group), decode_log_id)?;
    // Groups are dropped as a whole and never merged, so all partitions have the same marker.
    let before = read_drop(store, group.first)?;
    let all = [
        last.map(|entry| entry.id),
        purged,
        read_checkpoint(store, group)?.last,
        before.and_then(|marker| marker.last),
    ];
    Ok(all.into_iter().flatten().max_by_key(StoredLogId::rank))
}

#[cfg(test)]
#[path = "dropping_test.rs"]
mod tests;
