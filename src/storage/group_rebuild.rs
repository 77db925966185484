//! Rewrites the stored state of a Raft group that has lost its quorum, so that this node becomes
//! the only voter (decision 0067).

use atoll_core::format::keys::raft::{self, RaftEntryKey};
use atoll_core::format::raft::{
    StoredApplied, StoredEntry, StoredLogId, StoredMembers, StoredPayload, StoredVote, decode_entry,
    decode_log_id, decode_vote, encode_applied, encode_entry, encode_log_id, encode_vote,
};
use atoll_core::model::consensus::{GroupId, RaftIndex, RaftNodeId, Rebuild, Term};
use atoll_runtime::env::store::{Family, Store, WriteSet};

use crate::partition::{SnapshotError, read_applied, read_checkpoint, read_value};

/// Returns the single write that rebuilds a group, or `None` if that write has already been made.
/// The group and its partitions must be stopped. Blocks on disk I/O.
///
/// The write normally ends the log with a membership entry of the new term. If the partitions
/// cannot continue from the log, the group instead restarts from their current contents, as if they
/// were a snapshot.
///
/// # Errors
/// Fails if the state of the group is unreadable.
pub fn rebuild_group(
    store: &dyn Store,
    group: GroupId,
    rebuild: &Rebuild,
) -> Result<Option<WriteSet>, SnapshotError> {
    let term = Term(rebuild.epoch.term);
    let leader = RaftNodeId::from(rebuild.epoch.leader);
    let last = last_log_id(store, group)?;
    if last.is_some_and(|last| last.term >= term) {
        return Ok(None);
    }
    let applied = last_applied(store, group)?;
    let members = StoredMembers {
        voters: vec![[leader].into()],
        nodes: rebuild
            .members
            .iter()
            .map(|(id, role)| ((*id).into(), *role))
            .collect(),
    };
    let id_after = |index: RaftIndex| StoredLogId {
        term,
        leader,
        index: RaftIndex(index.0 + 1),
    };
    let applied_index = applied.map(|id| id.index).unwrap_or_default();
    let mut set = WriteSet::new();
    set.mark_essential();
    match last.filter(|last| applied.map(|id| id.rank()) <= Some(last.rank())) {
        Some(last) => {
            let id = id_after(rebuild.keep_through.max(applied_index).min(last.index));
            end_log_with(&mut set, group, id, members);
        }
        None => restart_at(&mut set, group, id_after(applied_index), members),
    }
    // A vote never moves backward.
    let vote = read_value(store, Family::Raft, &raft::vote(group), decode_vote)?;
    if vote.is_none_or(|vote| (vote.term, vote.leader) < (term, leader)) {
        let vote = StoredVote {
            term,
            leader,
            is_committed: false,
        };
        set.put(Family::Raft, &raft::vote(group), &encode_vote(&vote));
    }
    Ok(Some(set))
}

fn last_log_id(store: &dyn Store, group: GroupId) -> Result<Option<StoredLogId>, SnapshotError> {
    let entries = RaftEntryKey::range(group, RaftIndex(0), RaftIndex::END);
    match store.last(Family::Raft, &entries.from, &entries.to)? {
        Some((_, entry)) => Ok(Some(decode_entry(&entry)?.id)),
        None => Ok(read_value(
            store,
            Family::Raft,
            &raft::purged(group),
            decode_log_id,
        )?),
    }
}

/// Returns the last entry that the checkpoint or any partition includes.
fn last_applied(store: &dyn Store, group: GroupId) -> Result<Option<StoredLogId>, SnapshotError> {
    let mut ids = vec![read_checkpoint(store, group)?.last];
    for partition in group.partitions() {
        ids.push(read_applied(store, partition)?.last);
    }
    Ok(ids.into_iter().flatten().max_by_key(StoredLogId::rank))
}

/// Replaces the entries from `id` onward with one membership entry.
fn end_log_with(set: &mut WriteSet, group: GroupId, id: StoredLogId, members: StoredMembers) {
    let tail = RaftEntryKey::range(group, id.index, RaftIndex::END);
    set.delete_range(Family::Raft, &tail.from, &tail.to);
    let payload = StoredPayload::Members(members);
    set.put(
        Family::Raft,
        &tail.from,
        &encode_entry(&StoredEntry { id, payload }),
    );
}

/// Deletes the log and moves every partition to `id` without changing its rows. A partition without
/// data is already marked as needing a resync. Other members must receive a snapshot.
fn restart_at(set: &mut WriteSet, group: GroupId, id: StoredLogId, members: StoredMembers) {
    let log = RaftEntryKey::range(group, RaftIndex(0), RaftIndex::END);
    set.delete_range(Family::Raft, &log.from, &log.to);
    set.put(Family::Raft, &raft::purged(group), &encode_log_id(&id));
    let applied = encode_applied(&StoredApplied {
        last: Some(id),
        members_from: Some(id),
        members,
    });
    set.put(Family::Raft, &raft::checkpoint(group), &applied);
    for partition in group.partitions() {
        set.put(Family::Raft, &raft::applied(partition), &applied);
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::consensus::{LeaderEpoch, NodeRole};
    use atoll_core::model::ids::PartitionId;
    use atoll_core::model::samples::member;
    use atoll_runtime::env::store::Durability;

    use super::*;
    use crate::MemoryStore;

    const GROUP: GroupId = GroupId {
        first: PartitionId(1),
        last: PartitionId(2),
    };

    fn id(term: u64, index: u64) -> StoredLogId {
        StoredLogId {
            term: Term(term),
            leader: member("a").into(),
            index: RaftIndex(index),
        }
    }

    /// Returns a store with `entries` log entries, in which one partition has applied `applied`.
    fn store_with(entries: u64, applied: Option<u64>) -> MemoryStore {
        let store = MemoryStore::new();
        let mut set = WriteSet::new();
        for id in (0..entries).map(|index| id(7, index)) {
            let group = GROUP;
            let index = id.index;
            let payload = StoredPayload::Blank;
            let key = RaftEntryKey { group, index }.encode();
            set.put(Family::Raft, &key, &encode_entry(&StoredEntry { id, payload }));
        }
        let applied = StoredApplied {
            last: applied.map(|index| id(7, index)),
            ..StoredApplied::default()
        };
        set.put(
            Family::Raft,
            &raft::applied(GROUP.last),
            &encode_applied(&applied),
        );
        store.write(&[set], Durability::Synced).unwrap();
        store
    }

    #[test]
    fn log_ends_after_the_kept_and_applied_entries() {
        // Log entries, applied index, index to keep, new last index, and whether the log is gone.
        for (entries, applied, kept, last, is_restarted) in [
            (10, Some(3), 5, 6, false),
            (10, Some(7), 5, 8, false),
            (10, None, 50, 10, false),
            (10, Some(40), 5, 41, true),
            (0, None, 0, 1, true),
        ] {
            let store = store_with(entries, applied);
            let rebuild = Rebuild {
                epoch: LeaderEpoch {
                    term: 9,
                    leader: member("a"),
                },
                last_term: None,
                keep_through: RaftIndex(kept),
                members: [(member("a"), NodeRole::Active)].into(),
            };
            let set = rebuild_group(&store, GROUP, &rebuild).unwrap().unwrap();
            store.write(&[set], Durability::Synced).unwrap();
            assert_eq!(last_log_id(&store, GROUP).unwrap(), Some(id(9, last)));
            let first = read_applied(&store, GROUP.first).unwrap().last;
            assert_eq!(first, is_restarted.then_some(id(9, last)));
            assert!(rebuild_group(&store, GROUP, &rebuild).unwrap().is_none());
        }
    }
}
