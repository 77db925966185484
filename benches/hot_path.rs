//! Microbenchmarks for the write path. Run with `cargo bench`, which takes a few seconds once
//! compiled.
//!
//! These are single-threaded, exclude disk I/O and help locate regressions. Use `scripts/bench/run`
//! to measure the end-to-end cost of a write.

use std::hint::black_box;

use atoll_core::format::values::{decode_commit, encode_commit};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{Incarnation, Key, Namespace, PartitionCount, PartitionId, ReplicaId};
use atoll_core::model::namespaces::usage::NamespaceUsage;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, DigestUpdate, RowHasher, partition_of};
use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::time::{Hlc, HybridClock, WallTime};
use atoll_runtime::env::store::{Durability, Store as _};
use atoll_storage::MemoryStore;
use atoll_storage::partition::{BuiltEntry, EntryBuilder, StoredRows};
use divan::Bencher;

const PARTITION: PartitionId = PartitionId(3);

fn main() {
    divan::main();
}

fn replica(region: &str) -> ReplicaId {
    ReplicaId {
        region: region.parse().expect("a valid name"),
        incarnation: Incarnation::FIRST,
    }
}

fn namespace() -> Namespace {
    "bench".parse().expect("a valid name")
}

fn key(number: u64) -> Key {
    Key::new(&format!("key-{number:010}")).expect("a valid key")
}

/// Builds a transaction that writes a 256-byte value.
fn put(number: u64) -> Transaction {
    let content = Content {
        content_type: "application/octet-stream".to_owned(),
        payload: vec![7; 256].into(),
        expires_at: None,
    };
    Transaction {
        bucket: None,
        writes: vec![WriteRequest {
            namespace: namespace(),
            key: key(number),
            policy: ConflictPolicy::Lww,
            precondition: Precondition::None,
            operation: Operation::PutRegister {
                content,
                context: None,
            },
            expires_at: None,
            notifications: Vec::new(),
            lock_time: WallTime::default(),
        }],
        idempotency: None,
    }
}

/// Returns the state of a partition that has applied commits from three regions.
fn state() -> PartitionState {
    let mut state = PartitionState::new(PARTITION);
    state.vector = vector(&["ap-south", "eu-west", "us-east"]);
    for dot in state.vector.iter() {
        state.timestamps.insert(dot.replica.region, Hlc(1000));
    }
    state
}

fn vector(regions: &[&str]) -> VersionVector {
    let dots = regions.iter().map(|region| Dot {
        replica: replica(region),
        seq: 1000,
    });
    dots.collect()
}

/// Builds the log entry for `writes`, covering all of the partition's work except disk I/O.
fn build(
    store: &MemoryStore,
    digest: &mut DigestTree,
    hasher: &RowHasher,
    writes: &[Transaction],
) -> BuiltEntry {
    let rows = StoredRows {
        store,
        partition: PARTITION,
    };
    let now = WallTime::from_micros(1_800_000_000_000_000);
    let mut builder = EntryBuilder::new(state(), &rows);
    let added = builder.add_writes(replica("us-east"), Hlc(5000), now, writes);
    added.expect("the store is in memory");
    builder
        .finish(digest, hasher, now, &NamespaceUsage::new())
        .expect("the store is readable")
}

#[divan::bench(args = [1, 64])]
fn prepare_apply_and_seal(bencher: Bencher<'_, '_>, writes: u64) {
    let store = MemoryStore::new();
    let hasher = RowHasher::default();
    let mut digest = DigestTree::default();
    let all: Vec<Transaction> = (0..writes).map(put).collect();
    // Measure overwrites, which are more common and more expensive than inserts.
    let first = build(&store, &mut digest, &hasher, &all);
    store
        .write(&[first.writes], Durability::Synced)
        .expect("the store is in memory");
    bencher.bench_local(|| build(&store, &mut digest, &hasher, black_box(&all)));
}

#[divan::bench]
fn commit_encoding(bencher: Bencher<'_, '_>) {
    let commit = sample_commit();
    bencher.bench_local(|| encode_commit(black_box(&commit)));
}

#[divan::bench]
fn commit_decoding(bencher: Bencher<'_, '_>) {
    let bytes = encode_commit(&sample_commit());
    bencher.bench_local(|| decode_commit(black_box(&bytes)));
}

fn sample_commit() -> atoll_core::model::records::change::Commit {
    let store = MemoryStore::new();
    let hasher = RowHasher::default();
    let mut digest = DigestTree::default();
    let mut built = build(&store, &mut digest, &hasher, &[put(1)]);
    let commit = built.entry.commits.pop();
    commit.expect("a write produces a commit").commit
}

#[divan::bench]
fn update_row_digest(bencher: Bencher<'_, '_>) {
    let hasher = RowHasher::default();
    let mut digest = DigestTree::default();
    let before = [1; 320];
    let after = [2; 320];
    let row = DigestUpdate {
        key: b"0123456789012345678901234567890123456789",
        before: Some(&before),
        after: Some(&after),
    };
    bencher.bench_local(|| digest.update(&hasher, black_box(&row)));
}

#[divan::bench]
fn map_key_to_partition(bencher: Bencher<'_, '_>) {
    let namespace = namespace();
    let key = key(1);
    let count = PartitionCount::new(64).expect("a power of two");
    bencher.bench_local(|| partition_of(black_box(&namespace), black_box(&key), count));
}

#[divan::bench]
fn issue_timestamp(bencher: Bencher<'_, '_>) {
    let clock = HybridClock::default();
    let now = WallTime::from_micros(1_800_000_000_000_000);
    bencher.bench_local(|| clock.reserve(black_box(now), 1));
}

#[divan::bench]
fn compare_vectors(bencher: Bencher<'_, '_>) {
    let one = vector(&["ap-south", "eu-west", "us-east"]);
    let other = vector(&["ap-south", "eu-west"]);
    bencher.bench_local(|| black_box(&one).covers_all(black_box(&other)));
}
