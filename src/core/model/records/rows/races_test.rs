//! Tests increments and TTL changes that race across regions (decisions 0155 and 0156).

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use super::actions_test::record;
use super::harness_test::{Event, World, assert_summaries_match_rows, purge, sweep, visible};
use super::{Collection, Delta, FieldUpdate, Number, Operation, Row, TtlTarget};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::SubKey;
use crate::model::records::change::{ConflictPolicy, Content};
use crate::model::records::record::RecordType::{self, Counter, Flag, Map, Register, Set, SortedSet};
use crate::model::records::record::{RecordId, RowId};
use crate::model::request::{Precondition, WriteRequest};
use crate::model::time::WallTime;

/// The regions of a scenario. Their clocks agree.
const A: usize = 0;
const B: usize = 1;

const COLLECTIONS: [Collection; 3] = [Collection::Set, Collection::Map, Collection::SortedSet];

/// One step of a scenario. Times are in milliseconds.
#[derive(Debug, Clone)]
enum Step {
    /// Executes an operation in a region, with an optional TTL.
    Write(usize, Operation, Option<u64>),
    /// Delivers the commits of the first region to the second.
    Sync(usize, usize),
    /// Delivers all commits to all regions.
    Heal,
    Wait(u64),
    /// Runs the purge worker and the sweeper of a region.
    Maintain(usize),
    /// Checks a resync of the first region from the second.
    Join(usize, usize),
}
use Step::{Heal, Join, Maintain, Sync, Wait, Write};

fn member(name: &str) -> SubKey {
    SubKey::new(name).unwrap()
}

fn update(record_type: RecordType, update: FieldUpdate) -> Operation {
    Operation::update_fields(Collection::for_type(record_type).unwrap(), update)
}

/// Returns the operation that gives a record, or its part `name`, the value `number`.
fn put(record_type: RecordType, name: &str, number: i64) -> Operation {
    let text = Bytes::from(number.to_string());
    match record_type {
        Register => Operation::PutRegister {
            content: Content {
                content_type: "text/plain".to_owned(),
                payload: text,
                expires_at: None,
            },
            context: None,
        },
        Counter => Operation::AddCounter { amount: number },
        Flag => Operation::PutFlag { enabled: number != 0 },
        Set => Operation::UpdateSet {
            add: vec![member(name)],
            remove: Vec::new(),
        },
        _ => {
            let set = vec![(member(name), text)];
            update(
                record_type,
                FieldUpdate {
                    set,
                    ..FieldUpdate::default()
                },
            )
        }
    }
}

fn increment(record_type: RecordType, name: &str, amount: i64) -> Operation {
    let increment = vec![(member(name), Number::Integer(amount.into()))];
    update(
        record_type,
        FieldUpdate {
            increment,
            ..FieldUpdate::default()
        },
    )
}

fn row_id(record_type: RecordType, name: &str) -> RowId {
    RowId {
        record: record(record_type, 0),
        sub_key: record_type.has_parts().then(|| member(name)),
    }
}

fn remove(record_type: RecordType, name: &str) -> Operation {
    Operation::deleting(&row_id(record_type, name))
}

fn drop_all(record_type: RecordType) -> Operation {
    Operation::Drop(Collection::for_type(record_type).unwrap())
}

fn expire(record_type: RecordType) -> Operation {
    Operation::Expire(record_type, TtlTarget::Record)
}

fn expire_part(record_type: RecordType, name: &str) -> Operation {
    let part = row_id(record_type, name).sub_key;
    Operation::Expire(record_type, part.map_or(TtlTarget::Record, TtlTarget::Part))
}

fn maintain(world: &mut World, region: usize) {
    purge(world, region);
    for collection in COLLECTIONS {
        sweep(world, region, collection, usize::MAX);
    }
}

fn execute(world: &mut World, policy: ConflictPolicy, steps: &[Step]) {
    for step in steps {
        match step.clone() {
            Write(region, operation, ttl_ms) => {
                let RecordId { namespace, key, .. } = record(operation.record_type(), 0);
                let expires_at = ttl_ms.map(|ttl| WallTime::from_millis(world.now_ms + ttl));
                let mut request = WriteRequest::new(namespace, key, Precondition::None, operation);
                request.policy = policy;
                world.write(region, &[request.expiring_at(expires_at)]);
            }
            Sync(source, target) => world.sync(source, target),
            Heal => world.settle(),
            Wait(ms) => world.now_ms += ms,
            Maintain(region) => maintain(world, region),
            Join(target, source) => world.assert_join_equals_replay(target, source),
        }
    }
}

