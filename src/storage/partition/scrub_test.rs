//! Tests that scrubbing detects silently corrupted rows and repairs them from another region.

use std::sync::Arc;

use super::*;
use crate::model::hlc::WallTime;
use crate::model::ids::Key;
use crate::model::placement::hashed_part;
use crate::model::repair::{Repair, WantedRows, known_rows, repair};
use crate::model::request::Operation;
use crate::model::rows::Row;
use crate::ports::store::{Durability, WriteSet};
use crate::storage::MemoryStore;
use crate::storage::partition::snapshot_test_kit::{
    PARTITION, SNAPSHOT, Write, Writer, all_chunks, place, put,
};
use crate::storage::partition::{BuiltEntry, ComingRows, EntryBuilder, SnapshotSource, StoredRows, load};
use crate::wire::keys::digest::encode_sum;
use crate::wire::messages::Message;

const NOW: WallTime = WallTime::from_millis(5_000);

/// Two regions with the same rows.
fn regions() -> [Arc<dyn Store>; 2] {
    let stores: [Arc<dyn Store>; 2] = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
    let mut us = Writer::new(Arc::clone(&stores[0]), PARTITION, "us");
    let commits = us.write(&(0..20).map(|record| put(record, 50)).collect::<Vec<_>>());
    Writer::new(Arc::clone(&stores[1]), PARTITION, "eu").apply(&commits);
    stores
}

fn scrub(store: &dyn Store) -> Scrub {
    let mut scrub = Scrub::open(store, PARTITION).unwrap();
    while scrub.read_some().unwrap() {}
    scrub
}

