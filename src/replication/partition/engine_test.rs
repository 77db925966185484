//! Tests how the partition engine batches work into entries and handles failed writes.

use std::path::PathBuf;

use atoll_core::format::group::encode_entry;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::records::change::{
    Change, Commit, ConflictPolicy, Content, Delta, EncodedCommit, Replaces,
};
use atoll_core::model::records::rows::{Collection, FieldUpdate, Number};
use atoll_core::model::records::{Preparation, RecordId, RecordType, Workspace};
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRejection, WriteRequest};
use atoll_core::model::time::Hlc;
use atoll_runtime::admission::{Admissions, PoolShare, ShareKind};
use atoll_runtime::env::store::Durability;
use atoll_storage::NewReferences;
use futures_util::FutureExt as _;

use super::*;
use crate::partition::apply_queue::ApplyQueue;
use crate::partition::message::CommitOrigin;
use crate::partition::reading::LiveRowReader;
use crate::test_kit::{P, TestNode, dot};

/// Returns a value of just under a quarter of the maximum commit size.
fn content() -> Content {
    Content {
        content_type: "text/plain".to_owned(),
        payload: vec![7; limits::VALUE_BYTES_MAX - 200].into(),
        expires_at: None,
    }
}

fn commit(record: &RecordId, first_seq: u64, changes: usize) -> EncodedCommit {
    let change = Change {
        record: record.clone(),
        delta: Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content: Some(content()),
        },
    };
    let commit = Commit {
        origin: dot("eu", 1).replica,
        first_seq,
        hlc: Hlc(first_seq),
        deps: VersionVector::new(),
        changes: vec![change; changes],
        notifications: Vec::new(),
    };
    commit.into()
}

/// Returns the services of a single node whose committer never writes.
pub(crate) async fn test_services(peer_regions: &[(&str, usize)]) -> Arc<EngineServices> {
    let node = TestNode::start(1, peer_regions).await;
    Arc::new(EngineServices::from(&*node.handles))
}

pub(in crate::partition) fn test_engine(services: &Arc<EngineServices>) -> PartitionEngine {
    let queue = ApplyQueue::new(P, services.partitions.queue(P));
    PartitionEngine::load(Arc::clone(services), P, &queue).unwrap()
}

/// Returns the ID of a register in partition `P`.
pub(crate) fn test_record(services: &EngineServices) -> RecordId {
    let namespace = "shop".parse().unwrap();
    let mut keys = (0..).map(|number| Key::new(&format!("k{number}")).unwrap());
    let key = keys.find(|key| partition_of(&namespace, key, services.identity.partitions) == P);
    RecordId::new(namespace, RecordType::Register, key.unwrap())
}

type ResponseReceiver = oneshot::Receiver<Result<WriteResult, RequestError>>;

/// Builds a transaction that writes `record` the given number of times.
pub(crate) fn pending_write(record: &RecordId, writes: usize) -> (PendingWrite, ResponseReceiver) {
    let put = Operation::PutRegister {
        content: content(),
        context: None,
    };
    let namespace = record.namespace.clone();
    let key = record.key.clone();
    let write = WriteRequest::new(namespace, key, Precondition::None, put);
    let (reply, response) = oneshot::channel();
    let write = PendingWrite {
        transaction: Transaction {
            bucket: None,
            writes: vec![write; writes],
            idempotency: None,
        },
        required_epoch: None,
        admission: Admissions::default().admit(0, None).unwrap(),
        reply,
    };
    (write, response)
}

/// Queues a transaction without executing it.
fn submit(engine: &mut PartitionEngine, record: &RecordId, writes: usize) -> ResponseReceiver {
    let (write, response) = pending_write(record, writes);
    engine.pending.push_back(write);
    response
}

#[tokio::test]
async fn entries_fit_one_message_and_remote_commits_do_not_starve_writes() {
    let services = test_services(&[("eu", 1)]).await;
    let now = services.clock.now();
    let tick = services.clock.tick();
    let mut engine = test_engine(&services);
    let record = test_record(&services);
    let commits = [(1, 1), (2, 4), (6, 4)].map(|(first_seq, changes)| commit(&record, first_seq, changes));
    let origin = CommitOrigin {
        region: dot("eu", 1).replica.region,
        receipts: None,
    };
    engine.offer(&origin, commits.into(), now, tick);
    let mut response = submit(&mut engine, &record, 4);

    let mut entries = Vec::new();
    while let PartitionCommand::Write(writes, _) = engine.next(now) {
        let entry = &engine.in_flight.as_ref().unwrap().built.entry;
        assert!(encode_entry(entry).len() <= limits::CALL_BODY_BYTES_MAX);
        let regions = entry.commits.iter().map(|encoded| encoded.commit.origin.region);
        entries.push(regions.map(|region| region.to_string()).collect::<Vec<_>>());
        services
            .database
            .store
            .write(&[writes], Durability::Synced)
            .unwrap();
        engine.on_written(Ok(()));
    }
    assert_eq!(entries, [vec!["eu", "eu"], vec!["us"], vec!["eu"]]);
    assert!(response.try_recv().unwrap().unwrap().outcome.is_ok());
}