fn run(regions: usize, policy: ConflictPolicy, steps: &[Step]) -> World {
    let mut world = World::new(regions);
    for replica in &mut world.replicas {
        replica.level = FeatureLevel::V3;
    }
    execute(&mut world, policy, steps);
    world.assert_join_equals_replay(A, B);
    world.settle();
    assert_converged(&world);
    world
}

fn assert_converged(world: &World) {
    let reversed: Vec<usize> = (0..world.commits.len()).rev().collect();
    for replica in world.replicas.iter().chain([&world.observer(&reversed)]) {
        assert_eq!(replica.tables, world.replicas[A].tables);
    }
    assert_summaries_match_rows(&world.replicas[A]);
}

/// Lets the background workers finish everything that is due.
fn quiesce(world: &mut World) {
    for _ in 0..6 {
        maintain(world, A);
        world.settle();
    }
}

/// Returns the value that clients read. A set member or an enabled flag reads as 1.
fn read(world: &World, record_type: RecordType, name: &str) -> Option<i64> {
    let row = visible(&world.replicas[A], &row_id(record_type, name), world.now_ms);
    let now = WallTime::from_millis(world.now_ms);
    row.entity_tag(now)?;
    let text = match &row {
        Row::Register(row) => row.visible(now).next()?.1.payload.clone(),
        Row::Counter(row) => row.value().to_string().into(),
        Row::Flag(row) => return Some(row.is_enabled().into()),
        Row::Member(_) => return Some(1),
        _ => row.json()?,
    };
    Some(str::from_utf8(&text).unwrap().parse().unwrap())
}

/// Checks the values after the regions have converged, and again after the purges.
#[track_caller]
fn check(record_type: RecordType, steps: &[Step], expected: &[(&str, Option<i64>)]) -> World {
    let mut world = run(2, ConflictPolicy::Lww, steps);
    for stage in ["converged", "purged"] {
        for (name, value) in expected {
            assert_eq!(
                read(&world, record_type, name),
                *value,
                "{record_type:?} {name}, {stage}"
            );
        }
        quiesce(&mut world);
    }
    world
}

#[track_caller]
fn assert_empty_after(mut world: World, ms: u64) {
    world.now_ms += ms;
    quiesce(&mut world);
    let rows = &world.replicas[B].tables.rows;
    assert!(
        rows.is_empty(),
        "{:?}",
        rows.keys()
            .map(|id| world.replicas[B].row(id))
            .collect::<Vec<_>>()
    );
}

#[test]
fn concurrent_change_cancels_only_the_increments_that_it_observed() {
    for kind in [Map, SortedSet] {
        for (concurrent, expected) in [
            (increment(kind, "m", 100), 115),
            (put(kind, "m", 1000), 1005),
            (remove(kind, "m"), 5),
            (drop_all(kind), 5),
        ] {
            // The sweep of a drop can run before or after the concurrent increment arrives.
            for before_arrival in [Wait(0), Maintain(A)] {
                let steps = [
                    Write(B, increment(kind, "m", 10), None),
                    Heal,
                    Write(A, concurrent.clone(), None),
                    Write(B, increment(kind, "m", 5), None),
                    before_arrival,
                ];
                check(kind, &steps, &[("m", Some(expected))]);
            }
        }
    }
}

#[test]
fn row_does_not_grow_while_a_region_is_unreachable() {
    let round = [
        Write(A, increment(SortedSet, "m", 1), None),
        Write(A, expire(SortedSet), Some(10)),
        Sync(A, B),
        Write(B, put(SortedSet, "m", 7), None),
        Write(B, increment(SortedSet, "m", 1), None),
        Write(B, Operation::AddCounter { amount: 1 }, None),
        Write(B, expire(Counter), Some(1000)),
        Sync(B, A),
        Wait(20),
    ];
    let mut world = run(3, ConflictPolicy::Lww, &[]);
    let mut sizes = Vec::new();
    for _ in 0..60 {
        execute(&mut world, ConflictPolicy::Lww, &round);
        sizes.push(
            world.replicas[A]
                .tables
                .rows
                .values()
                .map(Vec::len)
                .sum::<usize>(),
        );
    }
    // Larger sequence numbers take a few more bytes.
    assert!(sizes[59] < sizes[5] + 60, "{sizes:?}");
}

