//! Generates random client operations and network events for [`super::harness_test`].

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use super::harness_test::World;
use crate::model::ids::{Key, SubKey};
use crate::model::objects::object::{ObjectBytes, ObjectVersion, null_version, parse_version_id};
use crate::model::records::change::{ConflictPolicy, Content};
use crate::model::records::record::{RecordId, RecordType, Version};
use crate::model::records::rows::Row;
use crate::model::request::{Operation, Precondition, WriteRequest};

/// A client operation. Each `Index` selects from the items that exist when the operation runs.
#[derive(Debug, Clone)]
pub(super) enum Action {
    Put(u8, ConflictPolicy),
    /// Writes a register with a causal context: the siblings that the bit mask selects on the given
    /// replica, which need not be the writer.
    PutWithContext(u8, ConflictPolicy, Index, u8),
    Delete(u8, ConflictPolicy),
    Add(u8, i64),
    /// Resets a counter. Counter 0 is never reset, because it is compared with the reference model.
    Reset(u8),
    Set(u8, Vec<u8>, Vec<u8>),
    Map(u8, Vec<u8>, Vec<u8>),
    /// Writes an object version or a delete marker, with or without versioning.
    Object(u8, bool, bool),
    /// Removes, expires or tags a version read from the given replica, which need not be the
    /// writer.
    Version(u8, bool, Index, Index),
    /// Sets and removes parts of a multipart upload.
    Upload(u8, Vec<u8>, Vec<u8>),
}

/// A simulation step.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Write(Index, Vec<Action>),
    /// Delivers one commit. If the flag is set, picks a commit that the target has not applied.
    Deliver(Index, Index, bool),
    /// Delivers every commit that the source has applied to the target.
    Sync(Index, Index),
    Wait(u64),
    /// Starts a new incarnation of the replica.
    Readmit(Index),
}

pub(super) fn policies() -> impl Strategy<Value = ConflictPolicy> + Clone {
    prop_oneof![
        Just(ConflictPolicy::Lww),
        Just(ConflictPolicy::Siblings),
        Just(ConflictPolicy::Custom)
    ]
}

fn actions(policy: impl Strategy<Value = ConflictPolicy> + Clone + 'static) -> impl Strategy<Value = Action> {
    let parts = || prop::collection::vec(0_u8..3, 0..3);
    let put_with_context = (0_u8..2, policy.clone(), any::<Index>(), any::<u8>());
    prop_oneof![
        3 => (0_u8..2, policy.clone()).prop_map(|(key, policy)| Action::Put(key, policy)),
        3 => put_with_context.prop_map(|(key, policy, reader, mask)| Action::PutWithContext(key, policy, reader, mask)),
        2 => (0_u8..2, policy).prop_map(|(key, policy)| Action::Delete(key, policy)),
        3 => (0_u8..2, -50_i64..50).prop_map(|(key, amount)| Action::Add(key, amount)),
        1 => Just(Action::Reset(1)),
        4 => (0_u8..2, parts(), parts()).prop_map(|(key, add, remove)| Action::Set(key, add, remove)),
        4 => (0_u8..2, parts(), parts()).prop_map(|(key, set, remove)| Action::Map(key, set, remove)),
        4 => (0_u8..2, prop::bool::weighted(0.2), any::<bool>())
            .prop_map(|(key, is_marker, is_versioned)| Action::Object(key, is_marker, is_versioned)),
        4 => (0_u8..2, prop::bool::weighted(0.7), any::<Index>(), any::<Index>())
            .prop_map(|(key, removes, reader, version_index)| Action::Version(key, removes, reader, version_index)),
        2 => (0_u8..2, parts(), parts()).prop_map(|(key, set, remove)| Action::Upload(key, set, remove)),
    ]
}

pub(super) fn steps(
    policy: impl Strategy<Value = ConflictPolicy> + Clone + 'static,
) -> impl Strategy<Value = Vec<Step>> {
    let write = (any::<Index>(), prop::collection::vec(actions(policy), 1..4));
    let step = prop_oneof![
        10 => write.prop_map(|(replica, acts)| Step::Write(replica, acts)),
        8 => (any::<Index>(), any::<Index>(), prop::bool::weighted(0.8))
            .prop_map(|(target, commit, is_new)| Step::Deliver(target, commit, is_new)),
        4 => (any::<Index>(), any::<Index>()).prop_map(|(source, target)| Step::Sync(source, target)),
        2 => (0_u64..400).prop_map(Step::Wait),
        1 => any::<Index>().prop_map(Step::Readmit),
    ];
    prop::collection::vec(step, 1..40)
}

