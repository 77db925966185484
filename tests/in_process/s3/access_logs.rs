//! Tests of the stored copy of undelivered access log records.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_core::format::keys::AccessLogKey;
use atoll_core::model::cluster::FeatureLevel;
use atoll_runtime::env::store::{Committer, Completion, Durability, Family, Store as _, Update, WriteSet};

use crate::harness::s3_client::texts;
use crate::harness::{ClusterBuilder, Disk, TestCluster, until};

const POLICY: &str = r#"{"Statement": [{"Effect": "Allow", "Action": "s3:PutObject",
    "Principal": {"Service": "logging.s3.amazonaws.com"}, "Resource": "arn:aws:s3:::logs/*"}]}"#;
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const LOGGING: &str = "<BucketLoggingStatus><LoggingEnabled><TargetBucket>logs</TargetBucket>\
    <TargetPrefix></TargetPrefix></LoggingEnabled></BucketLoggingStatus>";

/// Discards the removal of delivered batches, like a crash that immediately follows a delivery.
struct WithoutRemovals(Arc<dyn Committer>);

impl Committer for WithoutRemovals {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        let prefix = AccessLogKey::full_range().from;
        let is_removal = set.iter().any(|update| {
            matches!(update, (Family::Staging, Update::DeleteRange { from, .. }) if from.starts_with(&prefix))
        });
        if is_removal {
            done(Ok(()));
        } else {
            self.0.submit(set, durability, done);
        }
    }
}

/// Starts a node that logs `photos` to a versioned bucket, and delivers only when it stops or starts.
async fn start(builder: ClusterBuilder) -> TestCluster {
    let cluster = builder
        .tables("[objects]\naccess_log_interval_ms = 3600000\n")
        .start()
        .await;
    for (target, body) in [
        ("PUT /photos", ""),
        ("PUT /logs", ""),
        ("PUT /logs?versioning", VERSIONING),
        ("PUT /logs?policy", POLICY),
        ("PUT /photos?logging", LOGGING),
    ] {
        let response = cluster[0].s3(target, &[], body).await;
        assert!(response.status.is_success(), "{target}: {response:?}");
    }
    cluster
}

fn stored_entries(disk: &Disk) -> Vec<String> {
    let range = AccessLogKey::full_range();
    let mut entries = Vec::new();
    let scanned = disk
        .store
        .scan(Family::Staging, &range.from, &range.to, &mut |_, value| {
            entries.push(String::from_utf8_lossy(value).into_owned());
            ControlFlow::Continue(())
        });
    scanned.unwrap();
    entries
}

/// Waits until the stored batches are gone, and checks that one version has the request for `cat`.
async fn assert_delivered_once(cluster: &TestCluster) {
    let node = &cluster[0];
    until(async || stored_entries(&node.disk).is_empty()).await;
    let listing = node.s3("GET /logs?versions", &[], "").await.expect(200);
    let keys = texts(&listing, "Key");
    assert_eq!(keys.len(), 1, "{keys:?}");
    let object = node
        .s3(&format!("GET /logs/{}", keys[0]), &[], "")
        .await
        .expect(200);
    let records = format!("{object:?}");
    assert_eq!(records.matches("REST.GET.OBJECT cat").count(), 1, "{records}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_after_a_delivery_does_not_duplicate_the_log_object() {
    let is_first_start = AtomicBool::new(true);
    let builder = TestCluster::single_node().ports(move |_, mut ports| {
        if is_first_start.swap(false, Ordering::Relaxed) {
            ports.committer = Arc::new(WithoutRemovals(ports.committer));
        }
        ports
    });
    let mut cluster = start(builder).await;
    cluster[0].s3("GET /photos/cat", &[], "").await.expect(404);
    cluster.stop_node("us-1").await;
    assert!(!stored_entries(cluster.disk("us-1")).is_empty());
    cluster.start_nodes(&["us-1"]).await;
    assert_delivered_once(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_stored_once_a_full_disk_has_space() {
    let mut cluster = start(TestCluster::single_node()).await;
    let disk = cluster.disk("us-1").clone();
    disk.store.mark_full();
    cluster[0].s3("GET /photos/cat", &[], "").await.expect(404);
    disk.store.clear_full();
    until(async || stored_entries(&disk).concat().contains("REST.GET.OBJECT cat")).await;
    let crashed = disk.snapshot();
    cluster.stop_node("us-1").await;
    cluster.replace_disk("us-1", crashed);
    cluster.start_nodes(&["us-1"]).await;
    assert_delivered_once(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_delivered_but_not_stored_before_finalization() {
    let builder = TestCluster::single_node().ports(|_, mut ports| {
        ports.supported_level = FeatureLevel::OLDEST;
        ports.committer = Arc::new(WithoutRemovals(ports.committer));
        ports
    });
    let mut cluster = start(builder).await;
    cluster[0].s3("GET /photos/cat", &[], "").await.expect(404);
    cluster.stop_node("us-1").await;
    assert!(stored_entries(cluster.disk("us-1")).is_empty());
    cluster.start_nodes(&["us-1"]).await;
    assert_delivered_once(&cluster).await;
    cluster.stop().await;
}
