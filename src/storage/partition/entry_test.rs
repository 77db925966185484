//! Tests invariant 18: a node that applies a stored or replicated entry writes the same bytes as
//! the node that prepared it.

use std::sync::Arc;

use atoll_core::format::group::{decode_entry, encode_entry};
use atoll_core::format::idempotency::encode_tally;
use atoll_core::format::keys::idempotency::tally;
use atoll_core::format::keys::{ReferenceKey, Referrer};
use atoll_core::model::ids::{Incarnation, Key, LogIndex, PartitionId, RegionId, ReplicaId, SubKey};
use atoll_core::model::limits;
use atoll_core::model::objects::object::{
    ChunkId, ChunkRef, ObjectBytes, ObjectVersion, null_version, version_id,
};
use atoll_core::model::records::Version;
use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_core::model::records::idempotency::{
    Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope, IdempotencyTally,
};
use atoll_core::model::replication::{LogTruncation, TruncationPlanner};
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::security::AccessKeyId;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::store::{Durability, ReserveShare, Store as _, Update};
use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::MemoryStore;
use crate::partition::{expired_outcomes, marks_from};

const PARTITION: PartitionId = PartitionId(3);
const HOUR: u64 = 3600 * 1_000_000;

/// A node with one partition.
struct Node {
    store: Arc<MemoryStore>,
    state: PartitionState,
    digest: DigestTree,
    usage: NamespaceUsage,
    replica: ReplicaId,
}

/// An action that produces one entry.
#[derive(Debug, Clone)]
enum Step {
    /// Client writes, issued the given number of microseconds after the previous step.
    Write(u64, Vec<Transaction>),
    /// Writes replicated from another region, followed by local client writes.
    Receive(Vec<Transaction>, Vec<Transaction>),
    /// A sweep for expired idempotency records.
    Sweep(u64),
    /// Truncation of the given number of entries from the start of the log.
    Truncate(u64),
}

impl Node {
    fn new(region: &str) -> Self {
        Self {
            store: Arc::new(MemoryStore::new()),
            state: PartitionState::new(PARTITION),
            digest: DigestTree::default(),
            usage: NamespaceUsage::new(),
            replica: ReplicaId {
                region: region.parse::<RegionId>().unwrap(),
                incarnation: Incarnation::FIRST,
            },
        }
    }