#[test]
fn extended_value_survives_a_concurrent_purge() {
    for kind in [Register, Counter, Flag, Set, Map, SortedSet] {
        for ttl in [Some(1000), None] {
            let steps = [
                Write(B, put(kind, "m", 1), Some(100)),
                Heal,
                Write(A, expire_part(kind, "m"), ttl),
                Wait(200),
                Maintain(B),
                Maintain(B),
            ];
            let mut world = check(kind, &steps, &[("m", Some(1))]);
            world.now_ms += 1000;
            assert_eq!(read(&world, kind, "m"), ttl.is_none().then_some(1), "{kind:?}");
        }
    }
}

#[test]
fn longest_of_concurrent_ttls_applies() {
    for kind in [Register, Counter, Flag, Set, Map, SortedSet] {
        for operation in [expire(kind), expire_part(kind, "m")] {
            for (long, short) in [(A, B), (B, A)] {
                let steps = [
                    Write(B, put(kind, "m", 1), None),
                    Heal,
                    Write(long, operation.clone(), Some(1000)),
                    Write(short, operation.clone(), Some(100)),
                    Wait(200),
                ];
                assert_empty_after(check(kind, &steps, &[("m", Some(1))]), 1000);
            }
        }
    }
}

#[test]
fn expired_value_cannot_be_extended() {
    for kind in [Register, Counter, Flag, Set, Map, SortedSet] {
        for operation in [expire(kind), expire_part(kind, "m")] {
            let steps = [
                Write(A, put(kind, "m", 1), Some(100)),
                Wait(100),
                Write(A, operation, None),
            ];
            assert_eq!(run(2, ConflictPolicy::Lww, &steps).commits.len(), 1, "{kind:?}");
        }
    }
}

#[test]
fn earlier_concurrent_write_or_delete_wins_over_a_register_extension() {
    for (concurrent, expected) in [(put(Register, "", 2), Some(2)), (remove(Register, ""), None)] {
        let steps = [
            Write(A, put(Register, "", 1), Some(1000)),
            Heal,
            Write(B, concurrent, None),
            Wait(10),
            Write(A, expire(Register), Some(5000)),
        ];
        let world = check(Register, &steps, &[("", expected)]);
        assert!(
            world
                .replicas
                .iter()
                .all(|replica| replica.conflict_log.is_empty())
        );
    }
}

#[test]
fn extension_keeps_the_entity_tag_of_a_register_or_field() {
    for kind in [Register, Map, SortedSet] {
        let mut steps = vec![Write(B, put(kind, "m", 1), Some(100))];
        steps.extend(kind.has_parts().then(|| Write(B, increment(kind, "m", 1), None)));
        let mut world = run(2, ConflictPolicy::Lww, &steps);
        let tag = |world: &World| {
            let row = visible(&world.replicas[A], &row_id(kind, "m"), world.now_ms);
            row.entity_tag(WallTime::from_millis(world.now_ms)).unwrap()
        };
        let before = tag(&world);
        execute(
            &mut world,
            ConflictPolicy::Lww,
            &[Write(A, expire_part(kind, "m"), None), Wait(200)],
        );
        assert_eq!(tag(&world), before, "{kind:?}");
    }
}

#[test]
fn increments_and_extensions_in_both_regions_are_all_counted() {
    for kind in [Counter, Map, SortedSet] {
        let add = |amount| match kind {
            Counter => put(kind, "m", amount),
            _ => increment(kind, "m", amount),
        };
        let steps = [
            Write(A, add(1), Some(100)),
            Heal,
            Write(A, add(10), None),
            Write(A, expire_part(kind, "m"), Some(1000)),
            Write(B, add(100), None),
            Write(B, expire_part(kind, "m"), Some(1000)),
            Wait(200),
        ];
        assert_empty_after(check(kind, &steps, &[("m", Some(111))]), 1000);
    }
}