/// Callbacks for simulation events, invoked in order.
pub(super) trait SimulationObserver {
    /// Called before a replica executes write requests.
    fn before_write(&mut self, _world: &World, _replica: usize, _requests: &[WriteRequest]) {}
    /// Called after a write that produced a commit.
    fn after_write(&mut self, _world: &World, _replica: usize, _commit: usize) {}
    /// Called after each delivery with the remote commits that the replica applied as a result.
    fn after_delivery(&mut self, _world: &World, _replica: usize, _commits: &[usize]) {}
}

impl SimulationObserver for () {}

/// Runs `steps`, then delivers every commit to every replica.
pub(super) fn run(replicas: usize, steps: &[Step], observer: &mut impl SimulationObserver) -> World {
    let mut world = World::new(replicas);
    for (number, step) in steps.iter().enumerate() {
        run_step(&mut world, number, step, observer);
    }
    for target in 0..replicas {
        for commit in 0..world.commits.len() {
            deliver(&mut world, target, commit, observer);
        }
    }
    world.settle();
    world
}

pub(super) fn run_step(
    world: &mut World,
    number: usize,
    step: &Step,
    observer: &mut impl SimulationObserver,
) {
    let count = world.replicas.len();
    match step {
        Step::Write(replica, acts) => {
            let replica = replica.index(count);
            let acts = acts.iter().enumerate();
            let requests: Vec<_> = acts
                .map(|(i, action)| match number % 4 {
                    // Occasionally write identical values.
                    0 => request(world, action, "same"),
                    _ => request(world, action, &format!("{number}.{i}")),
                })
                .collect();
            observer.before_write(world, replica, &requests);
            if let Some(commit) = world.write(replica, &requests) {
                observer.after_write(world, replica, commit);
            }
        }
        Step::Deliver(target, commit, is_new) => {
            let target = target.index(count);
            let applied = &world.replicas[target].applied;
            let candidates: Vec<usize> = (0..world.commits.len())
                .filter(|c| !is_new || !applied.contains(c))
                .collect();
            if !candidates.is_empty() {
                deliver(
                    world,
                    target,
                    candidates[commit.index(candidates.len())],
                    observer,
                );
            }
        }
        Step::Sync(source, target) => {
            for commit in world.replicas[source.index(count)].applied.clone() {
                deliver(world, target.index(count), commit, observer);
            }
        }
        Step::Wait(ms) => world.now_ms += ms,
        Step::Readmit(replica) => {
            let id = &mut world.replicas[replica.index(count)].id;
            id.incarnation.0 += 1;
        }
    }
}

fn deliver(world: &mut World, target: usize, commit: usize, observer: &mut impl SimulationObserver) {
    let applied = world.deliver(target, commit);
    observer.after_delivery(world, target, &applied);
}

