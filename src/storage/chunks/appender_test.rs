//! Tests of concurrent appends to several disks.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::ChunkStore as _;
use futures_util::future::try_join_all;
use tempfile::TempDir;
use tokio::sync::{Semaphore, oneshot};

use super::FileChunks;
use super::appender::ABANDON_TIMEOUT;
use super::conformance::{ManualClock, sample_bytes, unused};
use super::queue::Put;
use crate::MemoryStore;
use crate::disks::disks_test::{configured, disks_in};
use crate::disks::{CHUNKS_DIRECTORY, Disks};

const CHUNK_BYTES: usize = 1000;

fn open(disks: &Disks, store: &MemoryStore, clock: &Arc<ManualClock>) -> FileChunks {
    let clock = Arc::<ManualClock>::clone(clock);
    FileChunks::open(disks.clone(), Arc::new(store.clone()), None, clock).unwrap()
}

/// Stores the same 60 chunks on every call, each in its own batch.
async fn put_samples(chunks: &FileChunks) -> Vec<ChunkId> {
    let mut ids = Vec::new();
    for number in 0..60 {
        ids.push(
            chunks
                .put(sample_bytes(number, CHUNK_BYTES).into())
                .await
                .unwrap(),
        );
    }
    ids
}

fn disks_of(chunks: &FileChunks, ids: &[ChunkId]) -> BTreeSet<PathBuf> {
    let segments = ids
        .iter()
        .map(|id| chunks.index.location(id).unwrap().unwrap().segment);
    segments
        .map(|number| chunks.index.disk_of(number).unwrap().path.clone())
        .collect()
}

#[tokio::test]
async fn chunks_and_put_times_on_all_hot_disks_survive_a_crash() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a", "b", "c", "warm"]);
    let store = MemoryStore::new();
    let clock = Arc::new(ManualClock::default());
    let mut chunks = open(&disks, &store, &clock);
    let idle = Duration::from_secs(60);
    for _ in 0..2 {
        clock.advance(idle);
        let ids = put_samples(&chunks).await;
        drop(chunks);
        store.crash(0);
        chunks = open(&disks, &store, &clock);
        assert_eq!(disks_of(&chunks, &ids).len(), 3);
        assert_eq!(chunks.index.segments().len(), 3, "segments are reopened");
        assert_eq!(chunks.remove(&ids, idle, unused()).await.unwrap(), 0);
        assert!(chunks.verify_some(None, u64::MAX).await.unwrap().ids.is_empty());
    }
}

#[tokio::test]
async fn concurrent_duplicates_are_stored_once_and_shredded_on_every_disk() {
    let data = TempDir::new().unwrap();
    let chunks = open(
        &disks_in(&data, &["a", "b", "c"]),
        &MemoryStore::new(),
        &Arc::default(),
    );
    let puts = (0..200).map(|number| chunks.put(sample_bytes(number % 2, CHUNK_BYTES).into()));
    try_join_all(puts).await.unwrap();
    assert!(
        chunks.usage().disk_bytes
            < 3 * CHUNK_BYTES as u64 + 200 * atoll_core::format::RecordHeader::BYTES as u64
    );
    let ids = put_samples(&chunks).await;
    chunks.remove(&ids, Duration::ZERO, unused()).await.unwrap();
    chunks.shred().await.unwrap();
    assert!(chunks.usage().disk_bytes < 100, "{:?}", chunks.usage());
}

#[tokio::test]
async fn puts_avoid_a_disk_that_fails_and_use_an_added_disk() {
    let data = TempDir::new().unwrap();
    let disks = disks_in(&data, &["a", "b"]);
    let chunks = open(&disks, &MemoryStore::new(), &Arc::default());
    fs::write(data.path().join("a").join(CHUNKS_DIRECTORY), "not a directory").unwrap();
    disks.configure(&configured(&["a", "b", "c"])).unwrap();
    let ids = put_samples(&chunks).await;
    assert_eq!(disks_of(&chunks, &ids).len(), 2);
}

#[tokio::test]
async fn batch_that_times_out_moves_to_another_disk() {
    let data = TempDir::new().unwrap();
    let chunks = open(
        &disks_in(&data, &["a", "b"]),
        &MemoryStore::new(),
        &Arc::default(),
    );
    put_samples(&chunks).await;
    let id = ChunkId::in_default_scope(b"late");
    let (done, written) = oneshot::channel();
    let put = Put {
        id,
        bytes: "late".into(),
        len: 4,
        moved_from: None,
        retries: 0,
        has_timed_out: false,
        done,
        _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
    };
    let abandoning = chunks.run(move |writer| {
        writer.appender.pending.push_back(put);
        writer.appender.dispatch();
        writer.appender.abandon_overdue(Instant::now() + ABANDON_TIMEOUT);
        assert!(
            writer.seal_segments_with_garbage().is_err(),
            "an erasure must wait"
        );
        Ok(Arc::clone(&writer.appender.abandoned[0].1))
    });
    let hung = abandoning.await.unwrap();
    written.await.unwrap().unwrap();
    assert!(hung.is_read_only() && !disks_of(&chunks, &[id]).contains(&hung.path));
    assert_eq!(chunks.get(id).await.unwrap().unwrap(), "late");
}
