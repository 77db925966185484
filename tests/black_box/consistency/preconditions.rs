//! Conditional writes are linearizable within a region, and concurrent versions are kept as
//! siblings if so configured.

use std::sync::Arc;

use serde_json::Value;
use tokio::task::JoinSet;

use crate::consistency::levels::{data_request, remote_request};
use crate::harness::{Cluster, Region, check, wait_until};

/// Races sixteen create-only writes. Exactly one must succeed, and the rest must receive its ETag.
async fn assert_one_create_wins(us: &Arc<Region>, path: &str) {
    let mut tasks = JoinSet::new();
    for _ in 0..16 {
        let us = Arc::clone(us);
        let path = path.to_owned();
        tasks.spawn(async move {
            let headers = [("if-none-match", "*")];
            us.try_call("PUT", &path, &headers, Vec::new()).await.unwrap()
        });
    }
    let responses = tasks.join_all().await.into_iter();
    let (won, lost): (Vec<_>, Vec<_>) = responses.partition(|response| response.status == 204);
    assert_eq!((won.len(), lost.len()), (1, 15), "{path}");
    let stored = us.call("GET", path, "").await;
    assert_eq!(stored.header("etag"), won[0].header("etag"));
    for response in lost {
        assert_eq!(response.header("etag"), won[0].header("etag"));
        response.problem(412, "precondition_failed");
    }
}

/// Runs four clients that each double a counter five times. Any addition based on a stale read
/// would change the result.
async fn assert_no_lost_updates(us: &Arc<Region>) {
    let path = "/v1/data/shop/counters/number";
    us.add("number", 1).await;
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        let us = Arc::clone(us);
        tasks.spawn(async move {
            let mut done = 0;
            while done < 5 {
                let read = us.call("GET", path, "").await.expect(200);
                let value = read.json()["value"].as_i64().unwrap();
                let headers = [("if-match", read.header("etag"))];
                let body = format!("{{\"add\": {value}}}").into_bytes();
                let response = us.try_call("POST", path, &headers, body).await.unwrap();
                if response.status == 412 {
                    continue;
                }
                assert_eq!(response.expect(200).json()["value"], 2 * value);
                done += 1;
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(us.count("number").await, 1 << 20);
}

/// Runs twelve concurrent namespace updates. No update may overwrite a configuration that it has
/// not observed.
async fn assert_one_configuration_wins(us: &Arc<Region>, path: &str) {
    let mut tasks = JoinSet::new();
    for level in ["eventual", "local_quorum", "global_quorum"].repeat(4) {
        let us = Arc::clone(us);
        let path = path.to_owned();
        tasks.spawn(async move {
            // Forced, because the other regions are down.
            let body = format!("{{\"default_consistency\": \"{level}\", \"force\": true}}");
            (us.call("PUT", &path, body).await.status, level)
        });
    }
    let responses = tasks.join_all().await;
    let statuses_are_valid = responses.iter().all(|(status, _)| matches!(status, 200 | 409));
    let found = us.call("GET", path, "").await.json();
    let is_applied = |(status, level): &(u16, &str)| *status == 200 && found["default_consistency"] == *level;
    assert!(
        statuses_are_valid && responses.iter().any(is_applied),
        "{found}: {responses:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_conditional_writes_are_serialized() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us();
    for round in 0..10 {
        assert_one_create_wins(us, &format!("/v1/data/shop/registers/lock{round}")).await;
        assert_one_create_wins(us, &format!("/v1/data/shop/sets/seats/row{round}")).await;
    }
    assert_no_lost_updates(us).await;
    for round in 0..5 {
        assert_one_configuration_wins(us, &format!("/v1/data/shop{round}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etags_match_across_regions_and_home_enforces_preconditions() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let home = remote_request(us, "PUT", "shop", &[], "{\"home_region\": \"us-east\"}");
    home.await.expect(200);
    cluster.converged().await;
    let strong = [("atoll-consistency", "strong"), ("if-none-match", "*")];
    for (method, path, body) in [
        ("PUT", "shop/sets/seats/a1", ""),
        ("PUT", "shop/maps/seats/a1", "\"ada\""),
        ("POST", "shop/counters/seats", "{\"add\": 1}"),
    ] {
        let first = remote_request(eu, method, path, &strong, body).await;
        assert!(matches!(first.status, 200 | 204), "{}", first.text());
        let second = remote_request(ap, method, path, &strong, body).await;
        assert_eq!(second.header("etag"), first.header("etag"));
        second.problem(412, "precondition_failed");
        cluster.converged().await;
        for region in [us, eu, ap] {
            let read = data_request(region, "GET", path, &[], "").await.expect(200);
            assert_eq!(read.header("etag"), first.header("etag"), "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn siblings_are_returned_and_can_be_merged() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let configured = us
        .call("PUT", "/v1/data/shop", "{\"conflict_policy\": \"siblings\"}")
        .await;
    assert!(matches!(configured.status, 200 | 204), "{}", configured.text());
    cluster.converged().await;
    us.pause_all().await;
    us.put("k", "from us").await;
    eu.put("k", "from eu").await;
    us.resume_all().await;
    cluster.converged().await;
    let path = "/v1/data/shop/registers/k";
    let response = ap.call("GET", path, "").await.expect(300).json();
    assert_eq!(response["siblings"].as_array().unwrap().len(), 2, "{response}");
    let context = response["context"].as_str().unwrap();
    let merged = ap
        .try_call("PUT", path, &[("atoll-context", context)], b"both".to_vec())
        .await
        .unwrap();
    merged.expect(204);
    cluster.converged().await;
    assert_eq!(us.get("k").await.unwrap(), b"both");

    // Identical concurrent writes do not conflict. A readable key is listed even if one of its
    // siblings has expired.
    us.pause_all().await;
    us.put("same", "text").await;
    us.put("kept", "stays").await;
    eu.put("same", "text").await;
    eu.call("PUT", "/v1/data/shop/registers/kept?ttl_seconds=1", "goes")
        .await
        .expect(204);
    us.resume_all().await;
    cluster.converged().await;
    assert_eq!(ap.get("same").await.unwrap(), b"text");
    wait_until("one version has expired", async || {
        let status = ap.call("GET", "/v1/data/shop/registers/kept", "").await.status;
        check(status == 200, status)
    })
    .await;
    assert_eq!(ap.get("kept").await.unwrap(), b"stays");
    assert_eq!(ap.keys("shop").await, ["k", "kept", "same"]);
    assert_eq!(ap.conflicts().await, Vec::<Value>::new());
}
