//! Tests for the segment file chunk store: crash recovery, corruption, full disks and compaction.

use std::fs;
use std::path::PathBuf;

use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::time::timeout;

use super::conformance::{self, Lab, SetClock, bytes_of, unused};
use super::*;
use crate::ports::store::{Durability, Family, WriteSet};
use crate::storage::rocks_test_kit::{self, SmallVolume};
use crate::storage::stopping_store::StoppingStore;
use crate::storage::{MemoryStore, RocksStore};
use crate::wire::chunks::{RecordHeader, SegmentNumber};
use crate::wire::keys::chunks as keys;

/// Small enough that a few chunks fill a segment.
const SEGMENT_BYTES: u64 = 10_000;

fn open(data: &Path, store: &MemoryStore) -> FileChunks {
    let clock = Arc::new(SetClock::default());
    FileChunks::open_with(data, Arc::new(store.clone()), clock, SEGMENT_BYTES).unwrap()
}

fn place(store: &dyn Store, id: &ChunkId) -> ChunkPlace {
    let place = store.get(Family::Chunks, &keys::chunk(id)).unwrap().unwrap();
    ChunkPlace::decode(&place).unwrap()
}

fn file_of(data: &Path, segment: SegmentNumber) -> PathBuf {
    segment::path(&data.join(FOLDER), segment)
}

/// Checks the chunk store and returns all corruption and accounting errors.
fn findings(data: &Path, store: &MemoryStore) -> Vec<String> {
    let mut findings = Vec::new();
    let miscounted = check_chunks(data, Arc::new(store.clone()), |_, _, read| {
        findings.extend(read.err().map(|damaged| damaged.to_string()));
        Ok(())
    });
    findings.extend(miscounted.unwrap());
    findings
}

struct FileLab {
    chunks: Option<Arc<FileChunks>>,
    store: MemoryStore,
    clock: Arc<SetClock>,
    data: TempDir,
}

impl FileLab {
    fn new() -> Self {
        let mut lab = Self {
            chunks: None,
            store: MemoryStore::new(),
            clock: Arc::default(),
            data: tempfile::tempdir().unwrap(),
        };
        lab.open();
        lab
    }

    fn open(&mut self) {
        let (store, clock) = (Arc::new(self.store.clone()), Arc::<SetClock>::clone(&self.clock));
        let opened = FileChunks::open_with(self.data.path(), store, clock, SEGMENT_BYTES);
        self.chunks = Some(Arc::new(opened.unwrap()));
    }
}

impl Lab for FileLab {
    fn chunks(&self) -> Arc<dyn ChunkStore> {
        Arc::<FileChunks>::clone(self.chunks.as_ref().unwrap())
    }

    fn clock(&self) -> &SetClock {
        &self.clock
    }

    /// Reopens the store, discarding all unsynced index writes.
    fn reopen(&mut self) {
        let chunks = self.chunks.take().and_then(Arc::into_inner);
        drop(chunks.expect("the store has no other references"));
        self.store.crash(0);
        self.open();
    }

