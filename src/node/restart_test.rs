//! Tests that a failed partition actor is restarted, and that repeated failures stop only that
//! partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use tower::ServiceExt as _;

use crate::config::ClusterConfig;
use crate::model::change::{Change, Commit, Delta};
use crate::model::hlc::Hlc;
use crate::model::ids::{Incarnation, Key, PartitionId, RegionId, ReplicaId, SubKey};
use crate::model::limits;
use crate::model::placement::partition_of;
use crate::model::record::{RecordId, RecordType};
use crate::model::vector::VersionVector;
use crate::node::assemble::{Assembly, NodePorts};
use crate::node::kit::{ports_on, start, surface};
use crate::partition::{Origin, PartitionHandle, PartitionMessage, Receipts};
use crate::ports::blocking::BlockingWork;
use crate::ports::store::{Durability, Family, Store, StoreError, StoreView, Visit, WriteSet};
use crate::storage::{FailedWrite, MemoryStore};
use crate::wire::messages::RewindReason;

/// Panics on every receipt, to simulate a bug in a partition.
struct PanickingReceipts;

impl Receipts for PanickingReceipts {
    fn applied(&self, _partition: PartitionId, _vector: VersionVector) {
        panic!("injected partition panic");
    }

    fn rewind(
        &self,
        _partition: PartitionId,
        _vector: VersionVector,
        _reason: RewindReason,
        _detail: String,
    ) {
        panic!("injected partition panic");
    }
}

const REGIONS: &str = "
cluster = 'test'
partitions = 4
region = [{ id = 'us', node = [{ id = 'us-1', http = '127.0.0.1:1', quic = '127.0.0.1:2' }] }]
";

async fn start_on(store: &Arc<MemoryStore>) -> Assembly {
    let cluster = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
    start(&cluster, "us-1", ports_on(store), surface()).await
}

fn partition(assembly: &Assembly, key: &str) -> PartitionHandle {
    let key = Key::new(key).unwrap();
    let id = partition_of(
        &"shop".parse().unwrap(),
        &key,
        assembly.context().identity.partitions,
    );
    assembly.partitions()[usize::from(id.0)].clone()
}

/// Makes the actor of a partition panic.
fn crash_actor(handle: &PartitionHandle) {
    let region: RegionId = "eu".parse().unwrap();
    // The partition rejects this invalid commit and panics while sending the receipt.
    let record = RecordId::new("shop".parse().unwrap(), RecordType::Set, Key::new("s").unwrap());
    let member = SubKey::new("m").unwrap();
    let commit = Commit {
        origin: ReplicaId {
            region: "us".parse().unwrap(),
            incarnation: Incarnation(u32::MAX),
        },
        first_seq: 1,
        hlc: Hlc(1),
        deps: VersionVector::new(),
        changes: vec![Change {
            record,
            delta: Delta::MemberAdd { member },
        }],
    };
    let origin = Origin {
        region,
        receipts: Some(Arc::new(PanickingReceipts)),
    };
    handle.send(PartitionMessage::Offer {
        origin,
        commits: vec![commit.into()],
        permit: None,
    });
}

async fn call(assembly: &Assembly, method: &str, key: &str) -> (StatusCode, String) {
    let request = Request::builder()
        .method(method)
        .uri(format!("/v1/data/shop/registers/{key}"))
        .body(Body::from("x"))
        .unwrap();
    let response = assembly.surface().oneshot(request).await.unwrap();
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), usize::MAX)
        .await
        .unwrap();
    (status, String::from_utf8_lossy(&body).into_owned())
}