#[test]
fn write_after_expiration_survives_a_concurrent_purge() {
    for kind in [Counter, Set, Map, SortedSet] {
        let steps = [
            Write(A, put(kind, "old", 1), None),
            Write(A, expire(kind), Some(100)),
            Wait(100),
            Heal,
            Maintain(A),
            Write(B, put(kind, "new", 1), None),
        ];
        let old = (kind == Counter).then_some(1);
        let mut world = check(kind, &steps, &[("old", old), ("new", Some(1))]);
        world.now_ms += 100_000;
        quiesce(&mut world);
        assert_eq!(read(&world, kind, "new"), Some(1), "{kind:?}");
        assert_eq!(world.replicas[B].tables.rows.len(), 1, "{kind:?}");
    }
}

#[test]
fn extended_collection_survives_a_concurrent_purge_and_restart() {
    for kind in [Set, Map, SortedSet] {
        for late_write in [None, Some(Write(B, put(kind, "new", 1), None))] {
            let mut steps = vec![
                Write(A, put(kind, "old", 1), None),
                Write(A, expire(kind), Some(100)),
                Heal,
                Write(A, expire(kind), Some(1000)),
                Wait(200),
                Maintain(B),
                Maintain(B),
            ];
            let new = late_write.is_some().then_some(1);
            steps.extend(late_write);
            steps.extend([Maintain(B), Maintain(B)]);
            assert_empty_after(check(kind, &steps, &[("old", Some(1)), ("new", new)]), 1000);
        }
    }
}

#[test]
fn drop_wins_over_a_concurrent_extension_of_the_collection() {
    let steps = [
        Write(A, put(Map, "user", 1), None),
        Write(A, expire(Map), Some(100)),
        Heal,
        Write(B, drop_all(Map), None),
        Write(A, expire(Map), None),
    ];
    assert_empty_after(check(Map, &steps, &[("user", None)]), 0);
}

/// Returns the steps that give `old` the value 100 in a collection that expires after 100 ms.
fn expiring_collection(kind: RecordType) -> Vec<Step> {
    vec![
        Write(B, put(kind, "old", 100), None),
        Write(B, expire(kind), Some(100)),
        Heal,
    ]
}

#[test]
fn increment_after_a_local_expiration_is_added_to_the_extended_value() {
    for kind in [Map, SortedSet] {
        for (is_extended, expected) in [(true, 132), (false, 12)] {
            let mut steps = expiring_collection(kind);
            steps.extend([
                Write(A, increment(kind, "old", 10), None),
                Write(B, increment(kind, "old", 10), None),
                Heal,
            ]);
            steps.extend(is_extended.then(|| Write(A, expire(kind), Some(1000))));
            steps.extend([Wait(200), Maintain(B)]);
            steps.extend(vec![Write(B, increment(kind, "old", 1), None); 12]);
            check(kind, &steps, &[("old", Some(expected))]);
        }
    }
}

#[test]
fn sliding_counter_keeps_the_value_that_another_region_extended() {
    let steps = [
        Write(B, put(Counter, "", 50), Some(100)),
        Heal,
        Write(A, expire(Counter), Some(1000)),
        Wait(200),
        Write(B, put(Counter, "", 1), None),
        Write(B, expire(Counter), Some(1000)),
    ];
    assert_empty_after(check(Counter, &steps, &[("", Some(51))]), 1000);
}

#[test]
fn extension_that_has_ended_does_not_affect_the_next_collection() {
    for kind in [Set, Map, SortedSet] {
        for new_ttl in [None, Some(Write(B, expire(kind), Some(1000)))] {
            let mut steps = expiring_collection(kind);
            steps.extend([Write(A, expire(kind), Some(150)), Wait(200), Maintain(A)]);
            steps.push(Write(B, put(kind, "new", 1), None));
            steps.extend(new_ttl);
            check(kind, &steps, &[("old", None), ("new", Some(1))]);
        }
    }
}

#[test]
fn first_ttl_wins_over_a_shorter_ttl_that_has_ended_elsewhere() {
    let steps = [
        Write(A, put(Set, "old", 1), None),
        Heal,
        Write(B, expire(Set), Some(100)),
        Wait(200),
        Maintain(B),
        Write(A, expire(Set), Some(1000)),
    ];
    assert_empty_after(check(Set, &steps, &[("old", Some(1))]), 1000);
}

#[test]
fn writes_before_the_expiration_do_not_enter_the_next_collection() {
    let mut steps = expiring_collection(SortedSet);
    steps.extend(vec![Write(A, increment(SortedSet, "old", 1), None); 12]);
    steps.extend([Wait(200), Maintain(A), Write(B, put(SortedSet, "new", 1), None)]);
    check(SortedSet, &steps, &[("old", None), ("new", Some(1))]);
}

