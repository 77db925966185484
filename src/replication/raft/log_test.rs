//! Tests for the Raft log on both stores: durability, completion order and errors.

use std::error::Error;

use atoll_core::format::group::PartitionProposal;
use atoll_core::model::ids::{PartitionId, SubKey};
use atoll_core::model::partitions::Entry;
use atoll_core::model::records::change::Delta;
use atoll_runtime::env::store::{Completion, ReserveShare};
use atoll_storage::rocks::test_kit::open;
use atoll_storage::{CommitQueue, FailedWrite, MemoryStore};
use bytes::Bytes;
use futures_util::FutureExt;
use openraft::storage::RaftLogStorageExt;
use tokio::task::JoinSet;

use super::*;
use crate::raft::log_test_kit::{
    GROUP, Machine, all_entries, entries, entry, entry_with_payload, id, log_bounds, log_on, node,
};
use crate::raft::stored::IntoStored;
use crate::test_kit::{commit, dot};

/// Formats an error with its chain of sources.
fn error_text(error: &StorageError) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

#[tokio::test]
async fn entries_vote_and_purge_mark_survive_a_crash() {
    for machine in Machine::on_both_stores() {
        let mut log = machine.log(GROUP);
        assert_eq!(log_bounds(&mut log).await, (None, None));
        assert_eq!(log.read_vote().await.unwrap(), None);
        log.blocking_append(entries(1, 0..10)).await.unwrap();
        log.purge(id(1, 3)).await.unwrap();
        log.truncate(id(1, 8)).await.unwrap();
        log.blocking_append(entries(2, 8..9)).await.unwrap();
        let vote = OpenraftVote::new_committed(3, node("n2"));
        log.save_vote(&vote).await.unwrap();

        let machine = machine.crash();
        let mut log = machine.log(GROUP);
        assert_eq!(log.read_vote().await.unwrap(), Some(vote));
        assert_eq!(log_bounds(&mut log).await, (Some(id(1, 3)), Some(id(2, 8))));
        let expected = [entries(1, 4..8), entries(2, 8..9)].concat();
        assert_eq!(all_entries(&mut log).await, expected);
    }
}

#[tokio::test]
async fn deletes_may_use_more_of_the_disk_reserve_than_new_data() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    store.set_disk_reserve_bytes(u64::MAX);
    let store: Arc<dyn Store> = Arc::new(store);
    let share_of = |delta: Delta| {
        let mut commit = commit(dot("eu", 1));
        commit.changes[0].delta = delta;
        let entry = Entry {
            commits: vec![commit.into()],
            ..Entry::default()
        };
        let proposal = PartitionProposal {
            number: 1,
            entry: Some(group::encode_entry(&entry).into()),
        };
        let batch = ProposalBatch {
            epoch: epoch_of(&OpenraftVote::new(1, node("n1"))).unwrap(),
            boot_id: 1,
            proposals: vec![(GROUP.first, proposal)],
        };
        let queue = Arc::new(CommitQueue::default());
        let committer: Arc<dyn Committer> = queue.clone();
        let mut log = log_on(GROUP, &store, &committer);
        let append = log.blocking_append([entry_with_payload(1, 0, batch.encode())]);
        assert!(append.now_or_never().is_none());
        queue.take().unwrap().sets()[0].reserve_share()
    };
    let member = || SubKey::new("m").unwrap();
    assert!(share_of(Delta::MemberAdd { member: member() }) < ReserveShare::Deletion);
    assert!(share_of(Delta::MemberRemove { member: member() }) > ReserveShare::Deletion);
}

