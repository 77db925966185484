//! Splits the stored state of Raft groups in crash-safe steps (decision 0063).
//!
//! Each child group receives a copy of its parent's vote, checkpoint and log. Entries keep their
//! log IDs, but only the proposals of the child's partitions. Partition data is not touched.
//!
//! The last step is the commit point: it stores the new split level and deletes the parents. Until
//! then, the parents are unchanged and the copies are never read, so an interrupted split can be
//! abandoned or started again.

use std::ops::ControlFlow;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::group::ProposalBatch;
use atoll_core::format::keys::meta;
use atoll_core::format::keys::raft::{self, RaftEntryKey};
use atoll_core::format::raft::{
    StoredEntry, StoredLogId, StoredPayload, decode_entry, decode_log_id, decode_split_level, encode_applied,
    encode_entry, encode_log_id, encode_split_level,
};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, Layout, RaftIndex, SplitLevel};
use atoll_core::model::limits;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};

use crate::partition::{ReadError, SnapshotError, read_checkpoint, read_value, scan};

/// Size at which a step ends. With small writes, one step copies all groups.
const STEP_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of entries before the checkpoint that are copied. The groups are stopped during
/// the copy, so it covers only the lag of a healthy follower: about a second under full load.
const HISTORY_ENTRIES_MAX: usize = 512;

/// Reads the split level of this node's Raft groups.
///
/// # Errors
/// Fails if the stored level is unreadable.
pub fn read_split_level(store: &dyn Store) -> Result<SplitLevel, ReadError> {
    let level = read_value(store, Family::Meta, &meta::split_level(), decode_split_level)?;
    Ok(level.unwrap_or_default())
}

/// An in-progress split. The groups that change must be stopped and have no writes in flight. The
/// caller must write each step before requesting the next, and start a new split after any error.
#[derive(Debug)]
pub struct GroupSplit {
    from: Layout,
    to: Layout,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Start,
    /// Holds the parents that have not been copied completely.
    Copy(Vec<ParentCopy>),
    Done,
}

impl GroupSplit {
    #[must_use]
    pub fn new(from: Layout, to: Layout) -> Self {
        let phase = Phase::Start;
        Self { from, to, phase }
    }

    /// Returns the next step and its required durability, or `None` when the split is complete.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the state of a parent is unreadable.
    pub fn step(&mut self, store: &dyn Store) -> Result<Option<(WriteSet, Durability)>, SnapshotError> {
        let mut set = WriteSet::new();
        match &mut self.phase {
            Phase::Start => {
                // An earlier attempt may have committed although its last write reported an error.
                let from = Layout::new(self.from.partitions(), read_split_level(store)?);
                if from.level() >= self.to.level() {
                    return Ok(None);
                }
                delete_other_groups(&mut set, from);
                let copies = from.groups().map(|parent| ParentCopy {
                    parent,
                    children: self.to.children(parent).collect(),
                    remaining: None,
                });
                self.phase = Phase::Copy(copies.filter(|copy| copy.children.len() > 1).collect());
            }
            Phase::Copy(copies) if copies.is_empty() => {
                delete_other_groups(&mut set, self.to);
                set.put(
                    Family::Meta,
                    &meta::split_level(),
                    &encode_split_level(self.to.level()),
                );
                self.phase = Phase::Done;
            }
            Phase::Copy(copies) => {
                while let Some(copy) = copies.last_mut()
                    && copy.advance(store, &mut set)?
                {
                    copies.pop();
                }
            }
            Phase::Done => return Ok(None),
        }
        // A new node receives no replicas until the groups have split, so a split must succeed on a
        // disk that is running out of space.
        set.mark_essential();
        // An unsynced step could be lost unnoticed if the store is reopened before the commit.
        Ok(Some((set, Durability::Synced)))
    }
}

/// Deletes the state of every group that is not part of `layout`.
fn delete_other_groups(set: &mut WriteSet, layout: Layout) {
    let mut rest = raft::all_groups();
    for kept in layout.groups().map(raft::group_range) {
        set.delete_range(Family::Raft, &rest.from, &kept.from);
        rest.from = kept.to;
    }
    set.delete_range(Family::Raft, &rest.from, &rest.to);
}

