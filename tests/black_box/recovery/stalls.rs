//! A node either makes progress, or returns errors and fails its probe (decision 0107).

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::harness::{Cluster, Region, check, wait_until};

const REGISTERS: &str = "/v1/data/shop/registers";
const HUNG: Duration = Duration::from_secs(3600);

async fn start_three_nodes() -> Cluster {
    let cluster = Cluster::builder().regions(1).nodes(3).with_faults().start().await;
    cluster.nodes()[0].put("k", "v").await;
    cluster
}

async fn wait_for_probe(node: &Region, status: u16) {
    wait_until("the probe's status", async || {
        let probe = node.call("GET", "/health/region", "").await;
        check(probe.status == status, probe.text())
    })
    .await;
}

/// Raises the round-trip time in steps of 100 ms, so that no node is suspected.
async fn slow_down(cluster: &Cluster, round_trip_ms: u64) {
    for step in 1..=round_trip_ms / 100 {
        cluster.delay(cluster.nodes(), cluster.nodes(), Duration::from_millis(50 * step));
        sleep(Duration::from_millis(400)).await;
    }
    sleep(Duration::from_secs(2)).await;
}

/// Sends a request in a session, updates the token and returns the status.
async fn send(region: &Region, token: &mut String, method: &str, suffix: &str) -> u16 {
    let mut headers = vec![("atoll-timeout-ms", "5000")];
    if !token.is_empty() {
        headers.push(("atoll-session", token.as_str()));
    }
    let path = format!("{REGISTERS}{suffix}");
    let response = region
        .try_call(method, &path, &headers, Vec::new())
        .await
        .unwrap();
    if response.status < 500 {
        response.header("atoll-session").clone_into(token);
    }
    response.status
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for many slow round trips"]
async fn requests_succeed_without_leases() {
    let cluster = start_three_nodes().await;
    let first = &cluster.nodes()[0];
    let settings = r#"{"home_region": "us-east", "default_consistency": "strong"}"#;
    first.call("PUT", "/v1/data/bank", settings).await.expect(200);
    slow_down(&cluster, 900).await;
    for node in cluster.nodes() {
        assert_eq!(send(node, &mut String::new(), "GET", "/k").await, 200);
        let path = format!("/v1/data/bank/registers/{}", node.node());
        node.call("PUT", &path, "v").await.expect(204);
        node.call("GET", "/health/region", "").await.expect(200);
    }
    first
        .call("GET", "/v1/data/shop/changes?follow=false", "")
        .await
        .expect(200);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for many slow round trips"]
async fn probe_fails_while_round_trips_are_too_slow_for_writes() {
    let cluster = start_three_nodes().await;
    slow_down(&cluster, 2000).await;
    for node in cluster.nodes() {
        wait_for_probe(node, 503).await;
    }
    cluster.delay(cluster.nodes(), cluster.nodes(), Duration::ZERO);
    for node in cluster.nodes() {
        wait_for_probe(node, 200).await;
        assert_eq!(send(node, &mut String::new(), "PUT", "/k").await, 204);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a slow election"]
async fn slow_region_elects_a_leader() {
    let cluster = start_three_nodes().await;
    slow_down(&cluster, 900).await;
    let written = cluster.nodes()[0].put("k", "before").await;
    let nodes = cluster.nodes().iter();
    let (leaders, followers): (Vec<_>, Vec<_>) =
        nodes.partition(|node| node.node() == written.header("atoll-leader"));
    leaders[0].kill();
    assert_eq!(followers[0].get("k").await.unwrap(), b"before");
    followers[1].put("k", "after").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the feed's grace period"]
async fn watch_fails_on_an_isolated_node() {
    let cluster = start_three_nodes().await;
    let url = format!(
        "{}/v1/data/shop/changes?heartbeat_ms=500",
        cluster.nodes()[0].url()
    );
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let feed = client.get(url).send().await.unwrap();
    assert!(feed.status().is_success());
    cluster.isolate(&cluster.nodes()[..1]);
    let events = timeout(Duration::from_secs(20), feed.text()).await;
    let events = events.expect("the feed must end").unwrap();
    assert!(events.lines().last().unwrap().contains("unavailable"), "{events}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the stall timeouts"]
async fn probe_fails_while_the_disks_of_the_other_nodes_hang() {
    let cluster = start_three_nodes().await;
    let (healthy, others) = cluster.nodes().split_first().unwrap();
    for node in others {
        node.faults().set_sync_delay(HUNG);
    }
    assert!(send(healthy, &mut String::new(), "PUT", "/k").await >= 500);
    wait_for_probe(healthy, 503).await;
    for node in others {
        node.faults().set_sync_delay(Duration::ZERO);
    }
    wait_for_probe(healthy, 200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the stall timeout"]
async fn hung_object_disk_fails_uploads_and_the_probe() {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(1)
        .with_faults()
        .with_s3()
        .start()
        .await;
    let node = &cluster.nodes()[0];
    node.try_s3("PUT", "/photos", &[], Vec::new())
        .await
        .unwrap()
        .expect(200);
    // The first upload creates the directory.
    let first = node.try_s3("PUT", "/photos/a", &[], vec![1; 300_000]).await;
    first.unwrap().expect(200);
    let chunks = node.data().join("chunks");
    for (delay, status) in [(HUNG, 503), (Duration::ZERO, 200)] {
        node.faults().set_sync_delay_under(&chunks, delay);
        let upload = node.try_s3("PUT", "/photos/a", &[], vec![7; 300_000]).await;
        upload.unwrap().expect(status);
        wait_for_probe(node, status).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for request timeouts"]
async fn crashed_region_blocks_only_the_partitions_of_unreplicated_writes() {
    let cluster = Cluster::builder()
        .regions(3)
        .nodes(1)
        .partitions(64)
        .with_faults()
        .start()
        .await;
    let token = &mut String::new();
    assert_eq!(send(cluster.us(), token, "PUT", "/replicated").await, 204);
    cluster.converged().await;
    cluster.isolate(cluster.nodes_of("us-east"));
    assert_eq!(send(cluster.us(), token, "PUT", "/lost").await, 204);
    assert_eq!(send(cluster.us(), token, "GET", "/replicated").await, 200);
    assert_eq!(send(cluster.us(), token, "GET", "").await, 200);
    for number in 0..40 {
        assert_eq!(send(cluster.us(), token, "GET", &format!("/{number}")).await, 404);
    }
    let headers = [
        ("atoll-session", token.as_str()),
        ("atoll-consistency", "global_quorum"),
        ("atoll-timeout-ms", "2000"),
    ];
    let path = format!("{REGISTERS}/lost");
    let unconfirmed = cluster.us().try_call("PUT", &path, &headers, Vec::new()).await;
    let problem = unconfirmed.unwrap().expect(504).json();
    problem["session"].as_str().unwrap().clone_into(token);
    cluster.us().kill();
    assert_eq!(send(cluster.eu(), token, "GET", "/replicated").await, 200);
    assert_eq!(send(cluster.eu(), token, "PUT", "/new").await, 204);
    assert_eq!(send(cluster.ap(), token, "GET", "/new").await, 200);
    assert_eq!(send(cluster.ap(), token, "GET", "/lost").await, 504);
    assert_eq!(send(cluster.eu(), token, "GET", "").await, 504);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts six nodes twice"]
async fn node_serves_as_soon_as_it_passes_its_probe() {
    let cluster = Cluster::builder().regions(2).nodes(3).prepare().await;
    for _ in 0..2 {
        let clients = cluster.nodes().iter().map(|node| async move {
            node.start().await;
            wait_for_probe(node, 200).await;
            for number in 0..8 {
                let key = format!("/{}-{number}", node.node());
                for (method, status) in [("PUT", 204), ("DELETE", 204), ("GET", 404)] {
                    assert_eq!(send(node, &mut String::new(), method, &key).await, status);
                }
            }
        });
        futures_util::future::join_all(clients).await;
        for node in cluster.nodes() {
            node.kill();
        }
    }
}