#[test]
fn write_in_transit_at_the_expiration_joins_the_next_collection_unless_sealed() {
    for (sealing, late) in [(None, Some(1)), (Some(Maintain(A)), None)] {
        let mut steps = expiring_collection(Set);
        steps.extend([Write(A, put(Set, "late", 1), None), Wait(200)]);
        steps.extend(sealing);
        steps.push(Write(B, put(Set, "new", 1), None));
        check(Set, &steps, &[("old", None), ("late", late), ("new", Some(1))]);
    }
}

#[test]
fn ttl_ends_with_the_last_member() {
    for kind in [Set, Map, SortedSet] {
        let removed = vec![Write(A, remove(kind, "old"), None)];
        let dropped = vec![
            Write(B, expire(kind), Some(100)),
            Write(A, drop_all(kind), None),
            Heal,
        ];
        for emptying in [removed, dropped] {
            let mut steps = expiring_collection(kind);
            steps.extend(emptying);
            steps.extend([Write(A, put(kind, "new", 1), None), Wait(200)]);
            check(kind, &steps, &[("old", None), ("new", Some(1))]);
        }
    }
}

#[test]
fn assignment_over_a_renewed_field_is_no_conflict() {
    let steps = [
        Write(A, put(Map, "m", 1), Some(100)),
        Heal,
        Write(A, expire_part(Map, "m"), Some(1000)),
        Write(B, put(Map, "m", 2), None),
    ];
    let world = check(Map, &steps, &[("m", Some(2))]);
    assert!(
        world
            .replicas
            .iter()
            .all(|replica| replica.conflict_log.is_empty())
    );
}

#[test]
fn overwritten_value_does_not_return_when_the_assignment_expires() {
    for kind in [Map, SortedSet] {
        for extension in [Some(1000), None] {
            let mut steps = vec![
                Write(A, put(kind, "m", 1), Some(100)),
                Heal,
                Write(A, increment(kind, "m", 10), None),
                Write(A, expire_part(kind, "m"), extension),
                Write(B, put(kind, "m", 2), Some(200)),
            ];
            let world = check(kind, &steps, &[("m", Some(12))]);
            let row = visible(&world.replicas[A], &row_id(kind, "m"), world.now_ms);
            assert_eq!(row.expires_at(), Some(WallTime::from_millis(world.now_ms + 200)));
            steps.extend([Heal, Wait(200)]);
            assert_empty_after(check(kind, &steps, &[("m", None)]), 0);
        }
    }
}

#[test]
fn drop_cancels_exactly_the_observed_increments_of_a_busy_member() {
    for kind in [Map, SortedSet] {
        // The incrementing region can sweep first, with an approximate floor.
        for early_sweep in [Vec::new(), vec![Sync(A, B), Maintain(B)]] {
            let mut steps = vec![Write(B, increment(kind, "m", 1), None); 100];
            steps.extend([Heal, Write(A, drop_all(kind), None)]);
            steps.extend(vec![Write(B, increment(kind, "m", 1000), None); 40]);
            steps.extend(early_sweep);
            steps.push(Write(B, increment(kind, "m", 1000), None));
            check(kind, &steps, &[("m", Some(41_000))]);
        }
    }
}

#[test]
fn overwritten_value_does_not_return_when_its_renewal_arrives_after_the_purge() {
    for kind in [Map, SortedSet] {
        let renewal = Write(B, expire_part(kind, "m"), Some(200));
        for (ttl, afterward) in [(Some(200), Wait(0)), (None, renewal)] {
            let steps = [
                Write(A, put(kind, "m", 1), Some(100)),
                Heal,
                Write(A, expire_part(kind, "m"), None),
                Write(B, put(kind, "m", 2), ttl),
                afterward,
                Wait(300),
                Maintain(B),
                Maintain(B),
            ];
            assert_empty_after(check(kind, &steps, &[("m", None)]), 0);
        }
    }
}

