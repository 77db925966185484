//! Backups of clusters of real nodes. `scripts/ci/test-integrations` covers S3 targets and crashes.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use atoll_core::model::ids::Incarnation;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::format_wall_time;
use atoll_storage::ChunkMemory;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};
use tokio::time::sleep;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until, write_all_types};

pub(crate) const WRITER: &str = "region = 'us'\ninterval_ms = 3600000";
pub(crate) const READER: &str = "read_only = true";
const VANISHED: &str = "backup main is no longer at";
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const SETTINGS: [(&str, &str); 3] = [
    ("carts", r#"{"conflict_policy": "siblings", "quota_records": 1}"#),
    (
        "locks",
        r#"{"home_region": "us", "default_consistency": "strong"}"#,
    ),
    ("orders", r#"{"home_region": "us", "mode": "home_writes"}"#),
];

pub(crate) fn table(target: &TempDir, options: &str) -> String {
    format!(
        "[[backup]]\nname = 'main'\ntarget = '{}'\n{options}",
        target.path().display()
    )
}

pub(crate) async fn finish(node: &ClusterNode, operation: &str) -> Value {
    finish_in(node, "main", operation).await
}

pub(crate) async fn finish_in(node: &ClusterNode, backup: &str, operation: &str) -> Value {
    let started = node
        .api(&format!("POST /v1/cluster/backups/{backup}/{operation}"), &[], "")
        .await;
    let status = format!(
        "GET /v1/cluster/backup-jobs/{}",
        started.expect(202).json()["id"].as_str().unwrap()
    );
    wait_until("the job finishes", async || {
        let job = node.api(&status, &[], "").await.expect(200).json();
        check(job["state"] != "running", &job).map(|()| job)
    })
    .await
}

/// Runs a job that must succeed, and returns its row counts.
pub(crate) async fn run(node: &ClusterNode, operation: &str) -> Value {
    let mut job = finish(node, operation).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    job["rows"].take()
}

pub(crate) async fn assert_fails(node: &ClusterNode, operation: &str, cause: &str) {
    let job = finish(node, operation).await;
    assert!(
        job["state"] == "failed" && job["message"].as_str().unwrap().contains(cause),
        "expected {cause:?}: {job}"
    );
}

/// Returns a time that separates the earlier writes from the later ones.
pub(crate) async fn restore_point(node: &ClusterNode) -> String {
    sleep(Duration::from_millis(5)).await;
    let time = format_wall_time(node.now());
    sleep(Duration::from_millis(5)).await;
    time
}

pub(crate) async fn put(node: &ClusterNode, key: &str, seed: &str) {
    node.s3(&format!("PUT /photos/{key}"), &[], &content(seed, 200_000))
        .await
        .expect(200);
}

pub(crate) async fn has_object(node: &ClusterNode, key: &str, seed: &str) -> bool {
    node.s3(&format!("GET /photos/{key}"), &[], "").await.body == content(seed, 200_000)
}

/// Returns the files that hold the data of objects from [`put`].
pub(crate) fn large_files(target: &TempDir) -> Vec<PathBuf> {
    let list = |path| {
        fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let files = list(target.path().join("batches")).flat_map(list);
    files
        .filter(|path| fs::metadata(path).is_ok_and(|file| file.len() > 100_000))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_backup_is_restored_into_a_cluster_of_another_shape() {
    let target = tempdir().unwrap();
    let source = TestCluster::builder()
        .region("us", 4)
        .partitions(16)
        .tables(&table(&target, WRITER));
    let mut source = source.start_with_bucket().await;
    source[0]
        .s3("PUT /photos?versioning", &[], VERSIONING)
        .await
        .expect(200);
    write_all_types(&source[0], "k", "in the snapshot").await;
    put(&source[0], "k", "first").await;
    source[0]
        .write(
            "PUT /v1/data/photos",
            r#"{"search_index": true, "read_after_create": false}"#,
        )
        .await;
    for (namespace, settings) in SETTINGS {
        source[0]
            .write(&format!("PUT /v1/data/{namespace}"), settings)
            .await;
        source[0]
            .write(&format!("PUT /v1/data/{namespace}/registers/k"), namespace)
            .await;
    }
    run(&source[1], "create?snapshot=true").await;
    // Another node continues the backup.
    let writer = source.leader_among(&[0, 1, 2, 3], SYSTEM_PARTITION).await;
    source.stop_node(&source[writer].id.to_string()).await;
    let node = &source[0];
    write_all_types(node, "k", "in the log").await;
    put(node, "k", "second").await;
    let expected = [node.rows("shop").await, node.rows("photos").await];
    let at = restore_point(node).await;
    write_all_types(node, "k", "too late").await;
    put(node, "k", "third").await;
    run(node, "create").await;
    run(node, "verify").await;
    let rejected = node
        .api("POST /v1/cluster/backups/main/restore?all=true", &[], "")
        .await;
    rejected.problem_containing(409, "conflict", "empty cluster");
    source.stop().await;

    let clone = TestCluster::builder()
        .region("ap", 1)
        .region("sa", 1)
        .partitions(2);
    let clone = clone.tables(&table(&target, READER)).start().await;
    run(&clone[0], &format!("restore?all=true&at={at}")).await;
    for node in clone.nodes() {
        assert_eq!([node.rows("shop").await, node.rows("photos").await], expected);
        assert!(has_object(node, "k", "second").await);
        let found = node
            .api("GET /v1/data/photos/search?q=size=200000", &[], "")
            .await;
        assert_eq!(found.expect(200).json()["objects"][0]["key"], "k");
        let bucket = node.api("GET /v1/data/photos", &[], "").await;
        assert_eq!(bucket.json()["read_after_create"], false);
        for (namespace, settings) in SETTINGS {
            let read = node
                .api(&format!("GET /v1/data/{namespace}/registers/k"), &[], "")
                .await;
            assert_eq!(read.expect(200).body, namespace);
            let restored = node
                .api(&format!("GET /v1/data/{namespace}"), &[], "")
                .await
                .json();
            let expected: Value = serde_json::from_str(&settings.replace("us", "ap")).unwrap();
            for (name, value) in expected.as_object().unwrap() {
                assert_eq!(&restored[name], value, "{namespace}");
            }
        }
    }
    clone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_restore_reverts_only_the_selected_data() {
    let target = tempdir().unwrap();
    let cluster = TestCluster::two_regions()
        .tables(&table(&target, WRITER))
        .start_with_bucket()
        .await;
    let eu = cluster.node("eu-2");
    run(eu, "create").await;
    eu.s3("PUT /photos?versioning", &[], VERSIONING).await.expect(200);
    write_all_types(eu, "k", "good").await;
    for key in ["deleted", "overwritten"] {
        put(eu, key, "good").await;
    }
    let expected = eu.rows("shop").await;
    let at = restore_point(eu).await;
    write_all_types(eu, "k", "bad").await;
    write_all_types(eu, "extra", "bad").await;
    eu.s3("DELETE /photos/deleted", &[], "").await.expect(204);
    for key in ["extra", "overwritten"] {
        put(eu, key, "bad").await;
    }
    eu.write("PUT /v1/data/shop2/registers/k", "untouched").await;

    let restore = format!("restore?at={at}&namespace");
    let mistaken = eu.rows("shop").await;
    let planned = run(eu, &format!("{restore}=shop&dry_run=true")).await;
    assert_eq!(planned, json!({"deleted": 6, "unchanged": 2, "written": 3}));
    assert_fails(eu, &format!("{restore}=typo&into=shop"), "nothing was changed").await;
    assert_fails(
        eu,
        "restore?at=1999-01-01T00:00:00Z&namespace=shop",
        "nothing was changed",
    )
    .await;
    assert_fails(eu, &format!("{restore}=photos&into=ab"), "nothing was changed").await;
    run(eu, &format!("{restore}=shop&into=copy")).await;
    assert_eq!(eu.rows("shop").await, mistaken);
    assert_eq!(run(eu, &format!("{restore}=shop")).await, planned);
    run(eu, &format!("{restore}=photos")).await;
    cluster.converge().await;
    for node in cluster.nodes() {
        assert_eq!(
            [&node.rows("shop").await, &node.rows("copy").await],
            [&expected; 2]
        );
        assert_eq!(node.rows("shop2").await["register/k/"], "untouched");
        assert!(has_object(node, "deleted", "good").await && has_object(node, "overwritten", "good").await);
        node.s3("GET /photos/extra", &[], "").await.expect(404);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_restore_names_the_file_and_keeps_the_cluster_closed() {
    let target = tempdir().unwrap();
    let start = |options| {
        TestCluster::builder()
            .region("us", 1)
            .tables(&table(&target, options))
            .start()
    };
    let source = start(WRITER).await;
    source.create_bucket().await;
    put(&source[0], "k", "data").await;
    run(&source[0], "create").await;
    // Clusters of the same name differ only in their incarnations, which are in whole seconds.
    let incarnation = source[0].replica_id().incarnation;
    until(async || Incarnation::starting_at(source[0].now(), None) > incarnation).await;
    source.stop().await;
    let pack = large_files(&target).remove(0);
    let intact = fs::read(&pack).unwrap();
    let mut flipped = intact.clone();
    flipped[1000] ^= 1;

    // A new cluster with the old configuration must not overwrite the backup.
    let clone = start(WRITER).await;
    assert_fails(&clone[0], "create", "belongs to another cluster").await;
    for (contents, cause) in [
        (Some(&flipped[..]), "corrupt"),
        (Some(&[][..]), "corrupt"),
        (None, "missing"),
    ] {
        contents
            .map_or_else(|| fs::remove_file(&pack), |bytes| fs::write(&pack, bytes))
            .unwrap();
        for operation in ["verify", "restore?all=true"] {
            assert_fails(&clone[0], operation, &format!("{} is {cause}", pack.display())).await;
        }
        let read = clone[0].request("GET /v1/data/shop/registers/k", &[], "").await;
        read.problem_containing(503, "unavailable", "restore");
    }
    fs::write(&pack, intact).unwrap();
    run(&clone[0], "restore?all=true").await;
    assert!(has_object(&clone[0], "k", "data").await);
    clone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_removes_only_the_data_that_no_restore_point_needs() {
    let target = tempdir().unwrap();
    let table = table(&target, &format!("{WRITER}\nretention_ms = 1000"));
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table)
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    run(node, "create").await;
    for key in ["kept", "deleted"] {
        put(node, key, key).await;
    }
    let expired = restore_point(node).await;
    run(node, "create").await;
    node.s3("DELETE /photos/deleted", &[], "").await.expect(204);
    run(node, "create?snapshot=true").await;
    until(async || {
        run(node, "prune").await;
        let sizes = large_files(&target)
            .into_iter()
            .flat_map(fs::metadata)
            .map(|file| file.len());
        sizes.sum::<u64>() < 250_000
    })
    .await;
    run(node, "verify").await;
    assert_fails(
        node,
        &format!("restore?namespace=photos&at={expired}"),
        "use a time from",
    )
    .await;
    put(node, "kept", "mistake").await;
    run(node, "restore?namespace=photos&force=true").await;
    assert!(has_object(node, "kept", "kept").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_with_spilled_indexes_is_pruned_and_restored() {
    // Test builds spill at 16 entries, which both the kept and the deleted half exceed.
    const OBJECTS: usize = 40;
    const OBJECT_BYTES: usize = 17_000;
    let target = tempdir().unwrap();
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, &format!("{WRITER}\nretention_ms = 1000")))
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    let body = |key: usize| content(&key.to_string(), OBJECT_BYTES);
    let upload = async |key: usize| {
        node.s3(&format!("PUT /photos/{key}"), &[], &body(key))
            .await
            .expect(200);
    };
    let stored_objects = || {
        let files = large_files(&target).into_iter().flat_map(fs::metadata);
        files.map(|file| file.len() as usize).sum::<usize>() / OBJECT_BYTES
    };
    run(node, "create").await;
    for key in 0..OBJECTS {
        upload(key).await;
    }
    run(node, "create").await;
    assert!(stored_objects() > OBJECTS / 2);
    for key in (0..OBJECTS).step_by(2) {
        node.s3(&format!("DELETE /photos/{key}"), &[], "")
            .await
            .expect(204);
    }
    run(node, "create?snapshot=true").await;
    until(async || {
        run(node, "prune").await;
        stored_objects() <= OBJECTS / 2
    })
    .await;
    run(node, "verify").await;
    // The writer's index must no longer list the pruned chunks.
    for key in (0..OBJECTS).step_by(2) {
        upload(key).await;
    }
    run(node, "create").await;
    run(node, "restore?namespace=photos&into=copy").await;
    for key in 0..OBJECTS {
        let read = node.s3(&format!("GET /copy/{key}"), &[], "").await;
        assert!(read.body == body(key), "{key}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_namespace_is_restored_without_its_erased_keys() {
    let target = tempdir().unwrap();
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, WRITER))
        .start()
        .await;
    let node = &cluster[0];
    run(node, "create").await;
    write_all_types(node, "kept", "v").await;
    let expected = node.rows("shop").await;
    write_all_types(node, "erased", "v").await;
    let at = restore_point(node).await;
    node.write("POST /v1/cluster/erasures?namespace=shop&key=erased", "")
        .await;
    node.write("DELETE /v1/data/shop", "").await;
    let rows = run(node, &format!("restore?namespace=shop&at={at}")).await;
    assert_eq!(rows, json!({"skipped_erased": 5, "written": 5}));
    assert_eq!(node.rows("shop").await, expected);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_target_gets_a_new_backup_only_on_request() {
    let target = tempdir().unwrap();
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, WRITER))
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    run(node, "create").await;
    until(async || fs::remove_dir_all(target.path()).is_ok()).await;
    put(node, "k", "good").await;
    until(async || {
        finish(node, "create").await["message"]
            .to_string()
            .contains(VANISHED)
    })
    .await;
    let claim = node
        .api("POST /v1/cluster/backups/main/claim?force=true", &[], "")
        .await;
    claim.problem_containing(409, "conflict", "atoll consumer delete backup/main");
    // A round that was in flight during the deletion can leave other files (decision 0171).
    assert!(!target.path().join("manifest").exists());
    node.write("DELETE /v1/cluster/consumers/backup%2Fmain", "").await;
    run(node, "create").await;
    run(node, "verify").await;
    run(node, "restore?namespace=photos&into=copy").await;
    assert_eq!(
        node.s3("GET /copy/k", &[], "").await.body,
        content("good", 200_000)
    );
    cluster.stop().await;
}

async fn status_text(node: &ClusterNode) -> String {
    let response = node.api("GET /v1/cluster/status", &[], "").await;
    response.expect(200).json().to_string()
}

/// Waits until the writer's health and its worker show `problem`, or both show none.
async fn wait_for_problem(node: &ClusterNode, problem: Option<&str>) {
    wait_until("health and the worker agree", async || {
        let status = status_text(node).await;
        let failing = node.handles().workers.failing();
        let is_failing = failing
            .iter()
            .any(|worker| worker.path.starts_with("backup/archive"));
        let is_reported = status.contains(problem.unwrap_or("backup main cannot"));
        check(
            is_failing == problem.is_some() && is_reported == problem.is_some(),
            status,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fails_while_its_mount_is_missing_and_then_continues() {
    let target = tempdir().unwrap();
    let volume = tempdir().unwrap();
    let unmounted = volume.path().join("backup");
    let mut cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, "region = 'us'\ninterval_ms = 500"))
        .start_with_bucket()
        .await;
    put(&cluster[0], "k", "first").await;
    run(&cluster[0], "create").await;
    let at = restore_point(&cluster[0]).await;
    put(&cluster[0], "k", "second").await;
    run(&cluster[0], "create").await;
    cluster.stop_node("us-1").await;
    fs::rename(target.path(), &unmounted).unwrap();
    fs::create_dir(target.path()).unwrap();
    cluster.start_nodes(&["us-1"]).await;
    let node = &cluster[0];
    wait_for_problem(node, Some("backup main cannot be found")).await;
    assert_fails(node, "create", VANISHED).await;

    // Health has no gap when the missing backup becomes an inaccessible target.
    fs::remove_dir(target.path()).unwrap();
    fs::write(target.path(), "").unwrap();
    wait_until("the failed writes are reported", async || {
        let status = status_text(node).await;
        assert!(status.contains("backup main cannot be"), "{status}");
        check(!status.contains("backup main cannot be found"), status)
    })
    .await;
    fs::remove_file(target.path()).unwrap();
    fs::create_dir(target.path()).unwrap();
    wait_for_problem(node, Some("backup main cannot be found")).await;

    // The rename fails unless the mount point is still empty.
    fs::rename(&unmounted, target.path()).unwrap();
    wait_for_problem(node, None).await;
    run(node, &format!("restore?namespace=photos&at={at}")).await;
    assert!(has_object(node, "k", "first").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "uploads more objects than a backup can list as missing"]
async fn backup_stays_at_risk_until_it_has_every_missing_chunk() {
    const OBJECTS: usize = 4500;
    let target = tempdir().unwrap();
    let volume = tempdir().unwrap();
    let unmounted = volume.path().join("backup");
    let builder = |options| {
        TestCluster::builder()
            .region("us", 1)
            .partitions(4)
            .tables(&table(&target, options))
    };
    let mut cluster = builder("region = 'us'\ninterval_ms = 500")
        .start_with_bucket()
        .await;
    run(&cluster[0], "create").await;

    // The objects are not archived before their data becomes unavailable.
    cluster.stop_node("us-1").await;
    fs::rename(target.path(), &unmounted).unwrap();
    cluster.start_nodes(&["us-1"]).await;
    let node = &cluster[0];
    let upload = async |number| {
        let body = content(&format!("{number}"), OBJECT_INLINE_BYTES_MAX + 1);
        node.s3(&format!("PUT /photos/{number}"), &[], &body)
            .await
            .expect(200);
    };
    stream::iter(0..OBJECTS).for_each_concurrent(16, upload).await;
    let chunks = &cluster.disk("us-1").chunks;
    assert!(chunks.ids().len() >= OBJECTS);
    let saved = ChunkMemory::default();
    saved.copy_from(chunks);
    chunks.clear();
    fs::rename(&unmounted, target.path()).unwrap();
    until(async || {
        status_text(node)
            .await
            .contains("backup main is missing object data")
    })
    .await;

    // A round retries only a few chunks, so a job can time out. The first success must be complete.
    chunks.copy_from(&saved);
    let mut attempts = 1;
    while finish(node, "create").await["state"] != "succeeded" {
        attempts += 1;
        assert!(attempts <= 10, "the missing chunks are not copied");
    }
    cluster.stop().await;
    let clone = builder(READER).start().await;
    run(&clone[0], "restore?all=true").await;
    clone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_fails_while_its_target_cannot_be_written() {
    let target = tempdir().unwrap();
    // Permissions would not stop a test that runs as root.
    let obstacle = target.path().join("manifest.reserve");
    fs::write(&obstacle, "").unwrap();
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, "region = 'us'\ninterval_ms = 500"))
        .start()
        .await;
    wait_for_problem(&cluster[0], Some("backup main cannot be written")).await;
    fs::remove_file(obstacle).unwrap();
    wait_for_problem(&cluster[0], None).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_keeps_the_restore_points_of_other_keys() {
    let target = tempdir().unwrap();
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, WRITER))
        .start()
        .await;
    let node = &cluster[0];
    run(node, "create").await;
    write_all_types(node, "kept", "v").await;
    let expected = node.rows("shop").await;
    write_all_types(node, "erased", "v").await;
    let at = restore_point(node).await;
    write_all_types(node, "kept", "later").await;
    let started = node
        .api("POST /v1/cluster/erasures?namespace=shop&key=erased", &[], "")
        .await;
    let id = started.expect(202).json()["id"].take();
    let request = format!("GET /v1/cluster/erasures/{}", id.as_str().unwrap());
    wait_until("the erasure is complete", async || {
        run(node, "create").await;
        let status = node.api(&request, &[], "").await.json();
        check(status["state"] == "complete", &status)
    })
    .await;
    run(node, "verify").await;
    node.write("DELETE /v1/data/shop", "").await;
    run(node, &format!("restore?namespace=shop&at={at}")).await;
    assert_eq!(node.rows("shop").await, expected);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_chunk_budget_starts_an_early_round_of_archiving() {
    let target = tempdir().unwrap();
    let builder = TestCluster::builder()
        .region("us", 1)
        .tables(&table(&target, WRITER));
    let cluster = builder.start_with_bucket().await;
    let node = &cluster[0];
    node.write("PUT /v1/data/photos", r#"{"quota_bytes": 300000}"#)
        .await;
    run(node, "create").await;
    put(node, "k", "first").await;
    let at = restore_point(node).await;
    // The budget has room for 28 versions, and the next scheduled round is an hour away.
    for version in 0..40 {
        put(node, "k", &version.to_string()).await;
    }
    run(node, "create").await;
    run(node, &format!("restore?namespace=photos&at={at}")).await;
    assert!(has_object(node, "k", "first").await);
    cluster.stop().await;
}