#[tokio::test]
async fn entry_is_readable_after_write_and_acknowledged_after_sync() {
    let memory = MemoryStore::new();
    let store: Arc<dyn Store> = Arc::new(memory.clone());
    let queue = Arc::new(CommitQueue::default());
    let committer: Arc<dyn Committer> = queue.clone();
    let mut log = log_on(GROUP, &store, &committer);
    let mut reader = log_on(GROUP, &store, &committer);

    let mut append = Box::pin(log.blocking_append(entries(1, 0..2)));
    assert!((&mut append).now_or_never().is_none());
    let mut group = queue.take().unwrap();
    assert_eq!(group.durability(), Durability::Synced);
    assert!(all_entries(&mut reader).await.is_empty());
    assert!((&mut append).now_or_never().is_none());
    let result = group.write(store.as_ref());
    assert_eq!(memory.deferred_writes(), 0);
    assert_eq!(all_entries(&mut reader).await, entries(1, 0..2));
    assert!(
        (&mut append).now_or_never().is_none(),
        "the committer has not reported completion yet"
    );
    group.complete(store.as_ref(), &result);
    append.await.unwrap();
    memory.crash(0);
    assert_eq!(all_entries(&mut reader).await, entries(1, 0..2));
}

#[tokio::test]
async fn cache_serves_recent_entries_but_not_removed_ones() {
    let machine = Machine::in_memory(&MemoryStore::new());
    let mut log = machine.log(GROUP);
    let mut other = machine.log(GROUP);
    log.blocking_append(entries(1, 0..6)).await.unwrap();
    let mut reader = log.get_log_reader().await;
    // Truncate through a second handle, which bypasses the first handle's cache.
    other.truncate(id(1, 0)).await.unwrap();
    assert!(other.try_get_log_entries(0..6).await.unwrap().is_empty());
    assert_eq!(log.try_get_log_entries(1..6).await.unwrap(), entries(1, 1..6));
    assert_eq!(
        reader.limited_get_log_entries(4, 6).await.unwrap(),
        entries(1, 4..6)
    );

    log.purge(id(1, 1)).await.unwrap();
    log.truncate(id(1, 4)).await.unwrap();
    assert!(log.try_get_log_entries(3..5).await.unwrap().is_empty());
    assert!(reader.limited_get_log_entries(1, 3).await.unwrap().is_empty());
    assert_eq!(log.try_get_log_entries(2..4).await.unwrap(), entries(1, 2..4));
    log.blocking_append(entries(2, 4..5)).await.unwrap();
    let expected = [entries(1, 3..4), entries(2, 4..5)].concat();
    assert_eq!(reader.limited_get_log_entries(3, 5).await.unwrap(), expected);
}

#[tokio::test]
async fn replication_reader_returns_nothing_after_gap_or_vote_change() {
    // Read once from the cache and once from the store, as after a restart.
    for is_cached in [true, false] {
        let machine = Machine::in_memory(&MemoryStore::new());
        let mut log = machine.log(GROUP);
        log.save_vote(&OpenraftVote::new(1, node("n1"))).await.unwrap();
        log.blocking_append(entries(1, 0..6)).await.unwrap();
        if !is_cached {
            log = machine.log(GROUP);
            log.read_vote().await.unwrap();
        }
        let mut sender = log.get_log_reader().await;
        // The node wins the election with the same vote.
        log.save_vote(&OpenraftVote::new_committed(1, node("n1")))
            .await
            .unwrap();
        log.purge(id(1, 1)).await.unwrap();
        assert!(sender.limited_get_log_entries(0, 6).await.unwrap().is_empty());
        assert_eq!(
            sender.limited_get_log_entries(2, 6).await.unwrap(),
            entries(1, 2..6)
        );
        // A new leader replaces entries that the old replication stream has already sent.
        log.save_vote(&OpenraftVote::new_committed(2, node("n2")))
            .await
            .unwrap();
        log.truncate(id(1, 3)).await.unwrap();
        log.blocking_append(entries(2, 3..6)).await.unwrap();
        assert!(sender.limited_get_log_entries(4, 6).await.unwrap().is_empty());
        let mut next = log.get_log_reader().await;
        assert_eq!(
            next.limited_get_log_entries(4, 6).await.unwrap(),
            entries(2, 4..6)
        );
    }
}

/// A committer that reports success without syncing.
struct LyingCommitter(MemoryStore);

