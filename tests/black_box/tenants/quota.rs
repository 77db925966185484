//! A tenant's byte quota limits its policies and search indexes, and never prevents a cleanup.

use serde_json::{Value, json};

use crate::harness::tenants::{Tenants, connect, exchange, expect};
use crate::harness::{check, wait_until};

const CREATE_KEY: &str = "POST /v1/cluster/keys?name=app&role=reader";

async fn set_quota(tenants: &Tenants, bytes: u64) {
    let body = json!({"quota_bytes": bytes}).to_string();
    tenants
        .cluster
        .us()
        .call("PUT", "/v1/data/attacker%2F", body)
        .await
        .expect(200);
}

async fn send(tenants: &Tenants, status: u16, target: &str, body: &str) -> String {
    expect(
        status,
        tenants.http,
        target,
        &tenants.attacker.bearer(),
        body.as_bytes(),
    )
    .await
}

async fn s3_status(tenants: &Tenants, target: &str, body: &str) -> u16 {
    let target = tenants.attacker.presign(target);
    exchange(connect(tenants.s3).await, &target, "", body.as_bytes())
        .await
        .0
}

/// Returns a statement of 20 kB that consists of short values.
fn large_statement() -> Value {
    let values = vec![1; 10_000];
    let condition = json!({"StringLike": {"aws:Referer": values}});
    json!({"Effect": "Deny", "Action": "*", "Resource": "arn:aws:s3:::*", "Condition": condition})
}

fn large_key_policy() -> String {
    json!({"policy": {"Statement": large_statement()}}).to_string()
}

#[tokio::test]
async fn stored_key_policies_take_little_memory_after_a_restart() {
    let tenants = Tenants::start(1, 1, "").await;
    let node = tenants.cluster.us();
    let before = node.memory_bytes();
    let policy = large_key_policy();
    for _ in 0..150 {
        send(&tenants, 201, CREATE_KEY, &policy).await;
    }
    node.stop().await;
    node.start().await;
    let growth = node.memory_bytes().saturating_sub(before);
    assert!(growth < 50 << 20, "memory grew by {growth} bytes");
}

#[tokio::test]
async fn tenant_with_too_many_key_policies_can_only_rotate_and_shrink_them() {
    let tenants = Tenants::start(1, 1, "").await;
    let mut paths = Vec::new();
    for _ in 0..10 {
        let key = tenants.key_with_policy(large_statement()).await;
        paths.push(format!("/v1/cluster/keys/{}", key.id));
    }
    set_quota(&tenants, 1).await;
    let policy = large_key_policy();
    send(&tenants, 409, CREATE_KEY, &policy).await;
    expect(
        201,
        tenants.http,
        CREATE_KEY,
        &tenants.victim.bearer(),
        policy.as_bytes(),
    )
    .await;
    let set_policy = format!("POST {}/policy", paths[0]);
    send(&tenants, 200, &set_policy, r#"{"policy": null}"#).await;
    send(&tenants, 409, &set_policy, &policy).await;
    for path in paths {
        send(&tenants, 200, &format!("POST {path}/rotate"), "").await;
        send(&tenants, 200, &format!("POST {path}/revoke"), "").await;
    }
    send(&tenants, 201, CREATE_KEY, &policy).await;
}

#[tokio::test]
async fn quota_limits_bucket_settings() {
    let tenants = Tenants::start(1, 1, "").await;
    set_quota(&tenants, 1).await;
    let mut statement = large_statement();
    statement["Principal"] = json!("*");
    let policy = json!({"Statement": statement}).to_string();
    for number in 0..6 {
        let target = format!("PUT /bucket{number}");
        assert_eq!(s3_status(&tenants, &target, "").await, 200);
        assert_eq!(
            s3_status(&tenants, &format!("{target}?policy="), &policy).await,
            204
        );
    }
    assert_eq!(s3_status(&tenants, "PUT /attacker?policy=", &policy).await, 409);
    assert_eq!(s3_status(&tenants, "DELETE /bucket0", "").await, 204);
    assert_eq!(s3_status(&tenants, "PUT /attacker?policy=", &policy).await, 204);
}

#[tokio::test]
async fn search_index_counts_toward_the_quota() {
    let tenants = Tenants::start(1, 1, "").await;
    let set_index = async |status: u16, is_enabled: bool| {
        let body = json!({"search_index": is_enabled}).to_string();
        send(&tenants, status, "PUT /v1/data/attacker", &body).await;
    };
    let overhead = async || {
        let response = tenants.cluster.us().call("GET", "/v1/data/attacker%2F", "").await;
        response.json()["overhead_bytes"].as_u64().unwrap()
    };
    set_index(200, true).await;
    // The keys take 400 kB, and the index repeats each key four times.
    for number in 0..400 {
        assert_eq!(
            s3_status(&tenants, &format!("PUT /attacker/{number:01000}"), "").await,
            200
        );
    }
    set_quota(&tenants, 450_000).await;
    wait_until("the index is charged", async || {
        let bytes = overhead().await;
        check(bytes > 1_600_000, format!("{bytes} bytes"))
    })
    .await;
    assert_eq!(s3_status(&tenants, "PUT /attacker/new", "").await, 403);
    assert_eq!(
        s3_status(&tenants, &format!("DELETE /attacker/{:01000}", 0), "").await,
        204
    );
    set_index(200, false).await;
    wait_until("the charge ends", async || {
        let bytes = overhead().await;
        check(bytes < 1_000_000, format!("{bytes} bytes"))
    })
    .await;
    assert_eq!(s3_status(&tenants, "PUT /attacker/new", "").await, 200);
    set_index(507, true).await;
}
