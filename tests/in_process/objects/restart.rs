//! Tests that the background jobs resume safely after a panic.

use std::time::Duration;

use atoll_core::format::keys::{ReferenceKey, RowKey};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::objects::ExpiredKind;
use atoll_core::model::objects::object::{ChunkId, null_version};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use tokio::time::sleep;

use crate::harness::TestCluster;
use crate::harness::objects::{key, photos};

/// Time for a job to start or restart and complete its first run.
const SETTLE: Duration = Duration::from_millis(500);

#[tokio::test(start_paused = true)]
async fn restart_rescans_all_references() {
    let node = TestCluster::single_node().start_isolated().await;
    sleep(SETTLE).await;
    // Simulates a reference whose notification was lost in the panic.
    let record = RecordId::new(photos(), RecordType::Object, key("a"));
    let row = RowKey::encode(PartitionId(0), &record.sub_row(null_version()));
    let reference = ReferenceKey::for_row(&ChunkId::in_default_scope(b"a"), &row);
    let mut set = WriteSet::new();
    set.put(Family::References, &reference, &[]);
    node.disk.store.write(&[set], Durability::Deferred).unwrap();
    sleep(SETTLE).await;
    assert_eq!(node.chunks().backlog().next_due(), None);
    assert!(node.handles().workers.inject_panic("objects/pull"));
    sleep(SETTLE).await;
    assert_eq!(node.chunks().backlog().tracked_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn restart_does_not_abort_orphaned_uploads_early() {
    let node = TestCluster::single_node().start_isolated().await;
    sleep(SETTLE).await;
    // Runs the hourly pass now. It would otherwise start at a random time and abort the upload.
    assert!(node.handles().workers.inject_panic("objects/lifecycle"));
    sleep(SETTLE).await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    node.s3("POST /photos/k?uploads", &[], "").await.expect(200);
    node.s3("DELETE /photos", &[], "").await.expect(204);
    let aborted = &node.handles().counters.lifecycle_expirations[ExpiredKind::Upload as usize];
    assert!(node.handles().workers.inject_panic("objects/orphaned-uploads"));
    sleep(Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT)).await;
    assert_eq!(aborted.get(), 0);
    sleep(SETTLE).await;
    assert_eq!(aborted.get(), 1);
}