#[tokio::test]
async fn drop_is_exact_if_concurrent_increments_arrive_before_the_sweep() {
    let services = test_services(&[("eu", 1)]).await;
    let now = services.clock.now();
    let store = services.database.store.as_ref();
    let RecordId { namespace, key, .. } = test_record(&services);
    let request =
        |operation| WriteRequest::new(namespace.clone(), key.clone(), Precondition::None, operation);
    let member = SubKey::new("m").unwrap();
    let update = FieldUpdate {
        increment: vec![(member.clone(), Number::Integer(1))],
        ..FieldUpdate::default()
    };
    let increment = request(Operation::update_fields(Collection::Map, update));

    let eu = dot("eu", 1).replica;
    let rows = StoredRows { store, partition: P };
    let mut workspace = Workspace::new(&rows);
    let [observed, concurrent] = [(0, 100), (100, 40)].map(|(seq, count)| {
        let vector = VersionVector::from_iter([dot("eu", seq)]);
        let mut preparation = Preparation::begin(eu, &vector, Hlc(seq + 1), now);
        for _ in 0..count {
            preparation.execute(&mut workspace, &increment).unwrap().unwrap();
        }
        EncodedCommit::from(preparation.finish().unwrap())
    });

    let mut engine = test_engine(&services);
    let (mut dropping, _response) = pending_write(&increment.record(), 0);
    dropping.transaction.writes = vec![request(Operation::Drop(Collection::Map))];
    engine.pending.push_back(dropping);
    let origin = CommitOrigin {
        region: eu.region,
        receipts: None,
    };
    // The first entry has the observed increments and then the drop.
    for commit in [observed, concurrent] {
        engine.offer(&origin, vec![commit], now, services.clock.tick());
        while let PartitionCommand::Write(writes, _) = engine.next(now) {
            store.write(&[writes], Durability::Synced).unwrap();
            engine.on_written(Ok(()));
        }
    }
    let reader = LiveRowReader {
        store,
        partition: P,
        now,
    };
    let row = reader.row(&increment.record().sub_row(member)).unwrap();
    assert_eq!(row.json().unwrap(), "40");
}

#[tokio::test]
async fn partition_stops_only_when_two_regions_report_lost_changes() {
    let services = test_services(&[("eu", 1), ("ap", 1)]).await;
    let mut engine = test_engine(&services);
    let [eu, ap] = ["eu", "ap"].map(|region| region.parse().unwrap());
    let claimed: VersionVector = [dot("us", 5)].into_iter().collect();
    for _ in 0..2 {
        assert!(engine.catch_up(eu, &claimed).is_empty());
        assert!(engine.blocked.is_none());
    }
    engine.catch_up(ap, &claimed);
    assert!(engine.blocked.is_some());
}

#[tokio::test]
async fn only_unknown_write_outcome_triggers_reference_rescan() {
    let services = test_services(&[]).await;
    let mut engine = test_engine(&services);
    let record = test_record(&services);
    let now = services.clock.now();
    let before = engine.digest.clone();
    // Consume the initial notification, as the chunk fetcher does for its first full scan.
    assert_eq!(
        services.chunks.new_references.next().await,
        NewReferences::Unknown
    );
    let mut fail = |error| {
        let mut response = submit(&mut engine, &record, 1);
        assert!(matches!(engine.next(now), PartitionCommand::Write(..)));
        engine.on_written(Err(error));
        let response = response.try_recv().unwrap();
        if engine.needs_recovery() {
            engine.on_store_recovered();
        }
        assert!(engine.blocked.is_none() && engine.digest == before);
        (
            response.unwrap_err(),
            services.chunks.new_references.next().now_or_never(),
        )
    };
    let (rejected, notification) = fail(StoreError::Overloaded {
        waiting_sets: 1,
        waiting_bytes: 1,
    });
    let is_unknown = |error: &RequestError| match error {
        RequestError::Unavailable { outcome_unknown, .. } => *outcome_unknown,
        other => panic!("{other:?}"),
    };
    assert_eq!((is_unknown(&rejected), notification), (false, None));
    let (failed, notification) = fail(StoreError::OutcomeUnknown {
        path: PathBuf::new(),
        detail: String::new(),
    });
    assert_eq!(
        (is_unknown(&failed), notification),
        (true, Some(NewReferences::Unknown))
    );
}

