//! Tests for chunk garbage collection and missing-chunk detection, including races with clients
//! that store and reference the same chunks.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use atoll_core::format::keys::{ReferenceKey, RowKey};
use atoll_core::model::ids::Key;
use atoll_core::model::objects::object::{ChunkRef, null_version};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Completion};
use bytes::Bytes;
use futures_util::future::join_all;

use super::*;
use crate::chunks::conformance::ManualClock;
use crate::{ChunkMemory, Disks, FailedWrite, FileChunks, MemoryChunks, MemoryStore, verify_chunks};

const GRACE: Duration = Duration::from_secs(3600);
const P: PartitionId = PartitionId(5);

fn database(store: Arc<dyn Store>, committer: Arc<dyn Committer>) -> Database {
    Database {
        store,
        committer,
        blocking: BlockingWork::Inline,
    }
}

struct InlineCommitter(Arc<MemoryStore>);

impl Committer for InlineCommitter {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        done(self.0.write(&[set], durability));
    }
}

/// A committer that writes the references and then makes the next store write report failure even
/// though it is applied.
struct FailAfterReferences(Arc<MemoryStore>);

impl Committer for FailAfterReferences {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        let written = self.0.write(&[set], durability);
        self.0.fail_next_writes(1, FailedWrite::Landed);
        done(written);
    }
}

struct Fixture {
    memory: Arc<ChunkMemory>,
    store: Arc<MemoryStore>,
    clock: Arc<ManualClock>,
    chunks: NodeChunks,
}

impl Fixture {
    fn new() -> Self {
        Self::with_quarantine(GRACE)
    }

    fn with_quarantine(quarantine: Duration) -> Self {
        let store = Arc::<MemoryStore>::default();
        let clock = Arc::<ManualClock>::default();
        let memory = Arc::<ChunkMemory>::default();
        let chunks = MemoryChunks::open(Arc::clone(&memory), Arc::<ManualClock>::clone(&clock));
        let committer = Arc::new(InlineCommitter(Arc::clone(&store)));
        let rows: Arc<dyn Store> = Arc::<MemoryStore>::clone(&store);
        Self {
            chunks: NodeChunks::new(
                Arc::new(chunks),
                database(rows, committer),
                Arc::<ManualClock>::clone(&clock),
                quarantine,
            ),
            memory,
            store,
            clock,
        }
    }

    async fn put(&self, bytes: &[u8]) -> ChunkId {
        let put = self.chunks.put(Bytes::copy_from_slice(bytes).into()).await;
        put.unwrap().0
    }

    /// Stores a manifest that lists `chunks`.
    async fn put_manifest(&self, chunks: &[ChunkId]) -> ChunkId {
        let (id, listed) = self.chunks.put(encode_manifest(chunks).into()).await.unwrap();
        assert_eq!(listed, chunks);
        id
    }

    fn row_key(row: usize) -> Vec<u8> {
        let key = Key::new(&format!("k{row}")).unwrap();
        let record = RecordId::new("photos".parse().unwrap(), RecordType::Object, key);
        RowKey::encode(P, &record.sub_row(null_version()))
    }

    fn add_references(&self, row: usize, chunks: &[ChunkId]) {
        let row = Self::row_key(row);
        let mut set = WriteSet::new();
        for chunk in chunks {
            record_change(&mut set, chunk);
            set.put(Family::References, &ReferenceKey::for_row(chunk, &row), &[]);
        }
        self.store.write(&[set], Durability::Deferred).unwrap();
    }

    /// Mirrors the row writer, which also records the release.
    fn remove_references(&self, row: usize, chunks: &[ChunkId]) {
        let row = Self::row_key(row);
        let mut set = WriteSet::new();
        for chunk in chunks {
            record_change(&mut set, chunk);
            set.delete(Family::References, &ReferenceKey::for_row(chunk, &row));
            set.put(
                Family::References,
                &reference_key(*chunk, Referrer::Unreferenced),
                &[],
            );
        }
        self.store.write(&[set], Durability::Deferred).unwrap();
    }

