//! Fixtures for snapshot tests: partitions populated with every kind of data, and helpers to
//! transfer snapshots and compare store contents.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::keys::staging::{ChunkKey, Staged};
use atoll_core::format::keys::{ChunkQueue, ConflictLogKey, NameKey, ReferenceKey, Referrer, RowKey, raft};
use atoll_core::format::raft::{StoredApplied, StoredLogId, StoredVote, encode_applied, encode_vote};
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::format::values::decode_row;
use atoll_core::model::consensus::{GroupId, RaftIndex, RaftNodeId, Term};
use atoll_core::model::ids::{
    Incarnation, Key, LogIndex, Namespace, PartitionCount, PartitionId, ReplicaId, SubKey,
};
use atoll_core::model::namespaces::usage::{Growth, NamespaceUsage, UsageChanges};
use atoll_core::model::objects::object::{
    ChunkId, ChunkRef, ObjectBytes, ObjectVersion, null_version, upload_part,
};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, RowHasher, partition_of};
use atoll_core::model::records::change::{ConflictPolicy, Content, EncodedCommit};
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope};
use atoll_core::model::replication::LogTruncation;
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use bytes::Bytes;
use proptest::prelude::*;

use crate::MemoryStore;
use crate::partition::{
    EntryBuilder, InitialSync, PartitionSlot, SearchIndexGoal, SnapshotError, SnapshotReceiver,
    SnapshotSource, StoredRows, set_synced,
};

pub(super) const PARTITION: PartitionId = PartitionId(3);
pub(super) const NEIGHBORS: [PartitionId; 2] = [PartitionId(2), PartitionId(0)];
pub(super) const SNAPSHOT: SnapshotId = SnapshotId(7);

pub(super) fn test_partition() -> PartitionSlot {
    PartitionSlot {
        partition: PARTITION,
        count: PartitionCount::new(4).unwrap(),
    }
}

/// A client write.
#[derive(Debug, Clone)]
pub(super) struct Write {
    /// Index into a small set of records.
    pub(super) record: u8,
    pub(super) operation: Operation,
    /// Index into a small set of idempotency keys.
    pub(super) idempotency: Option<u8>,
}

/// An event in a partition's history.
#[derive(Debug, Clone)]
pub(super) enum Step {
    /// Local client writes.
    Write(Vec<Write>),
    /// Concurrent writes to the same records, replicated from another region.
    Concurrent(Vec<Write>),
    /// Truncation of the given number of entries from the start of the log.
    Truncate(u64),
}

pub(super) fn put(record: u8, bytes: usize) -> Write {
    let content = Content {
        content_type: "text/plain".to_owned(),
        payload: vec![record; bytes].into(),
        expires_at: None,
    };
    let context = None;
    Write {
        record,
        operation: Operation::PutRegister { content, context },
        idempotency: None,
    }
}

/// Builds an object version with a single chunk derived from `number`.
fn version(number: u8) -> Arc<ObjectVersion> {
    let id = ChunkId::in_default_scope(&[number]);
    Arc::new(ObjectVersion {
        size: 1,
        etag: number.to_string(),
        bytes: ObjectBytes::Chunks(vec![ChunkRef { id, len: 1 }]),
        ..ObjectVersion::default()
    })
}

pub(super) fn object(record: u8) -> Write {
    Write {
        record,
        operation: Operation::PutObject {
            version: version(record),
            keeps_versions: record.is_multiple_of(2),
        },
        idempotency: None,
    }
}

fn any_object_operation() -> impl Strategy<Value = Operation> {
    let part = |number| upload_part("upload", number).unwrap();
    prop_oneof![
        4 => (0..6_u8).prop_map(|number| object(number).operation),
        1 => any::<bool>().prop_map(|keeps_versions| Operation::PutObject {
            version: Arc::new(ObjectVersion::delete_marker()),
            keeps_versions,
        }),
        1 => Just(Operation::RemoveObjectVersion { id: null_version() }),
        2 => (0..3_u32, 0..3_u32, 0..6_u8).prop_map(move |(set, remove, number)| Operation::UpdateUpload {
            set: vec![(part(set), version(number))],
            remove: vec![part(remove)],
        }),
    ]
}

