//! A region splits its Raft groups as it grows, without losing acknowledged writes (decision 0063).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use rustix::process::Signal;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::harness::{Cluster, DEADLINE, Load, Region, check, free_port, wait_for_count, wait_until};
use crate::membership::nodes::{run_until_success, wait_until_writable};
use crate::membership::placement::replica_count;

/// Number of groups after the first split, including the region group.
const GROUPS_AFTER_SPLIT: usize = 10;

/// Starts the first three nodes, then reloads them with a configuration that lists all `nodes`.
/// Also returns the S3 URL of each node.
async fn start(nodes: usize, partitions: usize) -> (Cluster, Vec<String>) {
    let builder = Cluster::builder().regions(1).nodes(nodes).replication_factor(3);
    let cluster = builder.partitions(partitions).prepare().await;
    let mut all = std::fs::read_to_string(cluster.us().config()).unwrap();
    let mut s3_urls = Vec::new();
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let s3 = format!("127.0.0.1:{}", free_port());
        all = all.replace(&quic, &format!("{quic}s3 = \"{s3}\"\n"));
        s3_urls.push(format!("http://{s3}"));
    }
    let fourth = all.find("[[region.node]]\nid = \"us-east-4\"").unwrap();
    let tables = all.find("[http]").unwrap();
    let initial = &cluster.nodes()[..3];
    for node in initial {
        node.edit_config(|_| [&all[..fourth], &all[tables..]].concat());
    }
    join_all(initial.iter().map(|node| node.start())).await;
    wait_until_writable(cluster.us()).await;
    for node in cluster.nodes() {
        node.edit_config(|_| all.clone());
    }
    for node in initial {
        run_until_success(node, &["config", "reload"]).await;
    }
    wait_until_writable(cluster.us()).await;
    (cluster, s3_urls)
}

/// Starts `node` and returns as soon as its addition to the region is committed.
async fn add(cluster: &Cluster, node: &Region) {
    node.spawn(&[]);
    let path = format!("/v1/cluster/nodes/{}/add", node.node());
    wait_until("the node is added", async || {
        let response = cluster.us().call("POST", &path, "").await;
        check(response.status < 300, response.text())
    })
    .await;
}

/// Waits until the node list that `node` returns satisfies `condition`.
async fn wait_for_view(node: &Region, description: &str, condition: impl Fn(&Value) -> bool) {
    wait_until(description, async || {
        let response = node.try_call("GET", "/v1/cluster/nodes", &[], Vec::new()).await;
        let response = response.map_err(|error| error.to_string())?;
        check(
            response.status == 200 && condition(&response.json()),
            response.text(),
        )
    })
    .await;
}

fn has_split(view: &Value) -> bool {
    view["groups"].as_array().unwrap().len() == GROUPS_AFTER_SPLIT
}

fn is_settled(view: &Value) -> bool {
    has_split(view) && view["settled"] == view["partitions"]
}

