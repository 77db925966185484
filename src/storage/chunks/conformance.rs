//! Conformance suite for [`ChunkStore`], run against both the segment file store and the in-memory
//! store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::{ChunkError, ChunkStore, Clock, IsUsed};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

/// A manually advanced clock.
#[derive(Default)]
pub(crate) struct ManualClock(AtomicU64);

impl ManualClock {
    pub(crate) fn advance(&self, time: Duration) {
        let millis = u64::try_from(time.as_millis()).unwrap();
        self.0.fetch_add(millis, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> WallTime {
        WallTime::from_millis(1_750_000_000_000 + self.0.load(Ordering::SeqCst))
    }

    fn tick(&self) -> Tick {
        Tick::from_millis(self.0.load(Ordering::SeqCst))
    }
}

/// A chunk store under test that can be crashed and reopened.
pub(super) trait ChunkStoreHarness {
    fn chunks(&self) -> Arc<dyn ChunkStore>;
    fn clock(&self) -> &ManualClock;
    /// Crashes and reopens the store. All other references to the store must be dropped first.
    fn reopen(&mut self);
    /// Corrupts a chunk's stored bytes.
    fn corrupt(&self, id: &ChunkId);
}

/// Runs each check against a fresh store.
pub(super) async fn check(new_harness: impl Fn() -> Box<dyn ChunkStoreHarness>) {
    put_and_get_round_trip(new_harness().as_mut()).await;
    repeated_put_deduplicates_and_refreshes_put_time(new_harness().as_mut()).await;
    remove_skips_pinned_and_referenced_chunks(new_harness().as_mut()).await;
    pagination_covers_all_chunks(new_harness().as_mut()).await;
    corruption_is_detected_and_repaired_by_put(new_harness().as_mut()).await;
    referenced_chunks_survive_concurrent_gc(new_harness().as_mut()).await;
}

pub(super) fn sample_bytes(number: u32, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&number.to_be_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    Bytes::from(bytes)
}

pub(super) fn unused() -> IsUsed {
    Arc::new(|_| Ok(false))
}

async fn put_and_get_round_trip(harness: &mut dyn ChunkStoreHarness) {
    let lengths = [0, 1, 300, 64 * 1024, 64 * 1024 + 1, limits::CHUNK_BYTES_MAX];
    let all: Vec<Bytes> = (0..)
        .zip(lengths)
        .map(|(number, len)| sample_bytes(number, len))
        .collect();
    let ids: Vec<ChunkId> = all.iter().map(|bytes| ChunkId::in_default_scope(bytes)).collect();
    let chunks = harness.chunks();
    assert_eq!(chunks.has(&ids).await.unwrap(), [false; 6]);
    for put in join_all(all.iter().map(|bytes| chunks.put(bytes.clone().into()))).await {
        assert!(ids.contains(&put.unwrap()));
    }
    drop(chunks);
    for _ in 0..3 {
        let chunks = harness.chunks();
        assert_eq!(chunks.has(&ids).await.unwrap(), [true; 6]);
        for (id, bytes) in ids.iter().zip(&all) {
            assert!(chunks.get(*id).await.unwrap().as_ref() == Some(bytes));
        }
        assert_eq!(
            chunks.get(ChunkId::in_default_scope(b"another")).await.unwrap(),
            None
        );
        let usage = chunks.usage();
        let bytes: usize = lengths.iter().sum();
        assert_eq!((usage.chunks, usage.bytes), (6, bytes as u64));
        assert!(usage.disk_bytes >= usage.bytes);
        drop(chunks);
        harness.reopen();
    }
}

async fn repeated_put_deduplicates_and_refreshes_put_time(harness: &mut dyn ChunkStoreHarness) {
    const HOUR: Duration = Duration::from_secs(3600);
    let chunks = harness.chunks();
    let id = chunks.put(Bytes::from_static(b"a").into()).await.unwrap();
    harness.clock().advance(HOUR);
    let puts = (0..5).map(|_| chunks.put(Bytes::from_static(b"a").into()));
    for put in join_all(puts).await {
        assert_eq!(put.unwrap(), id);
    }
    assert_eq!(chunks.usage().chunks, 1);
    drop(chunks);
    // The refreshed put time must survive the loss of unsynced index writes.
    harness.reopen();
    let chunks = harness.chunks();
    assert_eq!(chunks.usage().chunks, 1);
    assert_eq!(chunks.remove(&[id], HOUR, unused()).await.unwrap(), 0);
    harness.clock().advance(HOUR);
    assert_eq!(chunks.remove(&[id], HOUR, unused()).await.unwrap(), 1);
}

async fn remove_skips_pinned_and_referenced_chunks(harness: &mut dyn ChunkStoreHarness) {
    let chunks = harness.chunks();
    let mut ids = Vec::new();
    for bytes in [b"a", b"b", b"c"] {
        ids.push(chunks.put(Bytes::from_static(bytes).into()).await.unwrap());
    }
    let pinned = ids[0];
    let used = ids[1];
    let free = ids[2];
    let is_used: IsUsed = Arc::new(move |id| Ok(*id == used));
    let pins = (chunks.pin(pinned), chunks.pin(pinned));
    let removed = chunks.remove(&ids, Duration::ZERO, Arc::clone(&is_used)).await;
    assert_eq!(removed.unwrap(), 1);
    assert_eq!(chunks.has(&ids).await.unwrap(), [true, true, false]);
    assert_eq!(chunks.get(free).await.unwrap(), None);
    drop(pins.0);
    assert_eq!(
        chunks
            .remove(&ids, Duration::ZERO, Arc::clone(&is_used))
            .await
            .unwrap(),
        0
    );
    drop(pins.1);
    assert_eq!(chunks.remove(&ids, Duration::ZERO, is_used).await.unwrap(), 1);
    chunks.compact().await.unwrap();
    assert_eq!(chunks.has(&ids).await.unwrap(), [false, true, false]);
    assert_eq!(chunks.put(Bytes::from_static(b"c").into()).await.unwrap(), free);
    drop(chunks);
    harness.reopen();
    let chunks = harness.chunks();
    assert_eq!(chunks.get(free).await.unwrap().unwrap(), "c");
    assert_eq!(chunks.get(used).await.unwrap().unwrap(), "b");
}

async fn pagination_covers_all_chunks(harness: &mut dyn ChunkStoreHarness) {
    let chunks = harness.chunks();
    let count = u32::try_from(limits::CHUNK_PAGE_MAX).unwrap() + 100;
    let puts = (0..count).map(|number| chunks.put(sample_bytes(number, 10).into()));
    let ids: BTreeSet<ChunkId> = join_all(puts).await.into_iter().map(Result::unwrap).collect();
    let mut listed = Vec::new();
    let mut after = None;
    loop {
        let page = chunks.list(after).await.unwrap();
        listed.extend(page.ids);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert!(
        listed.iter().eq(&ids),
        "each chunk should be listed once, in order"
    );
    let mut pages = 0;
    loop {
        let page = chunks.verify_some(after, 1000).await.unwrap();
        assert!(page.ids.is_empty());
        after = page.next;
        if after.is_none() {
            break;
        }
        pages += 1;
    }
    assert!(pages >= count / 100, "{pages}");
}

async fn corruption_is_detected_and_repaired_by_put(harness: &mut dyn ChunkStoreHarness) {
    let chunks = harness.chunks();
    let good = sample_bytes(1, 1000);
    let bad = sample_bytes(2, 1000);
    let ids = [
        chunks.put(good.clone().into()).await.unwrap(),
        chunks.put(bad.clone().into()).await.unwrap(),
    ];
    for is_read in [true, false] {
        let detected = chunks.corruptions_detected();
        harness.corrupt(&ids[1]);
        if is_read {
            let error = chunks.get(ids[1]).await.unwrap_err();
            assert!(
                matches!(error, ChunkError::Corrupt { id, .. } if id == ids[1]),
                "{error}"
            );
        } else {
            assert_eq!(chunks.verify_some(None, u64::MAX).await.unwrap().ids, [ids[1]]);
        }
        chunks.get(ids[1]).await.unwrap_err();
        assert_eq!(chunks.corruptions_detected(), detected + 1);
        assert_eq!(chunks.take_corrupt(), [ids[1]]);
        assert_eq!(chunks.has(&ids).await.unwrap(), [true, false]);
        chunks.put(bad.clone().into()).await.unwrap();
        assert_eq!(chunks.has(&ids).await.unwrap(), [true, true]);
        assert_eq!(chunks.get(ids[1]).await.unwrap().as_ref(), Some(&bad));
        assert_eq!(chunks.get(ids[0]).await.unwrap().as_ref(), Some(&good));
        assert_eq!(chunks.usage().chunks, 2);
    }
}

/// Shared state for clients that briefly reference chunks while garbage collection runs.
struct GcRace {
    chunks: Arc<dyn ChunkStore>,
    /// Reference count per chunk, standing in for references from rows.
    references: Mutex<BTreeMap<ChunkId, usize>>,
    removed: AtomicU64,
    is_done: AtomicBool,
}

/// Number of distinct chunks that the clients reference.
const RACE_CHUNKS: u32 = 11;
/// Number of removals after which the race ends, unless the round limit is reached first.
const RACE_REMOVALS: u64 = 100;
const RACE_ROUNDS_MAX: u32 = 100_000;

impl GcRace {
    /// References one chunk at a time, following the port's pinning protocol.
    async fn run_client(self: Arc<Self>, client: u32) {
        for round in 0..RACE_ROUNDS_MAX {
            let bytes = sample_bytes((client * 3 + round) % RACE_CHUNKS, 200);
            let id = ChunkId::in_default_scope(&bytes);
            let pin = self.chunks.pin(id);
            // A pinned chunk that is present is guaranteed to stay present.
            if round % 3 == 0 || self.chunks.has(&[id]).await.unwrap() == [false] {
                assert_eq!(self.chunks.put(bytes.clone().into()).await.unwrap(), id);
            }
            *self.references.lock().entry(id).or_default() += 1;
            drop(pin);
            tokio::task::yield_now().await;
            let found = self.chunks.get(id).await.unwrap();
            assert!(
                found == Some(bytes),
                "{id} is missing in round {round} of client {client}"
            );
            self.release(&id);
            if self.removed.load(Ordering::SeqCst) >= RACE_REMOVALS {
                break;
            }
        }
    }

    fn release(&self, id: &ChunkId) {
        let mut references = self.references.lock();
        let count = references.get_mut(id).unwrap();
        *count -= 1;
        if *count == 0 {
            references.remove(id);
        }
    }

    async fn collect_garbage(self: Arc<Self>) {
        let ids: Vec<ChunkId> = (0..RACE_CHUNKS)
            .map(|number| ChunkId::in_default_scope(&sample_bytes(number, 200)))
            .collect();
        let race = Arc::clone(&self);
        let is_used: IsUsed = Arc::new(move |id| Ok(race.references.lock().contains_key(id)));
        while !self.is_done.load(Ordering::SeqCst) {
            let removed = self.chunks.remove(&ids, Duration::ZERO, Arc::clone(&is_used));
            self.removed.fetch_add(removed.await.unwrap(), Ordering::SeqCst);
            tokio::task::yield_now().await;
        }
    }

    async fn compact(self: Arc<Self>) {
        while !self.is_done.load(Ordering::SeqCst) {
            self.chunks.compact().await.unwrap();
            tokio::task::yield_now().await;
        }
    }
}

async fn referenced_chunks_survive_concurrent_gc(harness: &mut dyn ChunkStoreHarness) {
    let race = Arc::new(GcRace {
        chunks: harness.chunks(),
        references: Mutex::default(),
        removed: AtomicU64::new(0),
        is_done: AtomicBool::new(false),
    });
    let collecting = [
        tokio::spawn(Arc::clone(&race).collect_garbage()),
        tokio::spawn(Arc::clone(&race).compact()),
    ];
    let clients = (0..4).map(|client| tokio::spawn(Arc::clone(&race).run_client(client)));
    let clients = join_all(clients).await;
    race.is_done.store(true, Ordering::SeqCst);
    for task in join_all(collecting).await.into_iter().chain(clients) {
        task.unwrap();
    }
    assert!(race.removed.load(Ordering::SeqCst) >= RACE_REMOVALS);
    let left = race.chunks.list(None).await.unwrap().ids;
    assert_eq!(left.len() as u64, race.chunks.usage().chunks);
}
