//! Tests that purges commute with all other changes and with resyncs, never change what clients can
//! read, and eventually remove every tombstone and expired value.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::model::causality::Stability;
use crate::model::records::change::{ConflictPolicy, Content, Delta};
use crate::model::records::rows::actions_test::{Step, policies, record, run_step, steps};
use crate::model::records::rows::harness_test::World;
use crate::model::request::{Operation, Precondition, WriteRequest};

/// A time by which every generated value with a TTL has expired.
const END_MS: u64 = 2_000_000;

/// A step that is interleaved with the steps of the convergence tests.
#[derive(Debug, Clone)]
enum PurgeStep {
    /// Writes a register with a TTL in milliseconds. If the flag is set, the write has an empty
    /// causal context.
    PutExpiring(Index, u8, ConflictPolicy, u64, bool),
    /// Delivers every commit to one replica.
    CatchUp(Index),
    Purge(Index),
    /// Checks a resync of the first replica from the second.
    Join(Index, Index),
}

fn purge_steps() -> impl Strategy<Value = Vec<Vec<PurgeStep>>> {
    let index = any::<Index>;
    let step = prop_oneof![
        1 => (index(), 0_u8..2, policies(), 0_u64..600, any::<bool>())
            .prop_map(|(at, key, policy, ttl, is_blind)| PurgeStep::PutExpiring(at, key, policy, ttl, is_blind)),
        2 => index().prop_map(PurgeStep::CatchUp),
        3 => index().prop_map(PurgeStep::Purge),
        1 => (index(), index()).prop_map(|(target, source)| PurgeStep::Join(target, source)),
    ];
    prop::collection::vec(prop::collection::vec(step, 0..4), 40)
}

fn request(key: u8, policy: ConflictPolicy, operation: Operation) -> WriteRequest {
    let record = record(RecordType::Register, key);
    WriteRequest {
        policy,
        ..WriteRequest::new(record.namespace, record.key, Precondition::None, operation)
    }
}

fn put(expires_at_ms: Option<u64>, is_blind: bool) -> Operation {
    let content = Content {
        content_type: "text/plain".to_owned(),
        payload: Bytes::from(format!("{expires_at_ms:?}")),
        expires_at: expires_at_ms.map(WallTime::from_millis),
    };
    let context = is_blind.then(Vec::new);
    Operation::PutRegister { content, context }
}

fn purge(world: &mut World, replica: usize, stability: &mut Stability) {
    let others = world
        .replicas
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != replica);
    let reports = others.map(|(_, other)| (other.id.region, Some(other.state.vector.clone())));
    let stable = stability.observe(&world.replicas[replica].state.vector, reports.collect());
    world.purge(replica, &stable.vector);
}

fn assert_join_equals_log_shipping(world: &World, target: usize, source: usize) {
    let mut joined = world.replicas[target].fork();
    joined.join(&world.replicas[source]);
    let commits: Vec<usize> = joined.applied.iter().copied().collect();
    assert_eq!(joined.tables, world.observer(&commits).tables);
}

fn run(replicas: usize, steps: &[Step], extra: &[Vec<PurgeStep>]) -> World {
    let mut world = World::new(replicas);
    let mut stabilities: Vec<_> = (0..replicas).map(|_| Stability::default()).collect();
    for (number, (step, extra)) in steps.iter().zip(extra).enumerate() {
        run_step(&mut world, number, step, &mut ());
        for step in extra {
            match step {
                PurgeStep::PutExpiring(at, key, policy, ttl_ms, is_blind) => {
                    let operation = put(Some(world.now_ms + ttl_ms), *is_blind);
                    world.write(at.index(replicas), &[request(*key, *policy, operation)]);
                }
                PurgeStep::CatchUp(at) => {
                    for commit in 0..world.commits.len() {
                        world.deliver(at.index(replicas), commit);
                    }
                }
                PurgeStep::Purge(at) => {
                    let replica = at.index(replicas);
                    purge(&mut world, replica, &mut stabilities[replica]);
                }
                PurgeStep::Join(target, source) => {
                    assert_join_equals_log_shipping(&world, target.index(replicas), source.index(replicas));
                }
            }
        }
    }
    world.settle();
    world
}

/// Compares the readable values with those of the same history in which purges have no effect.
fn assert_purges_are_invisible(world: &World) {
    let mut unpurged = World::new(0);
    unpurged.commits.clone_from(&world.commits);
    for change in unpurged.commits.iter_mut().flat_map(|commit| &mut commit.changes) {
        if let Delta::Purge(purge) = &mut change.delta {
            purge.expired = Vec::new();
            purge.stable = Vec::new();
        }
    }
    let expected = unpurged.observer(&(0..world.commits.len()).collect::<Vec<_>>());
    // No replica's clock is ahead by more than this.
    let now = WallTime::from_millis(world.now_ms + 350);
    for id in expected
        .tables
        .rows
        .keys()
        .chain(world.replicas[0].tables.rows.keys())
    {
        let tag = |row: Option<Row>| row.and_then(|row| row.entity_tag(now));
        assert_eq!(tag(world.replicas[0].row(id)), tag(expected.row(id)), "{id:?}");
    }
}

proptest! {
    #[test]
    fn purges_converge_and_leave_no_tombstones(
        replicas in 2_usize..4,
        steps in steps(policies()),
        extra in purge_steps(),
    ) {
        let mut world = run(replicas, &steps, &extra);
        let reversed: Vec<usize> = (0..world.commits.len()).rev().collect();
        for replica in world.replicas.iter().chain([&world.observer(&reversed)]) {
            prop_assert_eq!(&replica.tables, &world.replicas[0].tables);
            prop_assert_eq!(&replica.digest, &replica.scanned_digest());
        }
        assert_purges_are_invisible(&world);

        world.now_ms = END_MS;
        purge(&mut world, 0, &mut Stability::default());
        for id in world.replicas[0].tables.rows.keys() {
            prop_assert!(world.replicas[0].row(id).unwrap().purge_triggers(id).is_empty());
        }
    }
}

#[test]
fn expired_value_still_overrules_an_older_concurrent_write() {
    let mut world = World::new(2);
    let id = record(RecordType::Register, 0).row();
    world.write(1, &[request(0, ConflictPolicy::Lww, put(None, false))]);
    world.now_ms += 10;
    world.write(
        0,
        &[request(
            0,
            ConflictPolicy::Lww,
            put(Some(world.now_ms + 1), false),
        )],
    );
    world.now_ms += 10;
    purge(&mut world, 0, &mut Stability::default());
    assert_eq!(world.replicas[0].row(&id).unwrap().size_bytes(&id), 0);

    world.settle();
    for replica in &world.replicas {
        assert_eq!(replica.row(&id).unwrap().entity_tag(WallTime::default()), None);
    }
    purge(&mut world, 0, &mut Stability::default());
    assert_eq!(world.replicas[0].row(&id), None);
}
