//! Tests that replicas converge to identical bytes for any operations and delivery order, and that
//! the result matches a specification based only on the set of changes and their causal order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::actions_test::{Step, policies, run, steps};
use super::harness_test::{Acknowledged, Event, World};
use crate::format::values;
use crate::model::causality::Dot;
use crate::model::objects::object::{ObjectValue, null_version, version_from_id};
use crate::model::records::change::{ConflictPolicy, Delta, Replaces};
use crate::model::records::record::{RecordId, RecordType, RowId, Version};
use crate::model::records::rows::{ListedVersion, ObjectSummary, Row, Summary};
use crate::model::request::Operation;
use crate::model::time::WallTime;

/// A permutation of `0..len`.
fn shuffled(len: usize, mut seed: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    for end in (1..len).rev() {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        order.swap(end, usize::try_from(seed >> 33).unwrap() % (end + 1));
    }
    order
}

fn assert_replicas_converged(world: &World) {
    let first = &world.replicas[0];
    assert_eq!(
        first.digest,
        first.scanned_digest(),
        "the incremental digest must match a full scan"
    );
    for other in &world.replicas[1..] {
        assert_eq!(
            other.tables, first.tables,
            "rows and summaries of {} and {}",
            other.id, first.id
        );
        assert_eq!(other.digest, first.digest);
        assert_eq!(other.state.vector, first.state.vector);
    }
}

fn assert_order_independent(world: &World, seed: u64) {
    for round in 0..4 {
        let observer = world.observer(&shuffled(world.commits.len(), seed.wrapping_add(round)));
        assert_eq!(observer.tables, world.replicas[0].tables);
        assert_eq!(observer.digest, world.replicas[0].digest);
    }
}

fn assert_summaries_match_rows(world: &World) {
    let tables = &world.replicas[0].tables;
    let mut recomputed: BTreeMap<RecordId, Summary> = BTreeMap::new();
    for (id, bytes) in &tables.rows {
        let summary = match values::decode_row(id.record.record_type, bytes).unwrap() {
            Row::Register(row) => match row.visible(WallTime::from_millis(1)).next() {
                None => continue,
                Some((version, content)) => Summary::Register(vec![ListedVersion {
                    size_bytes: content.payload.len() as u64,
                    content_type: content.content_type.clone(),
                    version: version.version(),
                    expires_at: None,
                }]),
            },
            Row::Counter(row) if row.entity_tag().is_none() => continue,
            Row::Counter(_) => Summary::Parts { count: 0 },
            Row::Object(row) => {
                let visible = row.visible().unwrap();
                let ObjectValue::Version(version) = &visible.value else {
                    continue;
                };
                let candidate = ObjectSummary {
                    id: id.sub_key.clone().unwrap(),
                    version: visible.version(),
                    is_delete_marker: version.is_delete_marker,
                    size: version.size,
                    etag: version.etag.clone(),
                    storage: version.storage(),
                };
                // The delete marker of an expiration ranks by its ID, which predates its write.
                let rank = |summary: &ObjectSummary| {
                    let version = version_from_id(&summary.id).unwrap_or(summary.version);
                    (version.hlc, Reverse(version.region))
                };
                match recomputed.get(&id.record) {
                    Some(Summary::Object(other)) if rank(other) > rank(&candidate) => continue,
                    _ => Summary::Object(candidate),
                }
            }
            _ => match recomputed.get(&id.record) {
                Some(Summary::Parts { count }) => Summary::Parts { count: count + 1 },
                _ => Summary::Parts { count: 1 },
            },
        };
        recomputed.insert(id.record.clone(), summary);
    }
    let stored: BTreeMap<_, _> = tables
        .summaries
        .iter()
        .map(|(id, bytes)| (id.clone(), values::decode_summary(bytes).unwrap()))
        .collect();
    assert_eq!(stored, recomputed);
}

/// Returns the register versions that the specification retains, lowest rank first.
fn specified_versions(world: &World, events: &[Event<'_>]) -> Vec<(Version, Dot)> {
    let highest = events.iter().map(|e| (e.version, e.dot)).max();
    let survives = |event: &&Event<'_>| {
        let Delta::Register { policy, .. } = event.delta else {
            panic!("expected a register delta")
        };
        let is_visible = *policy != ConflictPolicy::Lww || Some((event.version, event.dot)) == highest;
        is_visible && !events.iter().any(|later| replaces(world, later, event))
    };
    let mut versions: Vec<_> = events
        .iter()
        .filter(survives)
        .map(|e| (e.version, e.dot))
        .collect();
    versions.sort();
    versions
}

