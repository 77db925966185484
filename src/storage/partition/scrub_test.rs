//! Tests that scrubbing detects silently corrupted rows and repairs them from another region.

use std::sync::Arc;

use atoll_core::format::Message;
use atoll_core::format::keys::digest::encode_sum;
use atoll_core::model::ids::Key;
use atoll_core::model::partitions::repair::{Repair, RowSelection, known_rows, repair};
use atoll_core::model::partitions::{DigestUpdate, hashed_part};
use atoll_core::model::records::RecordType;
use atoll_core::model::request::Operation;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, WriteSet};

use super::*;
use crate::MemoryStore;
use crate::partition::snapshot_test_kit::{
    PARTITION, SNAPSHOT, Write, Writer, all_chunks, put, test_partition,
};
use crate::partition::{BuiltEntry, EntryBuilder, IncomingRows, SnapshotSource, StoredRows, load};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedDivergence {
    None,
    OneRow,
}

const NOW: WallTime = WallTime::from_millis(5_000);

/// Two regions with the same rows.
fn regions() -> [Arc<dyn Store>; 2] {
    let stores: [Arc<dyn Store>; 2] = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
    let mut us = Writer::new(Arc::clone(&stores[0]), PARTITION, "us");
    let commits = us.write(&(0..20).map(|record| put(record, 50)).collect::<Vec<_>>());
    Writer::new(Arc::clone(&stores[1]), PARTITION, "eu").apply(&commits);
    stores
}

fn scrub(store: &dyn Store) -> PartitionScrubber {
    let mut scrub = PartitionScrubber::open(store, PARTITION).unwrap();
    while scrub.read_page().unwrap() {}
    scrub
}

fn all_rows(scrub: &PartitionScrubber) -> EncodedRows {
    scrub.rows_in(&(0..1024).map(LeafId).collect()).unwrap()
}

fn write(store: &dyn Store, key: &[u8], row: Option<&[u8]>) {
    let mut set = WriteSet::new();
    match row {
        Some(row) => set.put(Family::Rows, key, row),
        None => set.delete(Family::Rows, key),
    }
    store.write(&[set], Durability::Synced).unwrap();
}

/// Builds the entry that applies `repairs`.
fn build_repair(store: &dyn Store, repairs: Vec<Repair>) -> BuiltEntry {
    let hasher = RowHasher::default();
    let mut loaded = load(store, PARTITION, &hasher, NOW).unwrap();
    let partition = PARTITION;
    let rows = StoredRows { store, partition };
    let mut builder = EntryBuilder::new(loaded.state, &rows);
    builder.repair(repairs).unwrap();
    let before = loaded.digest.clone();
    let built = builder
        .finish(&mut loaded.digest, &hasher, NOW, &loaded.usage)
        .unwrap();
    assert_eq!(loaded.digest, before, "a repair must not change the digest");
    assert!(built.usage.is_empty(), "a repair must not change usage");
    built
}

#[test]
fn altered_missing_and_unreadable_rows_are_repaired() {
    let [good, corrupt] = regions();
    let baseline = scrub(good.as_ref());
    assert_eq!((baseline.rows, baseline.mismatches()), (20, Vec::new()));
    let rows = all_rows(&baseline);
    let mut keys = rows.keys();
    let first = keys.next().unwrap();
    let second = keys.next().unwrap();
    let third = keys.next().unwrap();
    write(corrupt.as_ref(), first, rows.get(second).map(|row| &row[..]));
    write(corrupt.as_ref(), second, None);
    write(corrupt.as_ref(), third, Some(b"no row"));

    let found = scrub(corrupt.as_ref());
    let corruptions = found.mismatches();
    assert_eq!(
        corruptions.len(),
        3,
        "each corrupt row should be in a different leaf"
    );
    let local = all_rows(&found);
    let repairs: Vec<Repair> = corruptions
        .into_iter()
        .map(|corruption| repair(corruption, &local, &rows).unwrap())
        .collect();
    let store = corrupt.as_ref();
    let built = build_repair(store, repairs);
    assert_eq!(
        built.resolved.len(),
        1,
        "only the readable row with a different value counts"
    );
    store.write(&[built.writes], Durability::Synced).unwrap();
    let after_repair = scrub(store);
    assert_eq!(
        (after_repair.mismatches(), all_rows(&after_repair)),
        (Vec::new(), rows)
    );
}