impl Committer for LyingCommitter {
    fn submit(&self, set: WriteSet, _: Durability, done: Completion) {
        done(self.0.write(&[set], Durability::Deferred));
    }
}

#[tokio::test]
async fn crash_exposes_committer_that_skips_sync() {
    let memory = MemoryStore::new();
    let store: Arc<dyn Store> = Arc::new(memory.clone());
    let committer: Arc<dyn Committer> = Arc::new(LyingCommitter(memory.clone()));
    let mut log = log_on(GROUP, &store, &committer);
    log.blocking_append(entries(1, 0..2)).await.unwrap();
    log.save_vote(&OpenraftVote::new(1, node("n1"))).await.unwrap();
    memory.crash(0);
    assert!(all_entries(&mut log).await.is_empty());
    assert_eq!(log.read_vote().await.unwrap(), None);
}

#[tokio::test]
async fn truncate_and_purge_become_durable_with_next_sync() {
    for is_synced in [false, true] {
        let memory = MemoryStore::new();
        let machine = Machine::in_memory(&memory);
        let mut log = machine.log(GROUP);
        log.blocking_append(entries(1, 0..6)).await.unwrap();
        log.purge(id(1, 1)).await.unwrap();
        log.truncate(id(1, 4)).await.unwrap();
        assert_eq!(memory.deferred_writes(), 2);
        assert_eq!(all_entries(&mut log).await, entries(1, 2..4));
        if is_synced {
            log.save_vote(&OpenraftVote::new(2, node("n2"))).await.unwrap();
        }
        let machine = machine.crash();
        let mut log = machine.log(GROUP);
        let (remaining, purged) = if is_synced {
            (entries(1, 2..4), Some(id(1, 1)))
        } else {
            (entries(1, 0..6), None)
        };
        assert_eq!(all_entries(&mut log).await, remaining);
        assert_eq!(log_bounds(&mut log).await.0, purged);
    }
}

#[tokio::test]
async fn indeterminate_write_fails_without_affecting_other_groups() {
    for (outcome, remaining) in [(FailedWrite::Lost, 0), (FailedWrite::Landed, 2)] {
        let memory = MemoryStore::new();
        let machine = Machine::in_memory(&memory);
        let mut log = machine.log(GROUP);
        let mut other = machine.log(GroupId::single(PartitionId(4)));
        memory.fail_next_writes(1, outcome);
        let error = log.blocking_append(entries(1, 0..2)).await.unwrap_err();
        assert!(
            error_text(&error).contains("its outcome is unknown"),
            "{}",
            error_text(&error)
        );
        memory.recover().unwrap();
        assert_eq!(all_entries(&mut log).await.len(), remaining);
        other.blocking_append(entries(1, 0..3)).await.unwrap();

        memory.fail_next_writes(1, outcome);
        let error = log
            .save_vote(&OpenraftVote::new(1, node("n1")))
            .await
            .unwrap_err();
        assert!(
            error_text(&error).contains("its outcome is unknown"),
            "{}",
            error_text(&error)
        );
        memory.recover().unwrap();
        assert_eq!(log.read_vote().await.unwrap().is_some(), remaining > 0);
        assert_eq!(all_entries(&mut other).await.len(), 3);
    }
}

#[tokio::test]
async fn full_disk_allows_only_purge_and_truncate() {
    let memory = MemoryStore::new();
    let machine = Machine::in_memory(&memory);
    let mut log = machine.log(GROUP);
    log.blocking_append(entries(1, 0..10)).await.unwrap();
    memory.mark_full();
    let error = log.blocking_append(entries(1, 10..11)).await.unwrap_err();
    assert!(error_text(&error).contains("disk full"), "{}", error_text(&error));
    assert!(log.save_vote(&OpenraftVote::new(1, node("n1"))).await.is_err());
    log.purge(id(1, 4)).await.unwrap();
    log.truncate(id(1, 8)).await.unwrap();
    assert_eq!(all_entries(&mut log).await, entries(1, 5..8));
    memory.clear_full();
    log.blocking_append(entries(1, 8..9)).await.unwrap();
    assert_eq!(all_entries(&mut log).await, entries(1, 5..9));
}