fn request(world: &World, action: &Action, value: &str) -> WriteRequest {
    let part = |n: &u8| SubKey::new(&format!("part-{n}")).unwrap();
    let parts = |numbers: &[u8]| numbers.iter().map(part).collect::<Vec<_>>();
    let content = || Content {
        content_type: "text/plain".to_owned(),
        payload: Bytes::copy_from_slice(value.as_bytes()),
        expires_at: None,
    };
    let json = Bytes::from(format!("\"{value}\""));
    let (key, policy, operation) = match action {
        Action::Put(key, policy) => (
            *key,
            *policy,
            Operation::PutRegister {
                content: content(),
                context: None,
            },
        ),
        Action::PutWithContext(key, policy, reader, mask) => {
            let context = Some(siblings(world, *key, reader, *mask));
            (
                *key,
                *policy,
                Operation::PutRegister {
                    content: content(),
                    context,
                },
            )
        }
        Action::Delete(key, policy) => (*key, *policy, Operation::DeleteRegister { context: None }),
        Action::Add(key, amount) => (
            *key,
            ConflictPolicy::Lww,
            Operation::AddCounter { amount: *amount },
        ),
        Action::Reset(key) => (*key, ConflictPolicy::Lww, Operation::ResetCounter),
        Action::Set(key, add, remove) => {
            let add = parts(add);
            let remove = parts(remove);
            (*key, ConflictPolicy::Lww, Operation::UpdateSet { add, remove })
        }
        Action::Map(key, set, remove) => {
            let set = set.iter().map(|n| (part(n), json.clone())).collect();
            let remove = parts(remove);
            (*key, ConflictPolicy::Lww, Operation::UpdateMap { set, remove })
        }
        Action::Object(key, is_marker, keeps_versions) => {
            let operation = Operation::PutObject {
                version: object(value, *is_marker),
                keeps_versions: *keeps_versions,
            };
            (*key, ConflictPolicy::Lww, operation)
        }
        Action::Version(key, removes, reader, version_index) => {
            let (id, timestamp) = version(world, *key, reader, version_index);
            let tags = vec![("tag".to_owned(), value.to_owned())];
            let operation = match timestamp {
                Some(timestamp) if !removes => Operation::TagObject { id, timestamp, tags },
                Some(timestamp) if id == null_version() && version_index.index(2) == 0 => {
                    Operation::ExpireVersion {
                        id,
                        timestamp,
                        is_current: true,
                        keeps_versions: false,
                    }
                }
                _ => Operation::RemoveObjectVersion { id },
            };
            (*key, ConflictPolicy::Lww, operation)
        }
        Action::Upload(key, set, remove) => {
            let set = set.iter().map(|n| (part(n), object(value, false))).collect();
            let remove = parts(remove);
            (*key, ConflictPolicy::Lww, Operation::UpdateUpload { set, remove })
        }
    };
    WriteRequest {
        namespace: "shop".parse().unwrap(),
        key: Key::new(&format!("key-{key}")).unwrap(),
        policy,
        precondition: Precondition::None,
        operation,
        expires_at: None,
        notifications: Vec::new(),
        lock_time: crate::model::time::WallTime::default(),
    }
}

/// Returns the ID of the record that operations on `key` target.
pub(super) fn record(record_type: RecordType, key: u8) -> RecordId {
    let key = Key::new(&format!("key-{key}")).unwrap();
    RecordId::new("shop".parse().unwrap(), record_type, key)
}

fn siblings(world: &World, key: u8, reader: &Index, mask: u8) -> Vec<Version> {
    let reader = &world.replicas[reader.index(world.replicas.len())];
    match reader.row(&record(RecordType::Register, key).row()) {
        Some(Row::Register(row)) => {
            let chosen = row
                .versions()
                .iter()
                .zip(0..8)
                .filter(|(_, bit)| mask & (1 << bit) != 0);
            chosen.map(|(version, _)| version.version()).collect()
        }
        _ => Vec::new(),
    }
}

/// Builds an object version. Equal arguments produce equal objects.
fn object(value: &str, is_delete_marker: bool) -> Arc<ObjectVersion> {
    Arc::new(ObjectVersion {
        is_delete_marker,
        size: value.len() as u64,
        etag: value.to_owned(),
        bytes: ObjectBytes::Inline(Bytes::copy_from_slice(value.as_bytes())),
        ..ObjectVersion::default()
    })
}

/// Picks an object version on a replica and returns its ID and timestamp. Falls back to the `null`
/// version if the replica has no versions.
fn version(world: &World, key: u8, reader: &Index, version_index: &Index) -> (SubKey, Option<Version>) {
    let reader = &world.replicas[reader.index(world.replicas.len())];
    let record = record(RecordType::Object, key);
    let rows = reader.tables.rows.keys().filter(|id| id.record == record);
    let ids: Vec<SubKey> = rows
        .filter_map(|id| parse_version_id(id.sub_key.as_ref()?.as_str()))
        .collect();
    if ids.is_empty() {
        return (null_version(), None);
    }
    let id = version_index.get(&ids).clone();
    let timestamp = match reader.row(&record.sub_row(id.clone())) {
        Some(Row::Object(row)) => row.visible().map(|visible| visible.version()),
        _ => None,
    };
    (id, timestamp)
}
