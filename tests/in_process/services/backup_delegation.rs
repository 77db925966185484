//! Backups that are written, verified and pruned by several nodes.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use atoll_core::config::BackupTarget;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_services::backup::{BackupError, BackupIo, ScratchStore, system_io};
use futures_util::future::{BoxFuture, join_all};
use object_store::ObjectStore;
use tempfile::{TempDir, tempdir};
use tokio::time::sleep;

use super::backup::{WRITER, finish, large_files, run, table};
use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, until};

/// Enough chunks for two shares.
const OBJECTS: Range<usize> = 0..256;
/// Too large to be stored in a row.
const OBJECT_BYTES: usize = 17_000;
/// The writer's interval between rounds while a backup has no restore point.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(2);

/// Intercepts the read of the backup's key, with which every task starts.
#[derive(Default)]
struct KeyFile {
    reads: AtomicUsize,
    /// The number of the first read that stalls, or 0.
    stalls_from: AtomicUsize,
    /// Number of sets of hashes that have spilled to the disk.
    spills: AtomicUsize,
    is_disk_full: AtomicBool,
    is_wrong: AtomicBool,
}

impl BackupIo for KeyFile {
    fn read_secret<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            let number = self.reads.fetch_add(1, Ordering::SeqCst) + 1;
            while (1..=number).contains(&self.stalls_from.load(Ordering::SeqCst)) {
                sleep(Duration::from_millis(5)).await;
            }
            Ok(vec![u8::from(self.is_wrong.load(Ordering::SeqCst)); 32])
        })
    }

    fn open_bucket<'a>(
        &'a self,
        _: &'a BackupTarget,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn ObjectStore>, BackupError>> {
        unreachable!("the target is a directory")
    }

    fn create_scratch(&self, parent: &Path, reserve_bytes: u64) -> Result<ScratchStore, BackupError> {
        self.spills.fetch_add(1, Ordering::SeqCst);
        let reserve_bytes = if self.is_disk_full.load(Ordering::SeqCst) {
            1 << 55
        } else {
            reserve_bytes
        };
        system_io().create_scratch(parent, reserve_bytes)
    }

    fn blocking(&self) -> BlockingWork {
        BlockingWork::Threads
    }
}

/// A node other than the writer.
struct Delegate {
    name: String,
    key: Arc<KeyFile>,
}

/// Creates the backup and waits for its last catch-up round. The next round is an hour later.
async fn create_idle_backup(node: &ClusterNode) {
    run(node, "create").await;
    sleep(CATCH_UP_INTERVAL).await;
    // The writer completes any round that is due between two jobs.
    run(node, "prune").await;
    run(node, "prune").await;
}

/// Starts three nodes with objects that are not archived yet.
async fn start(target: &TempDir) -> (TestCluster, [Delegate; 2]) {
    start_with(target, "").await
}

async fn start_with(target: &TempDir, options: &str) -> (TestCluster, [Delegate; 2]) {
    let names = ["us-1", "us-2", "us-3"];
    let keys: [Arc<KeyFile>; 3] = Default::default();
    let installed = keys.clone();
    let cluster = TestCluster::builder()
        .region("us", 3)
        .partitions(16)
        .tables(&table(
            target,
            &format!("{WRITER}\nkey_file = '/backup.key'\n{options}"),
        ))
        .ports(move |node, mut ports| {
            let index = names.iter().position(|name| *name == node).unwrap();
            ports.backup_io = Arc::<KeyFile>::clone(&installed[index]);
            ports
        })
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    create_idle_backup(node).await;
    for first in OBJECTS.step_by(16) {
        join_all((first..first + 16).map(|key| async move {
            let body = content(&key.to_string(), OBJECT_BYTES);
            node.s3(&format!("PUT /photos/{key}"), &[], &body)
                .await
                .expect(200);
        }))
        .await;
    }
    assert!(large_files(target).is_empty(), "a round ran during the uploads");
    let writer = cluster.leader_among(&[0, 1, 2], SYSTEM_PARTITION).await;
    let delegates = [(writer + 1) % 3, (writer + 2) % 3].map(|index| Delegate {
        name: names[index].to_owned(),
        key: Arc::clone(&keys[index]),
    });
    for delegate in &delegates {
        delegate.key.reads.store(0, Ordering::SeqCst);
    }
    (cluster, delegates)
}

