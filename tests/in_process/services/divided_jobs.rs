//! Restores, verifications and imports that are divided into slices, or among nodes.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use atoll_api::s3::import::{
    Source, SourceAttributes, SourceBody, SourceFuture, SourceListing, SourcePage, SourceVersion,
};
use atoll_auth::AuthKey;
use atoll_core::config::BackupTarget;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::Key;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};
use atoll_core::model::services::Stage;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_services::backup::{BackupError, BackupIo, ScratchStore};
use atoll_storage::MemoryStore;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use object_store::ObjectStore;
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

use super::backup::{READER, WRITER, assert_fails, large_files, put, restore_point, run, table};
use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, check, until, wait_until};

const NODES: [&str; 3] = ["us-1", "us-2", "us-3"];
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The size of the objects from [`put`].
const OBJECT_BYTES: usize = 200_000;

/// One node's access to the backup and to the source of an import.
#[derive(Default)]
struct NodeIo {
    /// Reads of the backup's key or of a source object. Every task performs one.
    reads: AtomicUsize,
    is_stalled: AtomicBool,
    images: AtomicUsize,
}

impl NodeIo {
    async fn on_read(&self) {
        self.reads.fetch_add(1, Ordering::SeqCst);
        if self.is_stalled.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
    }

    fn take_reads(&self) -> usize {
        self.reads.swap(0, Ordering::SeqCst)
    }
}

impl BackupIo for NodeIo {
    fn read_secret<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            self.on_read().await;
            Ok(vec![0; 32])
        })
    }

    fn open_bucket<'a>(
        &'a self,
        _: &'a BackupTarget,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn ObjectStore>, BackupError>> {
        unreachable!("the target is a directory")
    }

    fn create_scratch(&self, _: &Path, _: u64) -> Result<ScratchStore, BackupError> {
        self.images.fetch_add(1, Ordering::SeqCst);
        Ok(ScratchStore {
            store: Box::new(MemoryStore::new()),
            directory: None,
        })
    }

    /// Gives each partition with rows its own slice.
    fn image_bytes_max(&self) -> u64 {
        0
    }

    fn blocking(&self) -> BlockingWork {
        BlockingWork::Threads
    }
}

impl Source for NodeIo {
    fn list<'a>(&'a self, listing: &'a SourceListing) -> SourceFuture<'a, SourcePage> {
        let versions = KEYS
            .iter()
            .filter(|key| key.starts_with(&listing.prefix))
            .map(|key| SourceVersion {
                key: (*key).to_owned(),
                id: "null".to_owned(),
                modified: WallTime::from_millis(1_750_000_000_000),
                is_delete_marker: false,
                size: OBJECT_BYTES as u64,
                etag: "opaque".to_owned(),
            })
            .collect();
        Box::pin(async move {
            Ok(SourcePage {
                versions,
                ..SourcePage::default()
            })
        })
    }

    fn head<'a>(&'a self, _: &'a SourceVersion) -> SourceFuture<'a, SourceAttributes> {
        Box::pin(async { Ok(SourceAttributes::default()) })
    }

    fn get<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, (SourceAttributes, SourceBody)> {
        Box::pin(async move {
            self.on_read().await;
            let body = stream::iter([Ok(content(&version.key, OBJECT_BYTES))]).boxed();
            Ok((SourceAttributes::default(), body))
        })
    }

    fn get_range<'a>(&'a self, _: &'a SourceVersion, _: Range<u64>) -> SourceFuture<'a, SourceBody> {
        unreachable!("no download is interrupted")
    }

    fn part_size<'a>(&'a self, _: &'a SourceVersion, _: usize) -> SourceFuture<'a, Option<u64>> {
        unreachable!("the objects have no parts")
    }
}

