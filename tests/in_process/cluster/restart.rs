//! Tests that a failed partition actor is restarted, and that repeated failures stop only that
//! partition.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::format::RewindReason;
use atoll_core::format::keys::RowKey;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{Incarnation, Key, PartitionId, RegionId, ReplicaId, SubKey};
use atoll_core::model::limits;
use atoll_core::model::records::change::{Change, Commit, Delta};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::time::Hlc;
use atoll_replication::partition::{CommitOrigin, PartitionHandle, PartitionMessage, Receipts};
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, StoreView, Visit, WriteSet};
use atoll_runtime::supervision::ActivityState;
use atoll_storage::FailedWrite;
use axum::http::StatusCode;
use bytes::Bytes;

use crate::harness::api_client::send;
use crate::harness::{ClusterNode, TestCluster, until};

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

fn partition(node: &ClusterNode, key: &str) -> PartitionHandle {
    node.partitions()[usize::from(node.partition_of("shop", key).0)].clone()
}

fn restarts(node: &ClusterNode) -> u64 {
    node.handles().workers.totals()["partitions/partition"].restarts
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
        notifications: Vec::new(),
    };
    let origin = CommitOrigin {
        region,
        receipts: Some(Arc::new(PanickingReceipts)),
    };
    handle.send(PartitionMessage::Offer {
        origin,
        commits: vec![commit.into()],
        permit: None,
    });
}

async fn call(node: &ClusterNode, method: &str, key: &str) -> (StatusCode, String) {
    let response = send(node, &format!("{method} /v1/data/shop/registers/{key}"), &[], "x").await;
    (
        response.status,
        String::from_utf8_lossy(&response.body).into_owned(),
    )
}