    /// Runs one full garbage collection pass and returns the number of chunks removed.
    async fn collect(&self) -> u64 {
        let mut removed = 0;
        let mut after = None;
        loop {
            let page = self.chunks.garbage_after(after, GRACE, self.clock.now()).await;
            let (garbage, next) = page.unwrap();
            removed += self.chunks.remove(garbage, GRACE).await.unwrap();
            after = next;
            if after.is_none() {
                return removed;
            }
        }
    }

    async fn has(&self, chunks: &[ChunkId]) -> Vec<bool> {
        self.chunks.stored().has(chunks).await.unwrap()
    }

    fn references(&self) -> usize {
        let mut count = 0;
        let all = ReferenceKey::full_range();
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            ControlFlow::Continue(())
        };
        let scanned = self
            .store
            .scan(Family::References, &all.from, &all.to, &mut visit);
        scanned.unwrap();
        count
    }
}

fn encode_manifest(chunks: &[ChunkId]) -> Bytes {
    let listed = chunks.iter().map(|id| ChunkRef { id: *id, len: 1 });
    manifest::encode(&listed.collect::<Vec<_>>())
}

#[tokio::test]
async fn pages_of_partitions_list_each_needed_chunk_once() {
    let fixture = Fixture::new();
    let chunk = |number: u32| ChunkId::in_default_scope(&number.to_le_bytes());
    let mut expected: Vec<_> = (2..1500).map(chunk).collect();
    fixture.put_manifest(&[chunk(0)]).await;
    expected.push(fixture.put_manifest(&[chunk(1), chunk(2)]).await);
    fixture.add_references(1, &expected);
    fixture.add_references(2, &expected);
    expected.push(chunk(1));
    expected.sort_unstable();
    let (first, next) = crate::partitions_after(&*fixture.store, None).unwrap();
    let (second, end) = crate::partitions_after(&*fixture.store, next).unwrap();
    assert_eq!(end, None);
    assert!(
        first
            .into_iter()
            .chain(second)
            .eq(expected.into_iter().map(|id| (id, P)))
    );
}

#[tokio::test]
async fn unreferenced_chunk_is_removed_after_grace_period() {
    let fixture = Fixture::new();
    let chunk = fixture.put(b"a").await;
    fixture.clock.advance(GRACE);
    assert_eq!(
        fixture.collect().await,
        0,
        "the first pass only marks the chunk as unused"
    );
    fixture.clock.advance(GRACE / 2);
    fixture.add_references(1, &[chunk]);
    fixture.clock.advance(GRACE);
    assert_eq!(fixture.collect().await, 0);
    fixture.remove_references(1, &[chunk]);
    assert_eq!(fixture.collect().await, 0, "the grace period should restart");
    fixture.clock.advance(GRACE / 2);
    assert_eq!(fixture.collect().await, 0);
    fixture.clock.advance(GRACE / 2);
    let pin = fixture.chunks.stored().pin(chunk);
    assert_eq!(fixture.collect().await, 0, "the chunk is pinned");
    drop(pin);
    assert_eq!((fixture.collect().await, fixture.references()), (1, 0));
}

#[tokio::test]
async fn chunk_without_a_deletion_is_quarantined_regardless_of_the_wall_clock() {
    let fixture = Fixture::with_quarantine(7 * GRACE);
    let unknown = fixture.put(b"unknown").await;
    let listed = fixture.put(b"listed").await;
    let manifest = fixture.put_manifest(&[listed]).await;
    fixture.remove_references(1, &[manifest]);
    fixture.collect().await;
    fixture.clock.advance(6 * GRACE);
    fixture.collect().await;
    assert_eq!(
        fixture.has(&[unknown, listed, manifest]).await,
        [true, false, false]
    );

    let next_year = fixture.clock.now().plus(10_000 * GRACE);
    let (garbage, _) = fixture
        .chunks
        .garbage_after(None, GRACE, next_year)
        .await
        .unwrap();
    assert!(garbage.is_empty());
    fixture.clock.advance(GRACE);
    assert_eq!((fixture.collect().await, fixture.references()), (1, 0));
}