#[test]
fn recreated_collection_does_not_get_a_ttl_that_was_concurrent_with_the_drop() {
    for kind in [Set, Map, SortedSet] {
        // The TTL ends before or after the recreation, and its region may have sealed it.
        for (before, after) in [(0, 200), (200, 0)] {
            for sealing in [Wait(0), Maintain(A)] {
                let steps = [
                    Write(A, put(kind, "old", 1), None),
                    Heal,
                    Write(A, expire(kind), Some(100)),
                    Write(B, drop_all(kind), None),
                    Maintain(B),
                    Wait(before),
                    Write(B, put(kind, "new", 1), None),
                    Wait(after),
                    sealing,
                ];
                let world = check(kind, &steps, &[("old", None), ("new", Some(1))]);
                assert_eq!(world.replicas[B].tables.rows.len(), 1, "{kind:?}");
            }
        }
    }
}

#[test]
fn ttl_that_is_set_with_each_write_survives_a_concurrent_drop() {
    let write = |region, name| {
        [
            Write(region, put(Map, name, 1), None),
            Write(region, expire(Map), Some(1000)),
        ]
    };
    for recreates in [false, true] {
        let mut steps = expiring_collection(Map);
        steps.extend(write(A, "a"));
        steps.push(Write(B, drop_all(Map), None));
        if recreates {
            steps.extend(write(B, "b"));
        }
        let expected = [("old", None), ("a", Some(1)), ("b", recreates.then_some(1))];
        assert_empty_after(check(Map, &steps, &expected), 1000);
    }
}

#[test]
fn ttl_covers_concurrent_writes_if_it_reaches_all_regions_in_time() {
    for kind in [Counter, Set, Map, SortedSet] {
        let steps = [
            Write(A, put(kind, "old", 1), None),
            Heal,
            Write(A, expire(kind), Some(100)),
            Write(B, put(kind, "new", 1), None),
            Heal,
            Maintain(A),
            Maintain(A),
            Wait(100),
        ];
        assert_empty_after(check(kind, &steps, &[("old", None), ("new", None)]), 0);
    }
}

#[test]
fn ttl_that_arrives_after_its_end_spares_concurrent_writes() {
    for kind in [Counter, Set, Map, SortedSet] {
        // The writer has no TTL, a longer TTL, or a shorter TTL that has ended.
        for known_ttl in [None, Some(10_000), Some(50)] {
            for sealing in [Wait(0), Maintain(A)] {
                let mut steps = vec![Write(A, put(kind, "old", 10), None)];
                steps.extend(known_ttl.map(|ttl| Write(A, expire(kind), Some(ttl))));
                steps.extend([Heal, Write(A, expire(kind), Some(100)), Wait(70)]);
                steps.extend([Write(B, put(kind, "new", 1), None), Wait(200), sealing]);
                steps.push(Write(B, put(kind, "new", 1), None));
                let expected = match kind {
                    Counter => vec![("", Some(2))],
                    _ => vec![("old", None), ("new", Some(1))],
                };
                let world = check(kind, &steps, &expected);
                assert_eq!(world.replicas[B].tables.rows.len(), 1, "{kind:?}");
            }
        }
    }
}

#[test]
fn spared_writes_survive_the_next_write_or_ttl_change() {
    for kind in [Set, Map, SortedSet] {
        for (operation, ttl) in [(put(kind, "next", 1), None), (expire(kind), Some(1000))] {
            let steps = [
                Write(A, put(kind, "old", 1), None),
                Write(A, expire(kind), Some(100)),
                Wait(200),
                Write(B, put(kind, "new", 1), None),
                Heal,
                Write(B, operation, ttl),
            ];
            let mut world = check(kind, &steps, &[("old", None), ("new", Some(1))]);
            world.now_ms += 1000;
            assert_eq!(read(&world, kind, "new").is_none(), ttl.is_some(), "{kind:?}");
        }
    }
}

#[test]
fn write_to_a_collection_with_a_ttl_expires_although_an_extension_arrives_late() {
    for kind in [Set, Map, SortedSet] {
        let mut steps = expiring_collection(kind);
        steps.extend([
            Write(A, expire(kind), Some(150)),
            Write(B, put(kind, "new", 1), None),
            Write(B, expire_part(kind, "old"), None),
            Wait(200),
        ]);
        assert_empty_after(check(kind, &steps, &[("old", None), ("new", None)]), 0);
    }
}