    fn damage(&self, id: &ChunkId) {
        let place = place(&self.store, id);
        let file = file_of(self.data.path(), place.segment);
        rocks_test_kit::flip(&file, place.offset as usize + RecordHeader::BYTES);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn segment_files_are_a_chunk_store() {
    conformance::check(|| Box::new(FileLab::new())).await;
}

#[tokio::test]
async fn reads_that_nobody_polls_keep_no_place_from_others() {
    let lab = FileLab::new();
    let (chunks, bytes) = (lab.chunks(), bytes_of(1, 100));
    let id = chunks.put(bytes.clone().into()).await.unwrap();
    let mut resting: Vec<_> = (0..limits::CHUNK_READS_MAX).map(|_| chunks.get(id)).collect();
    for read in &mut resting {
        let _ = read.now_or_never();
    }
    let read = timeout(Duration::from_secs(30), chunks.get(id)).await;
    assert_eq!(
        read.expect("a read permit should be available").unwrap(),
        Some(bytes)
    );
}

#[tokio::test]
async fn a_file_that_ends_anywhere_has_all_chunks_before_that() {
    let (data, store) = (tempfile::tempdir().unwrap(), MemoryStore::new());
    let chunks = open(data.path(), &store);
    let all = [0, 1, 2].map(|number| bytes_of(number, 20));
    let mut ends = Vec::new();
    for bytes in &all {
        let id = chunks.put(bytes.clone().into()).await.unwrap();
        ends.push((id, place(&store, &id).offset as usize + RecordHeader::BYTES + 20));
    }
    drop(chunks);
    let written = fs::read(file_of(data.path(), SegmentNumber(1))).unwrap();
    assert_eq!(written.len(), ends[2].1);
    for len in 0..=written.len() {
        // The index is lost too, so it is rebuilt from the file.
        let (data, store) = (tempfile::tempdir().unwrap(), MemoryStore::new());
        fs::create_dir(data.path().join(FOLDER)).unwrap();
        fs::write(file_of(data.path(), SegmentNumber(1)), &written[..len]).unwrap();
        let chunks = open(data.path(), &store);
        let expected: Vec<bool> = ends.iter().map(|(_, end)| *end <= len).collect();
        let ids: Vec<ChunkId> = ends.iter().map(|(id, _)| *id).collect();
        assert_eq!(chunks.has(&ids).await.unwrap(), expected, "{len} bytes");
        // The next chunk overwrites the truncated record.
        let next = chunks.put(bytes_of(3, 30).into()).await.unwrap();
        drop(chunks);
        store.crash(0);
        let chunks = open(data.path(), &store);
        assert_eq!(chunks.has(&ids).await.unwrap(), expected, "{len} bytes");
        assert_eq!(chunks.get(next).await.unwrap(), Some(bytes_of(3, 30)));
        drop(chunks);
        assert!(findings(data.path(), &store).is_empty());
    }
}

/// Puts, removes and compacts chunks, stopping at the first error. Tracks the chunks that must
/// survive in `expected`.
async fn live(chunks: &FileChunks, expected: &mut BTreeMap<ChunkId, Bytes>) -> Result<(), ChunkError> {
    for round in 0..2 {
        let all: Vec<Bytes> = (0..8).map(|number| bytes_of(round * 4 + number, 3000)).collect();
        for bytes in &all {
            expected.insert(chunks.put(bytes.clone().into()).await?, bytes.clone());
        }
        let removed = all.iter().step_by(2).map(|bytes| ChunkId::of(bytes));
        let removed: Vec<ChunkId> = removed.collect();
        expected.retain(|id, _| !removed.contains(id));
        chunks.remove(&removed, Duration::ZERO, unused()).await?;
        chunks.compact().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_process_may_die_before_any_write_of_the_index_and_lose_any_end_of_it() {
    for lost in [0, 1, usize::MAX] {
        for writes in 0.. {
            let (data, inner) = (tempfile::tempdir().unwrap(), MemoryStore::new());
            let store = StoppingStore::after(writes, Arc::new(inner.clone()));
            let clock = Arc::new(SetClock::default());
            let chunks = FileChunks::open_with(data.path(), store, clock, SEGMENT_BYTES).unwrap();
            let mut expected = BTreeMap::new();
            let lived = live(&chunks, &mut expected).await;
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
            if lived.is_ok() {
                assert!(writes > 20, "expected more than {writes} crash points");
                break;
            }
        }
    }
}

#[tokio::test]
async fn room_of_removed_chunks_is_given_back_and_the_others_are_moved() {
    let lab = FileLab::new();
    let chunks = lab.chunks();
    let all: Vec<Bytes> = (0..60).map(|number| bytes_of(number, 1000)).collect();
    let mut ids = Vec::new();
    for bytes in &all {
        ids.push(chunks.put(bytes.clone().into()).await.unwrap());
    }
    let before = chunks.usage();
    assert_eq!(chunks.compact().await.unwrap(), 0, "everything is in use");
    let kept: Vec<(ChunkId, &Bytes)> = ids.iter().copied().zip(&all).step_by(6).collect();
    let removed = ids
        .into_iter()
        .filter(|id| kept.iter().all(|(kept, _)| kept != id));
    let removed: Vec<ChunkId> = removed.collect();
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
    let files = segment::numbers(&lab.data.path().join(FOLDER)).unwrap();
    assert!(files.len() <= 3, "{files:?}");
    for (id, bytes) in kept {
        assert_eq!(chunks.get(id).await.unwrap().as_ref(), Some(bytes));
    }
}

#[tokio::test]
async fn the_newest_segment_gives_back_room_too_where_that_is_worth_it() {
    let mut lab = FileLab::new();
    let (chunks, kept) = (lab.chunks(), bytes_of(0, 10));
    let id = chunks.put(kept.clone().into()).await.unwrap();
    for (len, is_freed) in [(200, false), (5000, true)] {
        let removed = chunks.put(bytes_of(1, len).into()).await.unwrap();
        chunks.remove(&[removed], Duration::ZERO, unused()).await.unwrap();
        assert_eq!(chunks.compact().await.unwrap() > 0, is_freed);
    }
    assert!(chunks.usage().disk_bytes < 200, "{:?}", chunks.usage());
    drop(chunks);
    lab.reopen();
    assert_eq!(lab.chunks().get(id).await.unwrap(), Some(kept));
}

#[tokio::test]
async fn segments_with_lost_chunks_keep_no_others_from_giving_back_room() {
    let lab = FileLab::new();
    let (chunks, lost) = (lab.chunks(), limits::CHUNK_COMPACTION_SEGMENTS_MAX);
    let mut ids = Vec::new();
    // Four chunks fill a segment.
    for number in 0..4 * (u32::try_from(lost).unwrap() + 3) {
        ids.push(chunks.put(bytes_of(number, 3000).into()).await.unwrap());
    }
    let kept: Vec<ChunkId> = ids.iter().copied().step_by(4).collect();
    ids.retain(|id| !kept.contains(id));
    chunks.remove(&ids, Duration::ZERO, unused()).await.unwrap();
    kept[..lost].iter().for_each(|id| lab.damage(id));
    assert_eq!(
        chunks.compact().await.unwrap(),
        0,
        "the first pass only detects the corruption"
    );
    assert!(chunks.compact().await.unwrap() > 0);
}

#[tokio::test]
async fn a_segment_that_is_missing_is_told_and_its_chunks_can_be_put_again() {
    let mut lab = FileLab::new();
    let bytes = bytes_of(1, 100);
    let id = lab.chunks().put(bytes.clone().into()).await.unwrap();
    fs::remove_file(file_of(lab.data.path(), SegmentNumber(1))).unwrap();
    for _ in 0..2 {
        let error = lab.chunks().get(id).await.unwrap_err();
        assert!(
            error
                .to_string()
                .contains("0000000001.segment, byte 5: the file is missing"),
            "{error}"
        );
        // Sync the index, then reopen without the segment file.
        lab.store.write(&[WriteSet::new()], Durability::Synced).unwrap();
        lab.reopen();
    }
    assert!(lab.chunks().get(id).await.is_err());
    lab.chunks().put(bytes.clone().into()).await.unwrap();
    assert_eq!(lab.chunks().get(id).await.unwrap(), Some(bytes));
}

#[tokio::test]
async fn what_is_damaged_or_counted_wrong_is_named() {
    let lab = FileLab::new();
    let id = lab.chunks().put(bytes_of(1, 100).into()).await.unwrap();
    lab.damage(&id);
    let mut set = WriteSet::new();
    set.delete(Family::Chunks, &keys::segment(SegmentNumber(1)));
    lab.store.write(&[set], Durability::Synced).unwrap();
    let found = findings(lab.data.path(), &lab.store);
    assert!(found[0].contains(&format!("chunk {id} is corrupt")), "{found:?}");
    assert!(
        found[1].contains("segment 1: found 1 chunks of 100 bytes, but 0 chunks of 0"),
        "{found:?}"
    );
}

/// New chunks may not use the disk reserve, but removal and compaction may use half of it.
#[tokio::test]
async fn a_full_disk_refuses_new_chunks_and_lets_others_be_removed_and_moved() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = rocks_test_kit::open(data.path());
    let store = Arc::new(store);
    let (shared, clock) = (Arc::<RocksStore>::clone(&store), Arc::new(SetClock::default()));
    let chunks = FileChunks::open_with(data.path(), shared, clock, SEGMENT_BYTES).unwrap();
    let (mut kept, mut removed) = (Vec::new(), Vec::new());
    for number in 0..30 {
        let id = chunks.put(bytes_of(number, 1000).into()).await.unwrap();
        let ids = if number % 5 == 0 { &mut kept } else { &mut removed };
        ids.push(id);
    }
    let free_bytes = store.engine_stats().unwrap().free_bytes;
    store.set_disk_reserve_bytes(free_bytes + free_bytes / 2);
    let refused = chunks.put(bytes_of(30, 1000).into()).await.unwrap_err();
    assert!(
        matches!(refused, ChunkError::Store(StoreError::DiskFull { .. })),
        "{refused}"
    );
    assert_eq!(
        chunks.remove(&removed, Duration::ZERO, unused()).await.unwrap(),
        24
    );
    assert!(chunks.compact().await.unwrap() > 20_000);
    assert_eq!(chunks.has(&kept).await.unwrap(), [true; 6]);
    store.set_disk_reserve_bytes(0);
    chunks.put(bytes_of(30, 1000).into()).await.unwrap();
}

#[tokio::test]
async fn a_disk_that_ends_in_the_middle_of_a_chunk_keeps_all_before_it_and_goes_on_when_there_is_room() {
    let Some(volume) = SmallVolume::mount(8) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let ballast = volume.path().join("ballast");
    fs::write(&ballast, vec![1; 4 * 1024 * 1024]).unwrap();
    let (data, store) = (volume.path().join("data"), MemoryStore::new());
    let chunks = open(&data, &store);
    let mut stored = Vec::new();
    let error = loop {
        let number = u32::try_from(stored.len()).unwrap();
        match chunks.put(bytes_of(number, 300_000).into()).await {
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
    stored.push(chunks.put(bytes_of(1000, 300_000).into()).await.unwrap());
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
