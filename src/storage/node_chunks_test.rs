//! Tests for chunk garbage collection and missing-chunk detection, including races with clients
//! that store and reference the same chunks.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::join_all;

use bytes::Bytes;

use super::*;
use crate::model::ids::Key;
use crate::model::object::{ChunkRef, null_version};
use crate::model::record::{RecordId, RecordType};
use crate::ports::clock::Clock as _;
use crate::ports::store::Completion;
use crate::storage::chunks::conformance::SetClock;
use crate::storage::{ChunkMemory, FailedWrite, FileChunks, MemoryChunks, MemoryStore, verify_chunks};
use crate::wire::keys::references::ReferenceKey;
use crate::wire::keys::row::RowKey;

const GRACE: Duration = Duration::from_secs(3600);
const P: PartitionId = PartitionId(5);

struct WriteAtOnce(Arc<MemoryStore>);

impl Committer for WriteAtOnce {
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

struct Lab {
    memory: Arc<ChunkMemory>,
    store: Arc<MemoryStore>,
    clock: Arc<SetClock>,
    chunks: NodeChunks,
}

impl Lab {
    fn new() -> Self {
        let (store, clock) = (Arc::<MemoryStore>::default(), Arc::<SetClock>::default());
        let memory = Arc::<ChunkMemory>::default();
        let chunks = MemoryChunks::open(Arc::clone(&memory), Arc::<SetClock>::clone(&clock));
        let committer = Arc::new(WriteAtOnce(Arc::clone(&store)));
        let rows: Arc<dyn Store> = Arc::<MemoryStore>::clone(&store);
        Self {
            chunks: NodeChunks::new(Arc::new(chunks), rows, committer, BlockingWork::AtOnce),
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
        let (id, named) = self.chunks.put(manifest_of(chunks).into()).await.unwrap();
        assert_eq!(named, chunks);
        id
    }

    /// Adds or removes a row's references to `chunks`.
    fn set_needed(&self, row: usize, chunks: &[ChunkId], is_needed: bool) {
        let key = Key::new(&format!("k{row}")).unwrap();
        let record = RecordId::new("photos".parse().unwrap(), RecordType::Object, key);
        let row = RowKey::encode(P, &record.sub_row(null_version()));
        let mut set = WriteSet::new();
        for chunk in chunks {
            let key = ReferenceKey::of_row(chunk, &row);
            match is_needed {
                true => set.put(Family::References, &key, &[]),
                // Mirrors the row writer, which also clears the unused-since marker.
                false => {
                    set.delete(Family::References, &key);
                    set.delete(Family::References, &key_of(*chunk, Referrer::Nobody));
                }
            }
        }
        self.store.write(&[set], Durability::Deferred).unwrap();
    }

    /// Runs one full garbage collection pass and returns the number of chunks removed.
    async fn collect(&self) -> u64 {
        let (mut removed, mut after) = (0, None);
        loop {
            let looked = self.chunks.garbage_after(after, GRACE, self.clock.now()).await;
            let (garbage, next) = looked.unwrap();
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
        let (mut count, all) = (0, ReferenceKey::whole_range());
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

fn manifest_of(chunks: &[ChunkId]) -> Bytes {
    let named = chunks.iter().map(|id| ChunkRef { id: *id, len: 1 });
    manifest::encode(&named.collect::<Vec<_>>())
}

#[tokio::test]
async fn a_chunk_goes_when_nobody_has_needed_it_for_the_grace_time() {
    let lab = Lab::new();
    let chunk = lab.put(b"a").await;
    lab.clock.pass(GRACE);
    assert_eq!(
        lab.collect().await,
        0,
        "the first pass only marks the chunk as unused"
    );
    lab.clock.pass(GRACE / 2);
    lab.set_needed(1, &[chunk], true);
    lab.clock.pass(GRACE);
    assert_eq!(lab.collect().await, 0);
    lab.set_needed(1, &[chunk], false);
    assert_eq!(lab.collect().await, 0, "the grace period should restart");
    lab.clock.pass(GRACE / 2);
    assert_eq!(lab.collect().await, 0);
    lab.clock.pass(GRACE / 2);
    let pin = lab.chunks.stored().pin(chunk);
    assert_eq!(lab.collect().await, 0, "the chunk is pinned");
    drop(pin);
    assert_eq!((lab.collect().await, lab.references()), (1, 0));
}

#[tokio::test]
async fn a_manifest_keeps_what_it_names_and_leaves_nothing_behind() {
    let lab = Lab::new();
    let (a, b) = (lab.put(b"a").await, lab.put(b"b").await);
    let manifest = lab.put_manifest(&[a, b]).await;
    let all = [a, b, manifest];
    lab.set_needed(1, &[manifest], true);
    for _ in 0..4 {
        lab.clock.pass(GRACE);
        assert_eq!(lab.collect().await, 0);
    }
    lab.set_needed(1, &[manifest], false);
    lab.collect().await;
    lab.clock.pass(GRACE);
    let pin = lab.chunks.stored().pin(manifest);
    assert_eq!(lab.collect().await, 0, "the manifest is pinned");
    drop(pin);
    assert_eq!(
        lab.collect().await,
        3,
        "a manifest and its chunks share one grace period"
    );
    assert_eq!((lab.put(b"a").await, lab.put(b"b").await), (a, b));
    // Uploading the same content brings the manifest back into use.
    assert_eq!(lab.put_manifest(&[a, b]).await, manifest);
    lab.set_needed(1, &[manifest], true);
    lab.clock.pass(GRACE * 2);
    lab.collect().await;
    assert_eq!(lab.has(&all).await, [true; 3]);
    lab.set_needed(1, &[manifest], false);
    for _ in 0..4 {
        lab.collect().await;
        lab.clock.pass(GRACE);
    }
    assert_eq!(lab.has(&all).await, [false; 3]);
    assert_eq!(lab.references(), 0);
}

#[tokio::test]
async fn the_time_without_an_owner_and_the_time_without_a_put_pass_together() {
    let lab = Lab::new();
    let all = [lab.put(b"once").await, lab.put(b"twice").await];
    lab.collect().await;
    lab.clock.pass(GRACE / 2);
    lab.put(b"twice").await;
    for left in [[false, true], [false, false]] {
        lab.clock.pass(GRACE / 2);
        lab.collect().await;
        assert_eq!(lab.has(&all).await, left);
    }
    assert_eq!(lab.references(), 0);
}

#[tokio::test]
async fn what_was_needed_through_a_manifest_between_two_looks_has_the_whole_grace_time() {
    let lab = Lab::new();
    let chunk = lab.put(b"a").await;
    let manifest = lab.put_manifest(&[chunk]).await;
    lab.collect().await;
    lab.clock.pass(GRACE);
    lab.set_needed(1, &[manifest], true);
    lab.set_needed(1, &[manifest], false);
    for removed in [0, 0, 2] {
        assert_eq!(lab.collect().await, removed);
        lab.clock.pass(GRACE / 2);
    }
}

#[tokio::test]
async fn a_manifest_that_is_refused_keeps_nothing() {
    let lab = Lab::new();
    let chunk = lab.put(b"a").await;
    lab.memory.set_full(true);
    assert!(lab.chunks.put(manifest_of(&[chunk]).into()).await.is_err());
    assert_eq!(lab.references(), 0);
    lab.memory.set_full(false);
    lab.put_manifest(&[chunk]).await;
    assert_eq!(lab.references(), 2);
}

#[tokio::test]
async fn a_manifest_that_is_there_though_its_write_has_failed_has_its_references() {
    let (lab, data) = (Lab::new(), tempfile::tempdir().unwrap());
    let (rows, clock) = (
        Arc::<MemoryStore>::clone(&lab.store),
        Arc::<SetClock>::clone(&lab.clock),
    );
    let files = FileChunks::open(data.path(), rows, clock).unwrap();
    let committer = Arc::new(FailAfterReferences(Arc::clone(&lab.store)));
    let rows = Arc::<MemoryStore>::clone(&lab.store);
    let chunks = NodeChunks::new(Arc::new(files), rows, committer, BlockingWork::AtOnce);
    // This put creates the segment file.
    let (chunk, _) = chunks.put(Bytes::from_static(b"a").into()).await.unwrap();
    let manifest = manifest_of(&[chunk]);
    let id = ChunkId::of(&manifest);
    assert!(chunks.put(manifest.into()).await.is_err());
    assert_eq!(chunks.stored().has(&[id]).await, Ok(vec![true]));
    assert_eq!(lab.references(), 2);
}

#[tokio::test]
async fn what_rows_need_and_is_not_here_is_missing() {
    let lab = Lab::new();
    let [here, absent] = [b"here", b"away"].map(|bytes| ChunkId::of(bytes));
    lab.put(b"here").await;
    let manifest = lab.put_manifest(&[here, absent]).await;
    let missing = async || lab.chunks.missing_after(None).await.unwrap().ids;
    assert_eq!(
        missing().await,
        [absent],
        "a stored manifest may be referenced soon"
    );
    assert!(lab.chunks.lacking(vec![here, absent]).await.unwrap().is_empty());
    lab.set_needed(1, &[manifest], true);
    let lacking = lab.chunks.lacking(vec![here, absent]).await.unwrap();
    assert_eq!(lacking, BTreeMap::from([(P, vec![absent])]));
    let other = ChunkId::of(b"other");
    lab.set_needed(2, &[other], true);
    let mut expected = [absent, other];
    expected.sort();
    assert_eq!(missing().await, expected);
}

#[tokio::test]
async fn one_needed_manifest_among_many_is_enough() {
    let lab = Lab::new();
    let absent = ChunkId::of(b"absent");
    let mut manifests = Vec::new();
    for number in 0..200_u8 {
        manifests.push(lab.put_manifest(&[absent, ChunkId::of(&[number])]).await);
    }
    manifests.sort();
    assert!(lab.chunks.lacking(vec![absent]).await.unwrap().is_empty());
    lab.set_needed(1, &manifests[199..], true);
    let lacking = lab.chunks.lacking(vec![absent]).await.unwrap();
    assert_eq!(lacking, BTreeMap::from([(P, vec![absent])]));
}

#[tokio::test]
async fn what_a_crash_has_left_of_a_manifest_goes() {
    let lab = Lab::new();
    let chunk = lab.put(b"a").await;
    let lost = ChunkId::of(&manifest_of(&[chunk]));
    let leave = || {
        let mut set = WriteSet::new();
        for named in [chunk, lost] {
            set.put(Family::References, &key_of(named, Referrer::Manifest(lost)), &[]);
        }
        lab.store.write(&[set], Durability::Synced).unwrap();
    };
    leave();
    let missing = async || lab.chunks.missing_after(None).await.unwrap().ids;
    assert_eq!((missing().await, lab.references()), (Vec::new(), 0));
    leave();
    lab.set_needed(1, &[lost], true);
    assert_eq!((missing().await, lab.references()), (vec![lost], 3));
}

#[tokio::test]
async fn a_stopped_node_tells_what_is_missing_damaged_and_unused() {
    let (lab, data) = (Lab::new(), tempfile::tempdir().unwrap());
    let rows: Arc<dyn Store> = Arc::<MemoryStore>::clone(&lab.store);
    let clock = Arc::<SetClock>::clone(&lab.clock);
    let files = FileChunks::open(data.path(), Arc::clone(&rows), clock).unwrap();
    let committer = Arc::new(WriteAtOnce(Arc::clone(&lab.store)));
    let chunks = NodeChunks::new(
        Arc::new(files),
        Arc::clone(&rows),
        committer,
        BlockingWork::AtOnce,
    );
    let lab = Lab { chunks, ..lab };
    let unused = lab.put(b"unused").await;
    lab.clock.pass(GRACE);
    assert_eq!(
        lab.collect().await,
        0,
        "the first pass only marks the chunk as unused"
    );
    lab.clock.pass(GRACE);
    let (here, absent) = (lab.put(b"here").await, ChunkId::of(b"absent"));
    let manifest = lab.put_manifest(&[here, absent]).await;
    let verify = || {
        let (mut findings, now) = (Vec::new(), lab.clock.now());
        let find = |finding| findings.push(finding);
        let chunks = verify_chunks(data.path(), &rows, GRACE, now, find).unwrap();
        (chunks, findings)
    };
    assert_eq!(verify().0.missing.count, 0, "no row references the manifest");
    assert_eq!(
        verify().0.without_owner,
        3,
        "both marked and unmarked chunks count"
    );
    lab.set_needed(1, &[manifest], true);
    let (chunks, findings) = verify();
    assert_eq!(
        (chunks.stored, chunks.damaged.count, findings),
        (3, 0, Vec::new())
    );
    assert_eq!(chunks.without_owner, 1);
    assert_eq!(chunks.unused.examples, [unused.to_string()]);
    let needed = format!("object photos/k1 needs {absent}");
    assert_eq!((chunks.missing.count, chunks.missing.examples), (1, vec![needed]));

    let mut set = WriteSet::new();
    set.delete(Family::References, &key_of(here, Referrer::Manifest(manifest)));
    rows.write(&[set], Durability::Deferred).unwrap();
    let lost = format!("the index has no reference from manifest {manifest} to chunk {here}");
    assert_eq!(verify().1, [lost]);
    std::fs::remove_dir_all(data.path().join("chunks")).unwrap();
    let (chunks, _) = verify();
    assert_eq!((chunks.damaged.count, chunks.missing.count), (3, 1));
}

/// Shared state for clients that briefly reference chunks while the clock advances and garbage
/// collection runs.
struct Race {
    lab: Lab,
    /// Stops the clock while a client stores chunks, because a row must reference a new chunk
    /// within the grace period.
    time: RwLock<()>,
    removed: AtomicU64,
    is_over: AtomicBool,
}

const CONTENTS: usize = 31;
/// Number of removals after which the race ends, unless the round limit is reached first.
const REMOVALS: u64 = 200;
const ROUNDS_MAX: usize = 50_000;

impl Race {
    async fn write_and_read(self: Arc<Self>, client: usize) {
        for round in 0..ROUNDS_MAX {
            let (lab, first) = (&self.lab, client * 11 + round * 3);
            let contents = [first, first + 1].map(|number| format!("content {}", number % CONTENTS));
            let now = self.time.read().await;
            let mut stored = Vec::new();
            for content in &contents {
                stored.push(lab.put(content.as_bytes()).await);
            }
            let needed = match round % 2 {
                0 => vec![lab.put_manifest(&stored).await],
                _ => stored.clone(),
            };
            lab.set_needed(client, &needed, true);
            drop(now);
            for _ in 0..round % 5 {
                tokio::task::yield_now().await;
            }
            for (chunk, content) in stored.iter().zip(&contents) {
                let found = lab.chunks.stored().get(*chunk).await.unwrap();
                assert!(
                    found.is_some_and(|found| found == content.as_bytes()),
                    "{content} is missing in round {round} of client {client}"
                );
            }
            assert_eq!(lab.has(&needed).await, vec![true; needed.len()]);
            lab.set_needed(client, &needed, false);
            if self.removed.load(Ordering::SeqCst) >= REMOVALS {
                return;
            }
        }
    }

    async fn collect(self: Arc<Self>) {
        while !self.is_over.load(Ordering::SeqCst) {
            let removed = self.lab.collect().await;
            self.removed.fetch_add(removed, Ordering::SeqCst);
            tokio::task::yield_now().await;
        }
    }

    /// Runs the missing-chunk scan, whose cleanup of orphaned manifest references must not remove
    /// live ones.
    async fn search(self: Arc<Self>) {
        while !self.is_over.load(Ordering::SeqCst) {
            self.lab.chunks.missing_after(None).await.unwrap();
            tokio::task::yield_now().await;
        }
    }

    async fn pass_time(self: Arc<Self>) {
        while !self.is_over.load(Ordering::SeqCst) {
            let alone = self.time.write().await;
            self.lab.clock.pass(GRACE / 2);
            drop(alone);
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_rows_need_is_there_whatever_is_collected() {
    let race = Arc::new(Race {
        lab: Lab::new(),
        time: RwLock::new(()),
        removed: AtomicU64::new(0),
        is_over: AtomicBool::new(false),
    });
    let others = [
        tokio::spawn(Arc::clone(&race).collect()),
        tokio::spawn(Arc::clone(&race).search()),
        tokio::spawn(Arc::clone(&race).pass_time()),
    ];
    let clients = (0..4).map(|client| tokio::spawn(Arc::clone(&race).write_and_read(client)));
    let clients = join_all(clients).await;
    race.is_over.store(true, Ordering::SeqCst);
    for task in join_all(others).await.into_iter().chain(clients) {
        task.unwrap();
    }
    assert!(race.removed.load(Ordering::SeqCst) >= REMOVALS);
}
