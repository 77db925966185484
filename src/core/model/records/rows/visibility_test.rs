//! Tests that TTLs, drops, sweeps and purges converge under log shipping and resyncs, and that the
//! visible values follow from the causal history alone.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::FileFailurePersistence;

use super::*;
use crate::model::ids::SubKey;
use crate::model::records::record::{RecordId, RecordType};
use crate::model::records::rows::actions_test::record;
use crate::model::records::rows::harness_test::{
    Acknowledged, Event, Replica, World, assert_summaries_match_rows, purge, sweep, visible,
};
use crate::model::records::rows::{Collection, Delta};
use crate::model::request::{Operation, Precondition, WriteRequest};

/// The largest offset of a replica's clock in the harness.
const SKEW_MS: u64 = 350;

#[derive(Debug, Clone)]
enum Step {
    /// Executes an operation with an optional TTL in milliseconds.
    Write(Index, Operation, Option<u64>),
    /// Delivers the commits that the first replica has applied to the second.
    Sync(Index, Index),
    /// Delivers every commit to every replica, which makes all changes stable.
    Settle,
    Wait(u64),
    /// Sweeps at most this many rows of a dropped record, and removes its marker if that suffices.
    Sweep(Index, Collection, usize),
    Purge(Index),
    /// Checks a resync of the first replica from the second.
    Join(Index, Index),
}

fn part(number: u8) -> SubKey {
    SubKey::new(&number.to_string()).unwrap()
}

fn collections() -> impl Strategy<Value = Collection> {
    prop_oneof![Just(Collection::Set), Just(Collection::Map)]
}

fn operations() -> impl Strategy<Value = Operation> {
    let parts = |max: usize| prop::collection::vec((0_u8..3).prop_map(part), 0..max);
    prop_oneof![
        5 => (-3_i64..9).prop_map(|amount| Operation::AddCounter { amount }),
        1 => Just(Operation::ResetCounter),
        3 => (parts(4), parts(2)).prop_map(|(add, remove)| Operation::UpdateSet { add, remove }),
        3 => (parts(4), parts(2), any::<u8>()).prop_map(|(set, remove, value)| {
            let set = set.into_iter().map(|field| (field, Bytes::from(value.to_string()))).collect();
            Operation::UpdateMap { set, remove }
        }),
        3 => collections().prop_map(Operation::Drop),
        2 => any::<bool>().prop_map(|enabled| Operation::PutFlag { enabled }),
        1 => Just(Operation::DeleteFlag),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let index = any::<Index>;
    let step = prop_oneof![
        14 => (index(), operations(), prop::option::of(1_u64..900))
            .prop_map(|(at, operation, ttl)| Step::Write(at, operation, ttl)),
        5 => (index(), index()).prop_map(|(source, target)| Step::Sync(source, target)),
        1 => Just(Step::Settle),
        3 => (0_u64..500).prop_map(Step::Wait),
        3 => (index(), collections(), 1_usize..5).prop_map(|(at, which, rows)| Step::Sweep(at, which, rows)),
        3 => index().prop_map(Step::Purge),
        3 => (index(), index()).prop_map(|(target, source)| Step::Join(target, source)),
    ];
    prop::collection::vec(step, 1..70)
}

fn write(world: &mut World, replica: usize, operation: Operation, ttl_ms: Option<u64>) {
    let RecordId { namespace, key, .. } = record(operation.record_type(), 0);
    let expires_at = ttl_ms.map(|ttl| WallTime::from_millis(world.now_ms + ttl));
    let request = WriteRequest::new(namespace, key, Precondition::None, operation);
    world.write(replica, &[request.expiring_at(expires_at)]);
}

fn run(replicas: usize, steps: &[Step]) -> World {
    let mut world = World::new(replicas);
    for step in steps {
        match step {
            Step::Write(at, operation, ttl) => write(&mut world, at.index(replicas), operation.clone(), *ttl),
            Step::Sync(source, target) => {
                world.sync(source.index(replicas), target.index(replicas));
            }
            Step::Settle => world.settle(),
            Step::Wait(ms) => world.now_ms += ms,
            Step::Sweep(at, collection, rows) => sweep(&mut world, at.index(replicas), *collection, *rows),
            Step::Purge(at) => purge(&mut world, at.index(replicas)),
            Step::Join(target, source) => {
                world.assert_join_equals_replay(target.index(replicas), source.index(replicas));
            }
        }
    }
    world.settle();
    world
}

fn counter_value(replica: &Replica, now_ms: u64) -> i128 {
    match visible(replica, &record(RecordType::Counter, 0).row(), now_ms) {
        Row::Counter(row) => row.value(),
        other => panic!("expected a counter, got {other:?}"),
    }
}

/// Returns the sum of the additions that no client reset and no expired window has observed.
fn specified_value(world: &World, events: &[Event<'_>], now: WallTime) -> i128 {
    let event_of = |write: &Acknowledged| events.iter().find(|event| event.commit == write.commit).unwrap();
    let is_canceled = |addition: &Event<'_>| {
        let resets = world
            .acknowledged
            .iter()
            .filter(|write| write.request.operation == Operation::ResetCounter);
        let windows = events.iter().filter(|event| {
            matches!(event.delta, Delta::CounterTotals { expiration: Some(window), .. } if window.at <= now)
        });
        let mut canceling = resets.map(event_of).chain(windows);
        canceling.any(|later| later.dot == addition.dot || world.has_observed(later, addition))
    };
    let amounts = world
        .acknowledged
        .iter()
        .filter_map(|write| match write.request.operation {
            Operation::AddCounter { amount } if !is_canceled(event_of(write)) => Some(i128::from(amount)),
            _ => None,
        });
    amounts.sum()
}

fn assert_visible_values_match_specification(world: &World) {
    // Every purge so far was based on an earlier time.
    let now_ms = world.now_ms + SKEW_MS;
    let now = WallTime::from_millis(now_ms);
    let replica = &world.replicas[0];
    let all = world.events();
    for (id, events) in &all {
        if id.record.record_type == RecordType::Counter {
            assert_eq!(
                counter_value(replica, now_ms),
                specified_value(world, events, now)
            );
        } else if id.sub_key.is_some() || id.record.record_type == RecordType::Flag {
            let drops = all.get(&id.record.clone().row()).into_iter().flatten();
            let by_clients = events
                .iter()
                .chain(drops)
                .filter(|event| !matches!(event.delta, Delta::Purge(_)));
            let survives = |event: &&Event<'_>| {
                !event.delta.is_removal()
                    && !has_expired(event.delta.expires_at(), now)
                    && !by_clients.clone().any(|later| world.has_observed(later, event))
            };
            let mut expected: Vec<_> = events.iter().filter(survives).map(|event| event.dot).collect();
            let mut found = visible(replica, id, now_ms).dots();
            expected.sort_unstable();
            found.sort_unstable();
            assert_eq!(found, expected, "{id:?}");
        }
    }
}

