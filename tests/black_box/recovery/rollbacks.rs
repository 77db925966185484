//! Data directories are restored from earlier copies, as with snapshots of virtual machines
//! (decision 0046).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rustix::process::Signal;

use crate::harness::forensics::search;
use crate::harness::{Cluster, Region, atoll, check, wait_until};
use crate::recovery::lost_disks::NO_FEED_HISTORY;

const WRITES: usize = 20;

pub(crate) fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn snapshot_path(node: &Region) -> PathBuf {
    node.data().with_extension("snapshot")
}

async fn stop(nodes: &[Arc<Region>]) {
    join_all(nodes.iter().map(|node| node.stop())).await;
}

async fn start(nodes: &[Arc<Region>], options: &[&str]) {
    join_all(nodes.iter().map(|node| node.start_with(options))).await;
}

/// Stops the nodes, copies their data directories, and starts them again.
async fn take_snapshots(nodes: &[Arc<Region>]) {
    stop(nodes).await;
    for node in nodes {
        copy_directory(&node.data(), &snapshot_path(node));
    }
    start(nodes, &[]).await;
}

/// Replaces the data directories of stopped nodes with their snapshots.
fn restore(nodes: &[Arc<Region>]) {
    for node in nodes {
        std::fs::remove_dir_all(node.data()).unwrap();
        copy_directory(&snapshot_path(node), &node.data());
    }
}

/// Restores `us-east` when its lost writes can come back only with a resync, which starts after two
/// seconds.
async fn restore_after_log_truncation(cluster: &Cluster) {
    let us = cluster.nodes_of("us-east");
    let eu = cluster.eu();
    cluster.converged().await;
    wait_until("the log is truncated", async || {
        let bytes = eu.status().await["log_bytes"].clone();
        check(bytes == 0, format!("{bytes} bytes"))
    })
    .await;
    stop(us).await;
    restore(us);
    start(us, &[]).await;
}

/// Writes [`WRITES`] new keys, retrying while the region elects leaders.
async fn write(node: &Region, prefix: &str, consistency: &str) {
    for number in 0..WRITES {
        let path = format!("/v1/data/shop/registers/{prefix}-{number}");
        wait_until("the write is acknowledged", async || {
            let headers = [("atoll-consistency", consistency)];
            let response = node
                .try_call("PUT", &path, &headers, b"v".to_vec())
                .await
                .unwrap();
            check(response.status == 204, response.text())
        })
        .await;
    }
}

/// Asserts that every node converges on `count` keys and becomes healthy.
async fn assert_recovered(cluster: &Cluster, count: usize) {
    for node in cluster.nodes() {
        wait_until("every key is present", async || {
            let response = node.call("GET", "/v1/data/shop/registers?limit=1000", "").await;
            check(response.status == 200, response.text())?;
            let found = response.json()["keys"].as_array().unwrap().len();
            check(
                found == count,
                format!("{} has {found} of {count} keys", node.node()),
            )
        })
        .await;
    }
    cluster.converged().await;
    for node in cluster.nodes() {
        node.wait_for_state("healthy").await;
    }
    cluster.stop_and_verify().await;
}

