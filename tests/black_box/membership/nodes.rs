//! Three-node regions survive the loss of one node without data loss and with little client impact.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Acknowledged, Cluster, DEADLINE, Load, Region, atoll, check, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_loss_of_any_node() {
    let cluster = Cluster::builder().regions(2).nodes(3).start().await;
    let nodes = cluster.nodes_of("us-east");
    let mut all = Acknowledged::default();
    for lost in 0..3 {
        let before: Vec<Load> = (0..3)
            .map(|index| Load::start(&nodes[index], &format!("before{lost}-{index}"), 2))
            .collect();
        for load in &before {
            load.wait_for_acknowledged(20).await;
        }
        nodes[lost].kill();
        for step in 1..3 {
            wait_until_writable(&nodes[(lost + step) % 3]).await;
        }
        let after: Vec<Load> = (1..3)
            .map(|step| (lost + step) % 3)
            .map(|index| Load::start(&nodes[index], &format!("without{lost}-{index}"), 2))
            .collect();
        for load in &after {
            load.wait_for_acknowledged(20).await;
        }
        for load in before.into_iter().chain(after) {
            all.merge(load.finish().await);
        }
        nodes[lost].start().await;
    }
    cluster.converged().await;
    for node in cluster.nodes() {
        all.assert_matches(node).await;
    }
}

