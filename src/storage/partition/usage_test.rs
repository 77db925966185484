//! Tests that tracked namespace usage matches a full scan after any sequence of writes.

use std::sync::Arc;

use atoll_runtime::env::store::WriteSet;
use proptest::prelude::*;

use super::*;
use crate::MemoryStore;
use crate::partition::snapshot_test_kit::{
    PARTITION, Step, any_steps, dump_store, populate_partition, scan_usage,
};

/// Copies only a store's log, without the state derived from it.
fn clone_log_only(store: &dyn Store) -> MemoryStore {
    let copy = MemoryStore::new();
    let mut set = WriteSet::new();
    for ((family, key), value) in dump_store(store) {
        if matches!(family, Family::Log | Family::LogSeqs) {
            set.put(family, &key, &value);
        }
    }
    copy.write(&[set], Durability::Synced).unwrap();
    copy
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn usage_matches_scan_after_writes_and_replay(steps in any_steps()) {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        populate_partition(&store, PARTITION, &steps, "n1");
        let expected = scan_usage(store.as_ref());
        prop_assert_eq!(&read_usage(store.as_ref(), PARTITION).unwrap(), &expected);
        // A truncated log cannot be replayed in full.
        if !steps.iter().any(|step| matches!(step, Step::Truncate(_))) {
            let replayed = clone_log_only(store.as_ref());
            load(&replayed, PARTITION, &RowHasher::default(), WallTime::default()).unwrap();
            prop_assert_eq!(&read_usage(&replayed, PARTITION).unwrap(), &expected);
        }
    }
}