#[test]
fn repair_skips_row_rewritten_since_scrub() {
    let [good, corrupt] = regions();
    let rows = all_rows(&scrub(good.as_ref()));
    let (key, _) = rows.first_key_value().unwrap();
    write(corrupt.as_ref(), key, Some(b"damaged"));
    let found = scrub(corrupt.as_ref());
    let repairs = vec![repair(found.mismatches()[0], &all_rows(&found), &rows).unwrap()];
    write(corrupt.as_ref(), key, Some(b"newer"));
    assert!(build_repair(corrupt.as_ref(), repairs).writes.is_empty());
}

#[test]
fn comparison_transfers_only_differing_rows() {
    let stores: [Arc<dyn Store>; 2] = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
    let mut us = Writer::new(Arc::clone(&stores[0]), PARTITION, "us");
    let mut eu = Writer::new(Arc::clone(&stores[1]), PARTITION, "eu");
    eu.apply(&us.write(&(0..100).map(|record| put(record, 300)).collect::<Vec<_>>()));
    us.write(&[put(100, 300)]);
    eu.write(&[put(0, 300), put(101, 300)]);

    let [local_store, remote_store] = &stores;
    let known = known_rows(&all_rows(&scrub(local_store.as_ref())));
    let wanted = RowSelection {
        leaves: (0..1024).map(LeafId).collect(),
        known: known.keys().copied().collect(),
    };
    let fetch = || {
        let source = SnapshotSource::open(remote_store.as_ref(), PARTITION, SNAPSHOT).unwrap();
        let chunks = all_chunks(&mut source.for_remote_region(wanted.clone()));
        let mut incoming = IncomingRows::new(test_partition(), SNAPSHOT, Some(known.clone()));
        let received: Result<Vec<bool>, _> = chunks.iter().map(|chunk| incoming.receive(chunk)).collect();
        received.map(|_| (chunks.concat().len(), incoming.into_compared().1))
    };
    let remote = all_rows(&scrub(remote_store.as_ref()));
    let (bytes, found) = fetch().unwrap();
    assert_eq!(found, remote);
    // Two rows plus 30 bytes per leaf.
    assert!(bytes < 5_000, "{bytes}");

    let (key, _) = remote.last_key_value().unwrap();
    write(remote_store.as_ref(), key, None);
    assert!(fetch().is_err(), "rows from a corrupt source must be rejected");
}

/// Builds one of 64 partitions that together hold a million 256-byte registers. Optionally alters
/// one row.
fn large_partition(divergence: InjectedDivergence) -> Arc<dyn Store> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    Writer::new(Arc::clone(&store), PARTITION, "us").write(&[put(0, 256)]);
    let first = scrub(store.as_ref());
    let (key, row) = all_rows(&first).pop_first().unwrap();
    let mut id = RowKey::decode(&key).unwrap().row;
    let tag = hashed_part(id.record.key.as_str()).to_owned();
    let mut digest = first.digest;
    let mut set = WriteSet::new();
    for number in 0..1_000_000 / 64 {
        id.record.key = Key::new(&format!("{{{tag}}}{number:010}")).unwrap();
        let key = RowKey::encode(PARTITION, &id);
        let mut row = row.to_vec();
        row[200] ^= u8::from(divergence == InjectedDivergence::OneRow && number == 0);
        let exchange = DigestUpdate {
            key: &key,
            before: None,
            after: Some(&row),
        };
        let partition = PARTITION;
        let (leaf, sum) = digest.update(&RowHasher::default(), &exchange);
        set.put(Family::Rows, &key, &row);
        set.put(
            Family::Meta,
            &DigestKey { partition, leaf }.encode(),
            &encode_sum(sum),
        );
    }
    store.write(&[set], Durability::Synced).unwrap();
    store
}

