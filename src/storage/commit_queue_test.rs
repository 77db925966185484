//! Tests for batch formation and fsync behavior, using the in-memory store.

use std::sync::mpsc;

use atoll_runtime::env::store::Family;

use super::*;
use crate::MemoryStore;

type Outcome = (usize, Result<(), StoreError>);

fn put(key: &str) -> WriteSet {
    let mut set = WriteSet::new();
    set.put(Family::Rows, key.as_bytes(), b"v");
    set
}

fn completion(sender: &mpsc::Sender<Outcome>, number: usize) -> Completion {
    let sender = sender.clone();
    Box::new(move |result| sender.send((number, result)).unwrap())
}

fn delete(key: &str) -> WriteSet {
    let mut set = WriteSet::new();
    set.delete(Family::Rows, key.as_bytes());
    set
}

/// Submits a row of `bytes` bytes, including its one-byte key.
fn submit(queue: &CommitQueue, sender: &mpsc::Sender<Outcome>, number: usize, bytes: usize) {
    let mut set = WriteSet::new();
    set.put(Family::Rows, b"k", &vec![7; bytes - 1]);
    queue.submit(set, Durability::Synced, completion(sender, number));
}

#[test]
fn batch_ends_at_byte_limit() {
    let queue = CommitQueue::default();
    let (sender, _outcomes) = mpsc::channel();
    let half = limits::COMMIT_BATCH_BYTES_MAX / 2;
    for (number, bytes) in [half, half, half, 4 * half].into_iter().enumerate() {
        submit(&queue, &sender, number, bytes);
    }
    assert_eq!(queue.waiting(), (4, 7 * half));
    let batches: Vec<usize> = std::iter::from_fn(|| queue.take())
        .map(|batch| batch.sets().len())
        .collect();
    assert_eq!((batches, queue.waiting()), (vec![2, 1, 1], (0, 0)));
}

#[test]
fn full_queue_rejects_new_sets_and_keeps_queued_ones() {
    let queue = CommitQueue::default();
    let (sender, outcomes) = mpsc::channel();
    let waiting_sets = limits::COMMIT_QUEUE_SETS_MAX;
    for number in 0..=waiting_sets {
        submit(&queue, &sender, number, 2);
    }
    let rejection = StoreError::Overloaded {
        waiting_sets,
        waiting_bytes: 2 * waiting_sets,
    };
    let results: Vec<_> = outcomes.try_iter().collect();
    assert_eq!(results, [(waiting_sets, Err(rejection))]);
    assert_eq!(queue.take().unwrap().sets().len(), waiting_sets);
}

#[test]
fn batch_is_in_flight_until_next_take() {
    let queue = CommitQueue::default();
    let (sender, _outcomes) = mpsc::channel();
    submit(&queue, &sender, 0, 2);
    assert_eq!(queue.batch_in_flight(), None, "no batch has been taken yet");
    assert!(queue.take().is_some());
    let first = queue.batch_in_flight();
    submit(&queue, &sender, 1, 2);
    assert!(first.is_some() && queue.batch_in_flight() == first);
    assert!(queue.take().is_some());
    assert!(queue.batch_in_flight() > first);
    assert!(queue.take().is_none());
    assert_eq!(queue.batch_in_flight(), None);
}

/// Writes the queued sets as one batch, as a committer would.
fn write_batch(queue: &CommitQueue, store: &MemoryStore) -> Durability {
    let mut batch = queue.take().unwrap();
    let durability = batch.durability();
    let result = batch.write(store);
    batch.complete(store, &result);
    durability
}

