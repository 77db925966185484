//! Tests for the segment file chunk store: crash recovery, corruption, full disks and compaction.

use std::fs;
use std::path::{Path, PathBuf};

use atoll_core::format::keys::chunks as keys;
use atoll_core::format::{RecordHeader, SegmentNumber};
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::time::timeout;

use super::conformance::{self, ChunkStoreHarness, ManualClock, sample_bytes, unused};
use super::*;
use crate::disks::CHUNKS_DIRECTORY;
use crate::rocks::test_kit::{self, SmallVolume};
use crate::stopping_store::StoppingStore;
use crate::{MemoryStore, RocksStore};

/// Small enough that a few chunks fill a segment.
const SEGMENT_BYTES: u64 = 10_000;

fn open(data: &Path, store: &MemoryStore) -> FileChunks {
    let clock = Arc::new(ManualClock::default());
    FileChunks::open_with(
        Disks::new(data, 0),
        Arc::new(store.clone()),
        None,
        clock,
        SEGMENT_BYTES,
    )
    .unwrap()
}

fn locate(store: &dyn Store, id: &ChunkId) -> ChunkLocation {
    let location = store.get(Family::Chunks, &keys::chunk(id)).unwrap().unwrap();
    ChunkLocation::decode(&location).unwrap()
}

fn segment_path(data: &Path, segment: SegmentNumber) -> PathBuf {
    segment::path(&data.join(CHUNKS_DIRECTORY), segment)
}

/// Checks the chunk store and returns all corruption and accounting errors.
fn findings(data: &Path, store: &MemoryStore) -> Vec<String> {
    let mut findings = Vec::new();
    let miscounted = check_chunks(Disks::new(data, 0), Arc::new(store.clone()), None, |checked| {
        findings.extend(checked.read.err().map(|error| error.to_string()));
        Ok(())
    });
    findings.extend(miscounted.unwrap());
    findings
}

struct FileHarness {
    chunks: Option<Arc<FileChunks>>,
    store: MemoryStore,
    clock: Arc<ManualClock>,
    data: TempDir,
}

impl FileHarness {
    fn new() -> Self {
        let mut harness = Self {
            chunks: None,
            store: MemoryStore::new(),
            clock: Arc::default(),
            data: tempfile::tempdir().unwrap(),
        };
        harness.open();
        harness
    }

    fn open(&mut self) {
        let store = Arc::new(self.store.clone());
        let clock = Arc::<ManualClock>::clone(&self.clock);
        let opened =
            FileChunks::open_with(Disks::new(self.data.path(), 0), store, None, clock, SEGMENT_BYTES);
        self.chunks = Some(Arc::new(opened.unwrap()));
    }
}

impl ChunkStoreHarness for FileHarness {
    fn chunks(&self) -> Arc<dyn ChunkStore> {
        Arc::<FileChunks>::clone(self.chunks.as_ref().unwrap())
    }

    fn clock(&self) -> &ManualClock {
        &self.clock
    }

    /// Reopens the store, discarding all unsynced index writes.
    fn reopen(&mut self) {
        let chunks = self.chunks.take().and_then(Arc::into_inner);
        drop(chunks.expect("the store has no other references"));
        self.store.crash(0);
        self.open();
    }