/// Number of maximum-size map fields that exceeds both read limits.
const LARGE_FIELDS: usize = limits::TRANSACTION_READ_BYTES_MAX / limits::VALUE_BYTES_MAX + 2;

fn field(number: usize) -> SubKey {
    SubKey::new(&format!("f{number}")).unwrap()
}

fn submit_operation(engine: &mut PartitionEngine, operation: Operation) -> ResponseReceiver {
    let (mut write, response) = pending_write(&test_record(&engine.services), 1);
    write.transaction.writes[0].operation = operation;
    engine.pending.push_back(write);
    response
}

fn submit_removal(engine: &mut PartitionEngine, fields: impl IntoIterator<Item = usize>) -> ResponseReceiver {
    let set = Vec::new();
    let remove = fields.into_iter().map(field).collect();
    submit_operation(engine, Operation::UpdateMap { set, remove })
}

fn run_entry(engine: &mut PartitionEngine) {
    let now = engine.services.clock.now();
    if let PartitionCommand::Write(writes, _) = engine.next(now) {
        engine
            .services
            .database
            .store
            .write(&[writes], Durability::Synced)
            .unwrap();
        engine.on_written(Ok(()));
    }
}

async fn engine_with_large_map() -> PartitionEngine {
    let services = test_services(&[]).await;
    let mut engine = test_engine(&services);
    let value = bytes::Bytes::from(format!("\"{}\"", "x".repeat(limits::VALUE_BYTES_MAX - 2)));
    for number in 0..LARGE_FIELDS {
        let set = vec![(field(number), value.clone())];
        let remove = Vec::new();
        let _response = submit_operation(&mut engine, Operation::UpdateMap { set, remove });
        run_entry(&mut engine);
    }
    engine
}

#[tokio::test]
async fn a_transaction_over_the_read_limit_is_rejected() {
    let mut engine = engine_with_large_map().await;
    let before = engine.digest.clone();
    let mut response = submit_removal(&mut engine, 0..LARGE_FIELDS);
    run_entry(&mut engine);
    let rejected = response.try_recv().unwrap().unwrap().outcome.unwrap_err();
    assert!(rejected.rejection == WriteRejection::ReadLimitExceeded && engine.digest == before);

    // A row counts once, however often the transaction names it.
    let mut response = submit_removal(&mut engine, [0, 1].repeat(LARGE_FIELDS));
    run_entry(&mut engine);
    assert!(response.try_recv().unwrap().unwrap().outcome.is_ok());
}

#[tokio::test]
async fn writes_beyond_the_read_budget_wait_for_the_next_entry_and_delay_a_drain() {
    let mut engine = engine_with_large_map().await;
    let responses: Vec<_> = (0..LARGE_FIELDS)
        .map(|number| submit_removal(&mut engine, [number]))
        .collect();
    let (done, mut drained) = oneshot::channel();
    engine.drain(done);
    // Canceled writes must not count in place of the two requeued writes.
    for _ in 0..2 {
        drop(submit_removal(&mut engine, [0]));
    }
    run_entry(&mut engine);
    assert_eq!(engine.pending.len(), 2);
    assert!(drained.try_recv().is_err());
    run_entry(&mut engine);
    assert!(drained.try_recv().is_ok());
    for mut response in responses {
        assert!(response.try_recv().unwrap().unwrap().outcome.is_ok());
    }
}

#[tokio::test]
async fn writes_are_charged_to_their_client_for_the_rows_they_read() {
    let mut engine = engine_with_large_map().await;
    let services = Arc::clone(&engine.services);
    let share = Arc::new(PoolShare::new(ShareKind::Tenant));
    let admissions = Admissions::default();
    let tenant = admissions.admit_to_share(Some(&share), 0, None).unwrap();
    let rate = usize::try_from(limits::WRITE_READ_BYTES_PER_SECOND).unwrap();
    let mut remove_as_tenant = |fields| {
        let mut response = submit_removal(&mut engine, 0..fields);
        engine.pending.back_mut().unwrap().admission = tenant.clone();
        run_entry(&mut engine);
        response.try_recv().unwrap()
    };
    let start = services.clock.tick();
    tenant.charge_read_bytes(rate, start);
    assert!(tenant.check_read_credit(start).is_ok());
    remove_as_tenant(LARGE_FIELDS).unwrap();
    assert!(tenant.check_read_credit(start).is_err());

    tenant.charge_read_bytes(600 * rate, start);
    assert!(matches!(remove_as_tenant(1), Err(RequestError::Overloaded(_))));
    let mut other = submit_removal(&mut engine, [0]);
    run_entry(&mut engine);
    assert!(other.try_recv().unwrap().is_ok());
}