/// Progress of copying one group to its children.
#[derive(Debug)]
struct ParentCopy {
    parent: GroupId,
    children: Vec<GroupId>,
    /// Start and exclusive end of the entries left to copy. `None` until the markers are copied.
    remaining: Option<(RaftIndex, RaftIndex)>,
}

impl ParentCopy {
    /// Adds copies to `set` until the step is full. Returns whether the parent is fully copied.
    fn advance(&mut self, store: &dyn Store, set: &mut WriteSet) -> Result<bool, ReadError> {
        let (first, end) = match self.remaining.take() {
            Some(remaining) => remaining,
            None => self.copy_markers(store, set)?,
        };
        let range = RaftEntryKey::range(self.parent, first, end);
        scan(store, Family::Raft, &range, |_, value| {
            let entry = decode_entry(value)?;
            let index = entry.id.index;
            if set.size_bytes() >= STEP_BYTES {
                self.remaining = Some((index, end));
                return Ok(ControlFlow::Break(()));
            }
            for &group in &self.children {
                let key = RaftEntryKey { group, index }.encode();
                set.put(Family::Raft, &key, &encode_entry(&restrict(&entry, group)?));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(self.remaining.is_none())
    }

    /// Copies the vote, checkpoint and purge marker. Returns the range of entries to copy.
    fn copy_markers(
        &self,
        store: &dyn Store,
        set: &mut WriteSet,
    ) -> Result<(RaftIndex, RaftIndex), ReadError> {
        let mut vote = store.get(Family::Raft, &raft::vote(self.parent))?;
        inject_bug!(SplitForgetsVote, vote = None);
        let checkpoint = read_checkpoint(store, self.parent)?;
        let purged = self.last_omitted(store, checkpoint.last.map_or(0, |id| id.index.0))?;
        for &child in &self.children {
            if let Some(vote) = &vote {
                set.put(Family::Raft, &raft::vote(child), vote);
            }
            if let Some(purged) = &purged {
                set.put(Family::Raft, &raft::purged(child), &encode_log_id(purged));
            }
            if checkpoint.last.is_some() {
                set.put(
                    Family::Raft,
                    &raft::checkpoint(child),
                    &encode_applied(&checkpoint),
                );
            }
        }
        let after = |id: Option<StoredLogId>| RaftIndex(id.map_or(0, |id| id.index.0 + 1));
        inject_bug!(
            SplitDropsLogTail,
            return Ok((after(purged), after(checkpoint.last)))
        );
        Ok((after(purged), RaftIndex::END))
    }

    /// Returns the ID of the last entry that is not copied, which is the children's purge marker.
    fn last_omitted(&self, store: &dyn Store, checkpoint: u64) -> Result<Option<StoredLogId>, ReadError> {
        let group = self.parent;
        let mut bytes = 0;
        for (kept, index) in (0..checkpoint).rev().map(RaftIndex).enumerate() {
            let Some(entry) = store.get(Family::Raft, &RaftEntryKey { group, index }.encode())? else {
                break;
            };
            bytes += entry.len() as u64;
            if kept == HISTORY_ENTRIES_MAX || bytes > limits::RAFT_LAGGING_BYTES_MAX {
                return Ok(Some(decode_entry(&entry)?.id));
            }
        }
        read_value(store, Family::Raft, &raft::purged(group), decode_log_id)
    }
}

/// Returns `entry` without the proposals of partitions outside `group`.
fn restrict(entry: &StoredEntry, group: GroupId) -> Result<StoredEntry, DecodeError> {
    let mut entry = entry.clone();
    if let StoredPayload::Proposal(bytes) = &mut entry.payload {
        let mut batch = ProposalBatch::decode(bytes)?;
        batch
            .proposals
            .retain(|(partition, _)| group.contains(*partition));
        *bytes = batch.encode();
    }
    Ok(entry)
}

#[cfg(test)]
#[path = "group_split_test.rs"]
mod tests;