    fn corrupt(&self, id: &ChunkId) {
        let location = locate(&self.store, id);
        let file = segment_path(self.data.path(), location.segment);
        test_kit::flip(&file, location.offset as usize + RecordHeader::BYTES);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn file_chunk_store_passes_conformance_suite() {
    conformance::check(|| Box::new(FileHarness::new())).await;
}

#[tokio::test]
async fn unpolled_reads_do_not_hold_permits() {
    let harness = FileHarness::new();
    let chunks = harness.chunks();
    let bytes = sample_bytes(1, 100);
    let id = chunks.put(bytes.clone().into()).await.unwrap();
    let mut unpolled: Vec<_> = (0..limits::CHUNK_READS_MAX).map(|_| chunks.get(id)).collect();
    for read in &mut unpolled {
        let _ = read.now_or_never();
    }
    let read = timeout(Duration::from_secs(30), chunks.get(id)).await;
    assert_eq!(
        read.expect("a read permit should be available").unwrap(),
        Some(bytes)
    );
}

#[tokio::test]
async fn truncated_segment_keeps_all_complete_chunks() {
    let data = tempfile::tempdir().unwrap();
    let store = MemoryStore::new();
    let chunks = open(data.path(), &store);
    let all = [0, 1, 2].map(|number| sample_bytes(number, 20));
    let mut ends = Vec::new();
    for bytes in &all {
        let id = chunks.put(bytes.clone().into()).await.unwrap();
        ends.push((id, locate(&store, &id).offset as usize + RecordHeader::BYTES + 20));
    }
    drop(chunks);
    let written = fs::read(segment_path(data.path(), SegmentNumber(1))).unwrap();
    assert_eq!(written.len(), ends[2].1);
    for len in 0..=written.len() {
        // The index is lost too, so it is rebuilt from the file.
        let data = tempfile::tempdir().unwrap();
        let store = MemoryStore::new();
        fs::create_dir(data.path().join(CHUNKS_DIRECTORY)).unwrap();
        fs::write(segment_path(data.path(), SegmentNumber(1)), &written[..len]).unwrap();
        let chunks = open(data.path(), &store);
        let expected: Vec<bool> = ends.iter().map(|(_, end)| *end <= len).collect();
        let ids: Vec<ChunkId> = ends.iter().map(|(id, _)| *id).collect();
        assert_eq!(chunks.has(&ids).await.unwrap(), expected, "{len} bytes");
        // The next chunk overwrites the truncated record.
        let next = chunks.put(sample_bytes(3, 30).into()).await.unwrap();
        drop(chunks);
        store.crash(0);
        let chunks = open(data.path(), &store);
        assert_eq!(chunks.has(&ids).await.unwrap(), expected, "{len} bytes");
        assert_eq!(chunks.get(next).await.unwrap(), Some(sample_bytes(3, 30)));
        drop(chunks);
        assert!(findings(data.path(), &store).is_empty());
    }
}

#[tokio::test]
async fn corrupt_records_do_not_hide_the_rest_of_an_unindexed_segment() {
    let data = tempfile::tempdir().unwrap();
    let store = MemoryStore::new();
    let chunks = open(data.path(), &store);
    let mut ids = Vec::new();
    for number in 0..4 {
        ids.push(chunks.put(sample_bytes(number, 100).into()).await.unwrap());
    }
    drop(chunks);
    let file = segment_path(data.path(), SegmentNumber(1));
    test_kit::flip(&file, locate(&store, &ids[0]).offset as usize);
    test_kit::flip(
        &file,
        locate(&store, &ids[2]).offset as usize + RecordHeader::BYTES,
    );
    let chunks = open(data.path(), &MemoryStore::new());
    assert_eq!(chunks.has(&ids).await.unwrap(), [false, true, false, true]);
}

#[tokio::test]
async fn erased_records_do_not_hide_the_rest_of_an_unindexed_segment() {
    let data = tempfile::tempdir().unwrap();
    let store = MemoryStore::new();
    let chunks = open(data.path(), &store);
    chunks.put(sample_bytes(1, 100).into()).await.unwrap();
    let id = chunks.put(sample_bytes(2, 100).into()).await.unwrap();
    drop(chunks);
    let file = segment_path(data.path(), SegmentNumber(1));
    let bytes = fs::read(&file).unwrap();
    let (first, second) = bytes.split_at(locate(&store, &id).offset as usize);
    let zeros = vec![0; 3 << 20];
    fs::write(&file, [first, zeros.as_slice(), second].concat()).unwrap();
    assert_eq!(
        open(data.path(), &MemoryStore::new()).has(&[id]).await.unwrap(),
        [true]
    );
}

#[tokio::test]
async fn new_segment_does_not_overwrite_an_unknown_segment() {
    let data = tempfile::tempdir().unwrap();
    let chunks = open(data.path(), &MemoryStore::new());
    chunks.put(sample_bytes(1, 20_000).into()).await.unwrap();
    let unknown = segment_path(data.path(), SegmentNumber(2));
    fs::write(&unknown, "unknown records").unwrap();
    chunks.put(sample_bytes(2, 100).into()).await.unwrap();
    assert_eq!(fs::read(&unknown).unwrap(), b"unknown records");
}

#[tokio::test]
async fn segment_without_a_deletion_record_is_adopted_when_it_returns() {
    let data = tempfile::tempdir().unwrap();
    let chunks = open(data.path(), &MemoryStore::new());
    let id = chunks.put(sample_bytes(1, 20_000).into()).await.unwrap();
    chunks.put(sample_bytes(2, 100).into()).await.unwrap();
    drop(chunks);
    let file = segment_path(data.path(), SegmentNumber(1));
    let store = MemoryStore::new();
    fs::rename(&file, data.path().join("unmounted")).unwrap();
    drop(open(data.path(), &store));
    fs::rename(data.path().join("unmounted"), &file).unwrap();
    assert_eq!(open(data.path(), &store).has(&[id]).await.unwrap(), [true]);
}

/// Puts, removes and compacts chunks, stopping at the first error. Tracks the chunks that must
/// survive in `expected`.
async fn run_workload(
    chunks: &FileChunks,
    expected: &mut BTreeMap<ChunkId, Bytes>,
) -> Result<(), ChunkError> {
    for round in 0..2 {
        let all: Vec<Bytes> = (0..8)
            .map(|number| sample_bytes(round * 4 + number, 3000))
            .collect();
        for bytes in &all {
            expected.insert(chunks.put(bytes.clone().into()).await?, bytes.clone());
        }
        let removed: Vec<ChunkId> = all
            .iter()
            .step_by(2)
            .map(|bytes| ChunkId::in_default_scope(bytes))
            .collect();
        expected.retain(|id, _| !removed.contains(id));
        chunks.remove(&removed, Duration::ZERO, unused()).await?;
        chunks.compact().await?;
    }
    Ok(())
}

#[tokio::test]
async fn chunks_survive_crash_at_any_index_write() {
    for lost in [0, 1, usize::MAX] {
        for writes in 0.. {
            let data = tempfile::tempdir().unwrap();
            let inner = MemoryStore::new();
            let store = StoppingStore::after(writes, Arc::new(inner.clone()));
            let clock = Arc::new(ManualClock::default());
            let chunks =
                FileChunks::open_with(Disks::new(data.path(), 0), store, None, clock, SEGMENT_BYTES).unwrap();
            let mut expected = BTreeMap::new();
            let result = run_workload(&chunks, &mut expected).await;
            drop(chunks);
            inner.crash(inner.deferred_writes().saturating_sub(lost));
            let chunks = open(data.path(), &inner);
            for (id, bytes) in &expected {
                let found = chunks.get(*id).await.unwrap();
                assert!(
                    found.as_ref() == Some(bytes),
                    "{id} after {writes} writes, {lost} of them lost"
                );
            }
            drop(chunks);
            assert_eq!(findings(data.path(), &inner), [""; 0], "after {writes} writes");
            if result.is_ok() {
                assert!(writes > 20, "expected more than {writes} crash points");
                break;
            }
        }
    }
}

#[tokio::test]
async fn compaction_reclaims_space_and_moves_live_chunks() {
    let harness = FileHarness::new();
    let chunks = harness.chunks();
    let all: Vec<Bytes> = (0..60).map(|number| sample_bytes(number, 1000)).collect();
    let mut ids = Vec::new();
    for bytes in &all {
        ids.push(chunks.put(bytes.clone().into()).await.unwrap());
    }
    let before = chunks.usage();
    assert_eq!(chunks.compact().await.unwrap(), 0, "everything is in use");
    let retained: Vec<(ChunkId, &Bytes)> = ids.iter().copied().zip(&all).step_by(6).collect();
    let removed: Vec<ChunkId> = ids
        .into_iter()
        .filter(|id| retained.iter().all(|(retained, _)| retained != id))
        .collect();
    assert_eq!(
        chunks.remove(&removed, Duration::ZERO, unused()).await.unwrap(),
        50
    );
    let mut freed = 0;
    loop {
        match chunks.compact().await.unwrap() {
            0 => break,
            more => freed += more,
        }
    }
    let after = chunks.usage();
    assert!(freed > 40_000 && after.disk_bytes < 30_000, "{freed}, {after:?}");
    assert_eq!((before.chunks, after.chunks), (60, 10));
    let files = segment::numbers(&harness.data.path().join(CHUNKS_DIRECTORY)).unwrap();
    assert!(files.len() <= 3, "{files:?}");
    for (id, bytes) in retained {
        assert_eq!(chunks.get(id).await.unwrap().as_ref(), Some(bytes));
    }
}

#[tokio::test]
async fn active_segment_is_compacted_above_garbage_threshold() {
    let mut harness = FileHarness::new();
    let chunks = harness.chunks();
    let retained = sample_bytes(0, 10);
    let id = chunks.put(retained.clone().into()).await.unwrap();
    for (len, is_freed) in [(200, false), (5000, true)] {
        let removed = chunks.put(sample_bytes(1, len).into()).await.unwrap();
        chunks.remove(&[removed], Duration::ZERO, unused()).await.unwrap();
        assert_eq!(chunks.compact().await.unwrap() > 0, is_freed);
    }
    assert!(chunks.usage().disk_bytes < 200, "{:?}", chunks.usage());
    drop(chunks);
    harness.reopen();
    assert_eq!(harness.chunks().get(id).await.unwrap(), Some(retained));
}

#[tokio::test]
async fn corrupt_segments_do_not_block_compaction() {
    let harness = FileHarness::new();
    let chunks = harness.chunks();
    let lost = limits::CHUNK_COMPACTION_SEGMENTS_MAX;
    let mut ids = Vec::new();
    // Four chunks fill a segment.
    for number in 0..4 * (u32::try_from(lost).unwrap() + 3) {
        ids.push(chunks.put(sample_bytes(number, 3000).into()).await.unwrap());
    }
    let retained: Vec<ChunkId> = ids.iter().copied().step_by(4).collect();
    ids.retain(|id| !retained.contains(id));
    chunks.remove(&ids, Duration::ZERO, unused()).await.unwrap();
    retained[..lost].iter().for_each(|id| harness.corrupt(id));
    assert_eq!(
        chunks.compact().await.unwrap(),
        0,
        "the first pass only detects the corruption"
    );
    assert!(chunks.compact().await.unwrap() > 0);
}

#[tokio::test]
async fn missing_segment_is_reported_and_repaired_by_put() {
    let mut harness = FileHarness::new();
    let bytes = sample_bytes(1, 100);
    let id = harness.chunks().put(bytes.clone().into()).await.unwrap();
    fs::remove_file(segment_path(harness.data.path(), SegmentNumber(1))).unwrap();
    for _ in 0..2 {
        let error = harness.chunks().get(id).await.unwrap_err();
        assert!(
            error
                .to_string()
                .contains("0000000001.segment, byte 5: the file is missing"),
            "{error}"
        );
        // Sync the index, then reopen without the segment file.
        harness
            .store
            .write(&[WriteSet::new()], Durability::Synced)
            .unwrap();
        harness.reopen();
    }
    assert!(harness.chunks().get(id).await.is_err());
    harness.chunks().put(bytes.clone().into()).await.unwrap();
    assert_eq!(harness.chunks().get(id).await.unwrap(), Some(bytes));
}

#[tokio::test]
async fn check_reports_corruption_and_wrong_counts() {
    let harness = FileHarness::new();
    let id = harness.chunks().put(sample_bytes(1, 100).into()).await.unwrap();
    harness.corrupt(&id);
    let mut set = WriteSet::new();
    set.delete(Family::Chunks, &keys::segment(SegmentNumber(1)));
    harness.store.write(&[set], Durability::Synced).unwrap();
    let found = findings(harness.data.path(), &harness.store);
    assert!(found[0].contains(&format!("chunk {id} is corrupt")), "{found:?}");
    assert!(
        found[1].contains("segment 1: found 1 chunks of 100 bytes, but 0 chunks of 0"),
        "{found:?}"
    );
}

/// New chunks may not use the disk reserve, but removal and compaction may use most of it.
#[tokio::test]
async fn full_disk_rejects_puts_but_allows_removal_and_compaction() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = test_kit::open(data.path());
    let store = Arc::new(store);
    let shared = Arc::<RocksStore>::clone(&store);
    let clock = Arc::new(ManualClock::default());
    let chunks =
        FileChunks::open_with(Disks::new(data.path(), 0), shared, None, clock, SEGMENT_BYTES).unwrap();
    let mut retained = Vec::new();
    let mut removed = Vec::new();
    for number in 0..30 {
        let id = chunks.put(sample_bytes(number, 1000).into()).await.unwrap();
        let ids = if number % 5 == 0 {
            &mut retained
        } else {
            &mut removed
        };
        ids.push(id);
    }
    let free_bytes = store.engine_stats().unwrap().free_bytes;
    store.set_disk_reserve_bytes(free_bytes + free_bytes / 2);
    let error = chunks.put(sample_bytes(30, 1000).into()).await.unwrap_err();
    assert!(
        matches!(error, ChunkError::Store(StoreError::DiskFull { .. })),
        "{error}"
    );
    assert_eq!(
        chunks.remove(&removed, Duration::ZERO, unused()).await.unwrap(),
        24
    );
    assert!(chunks.compact().await.unwrap() > 20_000);
    assert_eq!(chunks.has(&retained).await.unwrap(), [true; 6]);
    store.set_disk_reserve_bytes(0);
    chunks.put(sample_bytes(30, 1000).into()).await.unwrap();
}

#[tokio::test]
async fn recovers_from_full_disk_mid_chunk() {
    let Some(volume) = SmallVolume::mount(8) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let ballast = volume.path().join("ballast");
    fs::write(&ballast, vec![1; 4 * 1024 * 1024]).unwrap();
    let data = volume.path().join("data");
    let store = MemoryStore::new();
    let chunks = open(&data, &store);
    let mut stored = Vec::new();
    let error = loop {
        let number = u32::try_from(stored.len()).unwrap();
        match chunks.put(sample_bytes(number, 300_000).into()).await {
            Ok(id) => stored.push(id),
            Err(error) => break error,
        }
    };
    assert!(
        matches!(error, ChunkError::Store(StoreError::DiskFull { .. })),
        "{error}"
    );
    assert!(stored.len() > 5, "{}", stored.len());
    fs::remove_file(&ballast).unwrap();
    stored.push(chunks.put(sample_bytes(1000, 300_000).into()).await.unwrap());
    drop(chunks);
    store.crash(0);
    let chunks = open(&data, &store);
    assert_eq!(chunks.has(&stored).await.unwrap(), vec![true; stored.len()]);
    assert!(chunks.verify_some(None, u64::MAX).await.unwrap().ids.is_empty());
}

#[tokio::test]
async fn canceled_read_leaves_the_queue() {
    let data = tempfile::tempdir().unwrap();
    let chunks = open(data.path(), &MemoryStore::new());
    let permits = u32::try_from(limits::CHUNK_READS_MAX).unwrap();
    let _busy = chunks.reads.acquire_many(permits).await.unwrap();
    let (sender, receiver) = oneshot::channel::<()>();
    let read = chunks.read(move |_| Ok(sender.send(()).is_ok()));
    assert!(read.now_or_never().is_none());
    let outcome = timeout(Duration::from_secs(10), receiver).await;
    assert!(outcome.expect("the read is still queued").is_err());
}

#[tokio::test]
async fn old_segments_are_encrypted_and_modified_chunks_are_rejected() {
    let data = tempfile::tempdir().unwrap();
    let store = MemoryStore::new();
    let content = |number: u8| Bytes::from([&b"classified".repeat(300)[..], &[number]].concat());
    let open_encrypted = || {
        let cipher = Arc::new(Cipher::new(&[1; 32]));
        let clock = Arc::new(ManualClock::default());
        FileChunks::open_with(
            Disks::new(data.path(), 0),
            Arc::new(store.clone()),
            Some(cipher),
            clock,
            SEGMENT_BYTES,
        )
        .unwrap()
    };
    let mut chunks = open(data.path(), &store);
    let mut ids = Vec::new();
    for number in 0..10 {
        if number == 6 {
            chunks.close();
            chunks = open_encrypted();
        }
        ids.push(chunks.put(content(number).into()).await.unwrap());
    }
    assert!(chunks.unencrypted_bytes() > 18_000);
    chunks.encrypt_some().await.unwrap();
    assert_eq!(chunks.unencrypted_bytes(), 0);
    chunks.close();
    let chunks = open_encrypted();
    for file in std::fs::read_dir(data.path().join(CHUNKS_DIRECTORY)).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap();
        assert!(
            bytes
                .windows(10)
                .all(|text| text != b"classified" && text != &ids[0].hash()[..10])
        );
    }
    for (number, id) in (0..).zip(&ids) {
        assert_eq!(chunks.get(*id).await.unwrap(), Some(content(number)));
    }
    let location = locate(&store, &ids[0]);
    test_kit::flip(
        &segment_path(data.path(), location.segment),
        location.offset as usize + 500,
    );
    let error = chunks.get(ids[0]).await.unwrap_err();
    assert!(error.to_string().contains("authentication failed"), "{error}");
}

