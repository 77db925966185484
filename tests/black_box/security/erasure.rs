//! `atoll erase` removes values from every file of every node.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::harness::forensics::{Hit, search};
use crate::harness::{Cluster, CommandOutput, Region, atoll_with_input, check, free_port, wait_until};

/// The text repeats itself, so that compression hides it from a plain search.
const SECRET: &str = "forget-me-forget-me-forget-me-4711";
const KEPT: &str = "keep-this-keep-this-keep-this-0815";

fn run(node: &Region, arguments: &[&str], input: &str) -> CommandOutput {
    atoll_with_input(
        &[arguments, &["--endpoint", &node.url()]].concat(),
        input.as_bytes(),
    )
}

async fn start_all(cluster: &Cluster) {
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.linked().await;
}

/// Kills all nodes, so that a shutdown cannot clean up, and searches each node's data directory.
fn kill_and_search(cluster: &Cluster, text: &str) -> Vec<Vec<Hit>> {
    cluster.nodes().iter().for_each(|node| node.kill());
    let nodes = cluster.nodes().iter();
    nodes.map(|node| search(&node.data(), text)).collect()
}

/// Stores the secret under the key `user` in a value that is overwritten, in values that lose a
/// conflict, in a set member and in small and large objects.
async fn write_secret(cluster: &Cluster) {
    let us = cluster.us();
    let eu = cluster.eu();
    let value = SECRET.repeat(20);
    us.put("user", value.clone()).await;
    us.put("user", "overwritten").await;
    us.change_set("user", &[SECRET], &[]).await;
    cluster.converged().await;
    us.pause("eu-west").await;
    for node in [us, eu] {
        node.put("user", format!("{value} in {}", node.id)).await;
        node.change_map("user", json!({"field": [&value, node.id]}), &[])
            .await;
    }
    us.resume("eu-west").await;
    cluster.linked().await;
    us.put("other", KEPT.repeat(20)).await;
    wait_until("the bucket exists", async || {
        let created = run(us, &["bucket", "create", "shop"], "");
        check(created.code == Some(0), created.stderr)
    })
    .await;
    for (object, bytes) in [
        ("shop/user", SECRET.repeat(2000)),
        ("shop/other", KEPT.repeat(2000)),
        ("shop/user", value),
        ("shop/user", SECRET.repeat(3000)),
    ] {
        run(us, &["object", "put", "-", object], &bytes).expect(0);
    }
    cluster.converged().await;
    for node in cluster.nodes() {
        assert_eq!(node.conflicts().await.len(), 2);
        wait_until("the node has fetched the object", async || {
            let hits = search(&node.data().join("chunks"), &SECRET.repeat(3000));
            check(!hits.is_empty(), node.node())
        })
        .await;
    }
}

async fn erased_values_are_in_no_file(nodes: usize) {
    let cluster = Cluster::builder()
        .regions(2)
        .nodes(nodes)
        .partitions(8)
        .prepare()
        .await;
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let s3 = format!("{quic}s3 = \"127.0.0.1:{}\"\n", free_port());
        cluster
            .nodes()
            .iter()
            .for_each(|each| each.edit_config(|text| text.replace(&quic, &s3)));
    }
    start_all(&cluster).await;
    write_secret(&cluster).await;
    let us = cluster.us();
    let eu = cluster.eu();
    // A restart moves the write-ahead log into compressed tables.
    for hits in kill_and_search(&cluster, SECRET) {
        assert!(
            hits.iter()
                .any(|hit| hit.path.extension().is_some_and(|name| name == "log")),
            "{hits:?}"
        );
    }
    start_all(&cluster).await;
    us.put("user", SECRET).await;
    run(us, &["erase", "key", "shop", "user"], "")
        .expect(2)
        .expect_stderr(&["--yes"]);
    us.pause("eu-west").await;
    let started = run(
        us,
        &["erase", "key", "shop", "user", "--yes", "--no-wait", "--json"],
        "",
    );
    let started: Value = serde_json::from_str(&started.expect(0).stdout).unwrap();
    let id = started["id"].as_str().unwrap();
    let status = run(us, &["erase", "status", id], "").expect(1).stdout;
    assert!(status.contains("region eu-west has not confirmed"), "{status}");

    // The search finds the secret before the erasure completes, and the erasure survives the crash.
    for hits in kill_and_search(&cluster, SECRET) {
        let has = |extension: &str| {
            let mut hits = hits.iter().filter(|hit| hit.is_encoded);
            hits.any(|hit| hit.path.extension().is_some_and(|name| name == extension))
        };
        assert!(has("sst") && has("segment"), "{hits:?}");
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    wait_until("the link is resumed", async || {
        let response = us.call("POST", "/v1/cluster/links/eu-west/resume", "").await;
        check(response.status == 204, response.text())
    })
    .await;
    wait_until("the erasure is complete", async || {
        let status = run(eu, &["erase", "status", id], "");
        check(status.code == Some(0), status.stdout + &status.stderr)
    })
    .await;
    for hits in kill_and_search(&cluster, SECRET) {
        assert_eq!(hits, []);
    }
    // The search can still read the rewritten files.
    for node in cluster.nodes() {
        let hits = search(&node.data(), KEPT);
        assert!(hits.iter().any(|hit| hit.is_encoded), "{hits:?}");
    }

    start_all(&cluster).await;
    let listed = run(us, &["erase", "list"], "").expect(0).stdout;
    assert!(listed.starts_with(id) && listed.contains("complete"), "{listed}");
    for node in [us, eu] {
        assert_eq!(node.get("user").await, None);
        assert_eq!(node.get("other").await.unwrap(), KEPT.repeat(20).as_bytes());
        let object = run(node, &["object", "get", "shop/other", "-"], "").expect(0);
        assert!(object.stdout == KEPT.repeat(2000));
    }
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_values_are_in_no_file_of_single_node_regions() {
    erased_values_are_in_no_file(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_values_are_in_no_file_of_multi_node_regions() {
    erased_values_are_in_no_file(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erase_waits_for_completion_and_leaves_no_set_member_in_the_manifest() {
    let cluster = Cluster::builder().regions(1).nodes(1).partitions(1).start().await;
    let us = cluster.us();
    // This member is the last key of its table, and the manifest lists that key.
    us.change_set("user", &[SECRET], &[]).await;
    us.kill();
    us.start().await;
    let is_manifest = |hit: &Hit| hit.path.to_string_lossy().contains("MANIFEST");
    assert!(kill_and_search(&cluster, SECRET)[0].iter().any(is_manifest));
    us.start().await;
    let erased = run(us, &["erase", "prefix", "shop", "us", "--yes"], "")
        .expect(0)
        .stdout;
    assert!(
        erased.contains("1 row deleted") && erased.contains("gone from disk"),
        "{erased}"
    );
    assert_eq!(kill_and_search(&cluster, SECRET)[0], []);
}