pub(super) fn any_write() -> impl Strategy<Value = Write> {
    let part = |number: u8| SubKey::new(&format!("p{number}")).unwrap();
    let parts = move || prop::collection::vec((0..4_u8).prop_map(part), 0..4);
    let operation = prop_oneof![
        (0..200_usize).prop_map(|bytes| put(1, bytes).operation),
        Just(Operation::DeleteRegister { context: None }),
        (1..9_i64).prop_map(|amount| Operation::AddCounter { amount }),
        (parts(), parts()).prop_map(|(add, remove)| Operation::UpdateSet { add, remove }),
        (parts(), parts()).prop_map(|(set, remove)| Operation::UpdateMap {
            set: set.into_iter().map(|field| (field, "1".into())).collect(),
            remove,
        }),
        any_object_operation(),
    ];
    (0..5_u8, operation, prop::option::weighted(0.3, 0..4_u8)).prop_map(|(record, operation, idempotency)| {
        Write {
            record,
            operation,
            idempotency,
        }
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    let writes = || prop::collection::vec(any_write(), 1..6);
    prop_oneof![
        4 => writes().prop_map(Step::Write),
        2 => writes().prop_map(Step::Concurrent),
        1 => (1..4_u64).prop_map(Step::Truncate),
    ]
}

pub(super) fn any_steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(any_step(), 0..8)
}

/// Writes to one partition of one region.
pub(super) struct Writer {
    store: Arc<dyn Store>,
    partition: PartitionId,
    state: PartitionState,
    digest: DigestTree,
    usage: NamespaceUsage,
    replica: ReplicaId,
    now: u64,
}

impl Writer {
    pub(super) fn new(store: Arc<dyn Store>, partition: PartitionId, region: &str) -> Self {
        Self {
            store,
            partition,
            state: PartitionState::new(partition),
            digest: DigestTree::default(),
            usage: NamespaceUsage::new(),
            replica: ReplicaId {
                region: region.parse().unwrap(),
                incarnation: Incarnation::FIRST,
            },
            now: 1_000_000,
        }
    }

    pub(super) fn entry(&mut self, work: impl FnOnce(&mut EntryBuilder<'_>, WallTime)) -> Vec<EncodedCommit> {
        self.now += 1_000;
        let now = WallTime::from_micros(self.now);
        let store = self.store.as_ref();
        let partition = self.partition;
        let rows = StoredRows { store, partition };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        work(&mut builder, now);
        let built = builder
            .finish(&mut self.digest, &RowHasher::default(), now, &self.usage)
            .unwrap();
        self.store.write(&[built.writes], Durability::Synced).unwrap();
        self.state = built.state;
        self.usage.extend(built.usage);
        built.entry.commits
    }

    pub(super) fn write(&mut self, writes: &[Write]) -> Vec<EncodedCommit> {
        let replica = self.replica;
        let hlc = Hlc(self.state.last_hlc.0 + 1000);
        let transactions: Vec<_> = writes
            .iter()
            .map(|write| transaction(self.partition, write))
            .collect();
        self.entry(|builder, now| builder.add_writes(replica, hlc, now, &transactions).unwrap())
    }

    /// Builds the search indexes of both namespaces, which must be small.
    pub(super) fn build_search_indexes(&mut self) {
        for bucket in ["shop", "shops"] {
            self.entry(|builder, now| {
                builder
                    .advance_search_index(&bucket.parse().unwrap(), SearchIndexGoal::Built, now)
                    .unwrap();
            });
        }
    }

    pub(super) fn apply(&mut self, commits: &[EncodedCommit]) {
        for commit in commits {
            self.entry(|builder, _| builder.add_commit(commit.clone()).unwrap());
        }
    }

    fn run_step(&mut self, other: &mut Self, step: &Step) {
        match step {
            Step::Write(writes) => drop(self.write(writes)),
            Step::Concurrent(writes) => {
                let commits = other.write(writes);
                self.apply(&commits);
            }
            Step::Truncate(entries) => {
                let state = &self.state;
                let first_index = LogIndex(state.first_index.0 + entries).min(state.applied_index.next());
                let truncation = LogTruncation {
                    from: state.first_index,
                    first_index,
                    size_bytes: 1,
                    first_removed: Default::default(),
                    last_removed: Default::default(),
                    through: Hlc::ZERO,
                };
                self.entry(|builder, _| builder.truncate_log(truncation));
            }
        }
    }
}

/// Returns a key for `record` that hashes to `partition`.
fn key_in(namespace: &Namespace, partition: PartitionId, record: u8) -> Key {
    let tagged = (0..).map(|tag| Key::new(&format!("{{{tag}}}k{record}")).unwrap());
    let mut matching = tagged.filter(|key| partition_of(namespace, key, test_partition().count) == partition);
    matching.next().unwrap()
}

fn transaction(partition: PartitionId, write: &Write) -> Transaction {
    let namespace: Namespace = ["shop", "shops"][usize::from(write.record % 2)].parse().unwrap();
    let idempotency = write.idempotency.map(|key| Idempotency {
        scope: IdempotencyScope {
            namespace: namespace.clone(),
            key: IdempotencyKey::new(&format!("i{key}")).unwrap(),
        },
        fingerprint: Fingerprint([key; 32]),
        pin_to: None,
    });
    Transaction {
        bucket: None,
        writes: vec![WriteRequest {
            key: key_in(&namespace, partition, write.record),
            namespace,
            policy: ConflictPolicy::Lww,
            precondition: Precondition::None,
            operation: write.operation.clone(),
            expires_at: None,
            notifications: Vec::new(),
            lock_time: WallTime::default(),
        }],
        idempotency,
    }
}

/// Runs `steps` on a partition. Also writes its Raft applied state and node-local data that
/// snapshots must not include.
pub(super) fn populate_partition(
    store: &Arc<dyn Store>,
    partition: PartitionId,
    steps: &[Step],
    node: &str,
) -> Writer {
    let mut writer = Writer::new(Arc::clone(store), partition, "us");
    let mut other = Writer::new(Arc::new(MemoryStore::new()), partition, "eu");
    for step in steps {
        writer.run_step(&mut other, step);
    }
    let leader = RaftNodeId::new(node.parse().unwrap(), Incarnation(1));
    let id = StoredLogId {
        term: Term(1),
        leader,
        index: RaftIndex(steps.len() as u64),
    };
    let applied = StoredApplied {
        last: Some(id),
        ..StoredApplied::default()
    };
    let vote = StoredVote {
        term: Term(1),
        leader,
        is_committed: true,
    };
    let mut set = WriteSet::new();
    set.put(Family::Raft, &raft::applied(partition), &encode_applied(&applied));
    set.put(
        Family::Raft,
        &raft::vote(GroupId::single(partition)),
        &encode_vote(&vote),
    );
    let sync = if steps.len() % 2 == 1 {
        InitialSync::Complete
    } else {
        InitialSync::Pending
    };
    set_synced(&mut set, partition, sync);
    let key = ChunkKey {
        partition,
        staged: Staged::Rows,
        number: 0,
    };
    set.put(Family::Staging, &key.encode(), node.as_bytes());
    store.write(&[set], Durability::Synced).unwrap();
    writer
}

/// Store contents, keyed by column family and key.
pub(super) type Keys = BTreeMap<(Family, Bytes), Bytes>;

pub(super) fn dump_store(store: &dyn Store) -> Keys {
    let mut all = Keys::new();
    for family in Family::ALL {
        let mut visit = |key: &[u8], value: &[u8]| {
            let key = (family, Bytes::copy_from_slice(key));
            all.insert(key, Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        };
        store.scan(family, b"", &[u8::MAX; 64], &mut visit).unwrap();
    }
    // Release markers record the changes that a node has applied, and are not derived from rows.
    let is_marker =
        |key: &[u8]| ReferenceKey::decode(key).is_ok_and(|key| key.referrer == Referrer::Unreferenced);
    all.retain(|(family, key), _| *family != Family::References || !is_marker(key));
    // The same applies to the queues of changed chunks.
    all.retain(|(family, key), _| *family != Family::Chunks || ChunkQueue::decode(key).is_none());
    all
}

/// Returns whether a key belongs to the partition. Deliberately independent of the snapshot
/// implementation.
fn belongs_to_partition(family: Family, key: &[u8]) -> bool {
    let prefix = PARTITION.0.to_be_bytes();
    match family {
        Family::Meta => matches!(key[0], 2 | 3 | 7 | 10 | 0x11 | 0x12) && key[1..3] == prefix,
        Family::Log | Family::LogSeqs | Family::Rows | Family::Idempotency => key[..2] == prefix,
        Family::Names => {
            let NameKey(id) = NameKey::decode(key).unwrap();
            partition_of(&id.namespace, &id.key, test_partition().count) == PARTITION
        }
        Family::ConflictLog => ConflictLogKey::decode(key).unwrap().partition == PARTITION,
        Family::Raft => key == raft::applied(PARTITION),
        // Rows staged for a join.
        Family::Staging => key[..2] == prefix && key[2] == 3,
        // Chunks belong to the node, but replication markers follow their rows.
        Family::Chunks => key[0] == 0x21 && key[9..11] == prefix,
        // Each node builds its own search indexes.
        Family::Search => false,
        Family::Packs => PARTITION.0 == 0,
        Family::References => {
            let referrer = ReferenceKey::decode(key).unwrap().referrer;
            matches!(referrer, Referrer::Row(row) if row.partition == PARTITION)
        }
    }
}

/// Splits a store's contents into the partition's keys and all other keys.
pub(super) fn split_by_partition(store: &dyn Store) -> (Keys, Keys) {
    dump_store(store)
        .into_iter()
        .partition(|((family, key), _)| belongs_to_partition(*family, key))
}

/// Computes the partition's namespace usage by scanning its rows and listing entries.
pub(super) fn scan_usage(store: &dyn Store) -> NamespaceUsage {
    let mut found = UsageChanges::default();
    for ((family, key), value) in split_by_partition(store).0 {
        match family {
            Family::Rows => {
                let RowKey { row: id, .. } = RowKey::decode(&key).unwrap();
                let row = decode_row(id.record.record_type, &value).unwrap();
                found.record(&id.record.namespace, Growth::for_row(&id, None, Some(&row)));
            }
            Family::Names => {
                let NameKey(id) = NameKey::decode(&key).unwrap();
                found.record(
                    &id.namespace,
                    Growth {
                        records: 1,
                        ..Growth::default()
                    },
                );
            }
            _ => {}
        }
    }
    found.applied_to(&NamespaceUsage::new())
}

/// Reads all chunks from `source` in order.
pub(super) fn all_chunks(source: &mut SnapshotSource) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    loop {
        let number = u32::try_from(chunks.len()).unwrap();
        let chunk = source.chunk(number).unwrap();
        chunks.push(chunk.bytes);
        if chunk.is_last {
            return chunks;
        }
    }
}

pub(super) fn snapshot_chunks(store: &dyn Store) -> Vec<Bytes> {
    all_chunks(&mut SnapshotSource::open(store, PARTITION, SNAPSHOT).unwrap())
}

/// Feeds the remaining chunks to `receiver`, starting with the next one it expects.
pub(super) fn receive_all(receiver: &mut SnapshotReceiver, chunks: &[Bytes]) -> Result<(), SnapshotError> {
    while let Some(number) = receiver.next_expected() {
        receiver.receive(&chunks[usize::try_from(number).unwrap()])?;
    }
    Ok(())
}

pub(super) fn install_on(store: &Arc<dyn Store>, chunks: &[Bytes]) -> Result<(), SnapshotError> {
    let mut receiver = SnapshotReceiver::start(Arc::clone(store), test_partition(), SNAPSHOT)?;
    receive_all(&mut receiver, chunks)?;
    receiver.finish()
}

/// Copies a store into a fully synced in-memory store.
pub(super) fn clone_store(store: &dyn Store) -> MemoryStore {
    let copy = MemoryStore::new();
    let mut set = WriteSet::new();
    for ((family, key), value) in dump_store(store) {
        set.put(family, &key, &value);
    }
    copy.write(&[set], Durability::Synced).unwrap();
    copy
}

/// Builds a store with the test partition and two small neighbors. `sizes` gives the register sizes
/// in bytes. Large sizes produce rows that span chunks and installs that take several writes.
pub(super) fn sample_store(node: &str, sizes: &[usize]) -> Arc<dyn Store> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let writes = |sizes: &[usize]| -> Vec<Step> {
        let numbered = sizes.iter().zip(0_u8..);
        numbered
            .flat_map(|(size, record)| {
                [
                    Step::Write(vec![put(record, *size), object(record)]),
                    Step::Concurrent(vec![put(record, 10)]),
                ]
            })
            .collect()
    };
    populate_partition(&store, PARTITION, &writes(sizes), node);
    for neighbor in NEIGHBORS {
        populate_partition(&store, neighbor, &writes(&[5, 7]), node);
    }
    store
}
