//! Maintenance never loses objects, and health reports the data at risk (decision 0097). Each
//! command runs as soon as the previous command returns.

use std::fs;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;

use crate::harness::{Cluster, CommandOutput, Region, atoll, atoll_with_input, check, free_port, wait_until};

const OBJECTS: u8 = 6;
const FAST_PACKING: &str = "[storage]\npack_after_ms = 200\npack_interval_ms = 100\n";

#[track_caller]
fn run(node: &Region, command: &str) -> CommandOutput {
    let command = format!("{command} --endpoint {}", node.url());
    atoll(&command.split(' ').collect::<Vec<_>>())
}

fn content(number: u8) -> String {
    format!("object {number}\n").repeat(10_000)
}

/// Starts one region with S3 ports and a bucket. `settings` are added to every node.
async fn start(nodes: usize, coding: &str, tables: &str, settings: &str) -> Cluster {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(nodes)
        .partitions(4)
        .tables(tables)
        .prepare()
        .await;
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let extended = format!("{quic}s3 = \"127.0.0.1:{}\"\n{settings}", free_port());
        let region = format!("[[region]]\nerasure_coding = \"{coding}\"\n");
        node.edit_config(|text| text.replace(&quic, &extended).replace("[[region]]\n", &region));
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.linked().await;
    run(&cluster.nodes()[0], "bucket create photos").expect(0);
    for number in 0..OBJECTS {
        let put = [
            "object",
            "put",
            "-",
            &format!("photos/{number}"),
            "--endpoint",
            &cluster.nodes()[0].url(),
        ];
        atoll_with_input(&put, content(number).as_bytes()).expect(0);
    }
    cluster
}