#[test]
fn rows_that_repeat_stored_values_are_derived() {
    for kind in [Register, Map, SortedSet] {
        let mut cases = vec![(put(kind, "m", 2), false), (expire_part(kind, "m"), true)];
        cases.extend(kind.has_parts().then(|| (increment(kind, "m", 1), true)));
        for (operation, is_derived) in cases {
            let steps = [Write(A, put(kind, "m", 1), None), Write(A, operation, Some(100))];
            let world = run(2, ConflictPolicy::Lww, &steps);
            let row = world.replicas[B].row(&row_id(kind, "m")).unwrap();
            assert_eq!(row.is_derived(), is_derived, "{row:?}");
        }
    }
}

#[test]
fn write_with_a_fast_clock_does_not_end_a_collection_early() {
    const HOUR_MS: u64 = 3_600_000;
    for kind in [Set, Map, SortedSet] {
        for is_extended in [false, true] {
            let steps = [
                Write(A, put(kind, "old", 1), None),
                Write(A, expire(kind), Some(HOUR_MS)),
            ];
            let mut world = run(2, ConflictPolicy::Lww, &steps);
            let values = |world: &World| ["old", "new"].map(|name| read(world, kind, name));
            world.now_ms += 24 * HOUR_MS;
            execute(
                &mut world,
                ConflictPolicy::Lww,
                &[Write(A, put(kind, "new", 1), None)],
            );
            assert_eq!(values(&world), [None, Some(1)]);

            // The purge worker never used the fast clock.
            world.now_ms -= 24 * HOUR_MS;
            quiesce(&mut world);
            assert_eq!(values(&world), [Some(1), Some(1)], "{kind:?}");
            if is_extended {
                execute(
                    &mut world,
                    ConflictPolicy::Lww,
                    &[Write(A, expire(kind), Some(2 * HOUR_MS))],
                );
            }
            world.now_ms += HOUR_MS;
            quiesce(&mut world);
            assert_eq!(values(&world), [is_extended.then_some(1), Some(1)], "{kind:?}");
        }
    }
}

#[test]
fn erasure_covers_a_counter_whose_ttl_changed_within_the_cutoff() {
    let steps = [
        Write(A, put(Counter, "", 77), None),
        Heal,
        Write(B, expire(Counter), Some(1000)),
    ];
    let world = run(2, ConflictPolicy::Lww, &steps);
    let renewal = world.commits.last().unwrap().change_meta(0).dot;
    let row = visible(&world.replicas[A], &row_id(Counter, ""), world.now_ms);
    assert!(row.erasure(None, &[renewal].into_iter().collect()).is_some());
}

fn names() -> impl Strategy<Value = &'static str> {
    prop_oneof![Just("x"), Just("y")]
}

/// Returns steps in three regions whose writes come from `writes`.
fn steps(
    writes: impl Strategy<Value = (Operation, Option<u64>)> + 'static,
) -> impl Strategy<Value = Vec<Step>> {
    let region = || any::<Index>().prop_map(|index| index.index(3));
    let step = prop_oneof![
        14 => (region(), writes).prop_map(|(at, (operation, ttl))| Write(at, operation, ttl)),
        6 => (region(), region()).prop_map(|(source, target)| Sync(source, target)),
        1 => Just(Heal),
        3 => (0_u64..400).prop_map(Wait),
        4 => region().prop_map(Maintain),
        2 => (region(), region()).prop_map(|(target, source)| Join(target, source)),
    ];
    prop::collection::vec(step, 1..50)
}

/// Returns any write to one record of the given type.
fn writes_to(kind: RecordType) -> impl Strategy<Value = (Operation, Option<u64>)> {
    let is_numeric = matches!(kind, Map | SortedSet);
    let operation = (0_u8..12, names(), 0_i64..4).prop_map(move |(choice, name, number)| match choice {
        0 => remove(kind, name),
        1 if kind.has_parts() => drop_all(kind),
        2 | 3 => expire(kind),
        4 | 5 => expire_part(kind, name),
        6..=9 if is_numeric => increment(kind, name, number),
        _ => put(kind, name, number),
    });
    (operation, prop::option::of(1_u64..900))
}