#[tokio::test]
async fn failed_upload_does_not_end_an_earlier_quarantine() {
    let fixture = Fixture::with_quarantine(7 * GRACE);
    let earlier = fixture.put(b"earlier").await;
    fixture.collect().await;
    fixture.clock.advance(GRACE);
    let uploaded = [earlier, fixture.put(b"new").await];
    fixture.collect().await;
    fixture
        .chunks
        .release_unknown(uploaded.to_vec(), GRACE / 2)
        .await
        .unwrap();
    fixture.clock.advance(GRACE);
    fixture.collect().await;
    assert_eq!(fixture.has(&uploaded).await, [true, false]);
}

#[tokio::test]
async fn unknown_manifest_overrides_the_release_of_a_shared_chunk() {
    let fixture = Fixture::new();
    let shared = fixture.put(b"shared").await;
    fixture.put_manifest(&[shared]).await;
    fixture.remove_references(1, &[shared]);
    assert!(!fixture.chunks.evidence(vec![shared]).await.unwrap()[0].is_released);
}

#[tokio::test]
async fn manifest_on_an_adopted_disk_protects_its_chunks() {
    let data = tempfile::tempdir().unwrap();
    let open = |fixture: &Fixture| {
        let store = Arc::<MemoryStore>::clone(&fixture.store);
        let clock = Arc::<ManualClock>::clone(&fixture.clock);
        FileChunks::open(Disks::new(data.path(), 0), store, None, clock).unwrap()
    };
    let listed = ChunkId::in_default_scope(b"a");
    let manifest = open(&Fixture::new())
        .put(encode_manifest(&[listed]).into())
        .await
        .unwrap();
    let fixture = Fixture::new();
    drop(open(&fixture));
    fixture.add_references(1, &[manifest]);
    assert_eq!(fixture.chunks.referenced(vec![listed]).await.unwrap(), [listed]);
}

#[tokio::test]
async fn quarantine_continues_after_a_restart_and_excludes_the_downtime() {
    let fixture = Fixture::new();
    let since = fixture.chunks.quarantine.now();
    fixture.clock.advance(GRACE / 2);
    fixture.chunks.quarantine.save_uptime().await;
    fixture.clock.advance(10 * GRACE);
    let restarted = QuarantineStore::new(
        fixture.chunks.database.clone(),
        Arc::<ManualClock>::clone(&fixture.clock),
        GRACE,
    );
    assert!(!restarted.has_expired(since));
    fixture.clock.advance(GRACE / 2);
    assert!(restarted.has_expired(since));
}

#[tokio::test]
async fn manifest_retains_its_chunks_until_collected() {
    let fixture = Fixture::new();
    let a = fixture.put(b"a").await;
    let b = fixture.put(b"b").await;
    let manifest = fixture.put_manifest(&[a, b]).await;
    let all = [a, b, manifest];
    fixture.add_references(1, &[manifest]);
    for _ in 0..4 {
        fixture.clock.advance(GRACE);
        assert_eq!(fixture.collect().await, 0);
    }
    fixture.remove_references(1, &[manifest]);
    fixture.collect().await;
    fixture.clock.advance(GRACE);
    let pin = fixture.chunks.stored().pin(manifest);
    assert_eq!(fixture.collect().await, 0, "the manifest is pinned");
    drop(pin);
    assert_eq!(
        fixture.collect().await,
        3,
        "a manifest and its chunks share one grace period"
    );
    assert_eq!((fixture.put(b"a").await, fixture.put(b"b").await), (a, b));
    // Uploading the same content brings the manifest back into use.
    assert_eq!(fixture.put_manifest(&[a, b]).await, manifest);
    fixture.add_references(1, &[manifest]);
    fixture.clock.advance(GRACE * 2);
    fixture.collect().await;
    assert_eq!(fixture.has(&all).await, [true; 3]);
    fixture.remove_references(1, &[manifest]);
    for _ in 0..4 {
        fixture.collect().await;
        fixture.clock.advance(GRACE);
    }
    assert_eq!(fixture.has(&all).await, [false; 3]);
    assert_eq!(fixture.references(), 0);
}