#[tokio::test]
async fn closed_committer_rejects_writes() {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let queue = CommitQueue::default();
    queue.close();
    let mut log = log_on(GROUP, &store, &(Arc::new(queue) as Arc<dyn Committer>));
    let error = log.blocking_append(entries(1, 0..1)).await.unwrap_err();
    assert!(error_text(&error).contains("closed"), "{}", error_text(&error));
    let error = log.purge(id(1, 1)).await.unwrap_err();
    assert!(error_text(&error).contains("closed"), "{}", error_text(&error));
}

#[tokio::test]
async fn purge_is_monotonic_and_may_pass_last_entry() {
    for machine in Machine::on_both_stores() {
        let mut log = machine.log(GROUP);
        log.blocking_append(entries(1, 0..5)).await.unwrap();
        // Installing a snapshot purges past the end of the log like this.
        log.purge(id(4, 20)).await.unwrap();
        assert_eq!(log_bounds(&mut log).await, (Some(id(4, 20)), Some(id(4, 20))));
        assert!(all_entries(&mut log).await.is_empty());
        log.purge(id(1, 7)).await.unwrap();
        log.purge(id(4, 20)).await.unwrap();
        assert_eq!(log_bounds(&mut log).await, (Some(id(4, 20)), Some(id(4, 20))));
        log.blocking_append(entries(4, 21..24)).await.unwrap();
        log.purge(id(4, 21)).await.unwrap();
        assert_eq!(log_bounds(&mut log).await, (Some(id(4, 21)), Some(id(4, 23))));
        let machine = machine.crash();
        let mut log = machine.log(GROUP);
        assert_eq!(all_entries(&mut log).await.last(), Some(&entry(4, 23)));
    }
}

#[tokio::test]
async fn reads_support_all_range_bounds() {
    for machine in Machine::on_both_stores() {
        let mut log = machine.log(GROUP);
        log.blocking_append(entries(1, 0..10)).await.unwrap();
        let excluded = (Bound::Excluded(7), Bound::Unbounded);
        assert_eq!(
            log.try_get_log_entries(excluded).await.unwrap(),
            entries(1, 8..10)
        );
        assert_eq!(log.try_get_log_entries(3..=5).await.unwrap(), entries(1, 3..6));
        assert_eq!(log.try_get_log_entries(..2).await.unwrap(), entries(1, 0..2));
        assert_eq!(log.try_get_log_entries(8..99).await.unwrap(), entries(1, 8..10));
        assert!(log.try_get_log_entries(5..5).await.unwrap().is_empty());
        assert!(log.try_get_log_entries(10..).await.unwrap().is_empty());
        #[expect(clippy::reversed_empty_ranges, reason = "the reversed range is under test")]
        let inverted = log.try_get_log_entries(5..3).await.unwrap();
        assert!(inverted.is_empty());
    }
}

#[tokio::test]
async fn limited_read_is_bounded_but_returns_at_least_one_entry() {
    for machine in Machine::on_both_stores() {
        let mut log = machine.log(GROUP);
        let third = Bytes::from(vec![7; limits::RAFT_READ_BYTES_MAX / 3 - 100]);
        let large = Bytes::from(vec![8; limits::RAFT_READ_BYTES_MAX + 1]);
        let mut written: Vec<_> = (0..5)
            .map(|index| entry_with_payload(1, index, third.clone()))
            .collect();
        written.push(entry_with_payload(1, 5, large));
        written.push(entry(1, 6));
        log.blocking_append(written.clone()).await.unwrap();
        let mut reader = log.get_log_reader().await;
        assert_eq!(reader.limited_get_log_entries(0, 7).await.unwrap(), written[0..3]);
        assert_eq!(reader.limited_get_log_entries(1, 2).await.unwrap(), written[1..2]);
        assert_eq!(reader.limited_get_log_entries(3, 7).await.unwrap(), written[3..5]);
        assert_eq!(reader.limited_get_log_entries(5, 7).await.unwrap(), written[5..6]);
        assert!(reader.limited_get_log_entries(3, 3).await.unwrap().is_empty());
        assert_eq!(log.try_get_log_entries(0..7).await.unwrap(), written);
    }
}

