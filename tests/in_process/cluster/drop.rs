//! Tests dropping namespaces, sets and maps in single-node and multi-node regions.

use std::ops::ControlFlow;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::format::values;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::records::change::{ConflictPolicy, Content, Delta, Replaces};
use atoll_core::model::records::rows::chunks_of;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::time::Hlc;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::Family;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::api_client::TestServer;
use crate::harness::objects::content;
use crate::harness::s3_client::{assert_s3_error, texts};
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};

const TYPES: [&str; 5] = ["registers", "counters", "sets", "maps", "flags"];

async fn write_every_type(node: &ClusterNode, namespace: &str, key: &str) {
    for (method, kind, body) in [
        ("PUT", "registers", "old"),
        ("POST", "counters", r#"{"add": 7}"#),
        ("POST", "sets", r#"{"add": ["a", "b"]}"#),
        ("POST", "maps", r#"{"set": {"a": 1}}"#),
        ("PUT", "flags", r#"{"enabled": true}"#),
    ] {
        node.write(&format!("{method} /v1/data/{namespace}/{kind}/{key}"), body)
            .await;
    }
}

async fn read(node: &ClusterNode, path: &str) -> Value {
    node.api(&format!("GET /v1/data{path}"), &[], "")
        .await
        .expect(200)
        .json()
}

/// Returns the keys of all records in a namespace, grouped by type.
async fn keys(node: &ClusterNode, namespace: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for kind in TYPES {
        let page = read(node, &format!("/{namespace}/{kind}")).await;
        let listed = page["keys"].as_array().unwrap().iter();
        keys.extend(listed.map(|listed| listed["key"].as_str().unwrap().to_owned()));
    }
    keys
}

/// Returns whether the store holds no data, listing entry or setting of a dropped generation.
fn is_reclaimed(node: &ClusterNode) -> bool {
    let handles = node.handles();
    let mut is_clean = true;
    let is_dropped = |record: &RecordId| {
        handles.namespaces.is_dropped(&record.namespace) || handles.namespaces.is_dropped_setting(record)
    };
    for family in [Family::Rows, Family::Names] {
        let mut visit = |key: &[u8], value: &[u8]| {
            is_clean &= if family == Family::Names {
                !is_dropped(&NameKey::decode(key).unwrap().0)
            } else {
                let id = RowKey::decode(key).unwrap().row;
                let row = values::decode_row(id.record.record_type, value).unwrap();
                !is_dropped(&id.record) || (row.size_bytes(&id) == 0 && chunks_of(&row).is_empty())
            };
            ControlFlow::Continue(())
        };
        handles
            .database
            .store
            .scan(family, &[], &[u8::MAX; 8], &mut visit)
            .unwrap();
    }
    is_clean
}

#[tokio::test(start_paused = true)]
async fn drop_hides_data_and_settings_at_once_and_reclaims_them_later() {
    let node = TestCluster::single_node().start_isolated().await;
    for namespace in ["shop", "shop2"] {
        write_every_type(&node, namespace, "k").await;
    }
    for first in [0, 1000] {
        let members: Vec<String> = (first..first + 1000).map(|n| n.to_string()).collect();
        node.request_ok(
            "POST /v1/data/shop/sets/large",
            &json!({"add": members}).to_string(),
        )
        .await;
    }
    let defaults = read(&node, "/unused").await;
    node.request_ok(
        "PUT /v1/data/shop",
        r#"{"home_region": "us", "quota_records": 6}"#,
    )
    .await;
    node.request("PUT /v1/data/shop/registers/new", &[], "v")
        .await
        .expect(507);

    node.request("DELETE /v1/data/shop", &[], "").await.expect(204);
    assert!(!is_reclaimed(&node), "the request must not wait for the rows");
    assert!(keys(&node, "shop").await.is_empty());
    assert_eq!(read(&node, "/shop").await, defaults);
    assert_eq!(read(&node, "").await["namespaces"], json!(["shop2"]));
    assert_eq!(read(&node, "/shop/sets/large").await["members"], json!([]));
    node.request("GET /v1/data/shop/registers/k", &[], "")
        .await
        .expect(404);

    node.request_ok(
        "PUT /v1/data/shop",
        r#"{"conflict_policy": "siblings", "quota_records": 1}"#,
    )
    .await;
    let added = node
        .request_ok("POST /v1/data/shop/counters/k", r#"{"add": 1}"#)
        .await;
    assert_eq!(added.json()["value"], 1);
    node.request("PUT /v1/data/shop/registers/new", &[], "v")
        .await
        .expect(507);
    until(async || is_reclaimed(&node)).await;
    assert_eq!(keys(&node, "shop").await, ["k"]);
    assert_eq!(read(&node, "/shop").await["conflict_policy"], "siblings");
    assert_eq!(keys(&node, "shop2").await, ["k"; 5]);
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_of_writes_end_with_the_namespace_but_those_of_drops_do_not() {
    let node = TestCluster::single_node().start_isolated().await;
    let send = async |target: &str, key: &str, body: &str| {
        let response = node.request(target, &[("idempotency-key", key)], body).await;
        assert!(response.status.is_success(), "{response:?}");
    };
    // The second drop is a retry, so the third round only repeats the second.
    for _ in 0..3 {
        send("POST /v1/data/shop/counters/k", "add", r#"{"add": 1}"#).await;
        send("PUT /v1/data/shop", "configure", r#"{"quota_records": 9}"#).await;
        assert_eq!(read(&node, "/shop/counters/k").await["value"], 1);
        assert_eq!(read(&node, "/shop").await["quota_records"], 9);
        send("DELETE /v1/data/shop", "drop", "").await;
    }
    assert_eq!(read(&node, "/shop/counters/k").await["value"], 1);
}

#[tokio::test(start_paused = true)]
async fn bucket_can_be_dropped_deleted_and_recreated() {
    let node = TestCluster::single_node().start_isolated().await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    node.s3("PUT /photos/plain", &[], &content("plain", 100_000))
        .await
        .expect(200);
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    node.s3("PUT /photos?versioning", &[], enabled).await.expect(200);
    node.s3("PUT /photos/a", &[], &content("a", 100_000))
        .await
        .expect(200);
    node.s3("DELETE /photos/a", &[], "").await.expect(204);
    node.s3("POST /photos/b?uploads", &[], "").await.expect(200);

    node.request("DELETE /v1/data/photos", &[], "").await.expect(204);
    assert_s3_error(&node.s3("GET /photos/plain", &[], "").await, 404, "NoSuchBucket");
    for _ in 0..2 {
        node.s3("PUT /photos", &[], "").await.expect(200);
        for listing in ["GET /photos?versions", "GET /photos?uploads"] {
            assert!(texts(&node.s3(listing, &[], "").await.expect(200), "Key").is_empty());
        }
        node.s3("PUT /photos/plain", &[], "new").await.expect(200);
        until(async || is_reclaimed(&node)).await;
        assert_eq!(node.s3("GET /photos/plain", &[], "").await.body, "new");
        assert_s3_error(&node.s3("DELETE /photos", &[], "").await, 409, "BucketNotEmpty");
        node.s3("DELETE /photos/plain", &[], "").await.expect(204);
        node.s3("DELETE /photos", &[], "").await.expect(204);
    }
}

#[tokio::test(start_paused = true)]
async fn write_to_a_new_generation_reveals_the_drop_before_it_arrives() {
    let server = TestServer::start().await;
    server
        .body("PUT /v1/data/shop/registers/old", "v")
        .await
        .expect(204);
    let value = Content {
        content_type: "text/plain".to_owned(),
        payload: "remote".into(),
        expires_at: None,
    };
    server
        .remote_put("eu-west", "old", ConflictPolicy::Lww, Some(value.clone()))
        .await;
    let conflicts = async || server.json("GET /v1/cluster/conflicts", "").await["conflicts"].clone();
    assert_eq!(conflicts().await.as_array().unwrap().len(), 1);

    server
        .body("PUT /v1/data/shop/registers/new", "v")
        .await
        .expect(204);
    // The clock of the region that dropped the namespace is ahead.
    let now = server.node.handles().clock.now();
    let ahead = Hlc::from_wall(now.plus(Duration::from_secs(3600)));
    let stored = "shop".parse::<Namespace>().unwrap().with_generation(ahead);
    let record = RecordId::new(stored, RecordType::Register, Key::new("new").unwrap());
    let delta = Delta::Register {
        policy: ConflictPolicy::Lww,
        replaces: Replaces::Seen,
        content: Some(value),
    };
    server
        .remote_change_to("eu-west", record.clone(), delta.clone(), false)
        .await;
    assert_eq!(
        server.call("GET /v1/data/shop/registers/new").await.body,
        "remote"
    );
    server.call("GET /v1/data/shop/registers/old").await.expect(404);
    assert_eq!(conflicts().await, json!([]));

    // Conflicts in the new generation are listed under the plain name.
    server
        .body("PUT /v1/data/shop/registers/new", "local")
        .await
        .expect(204);
    server.remote_change_to("eu-west", record, delta, false).await;
    assert_eq!(conflicts().await[0]["namespace"], "shop");

    // The drop never arrives, but the generation becomes durable without the rows.
    sleep(Duration::from_secs(2)).await;
    let reloaded = NamespaceCatalog::load(server.node.handles().database.store.as_ref()).unwrap();
    assert_eq!(reloaded.stored_name(&"shop".parse().unwrap()).generation(), ahead);
    server.call("DELETE /v1/data/shop").await.expect(204);
    server.call("GET /v1/data/shop/registers/new").await.expect(404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_region_cannot_bring_back_data_or_settings() {
    let mut cluster = TestCluster::two_regions().start().await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    write_every_type(eu, "shop", "before").await;
    eu.write("PUT /v1/data/shop", r#"{"home_region": "us"}"#).await;
    cluster.converge().await;

    us.set_partitioned("eu", true).await;
    until(async || eu.connections_to("us").is_empty()).await;
    eu.request("DELETE /v1/data/shop", &[], "").await.expect(503);
    eu.write("DELETE /v1/data/shop?force=true", "").await;
    eu.write("PUT /v1/data/shop/registers/after", "new").await;
    eu.write("PUT /v1/data/shop", r#"{"quota_records": 100}"#).await;
    until(async || cluster.nodes_of("eu").iter().all(is_reclaimed)).await;
    // These writes have later timestamps than the drop and the new data.
    for key in ["before", "after", "late"] {
        write_every_type(us, "shop", key).await;
    }
    us.write("PUT /v1/data/shop", r#"{"quota_records": 1, "quota_bytes": 1}"#)
        .await;

    us.set_partitioned("eu", false).await;
    cluster.converge().await;
    until(async || cluster.nodes().iter().all(is_reclaimed)).await;
    cluster.converge().await;
    cluster.stop_node("us-1").await;
    cluster.start_nodes(&["us-1"]).await;
    for node in cluster.nodes() {
        assert_eq!(keys(node, "shop").await, ["after"]);
        node.wait_for_value("/v1/data/shop/registers/after", "new").await;
        let settings = read(node, "/shop").await;
        let found = ["home_region", "quota_records", "quota_bytes"].map(|name| settings[name].clone());
        assert_eq!(found, [Value::Null, json!(100), Value::Null]);
    }

    // The name can get another home region, which then executes the next drop.
    let us = cluster.node("us-1");
    us.write("PUT /v1/data/shop", r#"{"home_region": "eu"}"#).await;
    let lock = [("atoll-consistency", "strong"), ("if-none-match", "*")];
    us.api("PUT /v1/data/shop/registers/before", &lock, "v")
        .await
        .expect(204);
    us.write("DELETE /v1/data/shop", "").await;
    for node in cluster.nodes() {
        until(async || keys(node, "shop").await.is_empty()).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_after_a_start_allows_time_for_connecting() {
    let mut cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .start()
        .await;
    cluster[0].write("PUT /v1/data/shop/registers/k", "old").await;
    cluster.converge().await;
    cluster.stop_node("eu-1").await;
    cluster.stop_node("us-1").await;
    let started_at = Instant::now();
    cluster.start_nodes(&["eu-1"]).await;
    // At first, a stopped region cannot be distinguished from a region that loses handshakes.
    cluster[0].write("DELETE /v1/data/shop", "").await;
    let waited = started_at.elapsed();
    assert!(waited >= Duration::from_millis(3900), "{waited:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_of_concurrent_drops_wins() {
    let cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .start()
        .await;
    let eu = &cluster[0];
    let us = &cluster[1];
    us.set_partitioned("eu", true).await;
    for (node, key) in [(eu, "first"), (eu, "second"), (us, "third")] {
        sleep(Duration::from_millis(50)).await;
        node.write("DELETE /v1/data/shop", "").await;
        write_every_type(node, "shop", key).await;
    }
    us.set_partitioned("eu", false).await;
    cluster.converge().await;
    until(async || cluster.nodes().iter().all(is_reclaimed)).await;
    for node in cluster.nodes() {
        assert_eq!(keys(node, "shop").await, ["third"; 5]);
    }
    cluster.stop().await;
}

/// Returns a description of each client row in a node's store, including tombstones and drop markers.
fn stored_rows(node: &ClusterNode) -> Vec<String> {
    let store = &node.handles().database.store;
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        let id = RowKey::decode(key).unwrap().row;
        if !id.record.namespace.is_system() {
            let row = values::decode_row(id.record.record_type, value).unwrap();
            rows.push(format!("{id:?}: {row:?}"));
        }
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, &[], &[u8::MAX], &mut visit).unwrap();
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_and_expired_records_leave_no_rows_in_any_region() {
    let cluster = TestCluster::two_regions()
        .tables("[storage]\npurge_interval_ms = 100")
        .start()
        .await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    write_every_type(eu, "gone", "k").await;
    let members: Vec<String> = (0..700).map(|n| n.to_string()).collect();
    eu.write("POST /v1/data/shop/sets/k", &json!({"add": members}).to_string())
        .await;
    eu.write("POST /v1/data/shop/maps/k", r#"{"set": {"a": 1, "b": 2}}"#)
        .await;
    cluster.converge().await;

    us.set_partitioned("eu", true).await;
    for target in ["shop/sets/k", "shop/maps/k", "gone"] {
        eu.write(&format!("DELETE /v1/data/{target}"), "").await;
    }
    // Sweeping does not depend on other regions.
    until(async || read(eu, "/shop").await["used_records"] == 0).await;
    us.write("PUT /v1/data/shop/sets/k/5", "").await;
    us.write("PUT /v1/data/shop/maps/k/b", "3").await;
    for node in [eu, us] {
        for (target, body) in [
            ("POST /v1/data/shop/counters/brief", r#"{"add": 1}"#),
            ("POST /v1/data/shop/sets/brief", r#"{"add": ["a"]}"#),
            ("POST /v1/data/shop/maps/brief", r#"{"set": {"a": 1}}"#),
            ("PUT /v1/data/shop/flags/brief", r#"{"enabled": true}"#),
        ] {
            node.write(&format!("{target}?ttl_seconds=1"), body).await;
        }
    }

    us.set_partitioned("eu", false).await;
    wait_until("only the concurrent writes remain", async || {
        cluster.nodes().iter().try_for_each(|node| {
            let rows = stored_rows(node);
            check(rows.len() == 2, format!("{} has {rows:?}", node.id))
        })
    })
    .await;
    cluster.converge().await;
    for node in cluster.nodes() {
        assert_eq!(read(node, "/shop/sets/k").await["members"], json!(["5"]));
        assert_eq!(read(node, "/shop/maps/k").await["fields"], json!({"b": 3}));
    }
    cluster.stop().await;
}