async fn restore_whole_region(options: &[&str]) {
    let cluster = Cluster::builder().regions(2).nodes(3).start().await;
    let us = cluster.nodes_of("us-east");
    let eu = cluster.eu();
    write(&us[0], "early", "global_quorum").await;
    take_snapshots(us).await;
    write(&us[0], "rolled-back", "global_quorum").await;
    stop(us).await;
    restore(us);
    start(us, options).await;
    write(&us[0], "late", "global_quorum").await;
    // With two regions, each acknowledgment means that the other region has the write.
    assert_eq!(eu.keys("shop").await.len(), 3 * WRITES);
    assert_recovered(&cluster, 3 * WRITES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_three_node_region_replicates_new_writes_and_recovers_lost_ones() {
    restore_whole_region(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_three_node_region_starts_with_the_new_incarnation_option() {
    restore_whole_region(&["--new-incarnation"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_starts_a_new_incarnation_on_request() {
    let cluster = Cluster::builder().regions(2).start().await;
    let us = &cluster.nodes_of("us-east")[0];
    us.put("early", "v").await;
    let before = us.status().await["incarnation"].as_u64().unwrap();
    atoll(&["config", "reload", "--new-incarnation", "--endpoint", &us.url()]).expect(0);
    us.put("late", "v").await;
    assert!(us.status().await["incarnation"].as_u64().unwrap() > before);
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the timeout of an election"]
async fn reload_fails_until_the_new_incarnation_has_started() {
    let cluster = Cluster::builder().regions(1).nodes(5).start().await;
    let us = cluster.nodes_of("us-east");
    let url = us[0].url();
    let forced = ["config", "reload", "--new-incarnation"];
    let run = |args: &[&str]| atoll(&[args, &["--endpoint", &url]].concat());
    run(&["placement", "create", "home", "us-east"]).expect(0);
    write(&us[0], "early", "local_quorum").await;
    run(&forced).expect(0);
    stop(&us[1..]).await;
    let output = run(&forced).expect(1).stdout;
    assert!(output.contains("previous incarnation"), "{output}");
    // An ordinary reload must neither cancel the new incarnation nor clear the error.
    run(&["config", "reload"]).expect(1);
    start(&us[1..], &[]).await;
    run(&forced).expect(0);
    write(&us[0], "late", "local_quorum").await;
    assert_recovered(&cluster, 2 * WRITES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_follower_catches_up_while_the_region_is_idle() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let (restored, intact) = cluster.nodes().split_at(1);
    take_snapshots(restored).await;
    write(&restored[0], "rolled-back", "local_quorum").await;
    cluster.converged().await;
    let incarnation = intact[0].status().await["incarnation"].clone();
    restored[0].kill();
    restore(restored);
    start(restored, &[]).await;
    cluster.converged().await;
    assert_eq!(intact[0].status().await["incarnation"], incarnation);
    assert_recovered(&cluster, WRITES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_majority_merges_the_writes_of_an_intact_node_that_returns_later() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let (restored, intact) = cluster.nodes().split_at(2);
    take_snapshots(restored).await;
    write(&intact[0], "rolled-back", "local_quorum").await;
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(restored);
    start(restored, &[]).await;
    write(&restored[0], "late", "local_quorum").await;
    start(intact, &[]).await;
    assert_recovered(&cluster, 2 * WRITES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a region twice and recovers its quorum"]
async fn intact_node_is_merged_after_a_restored_node_is_lost() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let (restored, intact) = cluster.nodes().split_at(2);
    take_snapshots(restored).await;
    write(&intact[0], "rolled-back", "local_quorum").await;
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(restored);
    start(restored, &[]).await;
    write(&restored[0], "late", "local_quorum").await;
    restored[1].kill();
    start(intact, &[]).await;
    let run = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &intact[0].url()]].concat());
    wait_until("the status reports the blocked merge", async || {
        let status = run(&["status"]).stdout;
        check(status.contains("restored from snapshots"), status)
    })
    .await;
    run(&["node", "recover", &restored[1].node(), "--yes"]).expect(0);
    write(&intact[0], "recovered", "local_quorum").await;
    wait_until("both histories are merged", async || {
        let count = restored[0].keys("shop").await.len();
        check(count == 3 * WRITES, format!("{count} keys"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_single_node_region_loses_no_write_while_its_peers_are_down() {
    let cluster = Cluster::start_single_node_regions().await;
    let (us, peers) = cluster.nodes().split_at(1);
    take_snapshots(us).await;
    write(&us[0], "rolled-back", "local_quorum").await;
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(us);
    start(us, &[]).await;
    write(&us[0], "late", "local_quorum").await;
    start(peers, &[]).await;
    assert_recovered(&cluster, 2 * WRITES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_home_region_does_not_grant_a_lock_twice() {
    let cluster = Cluster::builder()
        .regions(2)
        .nodes(1)
        .tables(NO_FEED_HISTORY)
        .start()
        .await;
    let us = cluster.nodes_of("us-east");
    let home = r#"{"home_region": "us-east"}"#;
    us[0].call("PUT", "/v1/data/shop", home).await.expect(200);
    take_snapshots(us).await;
    let acquire = async || {
        let headers = [
            ("atoll-consistency", "strong"),
            ("if-none-match", "*"),
            ("atoll-timeout-ms", "30000"),
        ];
        let request = us[0].try_call("PUT", "/v1/data/shop/registers/lock", &headers, b"owner".to_vec());
        request.await.unwrap()
    };
    acquire().await.expect(204);
    restore_after_log_truncation(&cluster).await;
    acquire().await.problem(412, "precondition_failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_after_a_restore_is_not_undone_by_the_recovered_write() {
    let cluster = Cluster::builder()
        .regions(2)
        .nodes(1)
        .tables(NO_FEED_HISTORY)
        .start()
        .await;
    let us = cluster.nodes_of("us-east");
    let path = "/v1/data/shop/registers/k";
    take_snapshots(us).await;
    us[0].call("PUT", path, "v").await.expect(204);
    restore_after_log_truncation(&cluster).await;
    let headers = [("atoll-timeout-ms", "30000")];
    let deleted = us[0].try_call("DELETE", path, &headers, Vec::new()).await;
    deleted.unwrap().expect(204);
    cluster.converged().await;
    cluster.eu().call("GET", path, "").await.expect(404);
}

/// Erases a value, and restores the first `count` nodes from snapshots that contain it.
async fn erasure_is_repeated(cluster: &Cluster, count: usize) {
    const SECRET: &str = "forget-me-forget-me-forget-me-4711";
    let restored = &cluster.nodes()[..count];
    let intact = cluster.nodes().last().unwrap();
    let erase = |arguments: &[&str]| atoll(&[&["erase"], arguments, &["--endpoint", &intact.url()]].concat());
    intact.put("user", SECRET).await;
    cluster.converged().await;
    take_snapshots(restored).await;
    write(intact, "early", "local_quorum").await;
    erase(&["key", "shop", "user", "--yes"]).expect(0);
    intact.put("user", "later").await;
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(restored);
    assert_ne!(search(&restored[0].data(), SECRET), []);
    start(restored, &[]).await;
    if count > 1 {
        // The restored majority continues alone, so the intact node diverges.
        write(&restored[0], "late", "local_quorum").await;
    }
    start(&cluster.nodes()[count..], &[]).await;
    wait_until("the erasure is repeated", async || {
        let listed = erase(&["list"]).stdout;
        check(listed.contains("repeated") && !listed.contains("pending"), listed)
    })
    .await;
    assert_eq!(restored[0].get("user").await.unwrap(), b"later");
    for node in cluster.nodes() {
        node.kill();
        assert_eq!(search(&node.data(), SECRET), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for two erasures"]
async fn erasure_is_repeated_in_a_restored_region() {
    erasure_is_repeated(
        &Cluster::builder().regions(2).nodes(1).partitions(4).start().await,
        1,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for four erasures"]
async fn erasure_is_repeated_on_restored_nodes() {
    for count in [1, 2] {
        erasure_is_repeated(
            &Cluster::builder().regions(1).nodes(3).partitions(4).start().await,
            count,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_majority_does_not_resell_units_that_an_intact_node_recorded() {
    const PATH: &str = "/v1/data/shop/bounded_counters/tickets";
    let cluster = Cluster::builder().regions(1).nodes(3).partitions(4).start().await;
    let (restored, intact) = cluster.nodes().split_at(2);
    let sell = async || restored[0].call("POST", PATH, r#"{"add": -10}"#).await;
    assert_eq!(intact[0].call("PUT", PATH, r#"{"value": 10}"#).await.status, 204);
    cluster.converged().await;
    take_snapshots(restored).await;
    cluster.linked().await;
    write(&restored[0], "early", "local_quorum").await;
    let sold = sell().await;
    assert_eq!(sold.status, 200, "{}", sold.text());
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(restored);
    start(restored, &[]).await;
    write(&restored[0], "late", "local_quorum").await;
    let rejected = sell().await.text();
    assert!(rejected.contains("node us-east-3 is unreachable"), "{rejected}");

    start(intact, &[]).await;
    wait_until("the sale is recovered", async || {
        let response = sell().await;
        assert_ne!(response.status, 200);
        check(response.text().contains("sold_out"), response.text())
    })
    .await;
}

/// Tries to take a lock at `strong`, and returns the status.
async fn lock(node: &Region, timeout_ms: &str) -> u16 {
    let headers = [
        ("atoll-consistency", "strong"),
        ("if-none-match", "*"),
        ("atoll-timeout-ms", timeout_ms),
    ];
    let request = node.try_call("PUT", "/v1/data/shop/registers/lock", &headers, b"owner".to_vec());
    request.await.unwrap().status
}

async fn start_home(regions: usize, nodes: usize) -> Cluster {
    let cluster = Cluster::builder()
        .regions(regions)
        .nodes(nodes)
        .partitions(4)
        .start()
        .await;
    let home = r#"{"home_region": "us-east"}"#;
    cluster.us().call("PUT", "/v1/data/shop", home).await.expect(200);
    cluster.converged().await;
    cluster
}

async fn assert_lock_stays_taken(node: &Region) {
    let status = wait_until("the home region decides", async || {
        let status = lock(node, "2000").await;
        check(status < 500, status.to_string()).map(|()| status)
    })
    .await;
    assert_eq!(status, 412);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several elections"]
async fn truncated_log_does_not_grant_a_lock_twice() {
    // A cut between two records leaves no evidence.
    for torn_bytes in [3, 0] {
        let cluster = start_home(1, 3).await;
        let [intact, truncated, lagging] = cluster.nodes() else {
            panic!("the region has three nodes");
        };
        lagging.stop().await;
        write(intact, "early", "local_quorum").await;
        let files = std::fs::read_dir(truncated.data().join("db")).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        let log = paths
            .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
            .max()
            .unwrap();
        let log = std::fs::OpenOptions::new().write(true).open(log).unwrap();
        let length = log.metadata().unwrap().len();
        assert_eq!(lock(intact, "30000").await, 204);
        assert!(intact.get("lock").await.is_some());
        intact.signal(Signal::STOP);
        truncated.kill();
        log.set_len(length + torn_bytes).unwrap();
        start(&cluster.nodes()[1..], &[]).await;
        let until = Instant::now() + Duration::from_secs(12);
        while Instant::now() < until {
            assert_ne!(lock(truncated, "2000").await, 204);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        intact.signal(Signal::CONT);
        assert_lock_stays_taken(truncated).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts two regions"]
async fn restored_home_region_waits_for_an_unreachable_region() {
    let cluster = start_home(2, 1).await;
    let us = cluster.nodes_of("us-east");
    take_snapshots(us).await;
    assert_eq!(lock(&us[0], "30000").await, 204);
    cluster.converged().await;
    stop(cluster.nodes()).await;
    restore(us);
    start(us, &[]).await;
    write(&us[0], "late", "local_quorum").await;
    assert_eq!(lock(&us[0], "1000").await, 503);
    cluster.eu().start().await;
    assert_lock_stays_taken(&us[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a health report"]
async fn operator_resumes_a_home_region_without_an_unreachable_node() {
    let cluster = start_home(1, 3).await;
    let survivors = &cluster.nodes()[..2];
    let run = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &survivors[0].url()]].concat());
    assert_eq!(lock(&survivors[0], "30000").await, 204);
    stop(cluster.nodes()).await;
    start(survivors, &[]).await;
    write(&survivors[0], "late", "local_quorum").await;
    assert_eq!(lock(&survivors[1], "1000").await, 503);
    wait_until("the status names the node", async || {
        let status = run(&["status"]).stdout;
        check(status.contains("node us-east-3 may have newer writes"), status)
    })
    .await;
    let erasure = "/v1/cluster/erasures?namespace=shop&all=true";
    survivors[0].call("POST", erasure, "").await.expect(503);
    let destroy = "/v1/cluster/durability/check?action=destroy&targets=us-east-3";
    let verdict = survivors[0].call("GET", destroy, "").await.expect(200);
    assert!(verdict.text().contains("lost in a restart"), "{}", verdict.text());
    // The stopped node may have data in a namespace that appears to be empty.
    let policy = r#"{"conflict_policy": "siblings"}"#;
    survivors[0]
        .call("PUT", "/v1/data/carts", policy)
        .await
        .expect(503);
    run(&["region", "resume-homes", "--force"]).expect(0);
    assert_eq!(lock(&survivors[1], "30000").await, 412);
    // A reload starts another incarnation, but cannot roll a disk back.
    write(&survivors[0], "later", "local_quorum").await;
    run(&["config", "reload", "--new-incarnation"]).expect(0);
    assert_lock_stays_taken(&survivors[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for an erasure and a resync"]
async fn restored_region_recovers_the_writes_around_redacted_commits() {
    let cluster = Cluster::builder().regions(2).nodes(1).partitions(4).start().await;
    let restored = cluster.nodes_of("us-east");
    cluster.converged().await;
    take_snapshots(restored).await;
    // The restored region needs redacted commits of both regions.
    for (node, name) in [(cluster.us(), "us"), (cluster.eu(), "eu")] {
        for prefix in ["before", "erased", "after"] {
            write(node, &format!("{prefix}-{name}"), "local_quorum").await;
        }
    }
    cluster.converged().await;
    atoll(&[
        "erase",
        "prefix",
        "shop",
        "erased",
        "--yes",
        "--endpoint",
        &cluster.eu().url(),
    ])
    .expect(0);
    cluster.converged().await;
    stop(restored).await;
    restore(restored);
    start(restored, &[]).await;
    assert_recovered(&cluster, 4 * WRITES).await;
}
