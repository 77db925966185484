//! Tests that secondary read paths reveal only what ordinary listings and reads would reveal.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use crate::harness::tenants::{Tenants, connect, expect, head};
use crate::harness::{DEADLINE, check, wait_until};

const FEED: &str = "GET /v1/data/attacker/changes?follow=false&from=snapshot";

fn list_denial() -> Value {
    json!({"Effect": "Deny", "Principal": "*", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::attacker"})
}

async fn put_object(tenants: &Tenants, key: &str) {
    let target = tenants.attacker.presign(&format!("PUT /attacker/{key}"));
    expect(200, tenants.s3, &target, "", b"x").await;
}

async fn call(tenants: &Tenants, status: u16, target: &str) -> String {
    expect(status, tenants.http, target, &tenants.attacker.bearer(), b"").await
}

/// Covers `minio/minio#2379`, in which access to one prefix revealed the keys of the whole bucket.
#[tokio::test(flavor = "multi_thread")]
async fn a_list_denial_hides_keys_in_feeds_erasures_and_the_audit_log() {
    let tenants = Tenants::start(1, 1, "").await;
    put_object(&tenants, "hr/salaries").await;
    put_object(&tenants, "public/menu").await;
    call(
        &tenants,
        202,
        "POST /v1/cluster/erasures?namespace=attacker&key=old-salaries",
    )
    .await;
    let targets = [FEED, "GET /v1/cluster/erasures", "GET /v1/cluster/audit/entries"];
    for target in targets {
        let body = call(&tenants, 200, target).await;
        assert!(body.contains("salaries"), "{target}: {body}");
    }
    let mut denial = list_denial();
    denial["Condition"] = json!({"StringNotLike": {"s3:prefix": "public/*"}});
    tenants.set_bucket_policy(denial).await;
    for target in targets {
        let body = call(&tenants, 200, target).await;
        assert!(!body.contains("salaries"), "{target}: {body}");
    }
    call(&tenants, 403, &format!("{FEED}&type=object")).await;
    let public = call(&tenants, 200, &format!("{FEED}&prefix=public/")).await;
    assert!(public.contains("public/menu"), "{public}");
}

/// Covers `etcd-io/etcd#10131`, in which a watch stayed silent after access was removed and restored.
#[tokio::test(flavor = "multi_thread")]
async fn an_open_feed_ends_with_an_error_when_listing_is_denied() {
    let tenants = Tenants::start(1, 1, "").await;
    let headers = format!("{}Connection: close\r\n", tenants.attacker.bearer());
    let request = head("GET /v1/data/attacker/changes?type=object", &headers, 0);
    let mut stream = BufReader::new(connect(tenants.http).await);
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_line(&mut text).await.unwrap();
    assert!(text.contains("200"), "{text}");

    tenants.set_bucket_policy(list_denial()).await;
    put_object(&tenants, "salaries").await;
    let ended = timeout(DEADLINE, stream.read_to_string(&mut text)).await;
    ended.expect("the feed ends").unwrap();
    assert!(
        text.contains("s3:ListBucket") && !text.contains("salaries"),
        "{text}"
    );

    let target = tenants.attacker.presign("DELETE /attacker?policy=");
    expect(204, tenants.s3, &target, "", b"").await;
    assert!(call(&tenants, 200, FEED).await.contains("salaries"));
}

#[tokio::test(flavor = "multi_thread")]
async fn enabling_access_logs_requires_the_permission_to_list() {
    let tenants = Tenants::start(1, 1, "").await;
    let delivery = json!({
        "Effect": "Allow",
        "Principal": {"Service": "logging.s3.amazonaws.com"},
        "Action": "s3:PutObject",
        "Resource": "arn:aws:s3:::attacker/*",
    });
    let target = tenants.attacker.presign("PUT /attacker?logging=");
    let enabled = b"<BucketLoggingStatus><LoggingEnabled><TargetBucket>attacker</TargetBucket>\
        <TargetPrefix>logs/</TargetPrefix></LoggingEnabled></BucketLoggingStatus>";
    tenants.set_bucket_policy(json!([delivery])).await;
    expect(200, tenants.s3, &target, "", enabled).await;
    tenants.set_bucket_policy(json!([delivery, list_denial()])).await;
    expect(200, tenants.s3, &target, "", b"<BucketLoggingStatus/>").await;
    expect(403, tenants.s3, &target, "", enabled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_contain_no_names_that_belong_to_a_tenant() {
    let tenants = Tenants::start(1, 1, "").await;
    let feed = call(&tenants, 200, FEED).await;
    let checkpoint = feed.lines().rfind(|line| line.contains("cursor")).unwrap();
    let checkpoint: Value = serde_json::from_str(checkpoint).unwrap();
    let body = json!({"cursor": checkpoint["cursor"]}).to_string();
    let target = "PUT /v1/data/attacker/consumers/payroll";
    expect(
        204,
        tenants.http,
        target,
        &tenants.attacker.bearer(),
        body.as_bytes(),
    )
    .await;
    let scrape = async || expect(200, tenants.http, "GET /metrics", "", b"").await;
    wait_until("the consumer has metrics", async || {
        let metrics = scrape().await;
        check(metrics.contains("consumer=\"feed"), metrics)
    })
    .await;
    let metrics = scrape().await;
    for name in ["attacker", "payroll"] {
        assert!(!metrics.contains(name), "the metrics contain {name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_denial_of_a_placed_bucket_hides_keys_in_the_audit_log() {
    let tenants = Tenants::start(1, 1, "[audit]\ndata = true\n").await;
    let us = tenants.cluster.us();
    let created = us
        .call(
            "PUT",
            "/v1/cluster/placements/home",
            r#"{"regions": ["us-east"]}"#,
        )
        .await;
    assert!(created.status < 300, "{}", created.text());
    let s3 = async |status: u16, target: &str, body: &str| {
        expect(
            status,
            tenants.s3,
            &tenants.attacker.presign(target),
            "",
            body.as_bytes(),
        )
        .await
    };
    let location = "<CreateBucketConfiguration><LocationConstraint>home</LocationConstraint>\
        </CreateBucketConfiguration>";
    s3(200, "PUT /placed", location).await;
    s3(200, "PUT /placed/salaries", "x").await;
    let target = "GET /v1/cluster/audit/entries";
    wait_until("the write is logged", async || {
        let entries = call(&tenants, 200, target).await;
        check(entries.contains("salaries"), entries)
    })
    .await;

    let mut denial = list_denial();
    denial["Resource"] = json!("arn:aws:s3:::placed");
    s3(
        204,
        "PUT /placed?policy=",
        &json!({"Statement": denial}).to_string(),
    )
    .await;
    let entries = call(&tenants, 200, target).await;
    assert!(!entries.contains("salaries"), "{entries}");
    let entries = us.call("GET", "/v1/cluster/audit/entries", "").await.text();
    assert!(entries.contains("salaries"), "{entries}");
}