async fn put_with_retry(node: &ClusterNode, key: &str) {
    let writing = until(async || match call(node, "PUT", key).await {
        (StatusCode::NO_CONTENT, _) => true,
        (StatusCode::SERVICE_UNAVAILABLE, _) => false,
        other => panic!("{other:?}"),
    });
    tokio::time::timeout(Duration::from_secs(30), writing)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn failed_partition_restarts_from_store_without_affecting_others() {
    let node = TestCluster::single_node().start_isolated().await;
    let handle = partition(&node, "a");
    let other = (0..)
        .map(|n| format!("b{n}"))
        .into_iter()
        .find(|key| partition(&node, key).partition() != handle.partition())
        .unwrap();
    put_with_retry(&node, "a").await;
    let handles = Arc::clone(node.handles());
    for failures in 1..=limits::PARTITION_FAILURES_MAX {
        let stopped_before = Some("the previous actor failed to apply an entry".to_owned());
        handles
            .partitions
            .update(handle.partition(), |view| view.stopped = stopped_before);
        crash_actor(&handle);
        assert_eq!(call(&node, "PUT", &other).await.0, StatusCode::NO_CONTENT);
        put_with_retry(&node, "a").await;
        assert_eq!(restarts(&node), failures as u64);
        assert_eq!(node.partition_view(handle.partition()).stopped, None);
        // No sequence number was reused or skipped.
        let local = node.replica_id();
        let seq = node.partition_view(handle.partition()).vector.get(&local);
        assert_eq!(seq, failures as u64 + 1);
    }
    let failing: Vec<_> = handles
        .workers
        .failing()
        .into_iter()
        .map(|status| (status.path, status.state))
        .collect();
    let path = format!("partitions/partition/{}", handle.partition());
    assert_eq!(failing, [(path, ActivityState::Running)]);
    assert!(!handle.is_suspended());

    crash_actor(&handle);
    let stopped = until(async || node.partition_view(handle.partition()).stopped.is_some());
    tokio::time::timeout(Duration::from_secs(30), stopped)
        .await
        .unwrap();
    let reason = node.partition_view(handle.partition()).stopped.unwrap();
    assert!(reason.contains("most recently with: injected"), "{reason}");
    // Dropping the replica of a suspended partition must not block.
    assert!(!handle.leave().await && handle.is_suspended());
    let (status, text) = call(&node, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(text.contains("has failed"), "{text}");
    assert_eq!(call(&node, "GET", "a").await.0, StatusCode::OK);
    assert_eq!(call(&node, "PUT", &other).await.0, StatusCode::NO_CONTENT);

    tokio::time::sleep(Duration::from_millis(limits::PARTITION_RETRY_DELAY_MS)).await;
    put_with_retry(&node, "a").await;
    assert_eq!(node.partition_view(handle.partition()).stopped, None);
}

#[tokio::test(start_paused = true)]
async fn panic_in_client_task_fails_only_partition() {
    let node = TestCluster::single_node().start_isolated().await;
    let handles = Arc::clone(node.handles());
    let broken = partition(&node, "a").partition();
    let is_armed = AtomicBool::new(true);
    handles.partitions.subscribe(Box::new(move |partition| {
        let fails = partition == broken && is_armed.swap(false, Ordering::Relaxed);
        assert!(!fails, "injected partition panic");
    }));
    // Deleting a missing key writes nothing, so the request runs entirely in the client's task.
    assert_eq!(call(&node, "DELETE", "a").await.0, StatusCode::NO_CONTENT);
    put_with_retry(&node, "a").await;
    assert_eq!(restarts(&node), 1);
}

#[tokio::test(start_paused = true)]
async fn restart_waits_until_write_outcome_is_known() {
    let node = TestCluster::single_node().start_isolated().await;
    let store = &node.disk.store;
    let handle = partition(&node, "a");
    // The write reaches the disk but is not visible until the store is reopened, which the full
    // disk prevents.
    store.fail_next_writes(1, FailedWrite::Landed);
    let (status, text) = call(&node, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(text.contains("\"unknown\""), "{text}");
    store.mark_full();
    crash_actor(&handle);
    tokio::time::sleep(Duration::from_millis(4 * limits::PARTITION_RESTART_DELAY_MS)).await;
    assert_eq!(restarts(&node), 0);
    store.clear_full();
    put_with_retry(&node, "a").await;
    let local = node.replica_id();
    let seq = node.partition_view(handle.partition()).vector.get(&local);
    assert_eq!(seq, 2, "the sequence number of the persisted write was reused");
}

/// A store that panics on the first call to `recover`.
struct PanicOnceStore {
    inner: Arc<dyn Store>,
    has_panicked: AtomicBool,
}

impl Store for PanicOnceStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError> {
        self.inner.scan(family, from, to, visit)
    }

    fn scan_reverse(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        self.inner.scan_reverse(family, from, to, visit)
    }

    fn get_each(&self, family: Family, keys: &[Vec<u8>], visit: Visit<'_>) -> Result<(), StoreError> {
        self.inner.get_each(family, keys, visit)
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
    let builder = TestCluster::single_node().ports(|_, mut ports| {
        ports.store = Arc::new(PanicOnceStore {
            inner: ports.store,
            has_panicked: AtomicBool::new(false),
        });
        ports.blocking = BlockingWork::Threads;
        ports
    });
    let node = builder.start_isolated().await;
    node.disk.store.fail_next_writes(1, FailedWrite::Landed);
    let (status, text) = call(&node, "PUT", "a").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{text}");
    put_with_retry(&node, "a").await;
}

#[tokio::test(start_paused = true)]
async fn partition_stopped_by_an_unreadable_row_resumes_without_a_restart() {
    let node = TestCluster::single_node().start_isolated().await;
    let id = partition(&node, "a").partition();
    put_with_retry(&node, "a").await;
    let range = RowKey::namespace_range(id, &"shop".parse().unwrap());
    let mut corrupt = WriteSet::new();
    let mut intact = WriteSet::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        corrupt.put(Family::Rows, key, b"corrupt");
        intact.put(Family::Rows, key, value);
        ControlFlow::Break(())
    };
    let store = &node.handles().database.store;
    store
        .scan(Family::Rows, &range.from, &range.to, &mut visit)
        .unwrap();
    store.write(&[corrupt], Durability::Synced).unwrap();
    assert!(call(&node, "PUT", "a").await.0.is_server_error());
    assert!(node.partition_view(id).stopped.is_some());

    store.write(&[intact], Durability::Synced).unwrap();
    tokio::time::sleep(Duration::from_millis(limits::PARTITION_RETRY_DELAY_MS)).await;
    put_with_retry(&node, "a").await;
    assert_eq!(node.partition_view(id).stopped, None);
}