/// Waits until a node accepts writes in all partitions. [`Load`] clients need this because they
/// stop at the first write with an unknown outcome.
pub(crate) async fn wait_until_writable(node: &Region) {
    for key in 0..64 {
        let path = format!("/v1/data/shop/registers/probe-{key}");
        let timeout = [("atoll-timeout-ms", "2000")];
        wait_until(&format!("{} accepts writes", node.node()), async || {
            match node.try_call("PUT", &path, &timeout, b"probe".to_vec()).await {
                Ok(response) => check(response.status < 300, response.text()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
    }
}

/// Increments a counter until stopped, retrying each increment across nodes. Returns the number of
/// increments and the highest latency.
pub(crate) async fn add_with_retries(
    nodes: Vec<Arc<Region>>,
    client: usize,
    is_stopped: Arc<AtomicBool>,
) -> (i64, Duration) {
    let mut adds = 0;
    let mut longest = Duration::ZERO;
    let mut turn = client;
    while !is_stopped.load(Ordering::Relaxed) {
        let started = Instant::now();
        let key = format!("client-{client}-{adds}");
        loop {
            turn += 1;
            let node = &nodes[turn % nodes.len()];
            let headers = [
                ("idempotency-key", key.as_str()),
                ("content-type", "application/json"),
            ];
            let path = format!("/v1/data/shop/counters/rolling-{client}");
            match node
                .try_call("POST", &path, &headers, b"{\"add\": 1}".to_vec())
                .await
            {
                Ok(response) if response.status == 200 => break,
                Ok(response) => assert!(started.elapsed() < DEADLINE, "{}", response.text()),
                Err(error) => assert!(started.elapsed() < DEADLINE, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        adds += 1;
        longest = longest.max(started.elapsed());
    }
    (adds, longest)
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_applies_writes_exactly_once() {
    let cluster = Cluster::builder().nodes(3).start().await;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = ["us-east", "eu-west", "ap-south"]
        .into_iter()
        .flat_map(|region| [region; 2])
        .enumerate()
        .map(|(client, region)| {
            let nodes = cluster.nodes_of(region).to_vec();
            let is_stopped = Arc::clone(&is_stopped);
            tokio::spawn(add_with_retries(nodes, client, is_stopped))
        })
        .collect();
    for node in cluster.nodes() {
        node.stop().await;
        node.start().await;
    }
    is_stopped.store(true, Ordering::Relaxed);
    let mut counts = Vec::new();
    for (client, adding) in clients.into_iter().enumerate() {
        let (adds, longest) = adding.await.unwrap();
        println!("client {client}: {adds} adds, the longest took {longest:?}");
        assert!(adds > 0);
        counts.push(adds);
    }
    cluster.converged().await;
    for node in cluster.nodes() {
        for (client, adds) in counts.iter().enumerate() {
            let found = node.count(&format!("rolling-{client}")).await;
            assert_eq!(found, *adds, "{}", node.node());
        }
    }
}

/// Retries a command until it succeeds, because the nodes it depends on may have only just started.
pub(crate) async fn run_until_success(node: &Region, arguments: &[&str]) {
    let url = node.url();
    let all: Vec<&str> = arguments
        .iter()
        .copied()
        .chain(["--endpoint", url.as_str()])
        .collect();
    wait_until(&format!("atoll {}", arguments.join(" ")), async || {
        let output = tokio::task::block_in_place(|| atoll(&all));
        check(
            output.code == Some(0),
            format!("{}{}", output.stdout, output.stderr),
        )
    })
    .await;
}

/// Runs `atoll node add` once, without waiting for the new node to start.
pub(crate) async fn add_node(member: &Region, node: &Region) {
    let url = member.url();
    let name = node.node();
    let adding = move || atoll(&["node", "add", &name, "--endpoint", &url]);
    tokio::task::spawn_blocking(adding).await.unwrap().expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_empty_disk_rejoins_after_remove_and_add() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let nodes = cluster.nodes_of("us-east");
    nodes[0].put("greeting", b"hello").await;
    nodes[2].stop().await;
    let empty = tempfile::tempdir().unwrap();
    nodes[2].set_data(empty.path());
    let changing = async {
        wait_until("the node logs that it must be added", async || {
            let log = nodes[2].log();
            check(
                log.contains("the region is running without this node: run `atoll node add us-east-3`"),
                log,
            )
        })
        .await;
        // The other nodes keep serving.
        nodes[0].put("greeting", b"hello again").await;
        let url = nodes[0].url();
        atoll(&["node", "add", "us-east-3", "--endpoint", &url])
            .expect(1)
            .expect_stderr(&["whose disk was lost", "`atoll node remove us-east-3` first"]);
        run_until_success(&nodes[1], &["node", "remove", "us-east-3"]).await;
        add_node(&nodes[0], &nodes[2]).await;
    };
    tokio::join!(nodes[2].start(), changing);
    assert_eq!(nodes[2].get("greeting").await.unwrap(), b"hello again");
    nodes[0].kill();
    wait_until_writable(&nodes[2]).await;
    nodes[0].start().await;
    cluster.converged().await;
}

/// Kills or removes nodes one at a time until a single node holds all data.
async fn shrink_to_one_node(us: &[Arc<Region>], eu: &Region) {
    // With three replicas, any node can fail, and the remaining nodes keep replicating to other
    // regions.
    us[0].kill();
    wait_until_writable(&us[1]).await;
    us[1].put("without the first", b"2").await;
    wait_until("the write reaches eu-west", async || {
        let found = eu.get("without the first").await;
        check(found.as_deref() == Some(b"2"), "not found")
    })
    .await;
    run_until_success(&us[2], &["node", "remove", "us-east-1"]).await;
    let remove = ["node", "remove", "us-east-2", "--fewer-replicas"];
    atoll(&[&remove[..], &["--endpoint", &us[2].url()]].concat()).expect_stderr(&["only one copy"]);
    run_until_success(&us[2], &[&remove[..], &["--force"]].concat()).await;
    let eventual = [("atoll-consistency", "eventual")];
    wait_until("the removed node rejects requests", async || {
        let path = "/v1/data/shop/registers/before";
        let response = us[1].try_call("GET", path, &eventual, Vec::new()).await.unwrap();
        let is_rejected = response.status == 503 && response.text().contains("was removed from its region");
        check(is_rejected, response.text())
    })
    .await;
    let url = us[2].url();
    let last = ["node", "remove", "us-east-3", "--endpoint", &url];
    wait_until("removal of the last node is rejected", async || {
        let output = tokio::task::block_in_place(|| atoll(&last));
        check(
            output.stderr.contains("us-east-3 is the only active node"),
            &output.stderr,
        )
    })
    .await;
    wait_until_writable(&us[2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_grows_and_shrinks_online() {
    let cluster = Cluster::builder().regions(2).nodes(3).prepare().await;
    let us = cluster.nodes_of("us-east");
    let eu = cluster.nodes_of("eu-west");
    // Initially, every regions.toml lists only the first node of us-east.
    let all = std::fs::read_to_string(us[0].config()).unwrap();
    let second = all.find("[[region.node]]\nid = \"us-east-2\"").unwrap();
    let end = all.find("[[region]]\nid = \"eu-west\"").unwrap();
    let single_node_config = format!("{}{}", &all[..second], &all[end..]);
    let first: Vec<_> = eu.iter().chain([&us[0]]).collect();
    for node in &first {
        node.edit_config(|_| single_node_config.clone());
    }
    futures_util::future::join_all(first.iter().map(|node| node.start())).await;
    us[0].put("before", b"1").await;

    let is_stopped = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..2)
        .map(|client| {
            let nodes = vec![Arc::clone(&us[0])];
            let is_stopped = Arc::clone(&is_stopped);
            tokio::spawn(add_with_retries(nodes, client, is_stopped))
        })
        .collect();
    let url = us[0].url();
    let sink = "[[sink]]\nname = 'hook'\nurl = 'http://localhost'\nsecret_file = '/no/secret'";
    us[0].edit_config(|_| format!("{single_node_config}\n{sink}"));
    atoll(&["config", "reload", "--endpoint", &url])
        .expect(1)
        .expect_stderr(&["cannot read /no/secret"]);
    us[0].edit_config(|_| single_node_config.replace("us-east", "us-west"));
    atoll(&["config", "reload", "--endpoint", &url])
        .expect(1)
        .expect_stderr(&[
            "the configuration was not reloaded",
            "is no longer listed in region us-east",
        ]);
    for node in first {
        node.edit_config(|_| all.clone());
        let url = node.url();
        let reloaded = tokio::task::block_in_place(|| atoll(&["config", "reload", "--endpoint", &url]));
        assert!(reloaded.expect(0).stdout.contains("active since"));
    }
    for node in [&us[1], &us[2]] {
        tokio::join!(add_node(&us[0], node), node.start());
    }
    let listed = tokio::task::block_in_place(|| atoll(&["node", "list", "--endpoint", &url])).expect(0);
    assert_eq!(listed.stdout.matches("active").count(), 3, "{}", listed.stdout);
    assert!(
        listed.stdout.contains("all partitions are settled"),
        "{}",
        listed.stdout
    );
    is_stopped.store(true, Ordering::Relaxed);
    for (client, adding) in clients.into_iter().enumerate() {
        let (adds, longest) = adding.await.unwrap();
        println!("client {client}: {adds} adds, the longest took {longest:?}");
        assert!(adds > 0);
        assert_eq!(us[2].count(&format!("rolling-{client}")).await, adds);
    }
    shrink_to_one_node(us, &eu[1]).await;
    us[2].edit_config(|_| single_node_config.clone());
    atoll(&["config", "reload", "--endpoint", &us[2].url()])
        .expect(1)
        .expect_stderr(&["us-east-3 is no longer listed in region us-east"]);
    assert_eq!(us[2].get("before").await.unwrap(), b"1");
}

/// Waits until `node` reports that every partition has a leader and that exactly `nodes` nodes are
/// leaders.
async fn wait_for_leader_count(node: &Region, nodes: usize) {
    wait_until("leadership is distributed", async || {
        let status = node.status().await;
        let entries = status["nodes"].as_array().unwrap().iter();
        let led = entries.filter_map(|node| node["partitions_led"].as_u64());
        let led: Vec<u64> = led.filter(|led| *led > 0).collect();
        let covers_all_partitions = led.len() == nodes && led.iter().sum::<u64>() == 16;
        check(
            covers_all_partitions && status["leaderless"] == json!([]),
            &status,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_and_status_report_leaders() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let nodes = cluster.nodes_of("us-east");
    wait_until_writable(&nodes[0]).await;
    // The first node to win its elections leads all partitions until it has handed some over.
    for node in nodes {
        wait_for_leader_count(node, 3).await;
    }
    let mut leaders = std::collections::BTreeSet::new();
    for key in 0..64 {
        let path = format!("/v1/data/shop/registers/probe-{key}");
        // Leadership may still be moving to preferred leaders that started late.
        let leader = wait_until("all nodes report the same leader", async || {
            let mut reported = Vec::new();
            for node in nodes {
                let response = node.call("GET", &path, "").await.expect(200);
                reported.push(response.header("atoll-leader").to_owned());
            }
            let is_unanimous = reported
                .iter()
                .all(|name| *name == reported[0] && !name.is_empty());
            check(is_unanimous, format!("{reported:?}")).map(|()| reported.remove(0))
        })
        .await;
        leaders.insert(leader);
    }
    let names: Vec<String> = nodes.iter().map(|node| node.node()).collect();
    assert!(
        leaders.iter().all(|leader| names.contains(leader)),
        "{leaders:?} is not a subset of {names:?}"
    );
    assert!(
        leaders.len() > 1,
        "expected several leaders for 16 partitions, got {leaders:?}"
    );
    // A restarted node regains leadership of its preferred partitions.
    nodes[1].stop().await;
    wait_for_leader_count(&nodes[0], 2).await;
    nodes[1].start().await;
    wait_for_leader_count(&nodes[0], 3).await;
    let metrics = nodes[0].call("GET", "/metrics", "").await.expect(200).text();
    for name in [
        "atoll_partitions_led{",
        "atoll_elections_won_total{",
        "atoll_nodes_reachable{",
    ] {
        assert!(metrics.contains(name), "{name} is missing in {metrics}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_loss_reports_missing_nodes_and_fails_health_check() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let nodes = cluster.nodes_of("us-east");
    wait_until_writable(&nodes[0]).await;
    let state_of = |status: &Value, name: &str| {
        let nodes = status["nodes"].as_array().unwrap();
        let found = nodes.iter().find(|node| node["node"] == name);
        found.unwrap()["state"].as_str().unwrap().to_owned()
    };
    nodes[2].kill();
    let killed = nodes[2].node();
    wait_until("the remaining nodes lead all partitions", async || {
        let status = nodes[0].status().await;
        let is_suspected = state_of(&status, &killed) == "suspected";
        check(is_suspected && status["leaderless"] == json!([]), &status)
    })
    .await;
    nodes[1].kill();
    wait_until("the last node reports the loss of quorum", async || {
        let status = nodes[0].status().await;
        let reasons = status["reasons"].to_string();
        let is_reported = reasons.contains(&nodes[1].node()) && reasons.contains(&killed);
        let leaderless = status["leaderless"].as_array().unwrap();
        let covers_all_partitions =
            leaderless.len() == 1 && leaderless[0]["partitions"].as_array().unwrap().len() == 16;
        check(
            status["state"] == "unhealthy" && is_reported && covers_all_partitions,
            &status,
        )
    })
    .await;
    nodes[0].call("GET", "/health/region", "").await.expect(503);
    let path = "/v1/data/shop/registers/probe-1";
    wait_until("writes are rejected immediately", async || {
        let rejected = nodes[0].call("PUT", path, "x").await;
        let is_reported = rejected.status == 503 && rejected.text().contains("too few nodes");
        check(is_reported, rejected.text())
    })
    .await;
    let removing = ["node", "remove", &killed, "--endpoint", &nodes[0].url()];
    let rejected = tokio::task::block_in_place(|| atoll(&removing)).expect_stderr(&["Nothing was changed"]);
    assert!(!rejected.stderr.contains("may or may not"), "{}", rejected.stderr);
    let eventual = [("atoll-consistency", "eventual")];
    let read = nodes[0].try_call("GET", path, &eventual, Vec::new());
    assert_eq!(read.await.unwrap().expect(200).text(), "probe");
    nodes[1].start().await;
    nodes[0].wait_for_state("healthy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_reaches_all_nodes_of_the_region_and_those_that_start_later() {
    let cluster = Cluster::builder().regions(2).nodes(3).start().await;
    let us = cluster.nodes_of("us-east");
    let eu = cluster.nodes_of("eu-west");
    wait_until_writable(&us[0]).await;
    us[2].stop().await;
    us[0].pause("eu-west").await;
    for node in &us[..2] {
        node.wait_for_link("eu-west", "paused").await;
    }
    // Stops the node that received the pause before starting the node that missed it.
    us[0].stop().await;
    us[2].start().await;
    us[2].wait_for_link("eu-west", "paused").await;
    us[0].start().await;
    for node in us {
        node.wait_for_link("eu-west", "paused").await;
    }
    for node in eu {
        node.wait_for_link("us-east", "paused").await;
    }
    wait_until_writable(&us[1]).await;
    us[1].put("made-in-us", "x").await;
    assert_eq!(eu[0].get("made-in-us").await, None);
    // Resumes through the node that was down when the link was paused.
    us[2].resume("eu-west").await;
    cluster.linked().await;
    cluster.converged().await;
    assert_eq!(eu[0].get("made-in-us").await.unwrap(), b"x");
}
