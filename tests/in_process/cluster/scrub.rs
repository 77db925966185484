//! Tests that a scrub never reports an unreadable partition as healthy, survives restarts, and
//! respects Object Lock.

use std::ops::ControlFlow;
use std::time::Duration;

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::digest::{DigestKey, decode_sum, encode_sum};
use atoll_core::model::partitions::{DigestSum, RowHasher};
use atoll_core::model::records::RecordType;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};

use crate::harness::{ClusterNode, TestCluster, until};

#[tokio::test(start_paused = true)]
async fn read_errors_are_reported_and_disk_errors_count_as_corruption() {
    let bad_sector = StoreError::Engine {
        path: "data".into(),
        detail: "Input/output error".to_owned(),
    };
    for (error, corrupt) in [(bad_sector, 4), (StoreError::TooManyViews { open: 16 }, 0)] {
        let node = TestCluster::single_node().start_isolated().await;
        node.disk.store.set_view_error(Some(error.clone()));
        node.services().replication_admin.start_scrub(None).unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let report = node.services().replication_admin.scrub();
        assert_eq!(
            (report.unreadable.len(), report.corrupt.len()),
            (4, corrupt),
            "{error}"
        );
        assert!(
            report
                .unreadable
                .values()
                .all(|reason| reason.contains(&error.to_string()))
        );

        // The retry happens long before the next scheduled scrub.
        node.disk.store.set_view_error(None);
        tokio::time::sleep(Duration::from_secs(30)).await;
        let report = node.services().replication_admin.scrub();
        assert_eq!((report.unreadable.len(), report.corrupt.len()), (0, 0), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_scrubber_continues_its_round() {
    let cluster = TestCluster::single_node().tables("[storage]\nscrub_interval_ms = 40000");
    let node = cluster.start_isolated().await;
    let handles = node.handles();
    for _ in 0..3 {
        assert!(handles.scrub.progress().ended_at.is_none());
        assert!(handles.workers.inject_panic("maintenance/scrubber"));
        tokio::time::sleep(Duration::from_secs(14)).await;
    }
    assert!(handles.scrub.progress().ended_at.is_some());
}

#[tokio::test(start_paused = true)]
async fn node_that_restarts_often_completes_its_round() {
    let builder = TestCluster::single_node().tables("[storage]\nscrub_interval_ms = 8000");
    let config = builder.config();
    let mut node = builder.start_isolated().await;
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let id = node.id;
        let disk = node.disk.clone();
        node.shut_down(Duration::from_secs(1)).await;
        let ports = disk.ports(None);
        node = ClusterNode::start(&config, id, disk, ports).await;
    }
    assert!(node.handles().scrub.progress().ended_at.is_some());
}

/// Deletes all object rows and adjusts the digest, so that only a comparison detects the loss.
fn lose_objects(store: &dyn Store) {
    let hasher = RowHasher::default();
    let mut rows = Vec::new();
    let mut collect = |key: &[u8], row: &[u8]| {
        rows.push((key.to_vec(), hasher.row(key, row)));
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, &[], &[u8::MAX], &mut collect).unwrap();
    for (key, hash) in rows {
        let RowKey { partition, row } = RowKey::decode(&key).unwrap();
        if row.record.record_type == RecordType::Object {
            let leaf = hasher.leaf(&key);
            let leaf = DigestKey { partition, leaf }.encode();
            let sum = decode_sum(&store.get(Family::Meta, &leaf).unwrap().unwrap()).unwrap();
            let mut set = WriteSet::new();
            set.delete(Family::Rows, &key);
            set.put(
                Family::Meta,
                &leaf,
                &encode_sum(DigestSum(sum.0.wrapping_sub(hash.0))),
            );
            store.write(&[set], Durability::Synced).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_from_a_chosen_region_keeps_locked_versions() {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let mut cluster = builder.partitions(1).start().await;
    cluster.assert_writes_replicate("connected").await;
    let with_lock = [("x-amz-bucket-object-lock-enabled", "true")];
    cluster[0].s3("PUT /vault", &with_lock, "").await.expect(200);
    for (key, hold) in [("held", "ON"), ("free", "OFF")] {
        let headers = [
            ("x-amz-object-lock-legal-hold", hold),
            ("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg=="),
        ];
        cluster[0]
            .s3(&format!("PUT /vault/{key}"), &headers, "")
            .await
            .expect(200);
    }
    cluster.converge().await;
    cluster.stop_node("us-1").await;
    lose_objects(cluster.disk("us-1").store.as_ref());
    cluster.start_nodes(&["us-1"]).await;

    let admin = &cluster[0].services().replication_admin;
    until(async || admin.start_scrub("us".parse().ok()).is_ok()).await;
    until(async || cluster[0].s3("HEAD /vault/free", &[], "").await.status == 404).await;
    until(async || !admin.scrub().undecided.is_empty()).await;
    cluster[0].s3("HEAD /vault/held", &[], "").await.expect(200);
    cluster.stop().await;
}