fn replaces(world: &World, later: &Event<'_>, earlier: &Event<'_>) -> bool {
    let is_targeted = match later.delta {
        Delta::Register {
            replaces: Replaces::Seen,
            ..
        } => true,
        Delta::Register {
            replaces: Replaces::Exactly(dots),
            ..
        } => dots.contains(&earlier.dot),
        _ => panic!("expected a register delta"),
    };
    is_targeted && world.has_observed(later, earlier)
}

/// Returns the adds or puts that no later change to the same part has observed, in timestamp order.
fn specified_parts(world: &World, events: &[Event<'_>]) -> Vec<(Version, Dot)> {
    let survives = |event: &&Event<'_>| {
        !event.delta.is_removal() && !events.iter().any(|later| world.has_observed(later, event))
    };
    // The `null` version keeps only its last write. An expiration ranks immediately after the
    // version that it expired.
    let null_rank = |event: &Event<'_>| match event.delta {
        Delta::ObjectPut {
            value: ObjectValue::Tombstone {
                expired: Some(expired),
            },
            ..
        } => Some((*expired, true, event.dot)),
        Delta::ObjectPut { part, .. } if *part == null_version() => Some((event.version, false, event.dot)),
        _ => None,
    };
    let last = events.iter().filter_map(null_rank).max();
    let live = events
        .iter()
        .filter(survives)
        .filter(|event| null_rank(event) == last);
    let mut versions: Vec<_> = live.map(|e| (e.version, e.dot)).collect();
    versions.sort();
    versions
}