/// Adds a fourth node under load, and kills all nodes when `trigger` returns.
async fn kill_region_around_split(trigger: impl AsyncFnOnce(&Region)) {
    let (cluster, _) = start(4, 16).await;
    let nodes = cluster.nodes();
    let load = Load::start(&nodes[1], "split", 4);
    load.wait_for_acknowledged(100).await;
    add(&cluster, &nodes[3]).await;
    trigger(&nodes[0]).await;
    for node in nodes {
        node.signal(Signal::KILL);
    }
    join_all(nodes.iter().map(|node| node.wait_for_exit())).await;
    let acknowledged = load.finish().await;
    join_all(nodes.iter().map(|node| node.start())).await;
    wait_until_writable(&nodes[3]).await;
    for node in nodes {
        wait_for_view(node, "the split completes", is_settled).await;
        acknowledged.assert_matches(node).await;
    }
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

/// <https://github.com/yugabyte/yugabyte-db/issues/13342>
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_region_crash_right_after_split() {
    kill_region_around_split(async |node| wait_for_view(node, "one node has split", has_split).await).await;
}

/// <https://github.com/yugabyte/yugabyte-db/issues/7398>
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn acknowledged_writes_survive_region_crash_at_various_times_around_split() {
    for delay_ms in [0, 25, 50, 100, 250, 1000] {
        println!("killing the region {delay_ms} ms after adding a node");
        kill_region_around_split(async |_| sleep(Duration::from_millis(delay_ms)).await).await;
    }
}

/// The registers or the objects of a region.
#[derive(Clone)]
struct Collection {
    client: reqwest::Client,
    /// URL of the collection on each node.
    urls: Vec<String>,
    value_bytes: usize,
    /// Delay between the writes of one client.
    pause: Duration,
}

#[derive(Default)]
struct Progress {
    sent: AtomicU64,
    is_stopped: AtomicBool,
}

struct Outcomes {
    collection: Collection,
    acknowledged: Vec<String>,
    failures: Vec<String>,
    longest: Duration,
}

impl Collection {
    fn value(&self, key: &str) -> String {
        key.repeat(self.value_bytes / key.len())
    }

    /// Writes new keys through one node. Unlike [`Load`], continues after any failure.
    async fn write(self, node: usize, progress: Arc<Progress>) -> Outcomes {
        let mut acknowledged = Vec::new();
        let mut failures = Vec::new();
        let mut longest = Duration::ZERO;
        while !progress.is_stopped.load(Ordering::Relaxed) {
            let key = format!("key-{}", progress.sent.fetch_add(1, Ordering::Relaxed));
            let request = self.client.put(format!("{}/{key}", self.urls[node]));
            let started = Instant::now();
            match request.body(self.value(&key)).send().await {
                Ok(response) if response.status().is_success() => acknowledged.push(key),
                Ok(response) => failures.push(format!("{} {:?}", response.status(), response.text().await)),
                Err(error) => failures.push(error.to_string()),
            }
            longest = longest.max(started.elapsed());
            sleep(self.pause).await;
        }
        Outcomes {
            collection: self,
            acknowledged,
            failures,
            longest,
        }
    }

    /// Reads every key, rotating through all nodes.
    async fn assert_contains(&self, keys: &[String]) {
        let reads = stream::iter(keys.iter().zip(self.urls.iter().cycle()));
        reads
            .for_each_concurrent(8, async |(key, url)| {
                let response = self.client.get(format!("{url}/{key}")).send().await.unwrap();
                let body = response.text().await.unwrap();
                assert!(body == self.value(key), "{url}/{key}: {body:.500}");
            })
            .await;
    }
}

/// <https://github.com/camunda/camunda/issues/40036>
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn region_grows_from_three_to_nine_nodes_under_load() {
    let (cluster, s3_urls) = start(9, 64).await;
    let nodes = cluster.nodes();
    run_until_success(cluster.us(), &["bucket", "create", "photos"]).await;
    let registers = Collection {
        client: reqwest::Client::builder()
            .no_proxy()
            .timeout(DEADLINE)
            .build()
            .unwrap(),
        urls: nodes
            .iter()
            .map(|node| node.url() + "/v1/data/shop/registers")
            .collect(),
        value_bytes: 256,
        pause: Duration::from_millis(10),
    };
    let objects = Collection {
        client: registers.client.clone(),
        urls: s3_urls.into_iter().map(|url| url + "/photos").collect(),
        value_bytes: 100_000,
        pause: Duration::from_millis(500),
    };
    let progress = Arc::new(Progress::default());
    let mut writers = JoinSet::new();
    for node in 0..3 {
        for collection in [&registers, &registers, &objects] {
            writers.spawn(collection.clone().write(node, Arc::clone(&progress)));
        }
    }
    let sent = || progress.sent.load(Ordering::Relaxed);
    wait_for_count("the region has data", 1000, async || sent()).await;

    let started = Instant::now();
    let sent_before = sent();
    for node in &nodes[3..] {
        add(&cluster, node).await;
        wait_for_view(node, "the replicas have moved", is_settled).await;
    }
    // Each node leads one group of seven partitions. One node also leads the region group.
    wait_for_view(cluster.us(), "leadership is even", |view| {
        let mut nodes = view["nodes"].as_array().unwrap().iter();
        is_settled(view) && nodes.all(|node| node["leads"] == 7 || node["leads"] == 8)
    })
    .await;
    // Each node holds three groups of seven partitions, and the region group.
    wait_until("replicas are even", async || {
        let counts = join_all(nodes.iter().map(|node| replica_count(node))).await;
        check(counts == [22; 9], format!("{counts:?}"))
    })
    .await;
    progress.is_stopped.store(true, Ordering::Relaxed);
    let elapsed = started.elapsed();
    let total = sent() - sent_before;

    let outcomes = writers.join_all().await;
    let failures: Vec<_> = outcomes.iter().flat_map(|writer| &writer.failures).collect();
    let failed = failures.len() as u64;
    let longest = outcomes.iter().map(|writer| writer.longest).max().unwrap();
    println!("grew in {elapsed:?}; the longest write took {longest:?}");
    println!("{failed} of {total} writes failed: {failures:#?}");
    for writer in &outcomes {
        assert!(!writer.acknowledged.is_empty());
        writer.collection.assert_contains(&writer.acknowledged).await;
    }
    // The clients never retry, so a write that is in flight during a leader change can fail.
    assert!(failed * 100 <= total, "more than 1% of the writes failed");
    cluster.converged().await;
    cluster.stop_and_verify().await;
}
