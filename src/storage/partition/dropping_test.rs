//! Tests for dropping a replica. All of its data is removed despite a crash at any point, while the
//! vote and last log ID that peers rely on are preserved.

use std::sync::Arc;

use atoll_core::format::keys::meta;
use atoll_core::format::raft::{StoredEntry, StoredPayload, encode_entry, encode_log_id};
use atoll_core::model::consensus::{RaftNodeId, Term};
use atoll_core::model::ids::Incarnation;
use atoll_core::model::limits;
use atoll_core::model::partitions::RowHasher;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::StoreError;

use super::*;
use crate::MemoryStore;
use crate::partition::load;
use crate::partition::snapshot_test_kit::{
    Keys, PARTITION, clone_store, dump_store, sample_store, split_by_partition, test_partition,
};
use crate::stopping_store::StoppingStore;

const GROUP: GroupId = GroupId::single(PARTITION);

fn node(name: &str) -> RaftNodeId {
    RaftNodeId::new(name.parse().unwrap(), Incarnation(1))
}

fn id(term: u64, index: u64) -> StoredLogId {
    StoredLogId {
        term: Term(term),
        leader: node("n1"),
        index: RaftIndex(index),
    }
}

fn committed_vote(term: u64, leader: &str) -> StoredVote {
    StoredVote {
        term: Term(term),
        leader: node(leader),
        is_committed: true,
    }
}

/// Builds a replica that takes several steps to remove and has unapplied Raft entries.
fn sample_replica() -> Arc<dyn Store> {
    let store = sample_store("n1", &[300_000; 6]);
    let mut set = WriteSet::new();
    for index in 20..30 {
        let entry = StoredEntry {
            id: id(3, index),
            payload: StoredPayload::Blank,
        };
        let key = RaftEntryKey {
            group: GROUP,
            index: RaftIndex(index),
        };
        set.put(Family::Raft, &key.encode(), &encode_entry(&entry));
    }
    set.put(Family::Raft, &raft::purged(GROUP), &encode_log_id(&id(3, 19)));
    store.write(&[set], Durability::Synced).unwrap();
    store
}

fn drop_replica(store: &dyn Store, leader: StoredVote) -> Result<(), StoreError> {
    let (mut dropping, first) = ReplicaDrop::start(store, GROUP, leader).unwrap();
    store.write(&[first], Durability::Synced)?;
    while let Some((set, durability)) = dropping.step(store).unwrap() {
        store.write(&[set], durability)?;
    }
    Ok(())
}

/// Returns all keys that belong to neither the partition nor its Raft group.
fn unrelated_keys(store: &dyn Store) -> Keys {
    let group = raft::group_range(GROUP);
    let is_group_key = |key: &[u8]| group.from.as_slice() <= key && key < group.to.as_slice();
    let mut unrelated = split_by_partition(store).1;
    unrelated.retain(|(family, key), _| *family != Family::Raft || !is_group_key(key));
    unrelated.remove(&(Family::Raft, raft::dropped(PARTITION).to_vec().into()));
    unrelated
}

fn assert_dropped(store: &dyn Store, unrelated_before: &Keys) {
    let mut remaining = split_by_partition(store).0;
    // Ignore the flag that marks the partition as not synced on this node.
    remaining.remove(&(Family::Meta, meta::synced(PARTITION).to_vec().into()));
    assert!(remaining.is_empty(), "replica data was left behind");
    assert!(
        unrelated_keys(store) == *unrelated_before,
        "unrelated keys changed"
    );
    let remaining = read_drop(store, PARTITION).unwrap();
    let last = Some(id(3, 29));
    assert_eq!(
        remaining,
        Some(StoredDrop {
            last,
            is_in_progress: false
        })
    );
    let entries = RaftEntryKey::range(GROUP, RaftIndex(0), RaftIndex::END);
    assert!(
        store
            .last(Family::Raft, &entries.from, &entries.to)
            .unwrap()
            .is_none()
    );
    assert!(store.get(Family::Raft, &raft::purged(GROUP)).unwrap().is_none());
    let loaded = load(store, PARTITION, &RowHasher::default(), WallTime::default()).unwrap();
    assert!(loaded.state.vector.is_empty());
}

fn stored_vote(store: &dyn Store) -> StoredVote {
    let vote = store.get(Family::Raft, &raft::vote(GROUP)).unwrap();
    decode_vote(&vote.unwrap()).unwrap()
}

/// Crash models that keep none, half or all of the deferred writes.
const SURVIVING_WRITES: [fn(usize) -> usize; 3] = [|_| 0, |all| all / 2, |all| all];

