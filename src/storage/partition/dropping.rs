//! Gives up a node's copy of a partition, in steps that a crash may fall between.
//!
//! It begins with a mark, which has an fsync; the last step takes back that the copy is going, and has one as well. In between
//! nobody may read the partition, and after a crash the steps are done again from the first before anybody does.
//!
//! **What stays.** Others may have counted on what was here: entries that this node has acknowledged are agreed on with its help, maybe,
//! and nobody may be elected without them (the election restriction of raft; Ongaro and Ousterhout 2014, 5.4.1). So the id of the last
//! entry outlives the copy, and all that come after it; so does the vote, raised to that of the leader who has said that the node is no
//! member any more.

use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::mutation::{self, Mutation};
use crate::model::raft::RaftIndex;
use crate::ports::store::{Durability, Family, Store, WriteSet};
use crate::storage::partition::load::set_filled;
use crate::storage::partition::references::{decode_referring, refer};
use crate::storage::partition::rows::{Pages, ReadError, read_value};
use crate::storage::partition::snapshot_receiver::{SnapshotError, remove_staged};
use crate::storage::partition::snapshot_stream::{family_of, range_of};
use crate::wire::keys::ledger::LedgerKey;
use crate::wire::keys::names::NameKey;
use crate::wire::keys::raft::{self, RaftEntryKey};
use crate::wire::keys::row::RowKey;
use crate::wire::keys::staging::Staged;
use crate::wire::raft::{
    StoredDrop, StoredLogId, StoredVote, decode_applied, decode_drop, decode_entry, decode_log_id,
    decode_vote, encode_drop, encode_vote,
};
use crate::wire::snapshot::Section;

/// Removes all that a partition has, in steps of a bounded size: each is to be written before the next one is asked for. They may be done
/// again from the first, since each finds what is left by an earlier attempt. Listing entries and references to chunks are found through
/// the rows, so they go before them; the rows and all else that is a range of its own go at once.
#[derive(Debug)]
pub(super) struct Removal {
    partition: PartitionId,
    rows: Pages,
    ledger: Pages,
    is_done: bool,
}

impl Removal {
    pub(super) fn of(partition: PartitionId) -> Self {
        Self {
            partition,
            rows: Pages::of(RowKey::partition_range(partition)),
            ledger: Pages::of(LedgerKey::whole_range()),
            is_done: false,
        }
    }

