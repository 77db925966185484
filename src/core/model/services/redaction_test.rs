//! Scopes, cutoffs and completion of erasures.

use super::*;
use crate::model::causality::Dot;
use crate::model::ids::{Incarnation, ReplicaId};
use crate::model::records::RecordType;

const PARTITION: PartitionId = PartitionId(0);

fn region(name: &str) -> RegionId {
    name.parse().unwrap()
}

fn regions(names: &[&str]) -> BTreeSet<RegionId> {
    names.iter().copied().map(region).collect()
}

fn vector(entries: &[(&str, u64)]) -> VersionVector {
    let dot = |&(name, seq): &(&str, u64)| Dot {
        replica: ReplicaId {
            region: region(name),
            incarnation: Incarnation::FIRST,
        },
        seq,
    };
    entries.iter().map(dot).collect()
}

/// Returns an erasure that `us` requested in a cluster with one partition.
fn erasure() -> PendingErasure {
    let job = ErasureJob {
        scope: ErasureScope {
            namespace: "shop".parse().unwrap(),
            keys: ErasureKeys::All,
        },
        origin: region("us"),
        requested_at: WallTime::default(),
        regions: regions(&["eu", "us"]),
    };
    PendingErasure::new(ErasureId(1), job, PartitionCount::new(1).unwrap())
}

fn confirm(erasure: &mut PendingErasure, name: &str, applied: &[(&str, u64)]) {
    let cutoff = erasure.cutoff_from(region(name), [(PARTITION, vector(applied))].into());
    erasure.add(ErasurePart::Cutoff(region(name), cutoff));
}

#[test]
fn scopes_cover_only_their_keys_and_namespaces() {
    let key = |text| Key::new(text).unwrap();
    for (scope, keys, namespace, name, expected) in [
        ("shop", ErasureKeys::Exact(key("a")), "shop", "a", true),
        ("shop", ErasureKeys::Exact(key("a")), "shop", "ab", false),
        ("shop", ErasureKeys::Prefix(key("a")), "shop", "ab", true),
        ("shop", ErasureKeys::Prefix(key("a")), "shop", "ba", false),
        ("shop", ErasureKeys::All, "shops", "a", false),
        ("shop", ErasureKeys::All, "acme/shop", "a", false),
        ("acme/", ErasureKeys::All, "acme/shop", "a", true),
        ("acme/", ErasureKeys::All, "acme2/shop", "a", false),
    ] {
        let scope = ErasureScope {
            namespace: Namespace::from_stored(scope).unwrap(),
            keys,
        };
        let record = RecordId::new(namespace.parse().unwrap(), RecordType::Map, key(name));
        assert_eq!(scope.covers(&record), expected, "{scope:?} {record}");
    }
}

#[test]
fn a_late_cutoff_does_not_cover_newer_writes_of_other_regions() {
    let mut erasure = erasure();
    confirm(&mut erasure, "us", &[("us", 5), ("eu", 2)]);
    confirm(&mut erasure, "eu", &[("us", 9), ("eu", 4)]);
    let cutoff = erasure.cutoff(PARTITION, &erasure.job.regions);
    assert_eq!(cutoff, vector(&[("us", 5), ("eu", 4)]));
}

#[test]
fn the_barrier_waits_for_the_writes_and_deletes_of_every_region() {
    let mut erasure = erasure();
    let delete = |erasure: &mut PendingErasure, node: &str, applied: VersionVector| {
        let deletion = Deletion {
            regions: erasure.deletable(PARTITION, &applied),
            is_final: applied.covers_all(&erasure.cutoff(PARTITION, &erasure.job.regions)),
            through: applied,
            rows: 1,
        };
        erasure.add(ErasurePart::Deletions(
            node.parse().unwrap(),
            [(PARTITION, deletion)].into(),
        ));
    };
    confirm(&mut erasure, "us", &[("us", 5)]);
    confirm(&mut erasure, "eu", &[("eu", 4)]);
    delete(&mut erasure, "us-1", vector(&[("us", 6), ("eu", 3)]));
    assert_eq!(erasure.barriers(), None);
    // Another leader continues where the first one stopped.
    let applied = vector(&[("us", 7), ("eu", 4)]);
    assert_eq!(erasure.deletable(PARTITION, &applied), regions(&["eu"]));
    delete(&mut erasure, "us-2", applied.clone());
    assert_eq!(erasure.barriers(), Some([(PARTITION, applied)].into()));
}

#[test]
fn only_current_members_execute_and_complete_an_erasure() {
    let mut erasure = erasure();
    assert_eq!(erasure.executor(&regions(&["ap", "us"])), Some(region("us")));
    assert_eq!(erasure.executor(&regions(&["eu", "sa"])), Some(region("eu")));
    let progress = RegionProgress {
        completed_at: Some(WallTime::default()),
        ..RegionProgress::default()
    };
    erasure.add(ErasurePart::Region(region("eu"), progress));
    assert!(erasure.receipt(&regions(&["eu"])).is_some());
    assert!(erasure.receipt(&regions(&["eu", "sa"])).is_none());
}