/// Returns the sum of the additions that no reset has observed.
fn specified_value(world: &World, record: &RecordId, events: &[Event<'_>]) -> i128 {
    let resets = || {
        events
            .iter()
            .filter(|e| matches!(e.delta, Delta::CounterFloors { .. }))
    };
    let amount_of = |write: &Acknowledged| match write.request.operation {
        Operation::AddCounter { amount } if write.request.record() == *record => {
            let (position, _) = world.last_change(write);
            let event = events
                .iter()
                .find(|e| (e.commit, e.position) == (write.commit, position))
                .unwrap();
            (!resets().any(|reset| world.has_observed(reset, event))).then_some(i128::from(amount))
        }
        _ => None,
    };
    world.acknowledged.iter().filter_map(amount_of).sum()
}

fn assert_rows_match_specification(world: &World) {
    let replica = &world.replicas[0];
    let mut expected: BTreeSet<RowId> = BTreeSet::new();
    for (id, events) in world.events() {
        let exists = replica.row(&id).is_some();
        let row = replica.row(&id);
        let should_exist = match row {
            Some(Row::Register(row)) => {
                let versions = row.versions().iter().map(|v| (v.version(), v.dot));
                assert_eq!(
                    versions.collect::<Vec<_>>(),
                    specified_versions(world, &events),
                    "{id:?}"
                );
                true
            }
            Some(Row::Counter(row)) => {
                assert_eq!(row.value(), specified_value(world, &id.record, &events), "{id:?}");
                true
            }
            Some(row @ (Row::Field(_) | Row::Object(_) | Row::Upload(_))) => {
                let versions: Vec<_> = row
                    .rules()
                    .values()
                    .into_iter()
                    .map(|(version, _)| version)
                    .zip(row.dots())
                    .collect();
                assert_eq!(versions, specified_parts(world, &events), "{id:?}");
                !versions.is_empty()
            }
            Some(row) => {
                let mut dots: Vec<Dot> = specified_parts(world, &events)
                    .into_iter()
                    .map(|(_, dot)| dot)
                    .collect();
                dots.sort();
                assert_eq!(row.dots(), dots, "{id:?}");
                !dots.is_empty()
            }
            None => {
                let record_type = id.record.record_type;
                let survives = matches!(record_type, RecordType::Register | RecordType::Counter);
                assert!(!survives, "register and counter rows are never removed: {id:?}");
                !specified_parts(world, &events).is_empty()
            }
        };
        assert_eq!(exists, should_exist, "{id:?}");
        if should_exist {
            expected.insert(id);
        }
    }
    let stored: BTreeSet<RowId> = replica.tables.rows.keys().cloned().collect();
    assert_eq!(stored, expected);
}

/// Returns the value written to a register, field or object. Returns `Some(None)` for a register
/// delete or a delete marker, and `None` for any other delta.
fn written_value(delta: &Delta) -> Option<Option<&[u8]>> {
    match delta {
        Delta::Register { content, .. } => Some(content.as_ref().map(|content| &content.payload[..])),
        Delta::FieldPut { value, .. } => Some(Some(value)),
        Delta::ObjectPut {
            value: ObjectValue::Version(version),
            ..
        } => Some((!version.is_delete_marker).then_some(version.etag.as_bytes())),
        _ => None,
    }
}

fn assert_no_silent_write_loss(world: &World) {
    let events = world.events();
    for write in &world.acknowledged {
        let (position, change) = world.last_change(write);
        if written_value(&change.delta).is_none() {
            continue;
        }
        let id = crate::model::records::overlay::target_row(change);
        let visible = match world.replicas[0].row(&id) {
            Some(Row::Register(row)) => row.versions().iter().any(|v| v.version() == write.version),
            Some(Row::Field(row)) => row.visible().is_some_and(|v| v.version() == write.version),
            Some(Row::Object(row)) => row.visible().is_some_and(|v| v.version() == write.version),
            _ => false,
        };
        let events = &events[&id];
        let event = events
            .iter()
            .find(|e| (e.commit, e.position) == (write.commit, position))
            .unwrap();
        let superseded = events.iter().any(|later| match later.delta {
            Delta::Register { .. } => replaces(world, later, event),
            _ => world.has_observed(later, event),
        });
        let mut conflicts = world.replicas.iter().flat_map(|replica| &replica.conflict_log);
        let recorded =
            conflicts.any(|entry| entry.row == id && entry.losing_version.version == write.version);
        // A write is not lost if another write has the same value.
        let mut others = events.iter().filter(|other| other.dot != event.dot);
        let repeated = others.any(|other| written_value(other.delta) == written_value(event.delta));
        assert!(
            visible || superseded || recorded || repeated,
            "{:?} was silently lost",
            write.version
        );
    }
}

fn assert_losing_versions_never_reappear(world: &World) {
    for entry in world.replicas.iter().flat_map(|replica| &replica.conflict_log) {
        // An expiration loses to a write that is older than the expiration itself.
        let may_be_expiration =
            entry.row.record.record_type == RecordType::Object && entry.losing_version.value.is_none();
        assert!(
            may_be_expiration || entry.losing_version.winner > entry.losing_version.version,
            "{entry:?}"
        );
        if let Some(Row::Register(row)) = world.replicas[0].row(&entry.row) {
            let lost = |version: Version| version == entry.losing_version.version;
            assert!(!row.versions().iter().any(|v| lost(v.version())), "{entry:?}");
        }
    }
}

fn assert_timestamps_respect_causality(world: &World) {
    for (commit, seen) in world.commits.iter().zip(&world.seen) {
        for earlier in seen {
            assert!(commit.hlc > world.commits[*earlier].last_hlc());
        }
    }
    let mut versions = BTreeSet::new();
    for commit in &world.commits {
        for position in 0..commit.changes.len() {
            assert!(
                versions.insert(commit.change_meta(position).version()),
                "versions are unique"
            );
        }
    }
}

fn check(replicas: usize, steps: &[Step], seed: u64) -> World {
    let world = run(replicas, steps, &mut ());
    assert_timestamps_respect_causality(&world);
    assert_replicas_converged(&world);
    assert_order_independent(&world, seed);
    assert_summaries_match_rows(&world);
    assert_rows_match_specification(&world);
    assert_no_silent_write_loss(&world);
    assert_losing_versions_never_reappear(&world);
    world
}

proptest! {
    #[test]
    fn replicas_converge_under_every_policy(
        replicas in 2_usize..5,
        steps in steps(policies()),
        seed in any::<u64>(),
    ) {
        check(replicas, &steps, seed);
    }

    #[test]
    fn lww_keeps_single_version(
        replicas in 2_usize..5,
        steps in steps(Just(ConflictPolicy::Lww)),
        seed in any::<u64>(),
    ) {
        let world = check(replicas, &steps, seed);
        for (id, events) in world.events() {
            if let Some(Row::Register(row)) = world.replicas[0].row(&id) {
                let highest = events.iter().map(|event| event.version).max();
                let versions: Vec<_> = row.versions().iter().map(|version| Some(version.version())).collect();
                prop_assert_eq!(versions, [highest]);
            }
        }
    }

    #[test]
    fn siblings_policy_discards_no_register_version(
        replicas in 2_usize..5,
        steps in steps(Just(ConflictPolicy::Siblings)),
        seed in any::<u64>(),
    ) {
        let world = check(replicas, &steps, seed);
        let is_register = |row: &RowId| row.sub_key.is_none();
        for replica in &world.replicas {
            prop_assert!(!replica.conflict_log.iter().any(|entry| is_register(&entry.row)));
        }
    }
}
