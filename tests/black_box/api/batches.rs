//! Batches and idempotency keys: atomicity in every region, and deduplication of retries across
//! `kill -9`.

use serde_json::{Value, json};

use crate::harness::{Cluster, HttpResponse, Region, atoll, wait_for_count, wait_until};

const BATCH: &str = "/v1/data/shop/batch";

async fn send(region: &Region, path: &str, key: &str, body: &Value) -> HttpResponse {
    let headers = [("Idempotency-Key", key)];
    let body = body.to_string().into_bytes();
    region.try_call("POST", path, &headers, body).await.unwrap()
}

fn transfer(round: u64) -> Value {
    json!({"operations": [
        {"op": "put", "type": "register", "key": "{acc}:left", "value": round.to_string()},
        {"op": "put", "type": "register", "key": "{acc}:right", "value": round.to_string()},
        {"op": "add", "type": "counter", "key": "{acc}:rounds", "add": 1},
        {"op": "update", "type": "set", "key": "{acc}:seen", "add": [round.to_string()]},
        {"op": "update", "type": "map", "key": "{acc}:last", "set": {"round": round}},
    ]})
}

/// Returns the timestamps of both registers from a single listing, or `None` before the first
/// batch.
async fn timestamps(region: &Region) -> Option<(u64, u64)> {
    let listed = region.call("GET", "/v1/data/shop/registers?prefix=%7Bacc%7D", "");
    let listed = listed.await.expect(200).json();
    let keys = listed["keys"].as_array().unwrap();
    let timestamp = |entry: &Value| {
        let version = entry["version"].as_str().unwrap();
        u64::from_str_radix(version.split('-').next().unwrap(), 16).unwrap()
    };
    match keys.as_slice() {
        [] => None,
        [left, right] => Some((timestamp(left), timestamp(right))),
        partial => panic!("{} exposes a partial batch: {partial:?}", region.id),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_atomic_in_every_region() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    let writing = async {
        for round in 0..60 {
            us.call("POST", BATCH, transfer(round).to_string())
                .await
                .expect(200);
        }
    };
    let watching = wait_for_count("more batches reach ap-south", 60, async || {
        if let Some((left, right)) = timestamps(ap).await {
            assert_eq!(left + 1, right, "versions within a batch must be consecutive");
        }
        u64::try_from(ap.count("{acc}:rounds").await).unwrap()
    });
    tokio::join!(writing, watching);
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(region.get("{acc}:left").await.unwrap(), b"59");
        assert_eq!(region.get("{acc}:right").await.unwrap(), b"59");
        assert_eq!(region.count("{acc}:rounds").await, 60);
        assert_eq!(region.members("{acc}:seen").await.len(), 60);
        assert_eq!(region.fields("{acc}:last").await, json!({"round": 59}));
    }
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_batch_has_no_effect() {
    let cluster = Cluster::start().await;
    let eu = cluster.eu();
    eu.put("{u}:there", "x").await;
    let body = json!({"operations": [
        {"op": "delete", "type": "register", "key": "{u}:there"},
        {"op": "add", "type": "counter", "key": "{u}:n", "add": 5},
        {"op": "put", "type": "register", "key": "{u}:new", "value": "y", "if_match": "*"},
    ]});
    let rejected = eu.call("POST", BATCH, body.to_string()).await;
    assert_eq!(
        rejected.problem(412, "precondition_failed").json()["operation"],
        2
    );
    let cross_partition = json!({"operations": [
        {"op": "add", "type": "counter", "key": "{u}:n", "add": 5},
        {"op": "add", "type": "counter", "key": "{v}:n", "add": 5},
    ]});
    eu.call("POST", BATCH, cross_partition.to_string())
        .await
        .problem(400, "invalid_request");
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(region.get("{u}:there").await.unwrap(), b"x");
        assert_eq!(region.count("{u}:n").await, 0);
        assert_eq!(region.get("{u}:new").await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_kill_9_replays_original_outcome() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let add = "/v1/data/shop/counters/n";
    let first = send(us, add, "one", &json!({"add": 7})).await.expect(200);
    let batch = send(us, BATCH, "two", &transfer(1)).await.expect(200);
    us.add("n", 100).await;
    let headers = [("Idempotency-Key", "three"), ("If-Match", "*")];
    let put = "/v1/data/shop/registers/absent";
    let rejected = us.try_call("PUT", put, &headers, b"x".to_vec()).await.unwrap();
    rejected.problem(412, "precondition_failed");
    us.put("absent", "here now").await;
    us.kill();
    us.start().await;
    let replayed = send(us, add, "one", &json!({"add": 7})).await.expect(200);
    assert_eq!(replayed.header("idempotent-replayed"), "true");
    assert_eq!(replayed.body, first.body);
    assert_eq!(replayed.header("atoll-version"), first.header("atoll-version"));
    let replayed = send(us, BATCH, "two", &transfer(1)).await.expect(200);
    assert_eq!(replayed.body, batch.body);
    let replayed = us.try_call("PUT", put, &headers, b"x".to_vec()).await.unwrap();
    assert_eq!(replayed.header("idempotent-replayed"), "true");
    replayed.problem(412, "precondition_failed");
    assert_eq!(us.count("n").await, 107);
    assert_eq!(us.count("{acc}:rounds").await, 1);
    // The outcome replicates with the write.
    cluster.converged().await;
    send(cluster.eu(), add, "one", &json!({"add": 7}))
        .await
        .expect(200);
    cluster.converged().await;
    assert_eq!(us.count("n").await, 107);
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_increments_apply_once_across_crashes() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let adding = async {
        for number in 0..120 {
            let key = format!("add-{number}");
            let body = json!({"add": 1}).to_string();
            wait_until("the increment succeeds", async || {
                let headers = [("Idempotency-Key", key.as_str())];
                let path = "/v1/data/shop/counters/n";
                match us
                    .try_call("POST", path, &headers, body.clone().into_bytes())
                    .await
                {
                    Ok(response) if response.status == 200 => Ok(()),
                    Ok(response) => Err(response.text()),
                    Err(error) => Err(error.to_string()),
                }
            })
            .await;
        }
    };
    let killing = async {
        for _ in 0..3 {
            tokio::time::sleep(std::time::Duration::from_millis(150)).await;
            us.kill();
            us.start().await;
        }
    };
    tokio::join!(adding, killing);
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(region.count("n").await, 120, "in {}", region.id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_retries_apply_once_and_key_reuse_conflicts() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us();
    let add = "/v1/data/shop/counters/n";
    let body = json!({"add": 1});
    let requests = (0..8).map(|_| send(us, add, "same", &body));
    let mut versions: Vec<String> = Vec::new();
    for response in futures_util::future::join_all(requests).await {
        let response = response.expect(200);
        assert_eq!(response.json()["value"], 1);
        versions.push(response.header("atoll-version").to_owned());
    }
    versions.dedup();
    assert_eq!((versions.len(), us.count("n").await), (1, 1));
    let other = send(us, add, "same", &json!({"add": 2})).await;
    other.problem(409, "conflict");
    assert_eq!(us.count("n").await, 1);

    // The CLI also supports idempotent batches.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("batch.json");
    std::fs::write(&file, transfer(4).to_string()).unwrap();
    let file = file.to_str().unwrap();
    let url = us.url();
    for _ in 0..2 {
        let batch = ["batch", "shop", file, "--idempotency-key", "k"];
        let output = atoll(&[&batch[..], &["--endpoint", &url]].concat()).expect(0);
        let response: Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(response["results"][2]["value"], 1);
    }
    assert_eq!(us.count("{acc}:rounds").await, 1);
}
