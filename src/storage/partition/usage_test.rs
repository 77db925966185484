//! Tests that tracked namespace usage matches a full scan after any sequence of writes.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::storage::MemoryStore;
use crate::storage::partition::snapshot_test_kit::{PARTITION, Step, any_steps, counted, everything, fill};

/// Copies only a store's log, without the state derived from it.
fn only_the_log(store: &dyn Store) -> MemoryStore {
    let (copy, mut set) = (MemoryStore::new(), WriteSet::new());
    for ((family, key), value) in everything(store) {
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
    fn usage_is_what_is_there_after_any_writes_and_after_a_replay(steps in any_steps()) {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        fill(&store, PARTITION, &steps, "n1");
        let expected = counted(store.as_ref());
        prop_assert_eq!(&read_usage(store.as_ref(), PARTITION).unwrap(), &expected);
        // A truncated log cannot be replayed in full.
        if !steps.iter().any(|step| matches!(step, Step::Cut(_))) {
            let replayed = only_the_log(store.as_ref());
            load(&replayed, PARTITION, &RowHasher::default(), WallTime::default()).unwrap();
            prop_assert_eq!(&read_usage(&replayed, PARTITION).unwrap(), &expected);
        }
    }
}