/// Starts three nodes that store all objects as 2+1 stripes, and then use the default timers.
async fn start_striped() -> Cluster {
    let cluster = start(3, "2+1", FAST_PACKING, "").await;
    for node in cluster.nodes() {
        wait_for_metric(node, "atoll_chunks_stored", "", 0).await;
    }
    for node in cluster.nodes() {
        node.kill();
        node.edit_config(|text| text.replace(FAST_PACKING, ""));
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.linked().await;
    cluster
}

async fn wait_for_metric(node: &Region, name: &str, label: &str, value: u64) {
    wait_until(&format!("{name} is {value}"), async || {
        let metrics = node.call("GET", "/metrics", "").await.text();
        let line = metrics
            .lines()
            .find(|line| line.starts_with(name) && line.contains(label));
        check(
            line.is_some_and(|line| line.ends_with(&format!(" {value}"))),
            format!("{line:?}"),
        )
    })
    .await;
}

/// Waits until the load balancer's probe passes although it reports `reason`.
async fn wait_for_warning(node: &Region, reason: &str) {
    wait_until(reason, async || {
        let probe = node.call("GET", "/health/region", "").await;
        check(probe.status == 200 && probe.text().contains(reason), probe.text())
    })
    .await;
}

fn assert_readable(node: &Region) {
    for number in 0..OBJECTS {
        assert!(
            run(node, &format!("object get photos/{number} -"))
                .expect(0)
                .stdout
                == content(number)
        );
    }
}

fn delete_shards(data: &Path) {
    fs::remove_dir_all(data.join("shards")).unwrap();
}

/// Destroys and replaces each node, and checks the objects afterward. `downtime` determines whether
/// the region detects each failure before the operator reacts.
async fn replace_all_nodes(cluster: &Cluster, downtime: Duration) {
    let nodes = cluster.nodes();
    for (index, node) in nodes.iter().enumerate() {
        let other = &nodes[(index + 1) % nodes.len()];
        node.kill();
        tokio::time::sleep(downtime).await;
        run(other, &format!("node remove {}", node.node())).expect(0);
        fs::remove_dir_all(node.data()).unwrap();
        node.spawn(&[]);
        node.wait_for_log("atoll node add").await;
        run(other, &format!("node add {}", node.node())).expect(0);
    }
    assert_readable(&nodes[0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "replaces three nodes"]
async fn stripes_survive_the_replacement_of_all_nodes_in_turn() {
    replace_all_nodes(&start_striped().await, Duration::from_secs(4)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "replaces three nodes"]
async fn replicas_survive_the_replacement_of_all_nodes_in_turn() {
    replace_all_nodes(&start(3, "auto", "", "").await, Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a region and waits for failure detection twice"]
async fn stripes_without_redundancy_are_reported_and_block_maintenance() {
    let cluster = start_striped().await;
    let nodes = cluster.nodes();
    nodes[2].kill();
    wait_for_warning(&nodes[1], "data is at risk").await;
    wait_for_metric(&nodes[1], "atoll_durability_failure_tolerance", "shards", 0).await;
    nodes[1].call("GET", "/health/durability", "").await.expect(503);
    run(&nodes[0], "node check stop us-east-2").expect(1);
    run(&nodes[0], "node check destroy us-east-3").expect(1);

    delete_shards(&nodes[1].data());
    run(&nodes[0], "node remove us-east-3")
        .expect(1)
        .expect_stderr(&["still depends on us-east-3", "--force"]);
    let status = run(&nodes[0], "status").expect(1).stdout;
    assert!(status.contains("unavailable  bucket photos"), "{status}");

    nodes[2].start().await;
    run(&nodes[0], "node check stop us-east-1 --wait").expect(0);
    run(&nodes[0], "node check stop us-east-1 us-east-2").expect(1);
    nodes[0].stop().await;
    assert_readable(&nodes[1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for packing, and restarts a region"]
async fn default_scheme_survives_the_loss_of_two_copies() {
    let cluster = start(3, "auto", FAST_PACKING, "").await;
    let nodes = cluster.nodes();
    // Gives a weaker scheme the time to replace the replicas.
    tokio::time::sleep(Duration::from_secs(10)).await;
    for node in nodes {
        node.kill();
    }
    for node in &nodes[..2] {
        fs::remove_dir_all(node.data().join("chunks")).unwrap();
        let _ = fs::remove_dir_all(node.data().join("shards"));
    }
    join_all(nodes.iter().map(|node| node.start())).await;
    cluster.linked().await;
    assert_readable(&nodes[0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the garbage collector"]
async fn space_of_deleted_objects_is_reported_as_reclaimable() {
    let cluster = start(1, "auto", FAST_PACKING, "").await;
    let node = &cluster.nodes()[0];
    for number in 1..OBJECTS {
        run(node, &format!("object delete photos/{number}")).expect(0);
    }
    wait_until("the space and the delay are reported", async || {
        let status = node.call("GET", "/v1/cluster/storage", "").await.json();
        let is_positive = |field: &str| status[field].as_u64() > Some(0);
        check(
            is_positive("reclaimable_bytes") && is_positive("reclaimable_in_seconds"),
            &status,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_can_be_removed_through_its_endpoint() {
    let cluster = start(3, "auto", "", "").await;
    let nodes = cluster.nodes();
    run(&nodes[0], "node remove us-east-1 --fewer-replicas").expect(0);
    run(&nodes[1], "node check destroy us-east-1").expect(0);
    nodes[0].kill();
    assert_readable(&nodes[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_fails_and_names_the_lost_objects() {
    let cluster = start(1, "auto", "", "disks = [{ path = \"a\" }, { path = \"b\" }]\n").await;
    let node = &cluster.nodes()[0];
    run(node, "status").expect(0);
    node.kill();
    for disk in ["a", "b"] {
        let _ = fs::remove_dir_all(node.data().join(disk).join("chunks"));
    }
    node.start().await;
    let status = run(node, "status").expect(1).stdout;
    for number in 0..OBJECTS {
        assert!(
            status.contains(&format!("LOST  bucket photos, key \"{number}\", version null")),
            "{status}"
        );
    }
    wait_for_warning(node, "data is lost").await;
    for number in 0..OBJECTS {
        run(node, &format!("object delete photos/{number}")).expect(0);
    }
    run(node, "status").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_can_be_removed_only_after_it_is_drained() {
    let cluster = start(1, "auto", "", "disks = [{ path = \"a\" }]\n").await;
    let node = &cluster.nodes()[0];
    node.edit_config(|text| text.replace("path = \"a\"", "path = \"b\""));
    run(node, "config reload").expect(1);
    run(node, "node check destroy us-east-1:a").expect(1);
    run(node, "node check destroy us-east-1:typo")
        .expect(1)
        .expect_stderr(&["has no disk"]);

    let draining = "disks = [{ path = \"a\", drain = true }, ";
    node.edit_config(|text| text.replace("disks = [", draining));
    run(node, "config reload").expect(0);
    run(node, "node check destroy us-east-1:a --wait").expect(0);
    node.edit_config(|text| text.replace(draining, "disks = ["));
    run(node, "config reload").expect(0);
    fs::remove_dir_all(node.data().join("a")).unwrap();
    assert_readable(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_keeps_the_auth_key_that_a_kms_key_needs() {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(1)
        .tables("[auth]\nanonymous = \"admin\"\n")
        .prepare()
        .await;
    let node = &cluster.nodes()[0];
    let dir = node.certificates();
    atoll(&["key", "init", "--dir", dir.to_str().unwrap()]).expect(0);
    node.start().await;
    run(node, "kms create payroll").expect(0);
    atoll(&["key", "init", "--add", "--dir", dir.to_str().unwrap()]).expect(0);
    run(node, "config reload").expect(0);
    let versions = fs::read_to_string(dir.join("auth.key")).unwrap();
    fs::write(dir.join("auth.key"), versions.lines().last().unwrap()).unwrap();
    run(node, "config reload").expect(1);
    run(node, "kms reseal").expect(0);
    run(node, "config reload").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for failure detection"]
async fn killed_node_is_unreachable_after_its_removal() {
    let cluster = start(3, "auto", "", "").await;
    let nodes = cluster.nodes();
    nodes[2].kill();
    let listed = run(&nodes[0], "node remove us-east-3").expect(0).stdout;
    assert!(listed.contains("us-east-3  not added  no"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a node and waits for two checks of its keys"]
async fn rolling_restart_stops_before_the_last_copy_of_a_key_is_lost() {
    let tables = "[auth]\nanonymous = \"admin\"\n[encryption]\nkey_file = \"root.key\"\n";
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(3)
        .tables(tables)
        .prepare()
        .await;
    let nodes = cluster.nodes();
    let dir = nodes[2].certificates();
    let distribute = |file: &str| {
        for node in &nodes[..2] {
            fs::copy(dir.join(file), node.certificates().join(file)).unwrap();
        }
    };
    atoll(&["key", "init", "--dir", dir.to_str().unwrap()]).expect(0);
    atoll(&["encryption", "new-key", dir.join("root.key").to_str().unwrap()]).expect(0);
    distribute("auth.key");
    distribute("root.key");
    join_all(nodes.iter().map(|node| node.start())).await;
    run(&nodes[0], "kms create payroll").expect(0);
    atoll(&["key", "init", "--add", "--dir", dir.to_str().unwrap()]).expect(0);
    distribute("auth.key");
    for node in nodes {
        run(node, "config reload").expect(0);
    }
    let versions = fs::read_to_string(dir.join("auth.key")).unwrap();
    fs::write(dir.join("auth.key"), versions.lines().last().unwrap()).unwrap();
    nodes[2].stop().await;
    nodes[2].start().await;
    run(&nodes[2], "status").expect(1);
    let verdict = run(&nodes[2], "node check stop us-east-2").expect(1).stdout;
    assert!(verdict.contains("atoll kms reseal"), "{verdict}");
    run(&nodes[1], "kms reseal").expect(0);
    run(&nodes[0], "node check stop us-east-2 --wait").expect(0);

    fs::remove_file(nodes[1].certificates().join("root.key")).unwrap();
    let verdict = run(&nodes[0], "node check stop us-east-2").expect(1).stdout;
    assert!(verdict.contains("atoll encryption status"), "{verdict}");
}