#[test]
fn deferred_batch_is_readable_immediately_and_durable_after_next_sync() {
    let store = MemoryStore::new();
    let queue = CommitQueue::default();
    let (sender, outcomes) = mpsc::channel();
    for number in 0..2 {
        queue.submit(
            put(&number.to_string()),
            Durability::Deferred,
            completion(&sender, number),
        );
    }
    assert_eq!(write_batch(&queue, &store), Durability::Deferred);
    let results: Vec<_> = outcomes.try_iter().collect();
    assert_eq!(results, [(0, Ok(())), (1, Ok(()))]);
    assert!(store.get(Family::Rows, b"0").unwrap().is_some());
    assert_eq!(store.deferred_writes(), 1, "one write, and no fsync");
    store.crash(0);
    assert!(store.get(Family::Rows, b"0").unwrap().is_none());

    for (key, durability) in [("a", Durability::Deferred), ("b", Durability::Synced)] {
        queue.submit(put(key), durability, completion(&sender, 2));
        assert_eq!(write_batch(&queue, &store), durability);
    }
    store.crash(0);
    assert!(store.get(Family::Rows, b"a").unwrap().is_some());
}

#[test]
fn one_synced_set_syncs_whole_batch() {
    for synced in 0..3 {
        let store = MemoryStore::new();
        let queue = CommitQueue::default();
        let (sender, outcomes) = mpsc::channel();
        for number in 0..3 {
            let durability = if number == synced {
                Durability::Synced
            } else {
                Durability::Deferred
            };
            queue.submit(put(&number.to_string()), durability, completion(&sender, number));
        }
        assert_eq!(write_batch(&queue, &store), Durability::Synced);
        assert_eq!((outcomes.try_iter().count(), store.deferred_writes()), (3, 0));
        store.crash(0);
        for number in 0..3 {
            let found = store.get(Family::Rows, number.to_string().as_bytes());
            assert!(found.unwrap().is_some(), "{number} of a batch synced by {synced}");
        }
    }
}

#[test]
fn sets_apply_in_submission_order_regardless_of_durability() {
    use Durability::{Deferred, Synced};
    for durabilities in [[Deferred, Synced], [Synced, Deferred], [Deferred, Deferred]] {
        let store = MemoryStore::new();
        let queue = CommitQueue::default();
        let (sender, outcomes) = mpsc::channel();
        queue.submit(put("k"), durabilities[0], completion(&sender, 0));
        queue.submit(delete("k"), durabilities[1], completion(&sender, 1));
        queue.submit(put("l"), durabilities[0], completion(&sender, 2));
        write_batch(&queue, &store);
        let order: Vec<usize> = outcomes.try_iter().map(|(number, _)| number).collect();
        assert_eq!(order, [0, 1, 2]);
        assert!(store.get(Family::Rows, b"k").unwrap().is_none());
        assert!(store.get(Family::Rows, b"l").unwrap().is_some());
    }
}

#[test]
fn trim_retried_alone_keeps_its_durability() {
    for (durability, deferred) in [(Durability::Deferred, 1), (Durability::Synced, 0)] {
        let store = MemoryStore::new();
        let queue = CommitQueue::default();
        let (sender, outcomes) = mpsc::channel();
        let mut trim = WriteSet::new();
        trim.delete_range(Family::Rows, b"a", b"b");
        queue.submit(put("a"), Durability::Synced, completion(&sender, 0));
        write_batch(&queue, &store);
        store.mark_full();
        queue.submit(put("b"), Durability::Synced, completion(&sender, 1));
        queue.submit(trim, durability, completion(&sender, 2));
        write_batch(&queue, &store);
        let written: Vec<_> = outcomes.try_iter().map(|(_, result)| result.is_ok()).collect();
        assert_eq!(written, [true, false, true]);
        assert_eq!(store.deferred_writes(), deferred);
        assert!(store.get(Family::Rows, b"a").unwrap().is_none());
    }
}

#[test]
fn coalescing_delays_the_wakeup_only_for_deferred_sets() {
    for (durability, stays_asleep) in [(Durability::Deferred, true), (Durability::Synced, false)] {
        let queue = CommitQueue::default();
        let (sender, _outcomes) = mpsc::channel();
        queue.lock().idle = true;
        queue.coalesce(&|| {
            queue.submit(put("a"), durability, completion(&sender, 0));
            assert_eq!(queue.lock().idle, stays_asleep);
        });
        assert!(!queue.lock().idle);
    }
}