#[tokio::test]
async fn unused_and_put_grace_periods_run_concurrently() {
    let fixture = Fixture::new();
    let all = [fixture.put(b"once").await, fixture.put(b"twice").await];
    fixture.collect().await;
    fixture.clock.advance(GRACE / 2);
    fixture.put(b"twice").await;
    for remaining in [[false, true], [false, false]] {
        fixture.clock.advance(GRACE / 2);
        fixture.collect().await;
        assert_eq!(fixture.has(&all).await, remaining);
    }
    assert_eq!(fixture.references(), 0);
}

#[tokio::test]
async fn manifest_reference_between_passes_restarts_grace_period() {
    let fixture = Fixture::new();
    let chunk = fixture.put(b"a").await;
    let manifest = fixture.put_manifest(&[chunk]).await;
    fixture.collect().await;
    fixture.clock.advance(GRACE);
    fixture.add_references(1, &[manifest]);
    fixture.remove_references(1, &[manifest]);
    for removed in [0, 0, 2] {
        assert_eq!(fixture.collect().await, removed);
        fixture.clock.advance(GRACE / 2);
    }
}

#[tokio::test]
async fn rejected_manifest_leaves_no_references() {
    let fixture = Fixture::new();
    let chunk = fixture.put(b"a").await;
    fixture.memory.mark_full();
    assert!(
        fixture
            .chunks
            .put(encode_manifest(&[chunk]).into())
            .await
            .is_err()
    );
    assert_eq!(fixture.references(), 0);
    fixture.memory.clear_full();
    fixture.put_manifest(&[chunk]).await;
    assert_eq!(fixture.references(), 2);
}

#[tokio::test]
async fn manifest_stored_by_failed_write_keeps_its_references() {
    let fixture = Fixture::new();
    let data = tempfile::tempdir().unwrap();
    let rows = Arc::<MemoryStore>::clone(&fixture.store);
    let clock = Arc::<ManualClock>::clone(&fixture.clock);
    let files = FileChunks::open(Disks::new(data.path(), 0), rows, None, clock).unwrap();
    let committer = Arc::new(FailAfterReferences(Arc::clone(&fixture.store)));
    let rows = Arc::<MemoryStore>::clone(&fixture.store);
    let chunks = NodeChunks::new(
        Arc::new(files),
        database(rows, committer),
        Arc::<ManualClock>::clone(&fixture.clock),
        GRACE,
    );
    // This put creates the segment file. It bypasses the committer, which would arm the failure.
    let chunk = chunks
        .stored()
        .put(Bytes::from_static(b"a").into())
        .await
        .unwrap();
    let manifest = encode_manifest(&[chunk]);
    let id = ChunkId::in_default_scope(&manifest);
    assert!(chunks.put(manifest.into()).await.is_err());
    assert_eq!(chunks.stored().has(&[id]).await, Ok(vec![true]));
    assert_eq!(fixture.references(), 2);
}