/// Returns the number of objects' worth of data that a node has added to the backup.
fn copied(cluster: &TestCluster, delegate: &Delegate) -> usize {
    written_bytes(cluster.node(&delegate.name)) / OBJECT_BYTES
}

fn written_bytes(node: &ClusterNode) -> usize {
    let counts = node.handles().counters.backups.get("main".parse().unwrap());
    counts.written_bytes.get() as usize
}

async fn assert_restorable(node: &ClusterNode) {
    run(node, "verify").await;
    run(node, "restore?namespace=photos&into=copy").await;
    for key in OBJECTS {
        let read = node.s3(&format!("GET /copy/{key}"), &[], "").await;
        assert!(read.body == content(&key.to_string(), OBJECT_BYTES), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn other_nodes_copy_chunks_once_and_find_damage() {
    let target = tempdir().unwrap();
    let (cluster, delegates) = start(&target).await;
    run(&cluster[0], "create").await;
    for delegate in &delegates {
        assert!(copied(&cluster, delegate) >= OBJECTS.end / 2);
        delegate.key.reads.store(0, Ordering::SeqCst);
    }
    let packs = large_files(&target);
    assert_eq!(packs.len(), 2);
    let mut bytes = fs::read(&packs[0]).unwrap();
    bytes[1000] ^= 1;
    fs::write(&packs[0], bytes).unwrap();
    run(&cluster[0], "create?snapshot=true").await;
    for delegate in &delegates {
        assert!(delegate.key.reads.load(Ordering::SeqCst) > 0);
    }
    run(&cluster[0], "prune").await;
    assert_restorable(&cluster[0]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn backup_is_complete_after_a_node_is_lost_during_its_task() {
    let target = tempdir().unwrap();
    let (mut cluster, [lost, healthy]) = start(&target).await;
    lost.key.stalls_from.store(1, Ordering::SeqCst);
    let create = "POST /v1/cluster/backups/main/create";
    cluster.node(&healthy.name).api(create, &[], "").await.expect(202);
    until(async || lost.key.reads.load(Ordering::SeqCst) > 0).await;
    cluster.stop_node(&lost.name).await;
    run(&cluster[0], "create").await;
    assert!(copied(&cluster, &healthy) >= OBJECTS.end / 2);
    assert_restorable(&cluster[0]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn node_with_another_key_adds_nothing() {
    let target = tempdir().unwrap();
    let (cluster, [wrong, healthy]) = start(&target).await;
    wrong.key.is_wrong.store(true, Ordering::SeqCst);
    let before = copied(&cluster, &wrong);
    let node = cluster.node(&healthy.name);
    run(node, "create").await;
    assert!(wrong.key.reads.load(Ordering::SeqCst) > 0);
    assert_eq!(copied(&cluster, &wrong), before);
    assert!(copied(&cluster, &healthy) >= OBJECTS.end / 2);
    assert_restorable(node).await;
    cluster.stop().await;
}

/// Returns the number of objects' worth of data in the backup.
fn stored_objects(target: &TempDir) -> usize {
    let files = large_files(target).into_iter().flat_map(fs::metadata);
    files.map(|file| file.len() as usize).sum::<usize>() / OBJECT_BYTES
}

async fn upload(node: &ClusterNode, keys: impl Iterator<Item = usize>) {
    for key in keys {
        let body = content(&key.to_string(), OBJECT_BYTES);
        node.s3(&format!("PUT /photos/{key}"), &[], &body)
            .await
            .expect(200);
    }
}

/// Starts a job, and stalls the first task of `paused` after `progress` has changed. Restarts
/// `victim` meanwhile, and waits for the job to succeed.
async fn restart_during(
    cluster: &mut TestCluster,
    [victim, paused]: &[Delegate; 2],
    operation: &str,
    progress: impl Fn(&TestCluster) -> usize,
) {
    let KeyFile {
        reads, stalls_from, ..
    } = &*paused.key;
    let before = progress(cluster);
    stalls_from.store(reads.load(Ordering::SeqCst) + 1, Ordering::SeqCst);
    let request = format!("POST /v1/cluster/backups/main/{operation}");
    let job = cluster[0].api(&request, &[], "").await.expect(202).json();
    loop {
        until(async || reads.load(Ordering::SeqCst) >= stalls_from.load(Ordering::SeqCst)).await;
        if progress(cluster) != before {
            break;
        }
        stalls_from.fetch_add(1, Ordering::SeqCst);
    }
    cluster.stop_node(&victim.name).await;
    cluster.start_nodes(&[&victim.name]).await;
    stalls_from.store(0, Ordering::SeqCst);
    let node = cluster.node(&paused.name);
    let status = format!("GET /v1/cluster/backup-jobs/{}", job["id"].as_str().unwrap());
    until(async || node.api(&status, &[], "").await.json()["state"] == "succeeded").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn snapshots_are_divided_and_survive_a_restart() {
    let target = tempdir().unwrap();
    let (mut cluster, delegates) = start(&target).await;
    run(&cluster[0], "create").await;
    let stored = stored_objects(&target);
    for delegate in &delegates {
        assert!(
            delegate.key.spills.load(Ordering::SeqCst) > 0,
            "no share of the index"
        );
    }
    let before = [0, 1, 2].map(|index| written_bytes(&cluster[index]));
    run(&cluster[0], "create?snapshot=true").await;
    let added = [0, 1, 2].map(|index| written_bytes(&cluster[index]) - before[index]);
    let total: usize = added.iter().sum();
    assert!(added.iter().all(|bytes| *bytes > total / 6), "{added:?}");

    let progress = |cluster: &TestCluster| written_bytes(cluster.node(&delegates[1].name));
    restart_during(&mut cluster, &delegates, "create?snapshot=true", progress).await;
    assert_eq!(stored_objects(&target), stored, "chunks were copied again");
    assert_restorable(&cluster[0]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn prune_keeps_the_chunks_whose_references_a_restart_has_lost() {
    let target = tempdir().unwrap();
    let (mut cluster, delegates) = start_with(&target, "retention_ms = 1000").await;
    run(&cluster[0], "create").await;
    for key in OBJECTS.step_by(8) {
        cluster[0]
            .s3(&format!("DELETE /photos/{key}"), &[], "")
            .await
            .expect(204);
    }
    run(&cluster[0], "create?snapshot=true").await;
    // Lets the earlier restore points expire.
    sleep(Duration::from_secs(2)).await;
    let progress = |_: &TestCluster| delegates[1].key.spills.load(Ordering::SeqCst);
    restart_during(&mut cluster, &delegates, "prune?repack=true", progress).await;
    assert_eq!(stored_objects(&target), OBJECTS.end / 8 * 7);
    run(&cluster[0], "verify").await;
    // No share may still list the pruned chunks.
    upload(&cluster[0], OBJECTS.step_by(8)).await;
    run(&cluster[0], "create").await;
    assert_restorable(&cluster[0]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn log_is_archived_without_disk_space_for_the_index() {
    let target = tempdir().unwrap();
    let io = Arc::<KeyFile>::default();
    let installed = Arc::clone(&io);
    let cluster = TestCluster::single_node()
        .tables(&table(&target, WRITER))
        .ports(move |_, mut ports| {
            ports.backup_io = Arc::<KeyFile>::clone(&installed);
            ports
        })
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    create_idle_backup(node).await;
    io.is_disk_full.store(true, Ordering::SeqCst);
    for keys in [0..128, 128..OBJECTS.end] {
        upload(node, keys.clone()).await;
        let job = finish(node, "create").await;
        assert!(job["message"].as_str().unwrap().contains("chunk index"), "{job}");
        assert!(stored_objects(&target) >= keys.end);
    }
    io.is_disk_full.store(false, Ordering::SeqCst);
    assert_restorable(node).await;
    cluster.stop().await;
}
