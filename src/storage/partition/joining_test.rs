//! Tests for merging another region's rows into a non-empty store, including a crash at every
//! write.

use std::sync::Arc;

use atoll_core::format::keys::meta;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::time::WallTime;
use proptest::prelude::*;

use super::*;
use crate::MemoryStore;
use crate::partition::snapshot_test_kit::{
    Keys, PARTITION, SNAPSHOT, Write, Writer, all_chunks, any_write, clone_store, dump_store, put,
    scan_usage, test_partition,
};
use crate::partition::staged::put_step;
use crate::partition::{SnapshotSource, finish_installs, load};
use crate::stopping_store::StoppingStore;

const NOW: WallTime = WallTime::from_millis(5_000);

/// Returns the keys that must be identical in regions that have applied the same changes.
fn convergent_keys(store: &dyn Store) -> Keys {
    let is_common = |family: Family, key: &[u8]| match family {
        Family::Rows | Family::Names | Family::References | Family::Search => true,
        Family::Meta => matches!(
            key[0],
            meta::DIGEST_TAG | meta::EXPIRATION_TAG | meta::TOMBSTONE_TAG
        ),
        _ => false,
    };
    let mut keys = dump_store(store);
    // An empty digest leaf can be either absent or stored as zeros.
    let is_significant =
        |family: Family, value: &Bytes| family != Family::Meta || value.iter().any(|byte| *byte != 0);
    keys.retain(|(family, key), value| is_common(*family, key) && is_significant(*family, value));
    keys
}

fn vector(store: &dyn Store) -> atoll_core::model::causality::VersionVector {
    read_state(store, PARTITION).unwrap().vector
}

fn join(source: &Arc<dyn Store>, target: &Arc<dyn Store>) -> Result<(), SnapshotError> {
    let snapshot = SnapshotSource::open(source.as_ref(), PARTITION, SNAPSHOT).unwrap();
    let chunks = all_chunks(&mut snapshot.for_remote_region(Default::default()));
    let mut incoming = IncomingRows::new(test_partition(), SNAPSHOT, None);
    for (number, chunk) in (0..).zip(&chunks) {
        assert_eq!(incoming.receive(chunk), Ok(number as usize + 1 == chunks.len()));
        let chunk = chunk.clone();
        let mut set = WriteSet::new();
        put_step(&mut set, PARTITION, &ResyncStep::Stage { number, chunk });
        target.write(&[set], Durability::Deferred)?;
    }
    let join = PendingRowMerge {
        at: NOW,
        applied: None,
        region: "eu".parse().unwrap(),
    };
    join_rows(target.as_ref(), PARTITION, &join)
}

/// Two regions with overlapping sets of changes, and a reference region that has all changes.
struct Regions {
    source: Arc<dyn Store>,
    target: Arc<dyn Store>,
    both: Arc<dyn Store>,
}

fn regions(shared: &[Write], source_writes: &[Write], target_writes: &[Write]) -> Regions {
    let new = || -> Arc<dyn Store> { Arc::new(MemoryStore::new()) };
    let source = new();
    let target = new();
    let both = new();
    let writer = |store: &Arc<dyn Store>, region| Writer::new(Arc::clone(store), PARTITION, region);
    let mut us = writer(&source, "us");
    let mut eu = writer(&target, "eu");
    let mut ap = writer(&both, "ap");
    let mut commits = us.write(shared);
    eu.apply(&commits);
    eu.build_search_indexes();
    ap.build_search_indexes();
    commits.extend(us.write(source_writes));
    commits.extend(eu.write(target_writes));
    ap.apply(&commits);
    Regions { source, target, both }
}

fn check(regions: &Regions, target: &dyn Store) {
    assert!(convergent_keys(target) == convergent_keys(regions.both.as_ref()));
    assert_eq!(vector(target), vector(regions.both.as_ref()));
    let loaded = load(target, PARTITION, &RowHasher::default(), NOW).unwrap();
    assert_eq!(loaded.replayed_entries, 0);
    assert_eq!(loaded.usage, scan_usage(target));
}

fn any_writes() -> impl Strategy<Value = Vec<Write>> {
    prop::collection::vec(any_write(), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn joining_rows_equals_applying_commits(
        shared in any_writes(),
        of_source in any_writes(),
        of_target in any_writes(),
    ) {
        let regions = regions(&shared, &of_source, &of_target);
        join(&regions.source, &regions.target).unwrap();
        check(&regions, regions.target.as_ref());
    }
}

#[test]
fn join_recovers_from_crash_at_any_write() {
    let large = |records: std::ops::Range<u8>| records.map(|record| put(record, 300_000)).collect::<Vec<_>>();
    let regions = regions(&large(0..2), &large(1..6), &large(4..8));
    for writes in 0.. {
        let target: Arc<dyn Store> = Arc::new(clone_store(regions.target.as_ref()));
        let before = vector(target.as_ref());
        let stopping = StoppingStore::after(writes, Arc::clone(&target));
        if join(&regions.source, &stopping).is_ok() {
            assert!(writes > 6, "staging and joining should take several writes");
            check(&regions, target.as_ref());
            return;
        }
        assert_eq!(vector(target.as_ref()), before, "the vector must be updated last");
        finish_installs(target.as_ref(), test_partition().count).unwrap();
        if vector(target.as_ref()) == before {
            join(&regions.source, &target).unwrap();
        }
        check(&regions, target.as_ref());
    }
}
