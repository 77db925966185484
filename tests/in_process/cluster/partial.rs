//! Tests, over QUIC, that nodes holding only some partitions serve all requests by forwarding to
//! the other nodes of their region.

use std::ops::ControlFlow;
use std::time::Duration;

use atoll_coordinator::request::response::Response;
use atoll_core::format::PeerRequest;
use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::model::RequestError;
use atoll_core::model::consensus::{LEASE_MS, REGION_GROUP};
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::RecordType;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::{
    Action, Operation, PageRequest, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::harness::api_client::{TestResponse, token};
use crate::harness::{ClusterNode, DEADLINE, LEVELS, TestCluster, check, until, wait_until};

const KEYS: usize = 24;

#[track_caller]
fn assert_response(response: &TestResponse, status: u16, expected: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert!(
        response.status == status && body.contains(expected),
        "{response:?}"
    );
}

async fn start_region(nodes: usize) -> TestCluster {
    TestCluster::builder()
        .region("eu", nodes)
        .partitions(8)
        .start()
        .await
}

/// Starts four nodes. The last node leads no partition and holds only the region group's partition.
async fn start_with_empty_node() -> TestCluster {
    let cluster = start_region(4).await;
    wait_until("eu-4 is drained", async || {
        let drained = cluster[0]
            .request("POST /v1/cluster/nodes/eu-4/drain", &[], "")
            .await;
        let nodes = cluster[0].get("local_quorum", "/v1/cluster/nodes").await;
        let nodes: Value = serde_json::from_slice(&nodes.body).unwrap();
        let last = &nodes["nodes"][3];
        let is_drained = last["votes"] == 0 && last["leads"] == 0 && last["state"] == "drained";
        let is_settled = nodes["settled"] == nodes["partitions"];
        check(is_drained && is_settled, format!("{drained:?} {nodes:#}"))
    })
    .await;
    for partition in cluster.config.partitions.ids().skip(1) {
        cluster[3].hide_replica(partition);
    }
    cluster
}

/// Executes `request` as if another node in the region had forwarded it.
async fn execute_forwarded(cluster: &TestCluster, index: usize, request: Request) -> Response {
    let request = PeerRequest::Execute(Box::new(request));
    cluster[index].request_from(&cluster[1], &request).await
}

/// Waits until a node holds the lease of the region group, which requires recently acknowledged
/// heartbeats.
async fn wait_for_lease(cluster: &TestCluster) {
    let leads = |node: &ClusterNode| node.handles().groups.leads_by_lease(REGION_GROUP.first);
    until(async || cluster.nodes().iter().any(leads)).await;
}

/// Deletes from each node's store the partitions that the node does not hold.
fn wipe_unheld_partitions(cluster: &TestCluster) {
    for node in cluster.nodes() {
        let disk = &node.disk.store;
        let is_lost = |id: &PartitionId| !node.holds(*id);
        let mut set = WriteSet::new();
        for partition in cluster.config.partitions.ids().filter(is_lost) {
            let range = RowKey::partition_range(partition);
            set.delete_range(Family::Rows, &range.from, &range.to);
        }
        disk.scan(Family::Names, &[], &[u8::MAX], &mut |key, _| {
            let record = NameKey::decode(key).unwrap().0;
            let partition = partition_of(&record.namespace, &record.key, cluster.config.partitions);
            if is_lost(&partition) {
                set.delete(Family::Names, key);
            }
            ControlFlow::Continue(())
        })
        .unwrap();
        disk.write(&[set], Durability::Synced).unwrap();
    }
}

/// Asserts that a listing returns every key, with large and small pages.
async fn list_all(cluster: &TestCluster, index: usize, level: &str) {
    let expected: Vec<String> = (0..KEYS).map(|key| format!("r{key:02}")).collect();
    for limit in [1000, 5] {
        let mut found = Vec::new();
        let mut after = String::new();
        loop {
            let path = format!("/v1/data/shop/registers?prefix=r&limit={limit}{after}");
            let response = cluster[index].get(level, &path).await.expect(200);
            assert_eq!(response.header("atoll-consistency"), level);
            assert!(!response.header("atoll-session").is_empty());
            assert_eq!(
                response.header("atoll-leader"),
                "",
                "a listing has no single leader"
            );
            let page = response.json();
            let keys = page["keys"].as_array().unwrap();
            assert!(keys.len() <= limit);
            found.extend(keys.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => break,
            }
        }
        assert_eq!(found, expected, "{level} on node {index} with limit {limit}");
    }
}

/// Asserts that requests spanning all partitions give the same result on every node.
async fn assert_same_on_all_nodes(cluster: &TestCluster) {
    let mut digests = Vec::new();
    for index in 0..cluster.nodes().len() {
        let get_json = async |path: &str| cluster[index].get("local_quorum", path).await.json();
        assert_eq!(
            get_json("/v1/data").await["namespaces"],
            json!(["shop"]),
            "at {index}"
        );
        assert_eq!(get_json("/v1/cluster/conflicts").await["conflicts"], json!([]));
        digests.push(get_json("/v1/cluster/digest").await);
        // The conflict policy cannot change while any node has data in the namespace.
        let policy = r#"{"home_region": "eu", "conflict_policy": "siblings"}"#;
        cluster[index]
            .request("PUT /v1/data/shop", &[], policy)
            .await
            .expect(409);
    }
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:#?}");
}

/// Writes records of each type through the node that holds no partitions.
async fn write_all_record_types(cluster: &TestCluster) {
    for key in 0..KEYS {
        let batch = json!({"operations": [
            {"op": "put", "type": "register", "key": format!("{{b{key:02}}}:one"), "value": "1"},
            {"op": "add", "type": "counter", "key": format!("{{b{key:02}}}:two"), "add": 2},
        ]});
        for (target, body) in [
            ("PUT /v1/data/shop/registers/r", &*key.to_string()),
            ("POST /v1/data/shop/counters/c", r#"{"add": 3}"#),
            ("POST /v1/data/shop/sets/s", r#"{"add": ["a", "b"]}"#),
            ("POST /v1/data/shop/maps/m", r#"{"set": {"f": 1}}"#),
        ] {
            cluster[3].request_ok(&format!("{target}{key:02}"), body).await;
        }
        let member = format!("PUT /v1/data/shop/sets/s{key:02}/c");
        cluster[3].request_ok(&member, "").await;
        let target = "POST /v1/data/shop/batch";
        cluster[3].request_ok(target, &batch.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_replicas_serves_all_requests() {
    let cluster = start_with_empty_node().await;
    cluster[3]
        .request_ok("PUT /v1/data/shop", r#"{"home_region": "eu"}"#)
        .await;
    write_all_record_types(&cluster).await;
    let created = [("if-none-match", "*"), ("atoll-consistency", "strong")];
    let target = "PUT /v1/data/shop/registers/r05";
    let response = cluster[3].request(target, &created, "again").await;
    let problem = response.problem(412, "precondition_failed");
    assert_eq!(problem["current_etag"], response.header("etag"));
    let missing = cluster[3]
        .get("local_quorum", "/v1/data/shop/registers/none")
        .await;
    for response in [response, missing.expect(404)] {
        assert_ne!(response.header("atoll-leader"), "eu-4", "eu-4 is drained");
        assert!(!response.header("atoll-leader").is_empty());
    }
    let response = cluster[3]
        .request_ok("HEAD /v1/data/shop/registers/r05", "")
        .await;
    assert_eq!(
        (response.header("content-length"), &*response.body),
        ("1", &b""[..])
    );
    for is_repeat in [false, true] {
        let once = [("idempotency-key", "once")];
        let target = "POST /v1/data/shop/counters/once";
        let response = cluster[3].request(target, &once, r#"{"add": 3}"#).await;
        assert_eq!(response.json()["value"], 3);
        assert_eq!(response.headers.contains_key("idempotent-replayed"), is_repeat);
    }
    cluster.converge().await;
    wipe_unheld_partitions(&cluster);

    for level in LEVELS {
        let get = async |path: String| cluster[3].get(level, &format!("/v1/data/shop/{path}")).await;
        for key in 0..KEYS {
            let register = get(format!("registers/r{key:02}")).await.expect(200);
            assert_eq!(register.body, key.to_string(), "{level}");
            assert_eq!(register.header("atoll-consistency"), level);
            assert_eq!(get(format!("counters/c{key:02}")).await.json()["value"], 3);
            let set = get(format!("sets/s{key:02}")).await.json();
            assert_eq!(set["members"], json!(["a", "b", "c"]));
            assert_eq!(get(format!("maps/m{key:02}/f")).await.body, "1");
            let counter = get(format!("counters/%7Bb{key:02}%7D:two")).await.json();
            assert_eq!(counter["value"], 2);
            get(format!("sets/s{key:02}/x")).await.expect(404);
        }
        list_all(&cluster, 3, level).await;
    }
    assert_same_on_all_nodes(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_merged_across_nodes() {
    let cluster = start_region(3).await;
    wait_for_lease(&cluster).await;
    sleep(Duration::from_millis(2 * LEASE_MS)).await;
    wait_for_lease(&cluster).await;
    for key in 0..KEYS {
        let target = format!("PUT /v1/data/shop/registers/r{key:02}");
        cluster[0].request_ok(&target, &key.to_string()).await;
    }
    cluster.converge().await;
    for number in 0..3 {
        let not_held = cluster.config.partitions.ids().skip(1);
        for partition in not_held.filter(|partition| usize::from(partition.0) % 3 != number) {
            cluster[number].hide_replica(partition);
        }
    }
    wipe_unheld_partitions(&cluster);
    for index in 0..3 {
        list_all(&cluster, index, "eventual").await;
        for key in 0..KEYS {
            let path = format!("/v1/data/shop/registers/r{key:02}");
            let read = cluster[index].get("eventual", &path).await.expect(200);
            assert_eq!(read.body, key.to_string());
        }
    }
    assert_same_on_all_nodes(&cluster).await;
    // A rejection by any node fails the whole listing.
    let admissions = &cluster[1].handles().admissions;
    let permits: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    let rejected = cluster[0].get("eventual", "/v1/data/shop/registers").await;
    assert_response(&rejected, 503, "overloaded");
    drop(permits);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_token_does_not_block_other_partitions() {
    let cluster = start_with_empty_node().await;
    for level in ["eventual", "local_quorum"] {
        for key in 0..8 {
            let path = format!("/v1/data/shop/registers/{level}-{key}");
            let written = cluster[3].request_ok(&format!("PUT {path}"), level).await;
            let session = written.header("atoll-session");
            let headers = [("atoll-consistency", level), ("atoll-session", session)];
            for (path, status) in [(&*path, 200), ("/v1/data/shop/registers/none", 404)] {
                for index in 0..4 {
                    let read = cluster[index].request(&format!("GET {path}"), &headers, "").await;
                    read.expect(status);
                }
            }
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_write_keeps_its_conflict_policy() {
    let cluster = start_region(3).await;
    let shop: Namespace = "shop".parse().unwrap();
    let key = Key::new("k").unwrap();
    let write = WriteRequest {
        policy: ConflictPolicy::Siblings,
        ..WriteRequest::new(shop.clone(), key, Precondition::None, Operation::ResetCounter)
    };
    let request = Request::new(shop, Action::Write(Transaction::single(write)));
    // No node has this policy configured, not even the partition leader.
    let outcome = wait_until("a node executes the write", async || {
        for index in 0..3 {
            if let Ok(outcome) = execute_forwarded(&cluster, index, request.clone()).await.result {
                return Ok(outcome);
            }
        }
        Err("every node rejected it")
    });
    let outcome = timeout(DEADLINE, outcome).await.unwrap();
    assert_eq!(outcome.policy, ConflictPolicy::Siblings);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_names_partition_without_replicas() {
    let cluster = start_region(3).await;
    // The listing waits until all partitions have started.
    for index in 0..3 {
        let listed = cluster[index]
            .get("local_quorum", "/v1/data/shop/registers")
            .await;
        listed.expect(200);
    }
    // A timeout response also names the leader.
    let in_an_hour = cluster[0].now().as_micros() + 3_600_000_000;
    let ahead = token("dev", "eu", Hlc::from_wall(WallTime::from_micros(in_an_hour)).0);
    let late = [("atoll-session", &*ahead), ("atoll-timeout-ms", "100")];
    let late = cluster[0]
        .request("GET /v1/data/shop/registers/k", &late, "")
        .await;
    assert!(!late.expect(504).header("atoll-leader").is_empty());

    for number in 0..3 {
        cluster[number].hide_replica(PartitionId(5));
    }
    // Both requests search for a replica until they time out.
    let headers = [
        ("atoll-consistency", "local_quorum"),
        ("atoll-timeout-ms", "5000"),
    ];
    let (listed, digest) = tokio::join!(
        cluster[0].request("GET /v1/data/shop/registers", &headers, ""),
        cluster[1].get("local_quorum", "/v1/cluster/digest"),
    );
    assert!(listed.status.is_server_error(), "{listed:?}");
    assert_response(&listed, listed.status.as_u16(), "partition 5");
    assert_response(&digest, 503, "partition 5");
    // A single-record read waits, because the leader could regain its replica at any time.
    let shop = "shop".parse().unwrap();
    let is_in_partition = |key: &Key| partition_of(&shop, key, cluster.config.partitions) == PartitionId(5);
    let mut keys = (0..).map(|number| Key::new(&format!("k{number}")).unwrap());
    let target = format!(
        "GET /v1/data/shop/registers/{}",
        keys.find(is_in_partition).unwrap()
    );
    let leads = |index: &usize| cluster[*index].leads(PartitionId(5));
    let index = (0..3).find(|index| !leads(index)).unwrap();
    let timed_out = cluster[index]
        .request(&target, &[("atoll-timeout-ms", "300")], "")
        .await;
    assert_response(&timed_out, 504, "this node does not hold or lead partition 5");
    // A forwarded request is not forwarded again.
    let keys = Query::Keys {
        namespace: shop.clone(),
        record_type: RecordType::Register,
        prefix: String::new(),
        page: PageRequest {
            after: None,
            limit: 10,
        },
    };
    let mut request = Request::new(shop, Action::Read(keys));
    request.origin.partitions = Some(PartitionSet::all(cluster.config.partitions));
    let response = execute_forwarded(&cluster, 0, request).await;
    let not_held = [PartitionId(5)].into_iter().collect();
    assert_eq!(
        response.result.unwrap_err(),
        RequestError::NotHeld(Box::new(not_held))
    );
    cluster.stop().await;
}