/// Stores the seeds of failed cases next to this file.
fn property_config() -> ProptestConfig {
    ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(property_config())]

    #[test]
    fn expiration_and_drops_converge_and_leave_nothing_behind(replicas in 2_usize..4, steps in steps()) {
        let mut world = run(replicas, &steps);
        let reversed: Vec<usize> = (0..world.commits.len()).rev().collect();
        for replica in world.replicas.iter().chain([&world.observer(&reversed)]) {
            prop_assert_eq!(&replica.tables, &world.replicas[0].tables);
            prop_assert_eq!(&replica.digest, &replica.scanned_digest());
        }
        assert_summaries_match_rows(&world.replicas[0]);
        assert_visible_values_match_specification(&world);

        world.now_ms += 10_000;
        for collection in [Collection::Set, Collection::Map] {
            sweep(&mut world, 0, collection, usize::MAX);
        }
        // The first purge resets expired counters, and the second removes them.
        for _ in 0..2 {
            purge(&mut world, 0);
            world.settle();
        }
        assert_visible_values_match_specification(&world);
        for id in world.replicas[1].tables.rows.keys() {
            let row = world.replicas[1].row(id).unwrap();
            prop_assert!(row.has_value() && !row.is_transient(), "{:?}", row);
            prop_assert_eq!(visible(&world.replicas[1], id, world.now_ms), row);
        }
    }
}

#[test]
fn late_addition_to_an_expired_window_does_not_count_in_the_next_window() {
    let mut world = World::new(2);
    let add = |amount| Operation::AddCounter { amount };
    write(&mut world, 0, add(1), Some(1000));
    world.settle();
    write(&mut world, 1, add(10), None);
    world.now_ms += 1000;
    write(&mut world, 0, add(100), Some(1000));
    world.settle();
    for replica in &world.replicas {
        assert_eq!(counter_value(replica, world.now_ms), 100);
        assert_eq!(counter_value(replica, world.now_ms + 1000), 0);
    }
}