/// Returns the last unobserved assignment plus the increments that no assignment, removal or drop
/// has observed.
fn specified_score(world: &World, name: &str) -> Option<i64> {
    let all = world.events();
    let id = row_id(SortedSet, name);
    let own = all.get(&id).into_iter().flatten();
    let events: Vec<&Event<'_>> = own
        .chain(all.get(&id.record.clone().row()).into_iter().flatten())
        .collect();
    let cancels = |event: &Event<'_>| match event.delta {
        Delta::Field(delta) => delta.is_assignment(),
        delta => matches!(delta, Delta::Drop(_)),
    };
    let is_canceled = |event: &Event<'_>| {
        events
            .iter()
            .any(|later| cancels(later) && world.has_observed(later, event))
    };
    let mut assigned = None;
    let mut added = None;
    for event in events.iter().filter(|event| !is_canceled(event)) {
        let Delta::Field(delta) = event.delta else {
            continue;
        };
        if let Some(amount) = delta.increment() {
            added = Some(added.unwrap_or(0) + amount.to_f64() as i64);
        } else if let Some(json) = &delta.value {
            let score = Number::parse(json).unwrap().to_f64() as i64;
            assigned = assigned.max(Some((event.version, score)));
        }
    }
    let parts = assigned.map(|(_, score)| score).into_iter().chain(added);
    parts.reduce(|sum, part| sum + part)
}

proptest! {
    #[test]
    fn all_operations_converge_and_purges_change_nothing_visible(
        (kind, steps) in prop::sample::select(&[Register, Counter, Set, Map, SortedSet][..])
            .prop_flat_map(|kind| (Just(kind), steps(writes_to(kind)))),
        policy in prop_oneof![Just(ConflictPolicy::Lww), Just(ConflictPolicy::Siblings)],
    ) {
        let mut world = run(3, policy, &steps);
        let values = |world: &World| ["x", "y"].map(|name| read(world, kind, name));
        let before = values(&world);
        quiesce(&mut world);
        prop_assert_eq!(values(&world), before);

        let deletes = match Collection::for_type(kind) {
            Some(collection) => Operation::Drop(collection),
            None => remove(kind, ""),
        };
        execute(&mut world, policy, &[Write(A, deletes, None), Heal]);
        assert_empty_after(world, 2000);
    }

    #[test]
    fn write_after_the_end_of_all_ttls_is_never_lost(
        (kind, mut steps) in prop::sample::select(&[Set, Map, SortedSet][..])
            .prop_flat_map(|kind| (Just(kind), steps(writes_to(kind)))),
        writer in 0_usize..3,
    ) {
        steps.extend([Wait(2000), Write(writer, put(kind, "late", 1), None)]);
        let mut world = run(3, ConflictPolicy::Lww, &steps);
        for _ in 0..2 {
            prop_assert_eq!(read(&world, kind, "late"), Some(1));
            quiesce(&mut world);
        }
    }

    #[test]
    fn score_is_the_last_assignment_plus_the_uncanceled_increments(
        steps in steps((0_u8..8, names(), 1_i64..1000).prop_map(|(choice, name, number)| {
            let operation = match choice {
                0 => remove(SortedSet, name),
                1 => drop_all(SortedSet),
                2 => put(SortedSet, name, number),
                _ => increment(SortedSet, name, number),
            };
            (operation, None)
        })),
    ) {
        let mut world = run(3, ConflictPolicy::Lww, &steps);
        let expected = ["x", "y"].map(|name| specified_score(&world, name));
        for _ in 0..2 {
            prop_assert_eq!(["x", "y"].map(|name| read(&world, SortedSet, name)), expected);
            quiesce(&mut world);
        }
    }

    #[test]
    fn ttl_changes_before_the_expiration_never_change_a_sum(
        (kind, steps) in prop::sample::select(&[Counter, SortedSet][..]).prop_flat_map(|kind| {
            let operation = (0_i64..1000, any::<bool>()).prop_map(move |(amount, adds)| match kind {
                _ if !adds => expire_part(kind, "x"),
                Counter => put(kind, "x", amount),
                _ => increment(kind, "x", amount),
            });
            (Just(kind), steps((operation, prop::option::of(100_000_u64..200_000))))
        }),
    ) {
        let amounts = steps.iter().map(|step| match step {
            Write(_, Operation::AddCounter { amount }, _) => *amount,
            Write(_, Operation::UpdateFields(_, update), _) => update.increment[0].1.to_f64() as i64,
            _ => 0,
        });
        let world = run(3, ConflictPolicy::Lww, &steps);
        prop_assert_eq!(read(&world, kind, "x").unwrap_or(0), amounts.sum::<i64>());
    }
}
