//! Sorted sets, TTL changes and reads of many keys across regions, nodes and crashes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Region};

async fn send(node: &Region, method: &str, path: &str, body: Value, status: u16) {
    let path = format!("/v1/data/shop/{path}");
    node.call(method, &path, body.to_string()).await.expect(status);
}

async fn get(node: &Region, path: &str) -> Value {
    let path = format!("/v1/data/shop/{path}");
    node.call("GET", &path, "").await.expect(200).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn scores_and_extended_sessions_survive_a_partition_and_a_crash() {
    let cluster = Cluster::builder().start().await;
    let (us, eu) = (cluster.us(), cluster.eu());
    send(
        eu,
        "POST",
        "sorted_sets/top",
        json!({"increment": {"ann": 10, "bob": 10}}),
        200,
    )
    .await;
    send(eu, "PUT", "registers/session", json!("ann"), 204).await;
    send(eu, "POST", "maps/session", json!({"set": {"user": "ann"}}), 200).await;
    cluster.converged().await;
    us.pause_all().await;
    for session in ["registers/session", "maps/session"] {
        send(eu, "PATCH", session, json!({"ttl_seconds": 1}), 204).await;
        send(us, "PATCH", session, json!({"ttl_seconds": 600}), 204).await;
    }
    send(
        us,
        "POST",
        "sorted_sets/top",
        json!({"set": {"ann": 100}, "remove": ["bob"]}),
        200,
    )
    .await;
    send(
        eu,
        "POST",
        "sorted_sets/top",
        json!({"increment": {"ann": 1, "bob": 2}}),
        200,
    )
    .await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    send(eu, "POST", "maps/session", json!({"set": {"late": true}}), 200).await;
    assert_eq!(get(eu, "maps/session").await["fields"], json!({"late": true}));
    eu.kill();
    eu.start().await;

    us.resume_all().await;
    cluster.converged().await;
    for region in [us, eu] {
        let expected = json!([{"member": "ann", "score": 101}, {"member": "bob", "score": 2}]);
        assert_eq!(
            get(region, "sorted_sets/top?reverse=true").await["members"],
            expected
        );
        assert_eq!(get(region, "registers/session").await, "ann");
        assert_eq!(
            get(region, "maps/session").await["fields"],
            json!({"late": true, "user": "ann"})
        );
    }
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_many_keys_span_the_nodes_of_a_region() {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(3)
        .replication_factor(1)
        .start()
        .await;
    let keys: Vec<String> = (100..160).map(|number| number.to_string()).collect();
    for key in &keys {
        cluster.us().put(key, key.clone()).await;
    }
    let records: Vec<Value> = keys
        .iter()
        .map(|key| json!({"type": "register", "key": key}))
        .collect();
    let values = |entries: &Value| -> Vec<String> {
        let entries = entries.as_array().unwrap().iter();
        entries
            .map(|entry| entry["value"].as_str().unwrap().to_owned())
            .collect()
    };
    for node in cluster.nodes() {
        let body = json!({"records": records}).to_string();
        let read = node
            .call("POST", "/v1/data/shop/read", body)
            .await
            .expect(200)
            .json();
        assert_eq!(values(&read["results"]), keys);
        let page = get(node, "registers?values=true&reverse=true&end=150&limit=30").await;
        assert!(
            values(&page["keys"]).iter().eq(keys[20..50].iter().rev()),
            "{page}"
        );
        assert_eq!(page["next"], "120");
    }
    cluster.stop_and_verify().await;
}