#[tokio::test]
async fn absent_referenced_chunks_are_reported_missing() {
    let fixture = Fixture::new();
    let [present, absent] = [b"here", b"away"].map(|bytes| ChunkId::in_default_scope(bytes));
    fixture.put(b"here").await;
    let manifest = fixture.put_manifest(&[present, absent]).await;
    let missing = async || fixture.chunks.missing_after(None).await.unwrap().ids;
    assert_eq!(
        missing().await,
        [absent],
        "a stored manifest may be referenced soon"
    );
    assert!(
        fixture
            .chunks
            .missing(vec![present, absent])
            .await
            .unwrap()
            .is_empty()
    );
    fixture.add_references(1, &[manifest]);
    let missing_by_partition = fixture.chunks.missing(vec![present, absent]).await.unwrap();
    assert_eq!(missing_by_partition, BTreeMap::from([(P, vec![absent])]));
    let other = ChunkId::in_default_scope(b"other");
    fixture.add_references(2, &[other]);
    let mut expected = [absent, other];
    expected.sort();
    assert_eq!(missing().await, expected);
}

#[tokio::test]
async fn one_referenced_manifest_makes_chunk_required() {
    let fixture = Fixture::new();
    let absent = ChunkId::in_default_scope(b"absent");
    let mut manifests = Vec::new();
    for number in 0..200_u8 {
        manifests.push(
            fixture
                .put_manifest(&[absent, ChunkId::in_default_scope(&[number])])
                .await,
        );
    }
    manifests.sort();
    assert!(fixture.chunks.missing(vec![absent]).await.unwrap().is_empty());
    fixture.add_references(1, &manifests[199..]);
    let missing_by_partition = fixture.chunks.missing(vec![absent]).await.unwrap();
    assert_eq!(missing_by_partition, BTreeMap::from([(P, vec![absent])]));
}

#[tokio::test]
async fn orphaned_manifest_references_are_removed() {
    let fixture = Fixture::new();
    let chunk = fixture.put(b"a").await;
    let lost = ChunkId::in_default_scope(&encode_manifest(&[chunk]));
    let write_orphaned_references = || {
        let mut set = WriteSet::new();
        for listed in [chunk, lost] {
            set.put(
                Family::References,
                &reference_key(listed, Referrer::Manifest(lost)),
                &[],
            );
        }
        fixture.store.write(&[set], Durability::Synced).unwrap();
    };
    write_orphaned_references();
    let missing = async || fixture.chunks.missing_after(None).await.unwrap().ids;
    assert_eq!((missing().await, fixture.references()), (Vec::new(), 0));
    write_orphaned_references();
    fixture.add_references(1, &[lost]);
    assert_eq!((missing().await, fixture.references()), (vec![lost], 3));
}

#[tokio::test]
async fn verify_reports_missing_corrupt_and_unused_chunks() {
    let fixture = Fixture::new();
    let data = tempfile::tempdir().unwrap();
    let rows: Arc<dyn Store> = Arc::<MemoryStore>::clone(&fixture.store);
    let clock = Arc::<ManualClock>::clone(&fixture.clock);
    let files = FileChunks::open(Disks::new(data.path(), 0), Arc::clone(&rows), None, clock).unwrap();
    let committer = Arc::new(InlineCommitter(Arc::clone(&fixture.store)));
    let chunks = NodeChunks::new(
        Arc::new(files),
        database(Arc::clone(&rows), committer),
        Arc::<ManualClock>::clone(&fixture.clock),
        GRACE,
    );
    let fixture = Fixture { chunks, ..fixture };
    let unused = fixture.put(b"unused").await;
    fixture.remove_references(9, &[unused]);
    fixture.clock.advance(GRACE);
    assert_eq!(
        fixture.collect().await,
        0,
        "the first pass only marks the chunk as unused"
    );
    fixture.clock.advance(GRACE);
    let present = fixture.put(b"here").await;
    let absent = ChunkId::in_default_scope(b"absent");
    let manifest = fixture.put_manifest(&[present, absent]).await;
    let verify = || {
        let mut findings = Vec::new();
        let now = fixture.clock.now();
        let find = |finding| findings.push(finding);
        let chunks = verify_chunks(&Disks::new(data.path(), 0), &rows, None, GRACE, now, find).unwrap();
        (chunks, findings)
    };
    assert_eq!(verify().0.missing.count, 0, "no row references the manifest");
    assert_eq!(
        verify().0.without_owner,
        3,
        "both marked and unmarked chunks count"
    );
    fixture.add_references(1, &[manifest]);
    let (chunks, findings) = verify();
    assert_eq!(
        (chunks.stored, chunks.corrupt.count, findings),
        (3, 0, Vec::new())
    );
    assert_eq!(chunks.without_owner, 1);
    assert_eq!(chunks.unused.examples, [unused.to_string()]);
    assert_eq!(chunks.incomplete.len(), 1);
    let needed = format!("object photos/k1 needs {absent}");
    assert_eq!((chunks.missing.count, chunks.missing.examples), (1, vec![needed]));

    let mut set = WriteSet::new();
    set.delete(
        Family::References,
        &reference_key(present, Referrer::Manifest(manifest)),
    );
    rows.write(&[set], Durability::Deferred).unwrap();
    let lost = format!("the index has no reference from manifest {manifest} to chunk {present}");
    assert_eq!(verify().1, [lost]);
    std::fs::remove_dir_all(data.path().join("chunks")).unwrap();
    let (chunks, _) = verify();
    assert_eq!((chunks.corrupt.count, chunks.missing.count), (1, 1));
    assert_eq!(chunks.lost_unneeded, 2, "only the manifest is referenced");
    // Every object that shares a missing or corrupt chunk is named.
    fixture.add_references(2, &[absent]);
    fixture.add_references(3, &[present]);
    let incomplete = verify().0.incomplete;
    let keys = incomplete.iter().map(|row| row.record.key.as_str());
    assert!(keys.eq(["k1", "k2", "k3"]), "{incomplete:?}");
}

