//! One tenant's erasures, consumers and writes do not affect the log history of another tenant.

use serde_json::{Value, json};

use crate::harness::forensics::search;
use crate::harness::tenants::{Key, Tenants};
use crate::harness::{HttpResponse, check, wait_until};

const SECRET: &str = "forget-me-forget-me-forget-me-4711";

async fn call(tenants: &Tenants, key: &Key, target: &str, body: &str) -> HttpResponse {
    let (method, path) = target.split_once(' ').unwrap();
    let bearer = key.bearer();
    let header = ("authorization", bearer.trim_end().split_once(": ").unwrap().1);
    tenants
        .cluster
        .us()
        .try_call(method, path, &[header], body.into())
        .await
        .unwrap()
}

async fn put(tenants: &Tenants, key: &Key, name: &str, value: &str) {
    call(
        tenants,
        key,
        &format!("PUT /v1/data/shop/registers/{name}"),
        value,
    )
    .await
    .expect(204);
}

async fn feed(tenants: &Tenants, key: &Key, query: &str) -> HttpResponse {
    call(
        tenants,
        key,
        &format!("GET /v1/data/shop/changes?follow=false&{query}"),
        "",
    )
    .await
}

async fn current_cursor(tenants: &Tenants, key: &Key) -> String {
    let events = feed(tenants, key, "from=now").await.expect(200).text();
    let checkpoint: Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
    checkpoint["cursor"].as_str().unwrap().to_owned()
}

async fn park_consumer(tenants: &Tenants, key: &Key) {
    let body = json!({"cursor": current_cursor(tenants, key).await}).to_string();
    let stored = call(tenants, key, "PUT /v1/data/shop/consumers/parked", &body).await;
    assert!(stored.status < 300, "{}", stored.text());
}

async fn erase(tenants: &Tenants, key: &Key, prefix: &str) {
    let request = format!("POST /v1/cluster/erasures?namespace=shop&prefix={prefix}");
    let started = call(tenants, key, &request, "").await.json();
    let target = format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    wait_until("the erasure is complete", async || {
        let status = call(tenants, key, &target, "").await.json();
        check(status["state"] == "complete", status)
    })
    .await;
}

/// Writes 20 records, each followed by a secret of another tenant.
async fn write_interleaved(tenants: &Tenants, reader: &Key, eraser: &Key) {
    for number in 0..20 {
        put(tenants, reader, &format!("order-{number}."), "x").await;
        put(tenants, eraser, &format!("user-{number}"), SECRET).await;
    }
}

async fn assert_has_all_events(tenants: &Tenants, key: &Key, query: &str) {
    let events = feed(tenants, key, query).await.expect(200).text();
    for number in 0..20 {
        assert!(events.contains(&format!("order-{number}.")), "{events}");
    }
}

fn assert_secret_is_in_no_file(tenants: &Tenants) {
    for node in tenants.cluster.nodes() {
        node.kill();
        assert_eq!(search(&node.data(), SECRET), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn erasures_keep_the_cursors_of_other_tenants() {
    let tenants = &Tenants::start(1, 1, "").await;
    let cursor = current_cursor(tenants, &tenants.victim).await;
    write_interleaved(tenants, &tenants.victim, &tenants.attacker).await;
    tokio::join!(
        erase(tenants, &tenants.attacker, "nothing"),
        erase(tenants, &tenants.attacker, "user")
    );
    assert_has_all_events(tenants, &tenants.victim, &format!("cursor={cursor}")).await;
    assert_secret_is_in_no_file(tenants);
}

async fn erase_despite_an_idle_consumer(regions: usize, nodes: usize) {
    let tenants = &Tenants::start(regions, nodes, "").await;
    park_consumer(tenants, &tenants.attacker).await;
    write_interleaved(tenants, &tenants.attacker, &tenants.victim).await;
    erase(tenants, &tenants.victim, "user").await;
    assert_has_all_events(tenants, &tenants.attacker, "consumer=parked").await;
    tenants.cluster.converged().await;
    assert_secret_is_in_no_file(tenants);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_consumer_does_not_delay_the_erasure_of_another_tenant() {
    erase_despite_an_idle_consumer(1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts six nodes"]
async fn idle_consumer_does_not_delay_an_erasure_in_multi_node_regions() {
    erase_despite_an_idle_consumer(2, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_changes_are_bounded_by_the_quota_of_their_tenant() {
    let tenants = &Tenants::start(1, 1, "").await;
    let node = tenants.cluster.us();
    node.call("PUT", "/v1/data/attacker%2F", r#"{"quota_bytes": 1048576}"#)
        .await
        .expect(200);
    park_consumer(tenants, &tenants.attacker).await;
    park_consumer(tenants, &tenants.victim).await;
    write_interleaved(tenants, &tenants.victim, &tenants.attacker).await;
    for _ in 0..80 {
        put(tenants, &tenants.attacker, "large", &"x".repeat(100_000)).await;
    }
    wait_until("the log has shrunk", async || {
        let status = node.status().await;
        check(status["log_bytes"].as_u64().unwrap() < 2 << 20, status)
    })
    .await;
    feed(tenants, &tenants.attacker, "consumer=parked")
        .await
        .expect(410);
    for (key, state) in [(&tenants.attacker, "invalidated"), (&tenants.victim, "active")] {
        let listed = call(tenants, key, "GET /v1/data/shop/consumers", "").await.json();
        assert_eq!(listed["consumers"][0]["state"], state);
        assert_eq!(listed["consumers"][0]["retained_bytes"], Value::Null);
    }
    assert_has_all_events(tenants, &tenants.victim, "consumer=parked").await;
    tenants.cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_to_settings_do_not_fill_the_retained_log() {
    let tenants = &Tenants::start(1, 1, "[replication]\nconsumer_retention_bytes = 8388608").await;
    park_consumer(tenants, &tenants.victim).await;
    write_interleaved(tenants, &tenants.victim, &tenants.attacker).await;
    for number in 0..150 {
        let resources: Vec<String> = (0..22)
            .map(|part| format!("arn:aws:s3:::attacker/{part}/{number:0800}"))
            .collect();
        let denial =
            json!({"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": resources});
        tenants.set_bucket_policy(json!([denial])).await;
    }
    wait_until("the log has shrunk", async || {
        let status = tenants.cluster.us().status().await;
        check(status["log_bytes"].as_u64().unwrap() <= 2 << 20, status)
    })
    .await;
    assert_has_all_events(tenants, &tenants.victim, "consumer=parked").await;
    tenants.cluster.stop_and_verify().await;
}