#[tokio::test]
async fn corrupt_chunk_does_not_keep_removed_chunks_in_its_segment() {
    let harness = FileHarness::new();
    let chunks = harness.chunks();
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(chunks.put(sample_bytes(number, 1000).into()).await.unwrap());
    }
    harness.corrupt(&ids[1]);
    chunks
        .remove(&[ids[0], ids[2]], Duration::ZERO, unused())
        .await
        .unwrap();
    chunks.shred().await.unwrap();
    let file = fs::read(segment_path(
        harness.data.path(),
        locate(&harness.store, &ids[1]).segment,
    ))
    .unwrap();
    let is_in_file = |number| {
        let bytes = sample_bytes(number, 1000);
        file.windows(999).any(|window| *window == bytes[1..])
    };
    assert_eq!([0, 1, 2].map(is_in_file), [false, true, false]);
}

#[tokio::test]
async fn writer_continues_after_a_panic() {
    let harness = FileHarness::new();
    let chunks = harness.chunks();
    let before = chunks.put(sample_bytes(0, 1000).into()).await.unwrap();
    let broken: IsUsed = Arc::new(|_| panic!("injected panic in the chunk writer"));
    chunks
        .remove(&[before], Duration::ZERO, broken)
        .await
        .unwrap_err();
    let after = chunks.put(sample_bytes(1, 1000).into()).await.unwrap();
    assert_eq!(chunks.has(&[before, after]).await.unwrap(), [true; 2]);
    assert!(findings(harness.data.path(), &harness.store).is_empty());
}

#[tokio::test]
async fn unreadable_segment_does_not_prevent_startup() {
    let data = tempfile::tempdir().unwrap();
    let unreadable = segment_path(data.path(), SegmentNumber(7));
    fs::create_dir_all(&unreadable).unwrap();
    let chunks = open(data.path(), &MemoryStore::new());
    chunks.put(sample_bytes(0, 1000).into()).await.unwrap();
    assert!(unreadable.exists());
}