fn builder(target: &TempDir, options: &str, nodes: &[Arc<NodeIo>]) -> ClusterBuilder {
    let directory = tempdir().unwrap();
    let path = directory.path().join(atoll_auth::FILE_NAME);
    AuthKey::create(&path).unwrap();
    let auth_key = AuthKey::load(&path).unwrap().map(Arc::new);
    let nodes = nodes.to_vec();
    TestCluster::builder()
        .region("us", nodes.len())
        .partitions(4)
        .tables(&table(target, &format!("{options}\nkey_file = '/backup.key'")))
        .ports(move |node, mut ports| {
            let index = NODES.iter().position(|name| *name == node).unwrap();
            let source: Arc<dyn Source> = Arc::<NodeIo>::clone(&nodes[index]);
            ports.import_sources = Arc::new(move |_| Ok(Arc::clone(&source)));
            ports.backup_io = Arc::<NodeIo>::clone(&nodes[index]);
            ports.access.auth_key.clone_from(&auth_key);
            ports
        })
}

/// A node that does not coordinate jobs.
struct Peer {
    name: &'static str,
    io: Arc<NodeIo>,
}

async fn start(builder: impl FnOnce(&[Arc<NodeIo>]) -> ClusterBuilder) -> (TestCluster, [Peer; 2]) {
    let nodes: [Arc<NodeIo>; 3] = Default::default();
    let cluster = builder(&nodes).start().await;
    for node in cluster.nodes() {
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
    }
    let leader = cluster.leader_among(&[0, 1, 2], SYSTEM_PARTITION).await;
    let peers = [(leader + 1) % 3, (leader + 2) % 3].map(|index| Peer {
        name: NODES[index],
        io: Arc::clone(&nodes[index]),
    });
    (cluster, peers)
}

async fn archive_objects(cluster: &TestCluster) {
    cluster.create_bucket().await;
    for key in KEYS {
        put(&cluster[0], key, key).await;
    }
    run(&cluster[0], "create").await;
}

fn take_reads(peers: &[Peer; 2]) -> usize {
    peers.iter().map(|peer| peer.io.take_reads()).sum()
}

/// Starts a job, and stops the first peer in the middle of a task. Returns the job.
async fn start_job_and_lose_node(
    cluster: &mut TestCluster,
    [lost, healthy]: &[Peer; 2],
    request: &str,
    body: &str,
) -> Value {
    lost.io.take_reads();
    lost.io.is_stalled.store(true, Ordering::SeqCst);
    let job = cluster
        .node(healthy.name)
        .api(request, &[], body)
        .await
        .expect(202)
        .json();
    until(async || lost.io.take_reads() > 0).await;
    cluster.stop_node(lost.name).await;
    job
}

async fn wait_for_success(node: &ClusterNode, status: &str) -> Value {
    let job = wait_until("the job finishes", async || {
        let job = node.api(status, &[], "").await.expect(200).json();
        check(job["state"] != "running", &job).map(|()| job)
    })
    .await;
    assert_eq!(job["state"], "succeeded", "{job}");
    job
}

async fn assert_has_objects(node: &ClusterNode, bucket: &str) {
    for key in KEYS {
        let read = node.s3(&format!("GET /{bucket}/{key}"), &[], "").await;
        assert!(read.body == content(key, OBJECT_BYTES), "{key}");
    }
}