fn all_rows(scrub: &Scrub) -> EncodedRows {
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
fn repaired(store: &dyn Store, repairs: Vec<Repair>) -> BuiltEntry {
    let hasher = RowHasher::default();
    let mut loaded = load(store, PARTITION, &hasher, NOW).unwrap();
    let partition = PARTITION;
    let rows = StoredRows { store, partition };
    let mut builder = EntryBuilder::new(loaded.state, &rows);
    builder.repair(repairs).unwrap();
    let before = loaded.digest.clone();
    let built = builder.finish(&mut loaded.digest, &hasher, NOW, &loaded.usage);
    assert_eq!(loaded.digest, before, "a repair must not change the digest");
    assert!(built.usage.is_empty(), "a repair must not change usage");
    built
}

#[test]
fn rows_that_have_changed_vanished_or_can_not_be_read_are_made_right() {
    let [good, damaged] = regions();
    let right = scrub(good.as_ref());
    assert_eq!((right.rows, right.damages()), (20, Vec::new()));
    let rows = all_rows(&right);
    let mut keys = rows.keys();
    let (first, second, third) = (keys.next().unwrap(), keys.next().unwrap(), keys.next().unwrap());
    write(damaged.as_ref(), first, rows.get(second).map(|row| &row[..]));
    write(damaged.as_ref(), second, None);
    write(damaged.as_ref(), third, Some(b"no row"));

    let found = scrub(damaged.as_ref());
    let damages = found.damages();
    assert_eq!(damages.len(), 3, "each corrupt row should be in a different leaf");
    let own = all_rows(&found);
    let repairs: Vec<Repair> = damages
        .into_iter()
        .map(|damage| repair(damage, &own, &rows).unwrap())
        .collect();
    let store = damaged.as_ref();
    let built = repaired(store, repairs);
    assert_eq!(
        built.resolved.len(),
        1,
        "only the readable row with a different value counts"
    );
    store.write(&[built.writes], Durability::Synced).unwrap();
    let mended = scrub(store);
    assert_eq!((mended.damages(), all_rows(&mended)), (Vec::new(), rows));
}

#[test]
fn a_row_that_was_written_anew_since_it_was_found_is_left_alone() {
    let [good, damaged] = regions();
    let rows = all_rows(&scrub(good.as_ref()));
    let (key, _) = rows.first_key_value().unwrap();
    write(damaged.as_ref(), key, Some(b"damaged"));
    let found = scrub(damaged.as_ref());
    let repairs = vec![repair(found.damages()[0], &all_rows(&found), &rows).unwrap()];
    write(damaged.as_ref(), key, Some(b"newer"));
    assert!(repaired(damaged.as_ref(), repairs).writes.is_empty());
}

#[test]
fn of_the_rows_that_are_compared_only_those_travel_that_differ() {
    let stores: [Arc<dyn Store>; 2] = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
    let mut us = Writer::new(Arc::clone(&stores[0]), PARTITION, "us");
    let mut eu = Writer::new(Arc::clone(&stores[1]), PARTITION, "eu");
    eu.apply(&us.write(&(0..100).map(|record| put(record, 300)).collect::<Vec<_>>()));
    us.write(&[put(100, 300)]);
    eu.write(&[put(0, 300), put(101, 300)]);

    let [here, there] = &stores;
    let known = known_rows(&all_rows(&scrub(here.as_ref())));
    let wanted = WantedRows {
        leaves: (0..1024).map(LeafId).collect(),
        known: known.keys().copied().collect(),
    };
    let ask = || {
        let source = SnapshotSource::open(there.as_ref(), PARTITION, SNAPSHOT).unwrap();
        let chunks = all_chunks(&mut source.for_another_region(wanted.clone()));
        let mut coming = ComingRows::new(place(), SNAPSHOT, Some(known.clone()));
        let taken: Result<Vec<bool>, _> = chunks.iter().map(|chunk| coming.take(chunk)).collect();
        taken.map(|_| (chunks.concat().len(), coming.into_compared().1))
    };
    let theirs = all_rows(&scrub(there.as_ref()));
    let (bytes, found) = ask().unwrap();
    assert_eq!(found, theirs);
    // Two rows plus 30 bytes per leaf.
    assert!(bytes < 5_000, "{bytes}");

    let (key, _) = theirs.last_key_value().unwrap();
    write(there.as_ref(), key, None);
    assert!(ask().is_err(), "rows from a corrupt source must be rejected");
}

/// Builds one of 64 partitions that together hold a million 256-byte registers. Optionally alters
/// one row.
fn share_of_a_million(has_odd_row: bool) -> Arc<dyn Store> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    Writer::new(Arc::clone(&store), PARTITION, "us").write(&[put(0, 256)]);
    let first = scrub(store.as_ref());
    let (key, row) = all_rows(&first).pop_first().unwrap();
    let mut id = RowKey::decode(&key).unwrap().row;
    let tag = hashed_part(id.record.key.as_str()).to_owned();
    let (mut digest, mut set) = (first.digest, WriteSet::new());
    for number in 0..1_000_000 / 64 {
        id.record.key = Key::new(&format!("{{{tag}}}{number:010}")).unwrap();
        let (key, mut row) = (RowKey::encode(PARTITION, &id), row.to_vec());
        row[200] ^= u8::from(has_odd_row && number == 0);
        let exchange = RowExchange {
            key: &key,
            before: None,
            after: Some(&row),
        };
        let (partition, (leaf, sum)) = (PARTITION, digest.exchange(&RowHasher::default(), &exchange));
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
fn one_odd_row_in_a_million_is_found_with_three_round_trips_of_two_kib_together() {
    let (here, there) = (share_of_a_million(true), share_of_a_million(false));
    let [own, theirs] = [&here, &there].map(|store| Scrub::open(store.as_ref(), PARTITION).unwrap());
    let (partition, mut bytes) = (PARTITION, 0);
    let mut leaves: BTreeSet<LeafId> = (0..1024).map(LeafId).collect();
    for has_differed in [false, true] {
        let sums = own.digest.sums(|leaf| leaves.contains(&leaf));
        let told = theirs.digest.leaves_beside(&sums);
        let differing = told.iter().filter(|(leaf, sum)| !own.digest.has(*leaf, *sum));
        leaves = differing.map(|(leaf, _)| *leaf).collect();
        let asked = Message::AskDigest {
            partition,
            sums,
            has_differed,
        };
        let answer = Message::Digest {
            vector: theirs.vector.clone(),
            leaves: told,
        };
        bytes += asked.encode().len() + answer.encode().len();
    }
    let known = known_rows(&own.rows_in(&leaves).unwrap());
    let wanted = WantedRows {
        leaves: leaves.clone(),
        known: known.keys().copied().collect(),
    };
    let source = SnapshotSource::open(there.as_ref(), PARTITION, SNAPSHOT).unwrap();
    let mut coming = ComingRows::new(place(), SNAPSHOT, Some(known));
    for chunk in all_chunks(&mut source.for_another_region(wanted.clone())) {
        coming.take(&chunk).unwrap();
        bytes += Message::AnswerPart(chunk).encode().len();
    }
    let snapshot = SNAPSHOT;
    bytes += Message::AskRows {
        partition,
        snapshot,
        wanted,
    }
    .encode()
    .len();
    assert_eq!(
        (leaves.len(), coming.into_compared().1),
        (1, theirs.rows_in(&leaves).unwrap())
    );
    println!("{bytes} bytes, including the row");
    assert!(bytes <= 2048, "{bytes}");
}

#[test]
fn a_damaged_counter_that_was_added_to_is_the_same_everywhere_and_not_called_right() {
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
    let (key, mut damaged) = counter(&all_rows(&scrub(stores[0].as_ref())));
    let (replica, ..) = damaged.floors_for_reset()[0];
    damaged.merge_totals(replica, 105, 0);
    write(
        stores[0].as_ref(),
        &key,
        Some(&values::encode_row(&Row::Counter(damaged))),
    );
    eu.apply(&us.write(&[add(1)]));

    let found = scrub(stores[0].as_ref());
    let (own, theirs) = (all_rows(&found), all_rows(&scrub(stores[1].as_ref())));
    assert_eq!(counter(&theirs).1.value(), 106);
    let damage = found.damages()[0];
    assert_eq!(repair(damage, &own, &theirs), Some(Repair::Sum(damage)));
    assert_eq!(counters_in(&own), [(damage.leaf, key)].into());
}