async fn put_with_retry(assembly: &Assembly, key: &str) {
    let writing = async {
        loop {
            match call(assembly, "PUT", key).await {
                (StatusCode::NO_CONTENT, _) => return,
                (StatusCode::SERVICE_UNAVAILABLE, _) => tokio::time::sleep(Duration::from_millis(10)).await,
                other => panic!("{other:?}"),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(30), writing)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn failed_partition_restarts_from_store_without_affecting_others() {
    let assembly = start_on(&Arc::default()).await;
    let handle = partition(&assembly, "a");
    let other = (0..).map(|n| format!("b{n}"));
    let other = other
        .into_iter()
        .find(|key| partition(&assembly, key).partition() != handle.partition())
        .unwrap();
    put_with_retry(&assembly, "a").await;
    let context = Arc::clone(assembly.context());
    for failures in 1..=limits::PARTITION_FAILURES_MAX {
        let stopped_before = Some("the previous actor failed to apply an entry".to_owned());
        context
            .partitions
            .update(handle.partition(), |view| view.stopped = stopped_before);
        crash_actor(&handle);
        assert_eq!(call(&assembly, "PUT", &other).await.0, StatusCode::NO_CONTENT);
        put_with_retry(&assembly, "a").await;
        assert_eq!(context.failures.restarts(), failures as u64);
        assert_eq!(context.partitions.view(handle.partition()).stopped, None);
        // No sequence number was reused or skipped.
        let local = context.local_replica.replica();
        let seq = context.partitions.view(handle.partition()).vector.get(&local);
        assert_eq!(seq, failures as u64 + 1);
    }
    assert!(context.failures.all().is_empty());
    assert!(!handle.is_abandoned());

    crash_actor(&handle);
    let stopped = async {
        while context.partitions.view(handle.partition()).stopped.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), stopped)
        .await
        .unwrap();
    // Dropping the replica of an abandoned partition must not block.
    assert!(!handle.leave().await && handle.is_abandoned());
    let (status, text) = call(&assembly, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(text.contains("has failed"), "{text}");
    assert_eq!(call(&assembly, "GET", "a").await.0, StatusCode::OK);
    assert_eq!(call(&assembly, "PUT", &other).await.0, StatusCode::NO_CONTENT);
}

#[tokio::test(start_paused = true)]
async fn panic_in_client_task_fails_only_partition() {
    let assembly = start_on(&Arc::default()).await;
    let context = Arc::clone(assembly.context());
    let (broken, is_armed) = (partition(&assembly, "a").partition(), AtomicBool::new(true));
    context.partitions.subscribe(Box::new(move |partition| {
        let fails = partition == broken && is_armed.swap(false, Ordering::Relaxed);
        assert!(!fails, "injected partition panic");
    }));
    // Deleting a missing key writes nothing, so the request runs entirely in the client's task.
    assert_eq!(call(&assembly, "DELETE", "a").await.0, StatusCode::NO_CONTENT);
    put_with_retry(&assembly, "a").await;
    assert_eq!(context.failures.restarts(), 1);
}

#[tokio::test(start_paused = true)]
async fn restart_waits_until_write_outcome_is_known() {
    let store = Arc::new(MemoryStore::new());
    let assembly = start_on(&store).await;
    let handle = partition(&assembly, "a");
    // The write reaches the disk but is not visible until the store is reopened, which the full
    // disk prevents.
    store.fail_next_writes(1, FailedWrite::Landed);
    let (status, text) = call(&assembly, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(text.contains("\"unknown\""), "{text}");
    store.set_full(true);
    crash_actor(&handle);
    tokio::time::sleep(Duration::from_millis(4 * limits::PARTITION_RESTART_DELAY_MS)).await;
    assert_eq!(assembly.context().failures.restarts(), 0);
    store.set_full(false);
    put_with_retry(&assembly, "a").await;
    let context = assembly.context();
    let local = context.local_replica.replica();
    let seq = context.partitions.view(handle.partition()).vector.get(&local);
    assert_eq!(seq, 2, "the sequence number of the persisted write was reused");
}

/// A store that panics on the first call to `recover`.
struct PanicOnceStore {
    inner: Arc<MemoryStore>,
    has_panicked: AtomicBool,
}

impl Store for PanicOnceStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError> {
        self.inner.scan(family, from, to, visit)
    }

    fn last(&self, family: Family, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, StoreError> {
        self.inner.last(family, from, to)
    }

    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.inner.view()
    }

    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        self.inner.write(sets, durability)
    }

    fn recover(&self) -> Result<u64, StoreError> {
        assert!(
            self.has_panicked.swap(true, Ordering::Relaxed),
            "injected store panic"
        );
        self.inner.recover()
    }
}

#[tokio::test(start_paused = true)]
async fn partition_survives_panic_during_store_recovery() {
    let store = Arc::new(MemoryStore::new());
    let panicking = PanicOnceStore {
        inner: Arc::clone(&store),
        has_panicked: AtomicBool::new(false),
    };
    let ports = NodePorts {
        store: Arc::new(panicking),
        blocking: BlockingWork::Threads,
        ..ports_on(&store)
    };
    let cluster = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
    let assembly = start(&cluster, "us-1", ports, surface()).await;
    store.fail_next_writes(1, FailedWrite::Landed);
    let (status, text) = call(&assembly, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{text}");
    put_with_retry(&assembly, "a").await;
}
