//! Tests for splitting stored Raft state, including a crash after each step and a full disk.

use atoll_core::format::group::PartitionProposal;
use atoll_core::format::raft::StoredApplied;
use atoll_core::model::consensus::{LeaderEpoch, REGION_GROUP, Term};
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::samples::member;
use bytes::Bytes;

use super::*;
use crate::MemoryStore;

fn layout(level: u8) -> Layout {
    Layout::new(PartitionCount::new(16).unwrap(), SplitLevel(level))
}

fn id(index: u64) -> StoredLogId {
    StoredLogId {
        term: Term(3),
        leader: member("a").into(),
        index: RaftIndex(index),
    }
}

/// The log of every group in a sample store.
#[derive(Clone, Copy)]
struct Log {
    purged: u64,
    checkpoint: u64,
    last: u64,
    proposal_bytes: usize,
}

/// A log that takes several steps to copy.
const LARGE: Log = Log {
    purged: 2,
    checkpoint: 6,
    last: 11,
    proposal_bytes: 128 * 1024,
};

impl Log {
    /// Returns a blank entry, or a batch with proposals for every other partition.
    fn entry(self, group: GroupId, index: u64) -> StoredEntry {
        let partitions = group
            .partitions()
            .filter(|partition| u64::from(partition.0) % 2 == index % 2);
        let entry = Some(Bytes::from(vec![7; self.proposal_bytes]));
        let proposal = PartitionProposal { number: index, entry };
        let batch = ProposalBatch {
            epoch: LeaderEpoch {
                term: 3,
                leader: member("a"),
            },
            boot_id: 1,
            proposals: partitions
                .map(|partition| (partition, proposal.clone()))
                .collect(),
        };
        let payload = match index % 4 {
            0 => StoredPayload::Blank,
            _ => StoredPayload::Proposal(batch.encode()),
        };
        StoredEntry {
            id: id(index),
            payload,
        }
    }

    /// Builds the store of a node whose groups have always been at `level`.
    fn store(self, level: u8) -> MemoryStore {
        let store = MemoryStore::new();
        let mut set = WriteSet::new();
        set.put(Family::Raft, &raft::applied(PartitionId(1)), b"unaffected");
        set.put(Family::Raft, &raft::vote(REGION_GROUP), b"unaffected");
        let checkpoint = StoredApplied {
            last: Some(id(self.checkpoint)),
            ..StoredApplied::default()
        };
        for group in layout(level).groups().skip(1) {
            let vote = format!("vote of {}", layout(0).group_of(group.first));
            set.put(Family::Raft, &raft::vote(group), vote.as_bytes());
            set.put(
                Family::Raft,
                &raft::purged(group),
                &encode_log_id(&id(self.purged)),
            );
            set.put(
                Family::Raft,
                &raft::checkpoint(group),
                &encode_applied(&checkpoint),
            );
            for index in (self.purged + 1..=self.last).map(RaftIndex) {
                let entry = encode_entry(&self.entry(group, index.0));
                set.put(Family::Raft, &RaftEntryKey { group, index }.encode(), &entry);
            }
        }
        store.write(&[set], Durability::Synced).unwrap();
        store
    }
}

fn dump(store: &MemoryStore) -> Vec<(Bytes, Bytes)> {
    let page = store
        .view()
        .unwrap()
        .page(Family::Raft, &[], &[u8::MAX], usize::MAX);
    page.unwrap().entries
}

/// Writes up to `steps` steps of a split to `level`. Returns whether the split is committed.
fn split(store: &MemoryStore, level: u8, steps: usize) -> bool {
    let mut split = GroupSplit::new(layout(0), layout(level));
    for (set, durability) in std::iter::from_fn(|| split.step(store).unwrap()).take(steps) {
        if store.write(&[set], durability).is_err() {
            break;
        }
    }
    read_split_level(store).unwrap() == SplitLevel(level)
}

#[test]
fn split_is_atomic_across_crashes() {
    let parents = dump(&LARGE.store(0));
    let children = dump(&LARGE.store(1));
    let mut steps = 0;
    let mut is_committed = false;
    while !is_committed {
        steps += 1;
        let store = LARGE.store(0);
        is_committed = split(&store, 1, steps);
        store.crash(0);
        assert_eq!(read_split_level(&store).unwrap().0, u8::from(is_committed));
        let found = dump(&store);
        let live = if is_committed { &children } else { &parents };
        assert!(
            live.iter().all(|pair| found.contains(pair)),
            "after {steps} steps"
        );
        assert!(split(&store, 1, usize::MAX));
        assert!(dump(&store) == children, "after {steps} steps");
    }
    assert!(steps > 3, "{steps}");
}

#[test]
fn leftovers_of_an_abandoned_split_are_discarded() {
    for level in [1, 2] {
        let store = LARGE.store(0);
        assert!(!split(&store, 1, 2));
        // The parents run again, and a new leader truncates their logs.
        let mut set = WriteSet::new();
        for group in layout(0).groups() {
            let tail = RaftEntryKey::range(group, RaftIndex(8), RaftIndex::END);
            set.delete_range(Family::Raft, &tail.from, &tail.to);
        }
        store.write(&[set], Durability::Synced).unwrap();
        assert!(split(&store, level, usize::MAX));
        assert!(dump(&store) == dump(&Log { last: 7, ..LARGE }.store(level)));
    }
}

#[test]
fn split_on_a_full_disk_uses_the_reserve() {
    let store = LARGE.store(0);
    store.mark_full();
    assert!(split(&store, 1, usize::MAX));
    assert!(dump(&store) == dump(&LARGE.store(1)));
}

#[test]
fn only_recent_entries_before_the_checkpoint_are_copied() {
    let long = Log {
        purged: 2,
        checkpoint: 600,
        last: 1200,
        proposal_bytes: 1,
    };
    let store = long.store(0);
    assert!(split(&store, 1, usize::MAX));
    let purged = long.checkpoint - HISTORY_ENTRIES_MAX as u64 - 1;
    assert!(dump(&store) == dump(&Log { purged, ..long }.store(1)));
}