/// Shared state for clients that briefly reference chunks while the clock advances and garbage
/// collection runs.
struct GcRace {
    fixture: Fixture,
    /// Stops the clock while a client stores chunks, because a row must reference a new chunk
    /// within the grace period.
    time: RwLock<()>,
    removed: AtomicU64,
    is_done: AtomicBool,
}

const CONTENTS: usize = 31;
/// Number of removals after which the race ends, unless the round limit is reached first.
const REMOVALS: u64 = 200;
const ROUNDS_MAX: usize = 50_000;

impl GcRace {
    async fn write_and_read(self: Arc<Self>, client: usize) {
        for round in 0..ROUNDS_MAX {
            let fixture = &self.fixture;
            let first = client * 11 + round * 3;
            let contents = [first, first + 1].map(|number| format!("content {}", number % CONTENTS));
            let now = self.time.read().await;
            let mut stored = Vec::new();
            for content in &contents {
                stored.push(fixture.put(content.as_bytes()).await);
            }
            let needed = match round % 2 {
                0 => vec![fixture.put_manifest(&stored).await],
                _ => stored.clone(),
            };
            fixture.add_references(client, &needed);
            drop(now);
            for _ in 0..round % 5 {
                tokio::task::yield_now().await;
            }
            for (chunk, content) in stored.iter().zip(&contents) {
                let found = fixture.chunks.stored().get(*chunk).await.unwrap();
                assert!(
                    found.is_some_and(|found| found == content.as_bytes()),
                    "{content} is missing in round {round} of client {client}"
                );
            }
            assert_eq!(fixture.has(&needed).await, vec![true; needed.len()]);
            fixture.remove_references(client, &needed);
            if self.removed.load(Ordering::SeqCst) >= REMOVALS {
                return;
            }
        }
    }

    async fn collect(self: Arc<Self>) {
        while !self.is_done.load(Ordering::SeqCst) {
            let removed = self.fixture.collect().await;
            self.removed.fetch_add(removed, Ordering::SeqCst);
            tokio::task::yield_now().await;
        }
    }

    /// Runs the missing-chunk scan, whose cleanup of orphaned manifest references must not remove
    /// live ones.
    async fn scan_missing(self: Arc<Self>) {
        while !self.is_done.load(Ordering::SeqCst) {
            self.fixture.chunks.missing_after(None).await.unwrap();
            tokio::task::yield_now().await;
        }
    }