    fn build(&mut self, now: WallTime, populate: impl FnOnce(&mut EntryBuilder<'_>)) -> BuiltEntry {
        let rows = StoredRows {
            store: self.store.as_ref(),
            partition: PARTITION,
        };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        populate(&mut builder);
        let built = builder
            .finish(&mut self.digest, &RowHasher::default(), now, &self.usage)
            .unwrap();
        let writes = std::slice::from_ref(&built.writes);
        self.store.write(writes, Durability::Synced).unwrap();
        self.state = built.state.clone();
        self.usage.extend(built.usage.clone());
        built
    }

    fn write(
        &mut self,
        now: WallTime,
        remote: Vec<EncodedCommit>,
        transactions: &[Transaction],
    ) -> BuiltEntry {
        let timestamps = remote.iter().map(|commit| commit.commit.last_hlc());
        let hlc = timestamps.fold(self.state.last_hlc, Hlc::max).plus(1);
        let replica = self.replica;
        self.build(now, |builder| {
            for commit in remote {
                builder.add_commit(commit).unwrap();
            }
            builder.add_writes(replica, hlc, now, transactions).unwrap();
        })
    }

    /// Sets the partition's idempotency record count to the limit.
    fn exhaust_idempotency_capacity(&self) {
        let mut set = WriteSet::new();
        let full = IdempotencyTally {
            records: limits::IDEMPOTENCY_RECORDS_MAX,
            bytes: 5,
        };
        set.put(Family::Idempotency, &tally(PARTITION, None), &encode_tally(full));
        self.store.write(&[set], Durability::Synced).unwrap();
    }
}

fn part(number: u8) -> SubKey {
    SubKey::new(&format!("p{number}")).unwrap()
}

fn any_object_operation() -> impl Strategy<Value = Operation> {
    // Timestamps start at 1, like sequence numbers.
    let version = |timestamp| Version {
        hlc: Hlc(timestamp),
        region: Node::new("us").replica.region,
    };
    let put = |(number, is_delete_marker, keeps_versions): (u8, bool, bool)| {
        let id = ChunkId::in_default_scope(&[number]);
        let version = ObjectVersion {
            is_delete_marker,
            etag: number.to_string(),
            bytes: ObjectBytes::Chunks(vec![ChunkRef { id, len: 1 }]),
            ..ObjectVersion::default()
        };
        Operation::PutObject {
            version: Arc::new(version),
            keeps_versions,
        }
    };
    let timestamp = || proptest::option::of(1..9_u64);
    let id = move |timestamp: Option<u64>| {
        timestamp.map_or_else(null_version, |timestamp| version_id(version(timestamp)))
    };
    prop_oneof![
        3 => (0..4_u8, any::<bool>(), any::<bool>()).prop_map(put),
        2 => timestamp().prop_map(move |timestamp| Operation::RemoveObjectVersion { id: id(timestamp) }),
        1 => (timestamp(), 1..9_u64).prop_map(move |(timestamp, target)| Operation::TagObject {
            id: id(timestamp),
            timestamp: version(target),
            tags: vec![("k".to_owned(), "v".to_owned())],
        }),
        1 => (timestamp(), 1..9_u64, any::<bool>(), any::<bool>()).prop_map(
            move |(timestamp, target, is_current, keeps_versions)| Operation::ExpireVersion {
                id: id(timestamp),
                timestamp: version(timestamp.unwrap_or(target)),
                is_current,
                keeps_versions,
            }
        ),
    ]
}

fn any_operation() -> impl Strategy<Value = (Operation, ConflictPolicy)> {
    let content = |number: u8| Content {
        content_type: "text/plain".to_owned(),
        payload: vec![number].into(),
        expires_at: None,
    };
    let parts = || proptest::collection::vec((0..3_u8).prop_map(part), 0..3);
    // Timestamps start at 1, like sequence numbers.
    let version = |timestamp| Version {
        hlc: Hlc(timestamp),
        region: Node::new("us").replica.region,
    };
    let operation = prop_oneof![
        (0..9_u8, proptest::option::of(1..9_u64)).prop_map(move |(number, timestamp)| {
            Operation::PutRegister {
                content: content(number),
                context: timestamp.map(|timestamp| vec![version(timestamp)]),
            }
        }),
        Just(Operation::DeleteRegister { context: None }),
        prop_oneof![Just(1_i64), Just(-7), Just(i64::MAX)]
            .prop_map(|amount| Operation::AddCounter { amount }),
        Just(Operation::ResetCounter),
        (parts(), parts()).prop_map(|(add, remove)| Operation::UpdateSet { add, remove }),
        (parts(), parts()).prop_map(|(set, remove)| Operation::UpdateMap {
            set: set.into_iter().map(|field| (field, "1".into())).collect(),
            remove,
        }),
        any_object_operation(),
    ];
    let policy = prop_oneof![Just(ConflictPolicy::Lww), Just(ConflictPolicy::Siblings)];
    (operation, policy)
}

fn any_write() -> impl Strategy<Value = WriteRequest> {
    let condition = prop_oneof![
        4 => Just(Precondition::None),
        1 => Just(Precondition::Exists),
        1 => Just(Precondition::Absent),
    ];
    (any_operation(), condition, 0..3_u8).prop_map(|((operation, policy), condition, key)| {
        let mut write = WriteRequest {
            namespace: "shop".parse().unwrap(),
            key: Key::new(&format!("k{key}")).unwrap(),
            policy,
            precondition: Precondition::None,
            operation,
            expires_at: None,
            notifications: Vec::new(),
            lock_time: atoll_core::model::time::WallTime::default(),
        };
        if write.has_entity_tag() {
            write.precondition = condition;
        }
        write
    })
}

fn any_transactions() -> impl Strategy<Value = Vec<Transaction>> {
    let idempotency = (0..3_u8, 0..2_u8).prop_map(|(key, fingerprint)| Idempotency {
        scope: IdempotencyScope {
            namespace: "shop".parse().unwrap(),
            key: IdempotencyKey::new(&format!("i{key}")).unwrap(),
        },
        fingerprint: Fingerprint([fingerprint; 32]),
        pin_to: None,
    });
    let transaction = (
        proptest::collection::vec(any_write(), 1..4),
        proptest::option::of(idempotency),
    );
    let transaction = transaction.prop_map(|(writes, idempotency)| Transaction {
        bucket: None,
        writes,
        idempotency,
    });
    proptest::collection::vec(transaction, 0..4)
}

fn any_step() -> impl Strategy<Value = Step> {
    // Idempotency records expire after one day.
    let pause = || prop_oneof![Just(1), Just(HOUR), Just(24 * HOUR)];
    prop_oneof![
        4 => (pause(), any_transactions()).prop_map(|(pause, all)| Step::Write(pause, all)),
        2 => (any_transactions(), any_transactions()).prop_map(|(remote_writes, local_writes)| Step::Receive(remote_writes, local_writes)),
        1 => pause().prop_map(Step::Sweep),
        1 => (1..4_u64).prop_map(Step::Truncate),
    ]
}

/// Runs a step on the leader.
fn run_step(leader: &mut Node, other: &mut Node, now: &mut u64, step: Step) -> BuiltEntry {
    if let Step::Write(pause, _) | Step::Sweep(pause) = &step {
        *now += pause;
    }
    let at = WallTime::from_micros(*now);
    match step {
        Step::Write(_, transactions) => leader.write(at, Vec::new(), &transactions),
        Step::Receive(remote_writes, local_writes) => {
            let remote = other.write(at, Vec::new(), &remote_writes).entry.commits;
            leader.write(at, remote, &local_writes)
        }
        Step::Sweep(_) => {
            let expired = expired_outcomes(
                leader.store.as_ref(),
                PARTITION,
                at,
                std::time::Duration::from_micros(24 * HOUR),
            )
            .unwrap();
            leader.build(at, |builder| builder.purge_outcomes(expired).unwrap())
        }
        Step::Truncate(entries) => {
            let first_index =
                LogIndex(leader.state.first_index.0 + entries).min(leader.state.applied_index.next());
            let truncation = LogTruncation {
                from: leader.state.first_index,
                first_index,
                size_bytes: entries,
                first_removed: Default::default(),
                last_removed: leader.state.vector.clone(),
                through: Hlc::ZERO,
            };
            leader.build(at, |builder| builder.truncate_log(truncation))
        }
    }
}

#[test]
fn log_truncations_delete_disjoint_ranges() {
    let mut node = Node::new("us");
    let now = WallTime::from_micros(HOUR);
    let mut ranges: Vec<(Family, Vec<u8>, Vec<u8>)> = Vec::new();
    for _ in 0..3 {
        for _ in 0..2 {
            let namespace = "shop".parse().unwrap();
            let key = Key::new("k").unwrap();
            let add = Operation::AddCounter { amount: 1 };
            let write = WriteRequest::new(namespace, key, Precondition::None, add);
            node.write(now, Vec::new(), &[Transaction::single(write)]);
        }
        let first = node.state.first_index;
        let mut planner = TruncationPlanner::new(first, [], &node.state.vector, 0);
        marks_from(node.store.as_ref(), PARTITION, first, |mark| {
            planner.consider(&mark)
        })
        .unwrap();
        let built = node.build(now, |builder| builder.truncate_log(planner.finish().unwrap()));
        for (family, update) in built.writes.iter() {
            if let Update::DeleteRange { from, to } = update {
                ranges.push((family, from.to_vec(), to.to_vec()));
            }
        }
    }
    for family in [Family::Log, Family::LogSeqs] {
        assert_eq!(node.store.last(family, &[], &[u8::MAX]), Ok(None));
        let ranges = Vec::from_iter(ranges.iter().filter(|range| range.0 == family));
        assert_eq!(ranges.len(), 3);
        assert!(ranges.windows(2).all(|pair| pair[0].2 <= pair[1].1), "{ranges:?}");
    }
}

#[test]
fn removing_chunk_reference_records_its_release() {
    let mut node = Node::new("us");
    let store = Arc::clone(&node.store);
    let id = ChunkId::in_default_scope(b"a");
    let unused_marker = ReferenceKey {
        chunk: id,
        referrer: Referrer::Unreferenced,
    };
    let version = ObjectVersion {
        bytes: ObjectBytes::Chunks(vec![ChunkRef { id, len: 1 }]),
        ..ObjectVersion::default()
    };
    let put = Operation::PutObject {
        version: Arc::new(version),
        keeps_versions: false,
    };
    let mut write = |operation| {
        let namespace = "shop".parse().unwrap();
        let key = Key::new("k").unwrap();
        let write = WriteRequest::new(namespace, key, Precondition::None, operation);
        let now = WallTime::from_micros(HOUR);
        node.write(now, Vec::new(), &[Transaction::single(write)]);
    };
    write(put);
    let mut set = WriteSet::new();
    set.put(Family::References, &unused_marker.encode(), b"long ago");
    store.write(&[set], Durability::Synced).unwrap();
    write(Operation::RemoveObjectVersion { id: null_version() });
    assert!(
        store
            .get(Family::References, &unused_marker.encode())
            .unwrap()
            .unwrap()
            .is_empty()
    );
}

#[test]
fn access_key_writes_may_use_disk_reserve_but_client_writes_may_not() {
    let share = |record: RecordId| {
        let content = Content {
            content_type: String::new(),
            payload: Bytes::new(),
            expires_at: None,
        };
        let put = Operation::PutRegister {
            content,
            context: None,
        };
        let write = WriteRequest::new(record.namespace, record.key, Precondition::None, put);
        let now = WallTime::from_micros(HOUR);
        let built = Node::new("us").write(now, Vec::new(), &[Transaction::single(write)]);
        built.writes.reserve_share()
    };
    let key = access_key::record_of(AccessKeyId::new(7 << 48));
    let same_name = RecordId {
        namespace: "shop".parse().unwrap(),
        ..key.clone()
    };
    assert_eq!(
        [share(key), share(same_name)],
        [ReserveShare::Essential, ReserveShare::None]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn follower_writes_same_bytes_as_leader(
        is_full in prop::bool::weighted(0.2),
        steps in proptest::collection::vec(any_step(), 1..12),
    ) {
        let (mut leader, mut follower, mut other) = (Node::new("us"), Node::new("us"), Node::new("eu"));
        let mut now = 25 * HOUR;
        for (count, step) in steps.into_iter().enumerate() {
            if is_full && count == 2 {
                leader.exhaust_idempotency_capacity();
                follower.exhaust_idempotency_capacity();
            }
            let built = run_step(&mut leader, &mut other, &mut now, step);
            let entry = decode_entry(&encode_entry(&built.entry)).unwrap();
            let repeated = follower.build(entry.at, |builder| builder.apply_entry(entry).unwrap());
            prop_assert_eq!(repeated.entry, built.entry);
            prop_assert_eq!(repeated.writes, built.writes);
            prop_assert_eq!(repeated.state, built.state);
            prop_assert_eq!(repeated.system_records, built.system_records);
            prop_assert_eq!(repeated.chunks, built.chunks);
            prop_assert!(follower.digest == leader.digest);
        }
    }
}
