//! Tests that search indexes follow the rows. `joining_test` covers resyncs.

use std::sync::Arc;

use atoll_core::format::keys::lifecycle::LifecycleKeys;
use atoll_core::model::partitions::RowHasher;
use atoll_core::model::partitions::repair::{Repair, RowRepair};
use atoll_runtime::env::store::{Durability, Store};
use proptest::prelude::*;

use super::*;
use crate::MemoryStore;
use crate::partition::snapshot_test_kit::{
    Keys, PARTITION, Writer, any_write, clone_store, dump_store, install_on, object, sample_store,
    snapshot_chunks,
};

fn region(name: &str) -> (Arc<dyn Store>, Writer) {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    (Arc::clone(&store), Writer::new(store, PARTITION, name))
}

fn contents(store: &dyn Store, family: Family) -> Keys {
    dump_store(store)
        .into_iter()
        .filter(|(key, _)| key.0 == family)
        .collect()
}

fn findings(store: &dyn Store) -> usize {
    let partition = PARTITION;
    let mut findings = 0;
    SearchIndex(&StoredRows { store, partition })
        .verify(|_| findings += 1)
        .unwrap();
    findings
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Covers `nspcc-dev/neofs-node#3118`, in which deleted objects remained in the index.
    #[test]
    fn maintained_index_equals_a_fresh_build(writes in prop::collection::vec(any_write(), 0..120)) {
        let [(maintained, mut us), (fresh, mut eu)] = ["us", "eu"].map(region);
        us.build_search_indexes();
        for round in writes.chunks(24) {
            let (left, right) = round.split_at(round.len() / 2);
            let (from_us, from_eu) = (us.write(left), eu.write(right));
            us.apply(&from_eu);
            eu.apply(&from_us);
        }
        assert!(contents(&*fresh, Family::Search).is_empty());
        eu.build_search_indexes();
        assert_eq!(contents(&*maintained, Family::Search), contents(&*fresh, Family::Search));
        assert_eq!(findings(&*maintained), 0);
    }
}

#[test]
fn snapshot_installation_discards_the_index() {
    let (store, mut writer) = region("us");
    writer.build_search_indexes();
    let lifecycle = LifecycleKeys {
        partition: PARTITION,
        bucket: &"shop".parse().unwrap(),
    };
    let mut set = WriteSet::new();
    set.put(Family::Search, &lifecycle.state(), &[]);
    store.write(&[set], Durability::Deferred).unwrap();
    writer.write(&[object(1), object(2)]);
    install_on(&store, &snapshot_chunks(&*sample_store("us-1", &[5]))).unwrap();
    assert_eq!(contents(&*store, Family::Search), Keys::new());
}

#[test]
fn repairs_update_the_index() {
    let (store, mut writer) = region("us");
    writer.write(&[object(1)]);
    let ((_, key), row) = contents(&*store, Family::Rows).pop_first().unwrap();
    let mut loss = WriteSet::new();
    loss.delete(Family::Rows, &key);
    store.write(&[loss], Durability::Synced).unwrap();
    writer.build_search_indexes();
    let empty = contents(&*store, Family::Search);

    let found = Some(RowHasher::default().row(&key, &row));
    let restore = RowRepair {
        key: key.clone(),
        found: None,
        row: Some(row),
    };
    writer.entry(|builder, _| builder.repair(vec![Repair::Rows(vec![restore])]).unwrap());
    assert_ne!(contents(&*store, Family::Search), empty);
    assert_eq!(findings(&*store), 0);

    writer.entry(|builder, _| {
        builder
            .adopt(vec![RowRepair {
                key,
                found,
                row: None,
            }])
            .unwrap();
    });
    assert_eq!(contents(&*store, Family::Search), empty);
}

#[test]
fn verification_detects_any_missing_entry() {
    let (store, mut writer) = region("us");
    writer.build_search_indexes();
    writer.write(&[object(1), object(2)]);
    for (family, key) in contents(&*store, Family::Search).into_keys() {
        let corrupt = clone_store(&*store);
        let mut loss = WriteSet::new();
        loss.delete(family, &key);
        corrupt.write(&[loss], Durability::Synced).unwrap();
        assert_eq!(findings(&corrupt), 1, "{key:?}");
    }
}