    async fn advance_clock(self: Arc<Self>) {
        while !self.is_done.load(Ordering::SeqCst) {
            let guard = self.time.write().await;
            self.fixture.clock.advance(GRACE / 2);
            drop(guard);
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn referenced_chunks_survive_concurrent_gc() {
    let race = Arc::new(GcRace {
        fixture: Fixture::new(),
        time: RwLock::new(()),
        removed: AtomicU64::new(0),
        is_done: AtomicBool::new(false),
    });
    let background_tasks = [
        tokio::spawn(Arc::clone(&race).collect()),
        tokio::spawn(Arc::clone(&race).scan_missing()),
        tokio::spawn(Arc::clone(&race).advance_clock()),
    ];
    let clients = (0..4).map(|client| tokio::spawn(Arc::clone(&race).write_and_read(client)));
    let clients = join_all(clients).await;
    race.is_done.store(true, Ordering::SeqCst);
    for task in join_all(background_tasks).await.into_iter().chain(clients) {
        task.unwrap();
    }
    assert!(race.removed.load(Ordering::SeqCst) >= REMOVALS);
}

#[tokio::test]
async fn garbage_collection_examines_only_changed_chunks() {
    let node = Fixture::new();
    let mut ids = Vec::new();
    for number in 0..1500_u32 {
        ids.push(node.put(&number.to_be_bytes()).await);
    }
    let manifest = node.put_manifest(&ids[..2]).await;
    node.add_references(0, &[manifest]);
    node.add_references(1, &ids[2..]);
    let queues = &node.chunks.queues;
    let queued = async || queues.page(ChunkQueue::Garbage, None).await.unwrap();
    assert_eq!((node.collect().await, queued().await.ids.len()), (0, 0));

    node.remove_references(0, &[manifest]);
    let outdated = queued().await;
    let changed = outdated.ids.clone();
    assert_eq!(changed.len(), 3);
    // A change during the examination keeps the chunks queued.
    node.remove_references(0, &[manifest]);
    queues.distribute().await.unwrap();
    queues.complete(outdated, changed).await.unwrap();
    assert_eq!(node.collect().await, 0);
    node.clock.advance(GRACE);
    assert_eq!(node.collect().await, 3);
    assert_eq!((node.collect().await, queued().await.ids.len()), (0, 0));
    // The removed chunks also leave the queues whose consumers have not run.
    for queue in [ChunkQueue::Pull, ChunkQueue::Census] {
        let is_queued = |id: ChunkId| node.store.get(Family::Chunks, &queue.key(&id)).unwrap().is_some();
        assert_eq!([manifest, ids[0], ids[2]].map(is_queued), [false, false, true]);
    }

    // Only a scrub finds a chunk that an earlier release has stored.
    let old = node
        .chunks
        .stored()
        .put(Bytes::from_static(b"old").into())
        .await
        .unwrap();
    assert_eq!(queued().await.ids, []);
    let next = node.chunks.queue_unreferenced(None).await.unwrap();
    node.chunks.queue_unreferenced(next).await.unwrap();
    assert_eq!(queued().await.ids, [old]);
}

#[tokio::test]
async fn moved_chunk_is_queued_only_for_pulls_unless_it_is_stored() {
    let chunks = Fixture::new().chunks;
    let stored = chunks
        .stored()
        .put(Bytes::from_static(b"a").into())
        .await
        .unwrap();
    let packed = ChunkId::in_default_scope(b"b");
    chunks
        .queues
        .push(ChunkQueue::Moved, &[stored, packed])
        .await
        .unwrap();
    for &queue in ChunkQueue::CONSUMERS {
        let ids = chunks.queues.page(queue, None).await.unwrap().ids;
        assert!(ids.contains(&stored), "{queue:?}");
        assert_eq!(ids.contains(&packed), queue == ChunkQueue::Pull, "{queue:?}");
    }
}