#[test]
fn drop_is_atomic_across_crashes() {
    let old = sample_replica();
    let leader = committed_vote(4, "n2");
    let before = dump_store(old.as_ref());
    let unrelated_before = unrelated_keys(old.as_ref());
    let mut writes = 0;
    let mut is_done = false;
    while !is_done {
        for surviving in SURVIVING_WRITES {
            let memory = clone_store(old.as_ref());
            let target: Arc<dyn Store> = Arc::new(memory.clone());
            let stopping = StoppingStore::after(writes, Arc::clone(&target));
            is_done = drop_replica(stopping.as_ref(), leader).is_ok();
            memory.crash(surviving(memory.deferred_writes()));
            finish_drops(target.as_ref(), test_partition().count).unwrap();
            if writes == 0 {
                assert!(dump_store(target.as_ref()) == before);
            } else {
                assert_dropped(target.as_ref(), &unrelated_before);
                assert_eq!(stored_vote(target.as_ref()), leader);
            }
        }
        writes += 1;
    }
    assert!(writes > 3, "{writes}");
}

#[test]
fn replica_being_dropped_loads_as_empty() {
    let store = sample_replica();
    let (_, first) = ReplicaDrop::start(store.as_ref(), GROUP, committed_vote(4, "n2")).unwrap();
    store.write(&[first], Durability::Synced).unwrap();
    let before = dump_store(store.as_ref());
    let loaded = load(
        store.as_ref(),
        PARTITION,
        &RowHasher::default(),
        WallTime::default(),
    )
    .unwrap();
    assert!(loaded.state.vector.is_empty() && loaded.replayed_entries == 0);
    assert!(dump_store(store.as_ref()) == before);
}

#[test]
fn drop_preserves_highest_vote_and_log_id() {
    let store = sample_replica();
    let mut set = WriteSet::new();
    // A vote for a candidate that was not elected.
    let later = StoredVote {
        is_committed: false,
        ..committed_vote(9, "n3")
    };
    set.put(Family::Raft, &raft::vote(GROUP), &encode_vote(&later));
    store.write(&[set], Durability::Synced).unwrap();
    drop_replica(store.as_ref(), committed_vote(4, "n2")).unwrap();
    assert_eq!(stored_vote(store.as_ref()), later);
    // The second replica's log ends earlier than the first replica's did.
    let mut set = WriteSet::new();
    set.put(Family::Raft, &raft::purged(GROUP), &encode_log_id(&id(3, 5)));
    store.write(&[set], Durability::Synced).unwrap();
    drop_replica(store.as_ref(), committed_vote(12, "n2")).unwrap();
    assert_eq!(
        read_drop(store.as_ref(), PARTITION).unwrap().unwrap().last,
        Some(id(3, 29))
    );
    assert_eq!(stored_vote(store.as_ref()), committed_vote(12, "n2"));
}

#[test]
fn first_write_drops_every_partition_of_the_group() {
    let store = sample_replica();
    let count = test_partition().count;
    let first = PartitionId(0);
    let last = PartitionId(count.get() - 1);
    let group = GroupId { first, last };
    let mut set = WriteSet::new();
    set.put(Family::Raft, &raft::purged(group), &encode_log_id(&id(3, 5)));
    store.write(&[set], Durability::Synced).unwrap();
    let (_, set) = ReplicaDrop::start(store.as_ref(), group, committed_vote(4, "n2")).unwrap();
    assert!(set.is_trim());
    store.write(&[set], Durability::Synced).unwrap();
    finish_drops(store.as_ref(), count).unwrap();
    for partition in group.partitions() {
        let marker = read_drop(store.as_ref(), partition).unwrap().unwrap();
        assert_eq!((marker.last, marker.is_in_progress), (Some(id(3, 5)), false));
    }
    assert_eq!(store.last(Family::Rows, &[], &[u8::MAX]), Ok(None));
}

#[test]
fn drop_finishes_on_a_full_disk() {
    let store = clone_store(sample_replica().as_ref());
    let unrelated_before = unrelated_keys(&store);
    store.mark_full();
    let (_, first) = ReplicaDrop::start(&store, GROUP, committed_vote(4, "n2")).unwrap();
    store.write(&[first], Durability::Synced).unwrap();
    finish_drops(&store, test_partition().count).unwrap();
    assert_dropped(&store, &unrelated_before);
}

#[test]
fn drop_of_the_largest_group_starts_on_a_full_disk() {
    let store = MemoryStore::new();
    let mut set = WriteSet::new();
    let first = PartitionId(1);
    let last = PartitionId(341);
    let group = GroupId { first, last };
    let mut purged = id(1 << 60, 1 << 40);
    purged.leader = node(&"n".repeat(limits::LABEL_BYTES_MAX));
    set.put(Family::Raft, &raft::purged(group), &encode_log_id(&purged));
    store.write(&[set], Durability::Synced).unwrap();
    store.mark_full();
    let (_, set) = ReplicaDrop::start(&store, group, committed_vote(4, "n2")).unwrap();
    assert!(!set.is_trim());
    store.write(&[set], Durability::Synced).unwrap();
}