#[tokio::test]
async fn corrupt_entry_is_an_error_not_a_gap() {
    let memory = MemoryStore::new();
    let machine = Machine::in_memory(&memory);
    machine
        .log(GROUP)
        .blocking_append(entries(1, 0..3))
        .await
        .unwrap();
    // Reopen the log, because recently appended entries would be served from the cache.
    let mut log = machine.log(GROUP);
    let key = RaftEntryKey {
        group: GROUP,
        index: RaftIndex(2),
    };
    let other = encode_entry(&entry(1, 1).into_stored());
    for (corrupt_value, expected) in [
        (&b"\x01"[..], "a raft entry cannot be decoded"),
        (&other, "entry 1 is stored at index 2"),
    ] {
        let mut set = WriteSet::new();
        set.put(Family::Raft, &key.encode(), corrupt_value);
        memory.write(&[set], Durability::Synced).unwrap();
        let error = log.try_get_log_entries(0..3).await.unwrap_err();
        assert!(error_text(&error).contains(expected), "{}", error_text(&error));
        assert!(log.limited_get_log_entries(0, 3).await.is_err());
        assert!(log.get_log_state().await.is_err());
        assert_eq!(log.try_get_log_entries(0..2).await.unwrap(), entries(1, 0..2));
    }
    let mut set = WriteSet::new();
    set.put(Family::Raft, &raft::vote(GROUP), b"");
    set.put(Family::Raft, &raft::purged(GROUP), b"");
    memory.write(&[set], Durability::Synced).unwrap();
    assert!(log.read_vote().await.is_err());
    assert!(log.purge(id(1, 1)).await.is_err());
}

const PARTITIONS: u16 = 64;

/// Returns the expected purge marker and entries of a partition's log at the end of the test.
fn expected_log(partition: u16) -> (Option<LogId>, Vec<OpenraftEntry>) {
    let term = u64::from(partition) + 1;
    match partition % 3 {
        0 => (None, entries(term, 0..1000)),
        1 => (Some(id(term, 499)), entries(term, 500..1000)),
        _ => (
            None,
            [entries(term, 0..900), entries(term + 1, 900..950)].concat(),
        ),
    }
}

async fn populate(mut log: GroupLog, partition: u16) {
    let term = u64::from(partition) + 1;
    for batch in 0..100 {
        let batch = entries(term, batch * 10..batch * 10 + 10);
        log.blocking_append(batch).await.unwrap();
    }
    match partition % 3 {
        0 => {}
        1 => log.purge(id(term, 499)).await.unwrap(),
        _ => {
            log.truncate(id(term, 900)).await.unwrap();
            log.blocking_append(entries(term + 1, 900..950)).await.unwrap();
        }
    }
    log.save_vote(&OpenraftVote::new(term, node("n1"))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn groups_sharing_a_committer_are_isolated() {
    for machine in Machine::on_both_stores() {
        let mut groups = JoinSet::new();
        for partition in 0..PARTITIONS {
            groups.spawn(populate(
                machine.log(GroupId::single(PartitionId(partition))),
                partition,
            ));
        }
        while let Some(result) = groups.join_next().await {
            result.unwrap();
        }
        let machine = machine.crash();
        for partition in 0..PARTITIONS {
            let mut log = machine.log(GroupId::single(PartitionId(partition)));
            let (purged, remaining) = expected_log(partition);
            assert_eq!(log_bounds(&mut log).await.0, purged, "{partition}");
            assert!(all_entries(&mut log).await == remaining, "{partition}");
            let vote = log.read_vote().await.unwrap().unwrap();
            assert_eq!(vote.leader_id.term, u64::from(partition) + 1);
        }
    }
}