    /// The next step; none when nothing is left. Blocks on the disk.
    pub(super) fn step(&mut self, store: &dyn Store) -> Result<Option<WriteSet>, SnapshotError> {
        let mut set = WriteSet::new();
        while let Some(rows) = self.rows.next_stored(store, Family::Rows)? {
            let mut last = None;
            for (bytes, row) in rows {
                let key = RowKey::decode(&bytes)?;
                refer(&mut set, &bytes, decode_referring(&key, &row).as_ref(), None);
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
        while let Some(ledger) = self.ledger.next_stored(store, Family::Losers)? {
            for (key, _) in ledger {
                if LedgerKey::decode(&key)?.partition == self.partition {
                    set.delete(Family::Losers, &key);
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
        let sections = Section::ALL.into_iter();
        for section in sections.filter(|section| *section != Section::Loser) {
            if let Some(range) = range_of(section, self.partition) {
                set.delete_range(family_of(section), &range.from, &range.to);
            }
        }
        // With the mark that rows are being joined.
        remove_staged(&mut set, self.partition, Staged::Rows);
        Ok(Some(set))
    }
}

/// The steps, one after the other: each is to be written before the next one is asked for.
#[derive(Debug)]
pub struct Dropping {
    partition: PartitionId,
    last: Option<StoredLogId>,
    /// None when there is nothing more to do.
    removal: Option<Removal>,
}

impl Dropping {
    /// The first step, which is to be synced: from then on the copy is gone, whatever is still there. Nothing of the partition may be
    /// on its way to the disk. `leader` is the vote of the leader of whose word the node is no member. Blocks on the disk.
    pub fn begin(
        store: &dyn Store,
        partition: PartitionId,
        leader: StoredVote,
    ) -> Result<(Self, WriteSet), SnapshotError> {
        let mut last = last_had(store, partition)?;
        let vote = read_value(store, Family::Raft, &raft::vote(partition), decode_vote)?;
        let rank = |vote: &StoredVote| (vote.term, vote.leader, vote.is_committed);
        let vote = vote.filter(|vote| rank(vote) > rank(&leader)).unwrap_or(leader);
        let mut set = WriteSet::new();
        if mutation::is_on(Mutation::VoteAfterDropping) {
            last = None;
            set.delete(Family::Raft, &raft::vote(partition));
        } else {
            set.put(Family::Raft, &raft::vote(partition), &encode_vote(&vote));
        }
        let mark = StoredDrop {
            last,
            is_under_way: true,
        };
        set.put(Family::Raft, &raft::dropped(partition), &encode_drop(&mark));
        // What has come of a snapshot; it makes this a trim, which a full disk does not refuse.
        remove_staged(&mut set, partition, Staged::Snapshot);
        Ok((Self::go_on(partition, last), set))
    }

    /// Of a copy that is marked already.
    fn go_on(partition: PartitionId, last: Option<StoredLogId>) -> Self {
        Self {
            partition,
            last,
            removal: Some(Removal::of(partition)),
        }
    }

    /// The next step, and when it must be safe; none when the copy is gone. Blocks on the disk.
    pub fn step(&mut self, store: &dyn Store) -> Result<Option<(WriteSet, Durability)>, SnapshotError> {
        let Some(removal) = &mut self.removal else {
            return Ok(None);
        };
        if let Some(set) = removal.step(store)? {
            return Ok(Some((set, Durability::Deferred)));
        }
        self.removal = None;
        let mut set = WriteSet::new();
        let entries = RaftEntryKey::range(self.partition, RaftIndex(0), RaftIndex::END);
        set.delete_range(Family::Raft, &entries.from, &entries.to);
        set.delete(Family::Raft, &raft::purged(self.partition));
        let mark = StoredDrop {
            last: self.last,
            is_under_way: false,
        };
        set.put(Family::Raft, &raft::dropped(self.partition), &encode_drop(&mark));
        // What comes back says it.
        set_filled(&mut set, self.partition, false);
        Ok(Some((set, Durability::Synced)))
    }
}

/// Finishes what a crash has interrupted. To be called at a node's start, before anything is read that partitions share, and when nobody
/// else writes.
pub fn finish_drops(store: &dyn Store, count: PartitionCount) -> Result<(), SnapshotError> {
    for partition in count.ids() {
        let Some(mark) = read_drop(store, partition)?.filter(|mark| mark.is_under_way) else {
            continue;
        };
        tracing::info!(%partition, "resuming the interrupted removal of a dropped replica");
        let mut dropping = Dropping::go_on(partition, mark.last);
        while let Some((set, durability)) = dropping.step(store)? {
            store.write(&[set], durability)?;
        }
    }
    Ok(())
}

/// What is left of a copy that was given up.
pub fn read_drop(store: &dyn Store, partition: PartitionId) -> Result<Option<StoredDrop>, ReadError> {
    read_value(store, Family::Raft, &raft::dropped(partition), decode_drop)
}

/// The last entry that this node has ever had of a partition's group.
pub fn last_had(store: &dyn Store, partition: PartitionId) -> Result<Option<StoredLogId>, SnapshotError> {
    let entries = RaftEntryKey::range(partition, RaftIndex(0), RaftIndex::END);
    let last = store.last(Family::Raft, &entries.from, &entries.to)?;
    let last = last.map(|(_, value)| decode_entry(&value)).transpose()?;
    let purged = read_value(store, Family::Raft, &raft::purged(partition), decode_log_id)?;
    let applied = read_value(store, Family::Raft, &raft::applied(partition), decode_applied)?;
    let before = read_drop(store, partition)?;
    let all = [
        last.map(|entry| entry.id),
        purged,
        applied.and_then(|applied| applied.last),
        before.and_then(|mark| mark.last),
    ];
    Ok(all.into_iter().flatten().max_by_key(StoredLogId::rank))
}

#[cfg(test)]
#[path = "dropping_test.rs"]
mod tests;