#[test]
fn one_divergent_row_in_a_million_costs_three_round_trips_and_2_kib() {
    let local_store = large_partition(InjectedDivergence::OneRow);
    let remote_store = large_partition(InjectedDivergence::None);
    let [local, remote] = [&local_store, &remote_store]
        .map(|store| PartitionScrubber::open(store.as_ref(), PARTITION).unwrap());
    let partition = PARTITION;
    let mut bytes = 0;
    let mut leaves: BTreeSet<LeafId> = (0..1024).map(LeafId).collect();
    for has_differed in [false, true] {
        let sums = local.digest.sums(|leaf| leaves.contains(&leaf));
        let reported = remote.digest.leaves_in_differing_groups(&sums);
        let differing = reported
            .iter()
            .filter(|(leaf, sum)| !local.digest.leaf_matches(*leaf, *sum));
        leaves = differing.map(|(leaf, _)| *leaf).collect();
        let request = Message::GetDigest {
            partition,
            sums,
            has_differed,
        };
        let response = Message::Digest {
            vector: remote.vector.clone(),
            leaves: reported,
        };
        bytes += request.encode().len() + response.encode().len();
    }
    let known = known_rows(&local.rows_in(&leaves).unwrap());
    let wanted = RowSelection {
        leaves: leaves.clone(),
        known: known.keys().copied().collect(),
    };
    let source = SnapshotSource::open(remote_store.as_ref(), PARTITION, SNAPSHOT).unwrap();
    let mut incoming = IncomingRows::new(test_partition(), SNAPSHOT, Some(known));
    for chunk in all_chunks(&mut source.for_remote_region(wanted.clone())) {
        incoming.receive(&chunk).unwrap();
        bytes += Message::ResponsePart(chunk).encode().len();
    }
    let snapshot = SNAPSHOT;
    bytes += Message::GetRows {
        partition,
        snapshot,
        wanted,
    }
    .encode()
    .len();
    assert_eq!(
        (leaves.len(), incoming.into_compared().1),
        (1, remote.rows_in(&leaves).unwrap())
    );
    println!("{bytes} bytes, including the row");
    assert!(bytes <= 2048, "{bytes}");
}

#[test]
fn incremented_corrupt_counter_converges_but_is_flagged() {
    let stores: [Arc<dyn Store>; 2] = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
    let mut us = Writer::new(Arc::clone(&stores[0]), PARTITION, "us");
    let mut eu = Writer::new(Arc::clone(&stores[1]), PARTITION, "eu");
    let add = |amount| Write {
        record: 1,
        operation: Operation::AddCounter { amount },
        idempotency: None,
    };
    let counter = |rows: &EncodedRows| {
        let (key, row) = rows.first_key_value().unwrap();
        match values::decode_row(RecordType::Counter, row).unwrap() {
            Row::Counter(row) => (key.clone(), row),
            other => panic!("{other:?}"),
        }
    };
    eu.apply(&us.write(&[add(5)]));
    let (key, mut corrupt) = counter(&all_rows(&scrub(stores[0].as_ref())));
    let (replica, ..) = corrupt.floors_for_reset()[0];
    corrupt.merge_totals(replica, 105, 0);
    write(
        stores[0].as_ref(),
        &key,
        Some(&values::encode_row(&Row::Counter(corrupt))),
    );
    eu.apply(&us.write(&[add(1)]));

    let found = scrub(stores[0].as_ref());
    let local = all_rows(&found);
    let remote = all_rows(&scrub(stores[1].as_ref()));
    assert_eq!(counter(&remote).1.value(), 106);
    let corruption = found.mismatches()[0];
    assert_eq!(repair(corruption, &local, &remote), Some(Repair::Sum(corruption)));
    assert_eq!(derived_rows_in(&local), [(corruption.leaf, key)].into());
}
