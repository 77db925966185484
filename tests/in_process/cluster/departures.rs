//! Tests of decommissioning, evicting and readmitting regions.

use std::cell::Cell;
use std::collections::BTreeSet;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{Key, PartitionId, ReplicaId};
use atoll_core::model::records::change::{Change, Commit, Delta, EncodedCommit};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::time::Hlc;
use atoll_replication::partition::{CommitOrigin, PartitionMessage};
use serde_json::Value;

use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, Disk, TestCluster, check, s3_client, until, wait_until};

const STRONG: (&str, &str) = ("atoll-consistency", "strong");
const EU: &str = "/v1/cluster/regions/eu";

fn register(key: &str) -> String {
    format!("/v1/data/shop/registers/{key}")
}

fn layout(eu_nodes: usize, us_nodes: usize) -> ClusterBuilder {
    TestCluster::builder()
        .region("ap", 1)
        .region("eu", eu_nodes)
        .region("us", us_nodes)
}

/// Starts `ap`, `eu` and `us`, and makes `eu` the home of the namespace `shop`.
async fn start(eu_nodes: usize, us_nodes: usize) -> TestCluster {
    let cluster = Box::pin(layout(eu_nodes, us_nodes).start()).await;
    cluster
        .node("eu-1")
        .write("PUT /v1/data/shop", r#"{"home_region":"eu"}"#)
        .await;
    cluster.assert_writes_replicate("connected").await;
    cluster.converge().await;
    cluster
}

async fn wait_for_state(node: &ClusterNode, region: &str, state: &str) {
    wait_until(&format!("{region} is {state} on {}", node.id), async || {
        let detail = node
            .request_ok(&format!("GET /v1/cluster/regions/{region}"), "")
            .await
            .json();
        check(
            detail["state"] == state && (state != "removed" || detail["home_count"] == 0),
            detail,
        )
    })
    .await;
}

async fn wait_for_obstacle(node: &ClusterNode, text: &str) {
    wait_until(&format!("the departure waits for {text:?}"), async || {
        let detail = node.request_ok(&format!("GET {EU}"), "").await.json();
        check(detail["waiting_for"].to_string().contains(text), detail)
    })
    .await;
}

/// Tries to acquire a lock and returns the status.
async fn lock(node: &ClusterNode, name: &str) -> u16 {
    let target = format!("PUT {}", register(name));
    let response = node
        .request(&target, &[STRONG, ("if-none-match", "*")], node.id.as_str())
        .await;
    assert!(matches!(response.status.as_u16(), 204 | 412), "{response:?}");
    response.status.as_u16()
}

/// Writes a register and returns the session token.
async fn put(node: &ClusterNode, key: &str) -> String {
    let response = node.request_ok(&format!("PUT {}", register(key)), key).await;
    response.header("atoll-session").to_owned()
}

/// Reads a register with a session token, and returns the status and the new token.
async fn read(node: &ClusterNode, key: &str, token: &str) -> (u16, String) {
    let response = node
        .request(&format!("GET {}", register(key)), &[("atoll-session", token)], "")
        .await;
    assert!(matches!(response.status.as_u16(), 200 | 404), "{response:?}");
    (
        response.status.as_u16(),
        response.header("atoll-session").to_owned(),
    )
}

async fn set_partitioned(cluster: &TestCluster, region: &str, from: &str, is_partitioned: bool) {
    let nodes = cluster.nodes_of(region);
    let peer = from.parse().unwrap();
    let admin = &nodes[0].services().replication_admin;
    nodes[0].wait_until_formed().await;
    admin.set_paused(&peer, is_partitioned).await.unwrap();
    until(async || {
        nodes
            .iter()
            .all(|node| node.handles().peers.region(&peer).unwrap().is_paused() == is_partitioned)
    })
    .await;
}

fn node_names(cluster: &TestCluster, region: &str) -> Vec<String> {
    cluster
        .nodes_of(region)
        .iter()
        .map(|node| node.id.to_string())
        .collect()
}

async fn stop_nodes(cluster: &mut TestCluster, names: &[String]) {
    for name in names {
        cluster.stop_node(name).await;
    }
}

async fn start_nodes(cluster: &mut TestCluster, names: &[String]) {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    Box::pin(cluster.start_nodes(&names)).await;
}

async fn unshipped(node: &ClusterNode) -> Vec<Value> {
    let mut writes = Vec::new();
    let mut query = String::new();
    loop {
        let page = wait_until("all nodes respond", async || {
            let response = node.request(&format!("GET {EU}/unshipped{query}"), &[], "").await;
            let page = response.json();
            check(page["unreachable"] == serde_json::json!([]), &page).map(|()| page)
        })
        .await;
        assert_eq!(page["truncated"], 0);
        writes.extend(page["writes"].as_array().unwrap().iter().cloned());
        let Some(next) = page["next"].as_str() else {
            return writes;
        };
        query = format!("?after={next}");
    }
}

/// Adds a fourth region and decommissions `eu` while clients write and compete for locks.
async fn decommission_under_load(eu_nodes: usize, us_nodes: usize) {
    let mut cluster = start(eu_nodes, us_nodes).await;
    cluster.config = layout(eu_nodes, us_nodes).region("za", 1).config();
    Box::pin(cluster.start_new_nodes(&["za-1"])).await;
    let ap = cluster.node("ap-1");
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    let token = put(eu, "early").await;
    let is_done = Cell::new(false);
    let contend = async {
        let mut round = 0;
        while !is_done.get() {
            let name = format!("lock-{round}");
            let (one, other) = tokio::join!(lock(ap, &name), lock(us, &name));
            assert_eq!(BTreeSet::from([one, other]), BTreeSet::from([204, 412]), "{name}");
            round += 1;
        }
        round
    };
    let write_until_rejected = async {
        for count in 0.. {
            let response = eu
                .request(&format!("PUT {}", register(&format!("k{count}"))), &[], "v")
                .await;
            if response.status != 204 {
                response.problem_containing(503, "unavailable", "region eu");
                return count;
            }
        }
        unreachable!()
    };
    let retire = async {
        us.request_ok("POST /v1/cluster/regions?region=za&nodes=za-1=za-1:2", "")
            .await;
        wait_for_state(us, "za", "active").await;
        us.request_ok(&format!("POST {EU}/decommission"), "").await;
        wait_for_state(us, "eu", "removed").await;
        is_done.set(true);
    };
    let (rounds, acknowledged, ()) = tokio::join!(
        Box::pin(contend),
        Box::pin(write_until_rejected),
        Box::pin(retire)
    );
    wait_for_state(eu, "eu", "removed").await;
    let health = eu.request("GET /health/region", &[], "").await.expect(503).json();
    assert!(health["reasons"].to_string().contains("was removed"), "{health}");
    assert_eq!(unshipped(eu).await, Vec::<Value>::new());

    let names = node_names(&cluster, "eu");
    stop_nodes(&mut cluster, &names).await;
    for node in cluster.nodes() {
        wait_for_state(node, "eu", "removed").await;
        let (status, renewed) = read(node, "early", &token).await;
        let renewed = node.coordinator().sessions.decode_session(&renewed).unwrap();
        assert!(status == 200 && renewed.epoch > 0 && renewed.timestamp("eu".parse().unwrap()) == Hlc::ZERO);
        for count in 0..acknowledged {
            node.get("local_quorum", &register(&format!("k{count}")))
                .await
                .expect(200);
        }
        assert_eq!(lock(node, &format!("lock-{}", rounds - 1)).await, 412);
        let bounded = [("atoll-max-staleness-ms", "1000")];
        node.request(&format!("GET {}", register("early")), &bounded, "")
            .await
            .expect(200);
    }
    assert_eq!(
        cluster[0].request_ok("GET /v1/data/shop", "").await.json()["home_region"],
        "us"
    );
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test]
async fn decommission_of_single_node_region_loses_no_write_and_no_lock() {
    Box::pin(decommission_under_load(1, 3)).await;
}

#[tokio::test]
async fn decommission_of_multi_node_region_loses_no_write_and_no_lock() {
    Box::pin(decommission_under_load(3, 1)).await;
}

#[tokio::test]
async fn decommission_resumes_after_restart_and_ships_objects_and_uploads() {
    let mut cluster = start(1, 1).await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    eu.s3("PUT /photos", &[], "").await.expect(200);
    cluster.converge().await;
    set_partitioned(&cluster, "ap", "eu", true).await;
    let object = content("object", 100_000);
    let part = content("part", 50_000);
    eu.s3("PUT /photos/object", &[], &object).await.expect(200);
    let created = eu.s3("POST /photos/upload?uploads", &[], "").await.expect(200);
    let created = String::from_utf8_lossy(created.body.as_ref()).into_owned();
    let id = created
        .split("<UploadId>")
        .nth(1)
        .unwrap()
        .split('<')
        .next()
        .unwrap();
    let stored = eu
        .s3(
            &format!("PUT /photos/upload?partNumber=1&uploadId={id}"),
            &[],
            &part,
        )
        .await;
    let etag = stored.expect(200).header("etag").to_owned();

    us.request_ok(&format!("POST {EU}/decommission"), "").await;
    wait_for_obstacle(us, "ap has not reported").await;
    eu.request("GET /health/region", &[], "").await.expect(503);
    let rejected = eu.request(&format!("PUT {}", register("late")), &[], "v").await;
    rejected.problem_containing(503, "unavailable", "being decommissioned");
    let second = us
        .request("POST /v1/cluster/regions/ap/decommission", &[], "")
        .await;
    second.problem_containing(409, "conflict", "only one membership change");
    let homed = us
        .request("PUT /v1/data/other", &[], r#"{"home_region":"eu"}"#)
        .await;
    homed.problem_containing(409, "conflict", "being decommissioned");

    cluster.stop_node("eu-1").await;
    Box::pin(cluster.start_nodes(&["eu-1"])).await;
    set_partitioned(&cluster, "ap", "eu", false).await;
    wait_for_state(cluster.node("ap-1"), "eu", "removed").await;
    cluster.stop_node("eu-1").await;
    let ap = cluster.node("ap-1");
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    ap.s3(&format!("POST /photos/upload?uploadId={id}"), &[], &parts)
        .await
        .expect(200);
    assert!(ap.s3("GET /photos/upload", &[], "").await.body == part);
    assert!(ap.s3("GET /photos/object", &[], "").await.body == object);
    cluster.stop().await;
}

#[tokio::test]
async fn canceled_decommission_returns_region_to_service() {
    let cluster = start(1, 1).await;
    let us = cluster.node("us-1");
    set_partitioned(&cluster, "ap", "eu", true).await;
    us.request_ok(&format!("POST {EU}/decommission"), "").await;
    wait_for_obstacle(us, "ap has not reported").await;
    us.request_ok(&format!("DELETE {EU}/decommission"), "").await;
    cluster
        .node("eu-1")
        .write(&format!("PUT {}", register("k")), "v")
        .await;
    us.wait_for_value(&register("k"), "v").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_a_cancellation_does_not_confirm_a_decommission() {
    let mut cluster = start(1, 1).await;
    let ap = cluster.node("ap-1");
    let us = cluster.node("us-1");
    let decommission = format!("POST {EU}/decommission");
    set_partitioned(&cluster, "ap", "eu", true).await;
    us.request_ok(&decommission, "").await;
    wait_for_state(ap, "eu", "leaving").await;
    ap.request_ok(&decommission, "").await;

    // A pause would not hide the cancellation, because a rejected handshake carries the region list.
    cluster.stop_node("ap-1").await;
    let us = cluster.node("us-1");
    us.request_ok(&format!("DELETE {EU}/decommission"), "").await;
    cluster.stop_node("eu-1").await;
    cluster.stop_node("us-1").await;
    Box::pin(cluster.start_nodes(&["ap-1"])).await;

    let ap = cluster.node("ap-1");
    let rejected = ap
        .request(&decommission, &[("atoll-timeout-ms", "1000")], "")
        .await;
    rejected.problem_containing(503, "unavailable", "needs a majority of regions");
    cluster.stop().await;
}

/// Builds the next commit of `replica`, which sets a flag.
fn late_commit(node: &ClusterNode, replica: ReplicaId) -> (PartitionId, EncodedCommit) {
    let partition = node.partition_of("shop", "late");
    let change = Change {
        record: RecordId::new(
            "shop".parse().unwrap(),
            RecordType::Flag,
            Key::new("late").unwrap(),
        ),
        delta: Delta::FlagPut { enabled: true },
    };
    let view = node.partition_view(partition);
    let commit = Commit {
        origin: replica,
        first_seq: view.vector.get(&replica) + 1,
        hlc: view
            .timestamps
            .values()
            .max()
            .copied()
            .unwrap_or_default()
            .plus(1),
        deps: VersionVector::new(),
        changes: vec![change],
        notifications: Vec::new(),
    };
    (partition, EncodedCommit::from(commit))
}

/// Relays a late commit of `replica` to `node`, and asserts that it is not applied.
async fn assert_rejects_late_commit(node: &ClusterNode, replica: ReplicaId) {
    let (partition, commit) = late_commit(node, replica);
    let handle = &node.coordinator().writer.handles[usize::from(partition.0)];
    let seq = commit.commit.first_seq;
    let origin = CommitOrigin {
        region: "us".parse().unwrap(),
        receipts: None,
    };
    handle.send(PartitionMessage::Offer {
        origin,
        commits: vec![commit],
        permit: None,
    });
    handle.drain().await.unwrap();
    assert_eq!(node.partition_view(partition).vector.get(&replica), seq - 1);
}

/// Asserts that a node of a removed region serves neither records nor cached settings.
async fn assert_rejects_clients(node: &ClusterNode) {
    for path in [register("a").as_str(), "/v1/data/shop", "/v1/data"] {
        let response = node.get("eventual", path).await;
        response.problem_containing(503, "unavailable", "atoll region readmit");
    }
    let mut served = Vec::new();
    for target in [
        "GET /",
        "HEAD /photos",
        "GET /photos",
        "GET /photos?versioning",
        "GET /photos?policy",
    ] {
        if s3_client::send(node, target, &[], "").await.status != 503 {
            served.push(target);
        }
    }
    assert!(served.is_empty(), "{served:?}");
}

async fn evict_and_readmit(eu_nodes: usize, us_nodes: usize) {
    let mut cluster = start(eu_nodes, us_nodes).await;
    let eu = cluster.node("eu-1");
    cluster.node("ap-1").s3("PUT /photos", &[], "").await.expect(200);
    cluster.converge().await;
    // Only `ap` receives the lock, and `us` becomes the new home.
    set_partitioned(&cluster, "us", "eu", true).await;
    assert_eq!(lock(eu, "lock").await, 204);
    cluster
        .node("ap-1")
        .wait_for_value(&register("lock"), "eu-1")
        .await;
    set_partitioned(&cluster, "ap", "eu", true).await;
    let mut tokens = Vec::new();
    for key in ["a", "b", "c", "d", "e"] {
        tokens.push(put(eu, key).await);
    }
    let replica = eu.handles().local_replica.replica_for(PartitionId(0));
    let names = node_names(&cluster, "eu");
    stop_nodes(&mut cluster, &names).await;

    let ap = cluster.node("ap-1");
    let us = cluster.node("us-1");
    let plan = us
        .request_ok(&format!("POST {EU}/evict?dry_run=true"), "")
        .await
        .json();
    assert!(plan["state"] == "active" && plan["homes"][0] == "shop", "{plan}");
    assert!(plan["last_contact_ms"].is_u64(), "{plan}");
    us.request_ok(&format!("POST {EU}/evict"), "").await;
    assert_eq!((lock(ap, "lock").await, lock(ap, "new").await), (412, 204));
    for node in cluster.nodes() {
        wait_for_state(node, "eu", "removed").await;
        assert_eq!(read(node, "a", &tokens[0]).await.0, 404);
    }
    assert_rejects_late_commit(ap, replica).await;

    start_nodes(&mut cluster, &names).await;
    let eu = cluster.node("eu-1");
    wait_for_state(eu, "eu", "removed").await;
    assert_rejects_clients(eu).await;
    let status = eu.request_ok("GET /v1/cluster/status", "").await.json();
    assert!(status["reasons"].to_string().contains("was removed"), "{status}");
    let writes = unshipped(eu).await;
    let mut values: Vec<_> = writes
        .iter()
        .map(|write| write["value"].as_str().unwrap())
        .collect();
    values.sort_unstable();
    assert_eq!(values, ["a", "b", "c", "d", "e"]);

    let us = cluster.node("us-1");
    us.request_ok(&format!("POST {EU}/readmit"), "").await;
    for region in ["ap", "us"] {
        set_partitioned(&cluster, region, "eu", false).await;
    }
    until(async || {
        us.request_ok("GET /v1/cluster/status", "")
            .await
            .json()
            .to_string()
            .contains("before its removal")
    })
    .await;
    wait_for_state(eu, "eu", "removed").await;
    stop_nodes(&mut cluster, &names).await;
    for name in &names {
        cluster.replace_disk(name, Disk::default());
    }
    start_nodes(&mut cluster, &names).await;
    for node in cluster.nodes() {
        wait_for_state(node, "eu", "active").await;
        assert_eq!(read(node, "e", &tokens[4]).await.0, 404);
    }
    assert_rejects_late_commit(cluster.node("ap-1"), replica).await;
    cluster.assert_writes_replicate("readmitted").await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test]
async fn evicted_single_node_region_is_fenced_and_readmitted() {
    Box::pin(evict_and_readmit(1, 3)).await;
}

#[tokio::test]
async fn evicted_multi_node_region_is_fenced_and_readmitted() {
    Box::pin(evict_and_readmit(3, 1)).await;
}

#[tokio::test]
async fn region_that_missed_its_removal_cannot_rejoin_with_old_data() {
    let mut cluster = start(1, 1).await;
    cluster.stop_node("eu-1").await;
    let us = cluster.node("us-1");
    us.request_ok(&format!("POST {EU}/evict"), "").await;
    wait_for_state(us, "eu", "removed").await;
    us.request_ok(&format!("POST {EU}/readmit"), "").await;
    Box::pin(cluster.start_nodes(&["eu-1"])).await;
    wait_for_state(cluster.node("eu-1"), "eu", "removed").await;
    wait_for_state(cluster.node("us-1"), "eu", "joining").await;
    assert!(cluster.node("us-1").connections_to("eu").is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn eviction_is_checked_and_needs_force_without_a_majority() {
    let mut cluster = start(1, 1).await;
    let reject = async |cluster: &TestCluster, target: &str, status: u16, text: &str| {
        let response = cluster
            .node("us-1")
            .request(&format!("POST /v1/cluster/regions/{target}"), &[], "")
            .await;
        let code = match status {
            404 => "not_found",
            409 => "conflict",
            _ => "unavailable",
        };
        response.problem_containing(status, code, text);
    };
    reject(&cluster, "moon/evict", 404, "not a member").await;
    reject(&cluster, "us/evict?force=true", 409, "cannot evict itself").await;
    reject(&cluster, "eu/evict", 409, "is reachable").await;
    reject(&cluster, "eu/decommission?successor=eu", 409, "successor").await;
    reject(&cluster, "eu/readmit", 409, "cannot be readmitted").await;
    stop_nodes(&mut cluster, &["ap-1".to_owned(), "eu-1".to_owned()]).await;
    let us = cluster.node("us-1");
    until(async || {
        us.request_ok("GET /v1/cluster/regions/ap", "").await.json()["last_contact_ms"].as_u64() > Some(1500)
    })
    .await;
    reject(&cluster, "eu/evict", 409, "--force").await;
    reject(&cluster, "eu/decommission", 503, "is unreachable").await;
    assert_eq!(us.handles().peers.list().epoch().0, 1);

    // `ap` may have writes from `eu`, so the eviction waits until `ap` returns or is evicted too.
    us.request_ok(&format!("POST {EU}/evict?force=true"), "").await;
    wait_for_obstacle(us, "ap has not reported").await;
    us.request_ok("POST /v1/cluster/regions/ap/evict?force=true", "")
        .await;
    for region in ["ap", "eu"] {
        wait_for_state(us, region, "removed").await;
    }
    assert_eq!(lock(us, "lock").await, 204);
    us.get("global_quorum", &register("lock")).await.expect(200);
    reject(&cluster, "us/evict?force=true", 409, "last active region").await;
    cluster.stop().await;
}

#[tokio::test]
async fn leaving_region_survives_the_loss_of_all_other_regions() {
    let mut cluster = start(1, 1).await;
    cluster.stop_node("ap-1").await;
    let eu = cluster.node("eu-1");
    eu.request_ok(&format!("POST {EU}/decommission"), "").await;
    cluster.stop_node("us-1").await;
    let eu = cluster.node("eu-1");
    eu.write(&format!("DELETE {EU}/decommission?force=true"), "")
        .await;
    for region in ["ap", "us"] {
        eu.write(&format!("POST /v1/cluster/regions/{region}/evict?force=true"), "")
            .await;
    }
    wait_for_state(eu, "us", "removed").await;
    assert_eq!(lock(eu, "lock").await, 204);
    cluster.stop().await;
}