async fn write_records(node: &ClusterNode, method: &str, keys: Range<usize>, value: &str) {
    for key in keys {
        node.write(&format!("{method} /v1/data/shop/registers/{key}"), value)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sliced_restore_changes_exactly_the_differences_for_any_partition_count() {
    let target = tempdir().unwrap();
    let io = [Arc::<NodeIo>::default()];
    let source = builder(&target, WRITER, &io).start().await;
    write_records(&source[0], "PUT", 0..12, "old").await;
    run(&source[0], "create?snapshot=true").await;
    write_records(&source[0], "PUT", 12..24, "old").await;
    let expected = source[0].rows("shop").await;
    let at = restore_point(&source[0]).await;
    run(&source[0], "create").await;
    run(&source[0], "verify").await;
    source.stop().await;
    for partitions in [2, 8] {
        let clone = builder(&target, READER, &io).partitions(partitions).start().await;
        let node = &clone[0];
        io[0].images.store(0, Ordering::SeqCst);
        assert_eq!(run(node, "restore?all=true").await["written"], 24);
        // Each of the four slices is read, checked and written.
        assert!(io[0].images.load(Ordering::SeqCst) >= 12);
        write_records(node, "DELETE", 0..8, "").await;
        write_records(node, "PUT", 20..30, "new").await;
        let changed = node.rows("shop").await;
        assert_fails(node, "restore?namespace=shop", "(10 in total)").await;
        assert_eq!(node.rows("shop").await, changed);
        for options in ["&dry_run=true", ""] {
            let rows = run(node, &format!("restore?namespace=shop&at={at}{options}")).await;
            assert_eq!(rows, json!({"deleted": 6, "unchanged": 12, "written": 12}));
        }
        assert_eq!(node.rows("shop").await, expected);
        // Another name assigns the keys to other partitions.
        let copy = "restore?namespace=shop&into=copy&force=true";
        assert_eq!(run(node, copy).await, json!({"written": 24}));
        assert_eq!(run(node, copy).await, json!({"unchanged": 24}));
        clone.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_is_rejected_during_a_restore_of_its_namespace() {
    let target = tempdir().unwrap();
    let (mut cluster, [stalled, healthy]) = start(|nodes| builder(&target, WRITER, nodes)).await;
    archive_objects(&cluster).await;
    stalled.io.is_stalled.store(true, Ordering::SeqCst);
    let node = cluster.node(healthy.name);
    let restore = "POST /v1/cluster/backups/main/restore?namespace=photos&into=copy";
    node.api(restore, &[], "").await.expect(202);
    for (namespace, status) in [("photos", 409), ("copy", 409), ("shop", 202)] {
        let erase = format!("POST /v1/cluster/erasures?namespace={namespace}&key=a");
        node.api(&erase, &[], "").await.expect(status);
    }
    cluster.stop_node(stalled.name).await;
    cluster.stop().await;
}

/// Returns a cluster and the ID of a restore that makes no progress.
async fn start_stalled_restore(target: &TempDir, nodes: usize, options: &str) -> (TestCluster, String) {
    let io: Vec<Arc<NodeIo>> = (0..nodes).map(|_| Arc::default()).collect();
    for io in &io {
        io.is_stalled.store(true, Ordering::SeqCst);
    }
    let cluster = builder(target, READER, &io).start().await;
    for node in cluster.nodes() {
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
    }
    let restore = format!("POST /v1/cluster/backups/main/restore?namespace=shop{options}");
    let job = cluster[0].api(&restore, &[], "").await.expect(202).json();
    (cluster, job["id"].as_str().unwrap().to_owned())
}

async fn cancel(node: &ClusterNode, job: &str) {
    node.write(&format!("DELETE /v1/cluster/backup-jobs/{job}"), "")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_write_of_a_canceled_restore_is_rejected() {
    for nodes in [1, 3] {
        let target = tempdir().unwrap();
        let (cluster, job) = start_stalled_restore(&target, nodes, "").await;
        let precondition = Precondition::RestoreRunning(u64::from_str_radix(&job, 16).unwrap());
        let addition = Operation::AddCounter { amount: 1 };
        let write = WriteRequest::new(
            "shop".parse().unwrap(),
            Key::new("k").unwrap(),
            precondition,
            addition,
        );
        let request = Request::new(write.namespace.clone(), Action::Write(Transaction::single(write)));
        let send = async |node: &ClusterNode| node.coordinator().executor.execute_direct(&request).await;
        for node in cluster.nodes() {
            send(node).await.unwrap().into_written().unwrap().outcome.unwrap();
        }
        cancel(&cluster[0], &job).await;
        for node in cluster.nodes() {
            let error = send(node).await.unwrap_err();
            assert!(error.to_string().contains("no running restore"), "{error}");
        }
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn erasure_completes_only_after_a_dry_run_has_ended() {
    let target = tempdir().unwrap();
    let (cluster, job) = start_stalled_restore(&target, 1, "&dry_run=true").await;
    let node = &cluster[0];
    let erase = "POST /v1/cluster/erasures?namespace=shop&key=k";
    let erasure = node.api(erase, &[], "").await.expect(202).json();
    let path = format!("GET /v1/cluster/erasures/{}", erasure["id"].as_str().unwrap());
    let status = async || node.api(&path, &[], "").await.json();
    until(async || {
        let pending = node.services().erasures.records.pending().unwrap().erasures;
        pending
            .iter()
            .all(|erasure| erasure.have_reached(&[node.id].into(), Stage::Compacted))
    })
    .await;
    // Two rounds of the worker would complete the erasure.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let delayed = status().await;
    assert!(
        delayed["state"] == "pending" && delayed.to_string().contains(&job),
        "{delayed}"
    );
    cancel(node, &job).await;
    until(async || status().await["state"] == "complete").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_nodes_restore_the_objects_of_a_closed_cluster() {
    let target = tempdir().unwrap();
    let source = builder(&target, WRITER, &[Arc::default()]).start().await;
    archive_objects(&source).await;
    source.stop().await;
    let (clone, peers) = start(|nodes| builder(&target, READER, nodes)).await;
    assert_eq!(run(&clone[0], "restore?all=true").await["written"], KEYS.len());
    assert!(take_reads(&peers) >= KEYS.len());
    assert_has_objects(&clone[0], "photos").await;
    assert_eq!(
        run(&clone[0], "restore?lost=true").await,
        json!({"unchanged": KEYS.len()})
    );
    let page = clone[0]
        .api("GET /v1/cluster/missing-objects?read=true", &[], "")
        .await
        .expect(200)
        .json();
    assert_eq!(page["checked"], KEYS.len());
    assert_eq!(page["objects"], json!([]));
    clone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn restore_is_complete_after_a_node_is_lost_during_its_task() {
    let target = tempdir().unwrap();
    let (mut cluster, peers) = start(|nodes| builder(&target, WRITER, nodes)).await;
    archive_objects(&cluster).await;
    let job = start_job_and_lose_node(
        &mut cluster,
        &peers,
        "POST /v1/cluster/backups/main/restore?namespace=photos&into=copy",
        "",
    )
    .await;
    let status = format!("GET /v1/cluster/backup-jobs/{}", job["id"].as_str().unwrap());
    wait_for_success(&cluster[0], &status).await;
    assert_has_objects(&cluster[0], "copy").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn divided_verification_names_a_corrupt_file() {
    let target = tempdir().unwrap();
    let (cluster, peers) = start(|nodes| builder(&target, WRITER, nodes)).await;
    archive_objects(&cluster).await;
    take_reads(&peers);
    run(&cluster[0], "verify").await;
    assert!(take_reads(&peers) > 0);
    let pack = &large_files(&target)[0];
    let mut bytes = fs::read(pack).unwrap();
    bytes[1000] ^= 1;
    fs::write(pack, bytes).unwrap();
    assert_fails(&cluster[0], "verify", "000000.pack is corrupt").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn import_is_complete_after_a_node_is_lost_during_its_task() {
    let target = tempdir().unwrap();
    let (mut cluster, peers) = start(|nodes| builder(&target, READER, nodes)).await;
    cluster.create_bucket().await;
    let path = "/v1/cluster/import?namespace=photos";
    let source = json!({"endpoint": "http://old", "bucket": "old", "access_key": "a", "secret_key": "s"});
    let body = json!({"source": source}).to_string();
    start_job_and_lose_node(&mut cluster, &peers, &format!("PUT {path}"), &body).await;
    wait_for_success(&cluster[0], &format!("GET {path}")).await;
    let healthy = cluster.node(peers[1].name);
    assert!(healthy.handles().counters.imported_versions.get() > 0);
    healthy.api(&format!("DELETE {path}"), &[], "").await.expect(204);
    assert_has_objects(healthy, "photos").await;
    cluster.stop().await;
}
