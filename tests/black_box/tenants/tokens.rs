//! Cursors can be neither read nor forged, and open feeds are charged to their tenant.

use atoll_core::format::TokenCodec;
use atoll_core::format::consumer::{decode_cursor, encode_cursor};
use atoll_core::model::causality::{Dot, SessionToken, VersionVector};
use atoll_core::model::ids::{Incarnation, PartitionId, ReplicaId};
use atoll_core::model::services::Cursor;
use atoll_core::model::time::Hlc;
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::tenants::{Tenants, connect, exchange, expect, head};
use crate::harness::{check, wait_until};

const CHANGES: &str = "GET /v1/data/shop/changes?follow=false";
const PARTITIONS: usize = 16;

#[tokio::test]
async fn feed_cursor_can_be_neither_read_nor_forged() {
    let tenants = Tenants::start(1, 1, "").await;
    let attacker = tenants.attacker.bearer();
    let scope = format!("{}:0:attacker/shop", tenants.cluster.name);
    let events = expect(200, tenants.http, CHANGES, &attacker, b"").await;
    let checkpoint = events.lines().find(|line| line.starts_with('{')).unwrap();
    let checkpoint: Value = serde_json::from_str(checkpoint).unwrap();
    let cursor = checkpoint["cursor"].as_str().unwrap();
    assert_eq!(decode_cursor(cursor, &scope), None);
    let bytes = BASE64URL_NOPAD.decode(cursor.as_bytes()).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("us-east"));
    let resume = format!("{CHANGES}&cursor={cursor}");
    expect(200, tenants.http, &resume, &attacker, b"").await;
    expect(400, tenants.http, &resume, &tenants.victim.bearer(), b"").await;

    let forged = Cursor {
        position: vec![VersionVector::new(); PARTITIONS],
        ..Cursor::default()
    };
    let forged = encode_cursor(&forged, &scope);
    expect(
        400,
        tenants.http,
        &format!("{CHANGES}&cursor={forged}"),
        &attacker,
        b"",
    )
    .await;
    let body = json!({"cursor": forged}).to_string();
    expect(
        400,
        tenants.http,
        "PUT /v1/data/shop/consumers/index",
        &attacker,
        body.as_bytes(),
    )
    .await;
}

#[tokio::test]
async fn open_feeds_use_their_tenants_share_until_they_disconnect() {
    let tenants = Tenants::start(1, 1, "").await;
    let headers = format!("{}Filler: {}\r\n", tenants.attacker.bearer(), "x".repeat(100_000));
    let request = head("GET /v1/data/shop/changes?heartbeat_ms=1000", &headers, 0);
    let mut feeds = Vec::new();
    let mut status = *b"HTTP/1.1 200";
    while status.ends_with(b"200") && feeds.len() < 300 {
        let mut stream = connect(tenants.http).await;
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_exact(&mut status).await.unwrap();
        feeds.push(stream);
    }
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 503");
    expect(200, tenants.http, CHANGES, &tenants.victim.bearer(), b"").await;
    drop(feeds);
    wait_until("the share is released", async || {
        let (status, response) = exchange(connect(tenants.http).await, CHANGES, &headers, b"").await;
        check(status == 200, response)
    })
    .await;
}

#[tokio::test]
async fn audit_cursor_is_bound_to_its_tenant() {
    let tenants = Tenants::start(1, 1, "").await;
    let attacker = tenants.attacker.bearer();
    expect(
        201,
        tenants.http,
        "POST /v1/cluster/keys?name=a&role=reader",
        &attacker,
        b"",
    )
    .await;
    let entries = "GET /v1/cluster/audit/entries?limit=1";
    let page = wait_until("the log has two pages", async || {
        let page = expect(200, tenants.http, entries, &attacker, b"").await;
        let page = serde_json::from_str::<Value>(&page).ok();
        page.filter(|page| page["next"].is_string())
            .ok_or("there is no cursor")
    })
    .await;
    assert!(page["entries"][0]["sequence"].is_null());
    let next = format!("{entries}&before={}", page["next"].as_str().unwrap());
    expect(200, tenants.http, &next, &attacker, b"").await;
    expect(400, tenants.http, &next, &tenants.victim.bearer(), b"").await;
    expect(
        400,
        tenants.http,
        &format!("{entries}&before=1-500"),
        &attacker,
        b"",
    )
    .await;
}

#[tokio::test]
async fn merged_session_tokens_have_a_size_limit() {
    let tenants = Tenants::start(1, 1, "").await;
    let codec = TokenCodec::new(tenants.cluster.name.parse().unwrap());
    let mut tokens = Vec::new();
    for number in 0..100 {
        let mut token = SessionToken::default();
        token.observe(format!("r{number}").parse().unwrap(), Hlc(1));
        tokens.push(BASE64URL_NOPAD.encode(&codec.encode(&token)));
    }
    let headers = format!(
        "{}Atoll-Session: {}\r\n",
        tenants.attacker.bearer(),
        tokens.join(",")
    );
    let problem = expect(400, tenants.http, "GET /v1/data/shop/registers/k", &headers, b"").await;
    assert!(problem.contains("more regions"), "{problem}");
}

#[tokio::test]
async fn unsealed_cursor_must_be_plausible_during_the_grace_period() {
    // Without retention, the cluster has no record of earlier feeds and must assume that some exist.
    let tenants = Tenants::start(1, 1, "[replication]\nfeed_retention_ms = 0").await;
    let attacker = tenants.attacker.bearer();
    let scope = format!("{}:0:attacker/shop", tenants.cluster.name);
    for (region, count, status) in [("us-east", 1, 204), ("us-east", 5000, 400), ("nowhere", 1, 400)] {
        let replica = ReplicaId {
            region: region.parse().unwrap(),
            incarnation: Incarnation(1),
        };
        let cursor = Cursor {
            position: vec![VersionVector::new(); PARTITIONS],
            unconfirmed: vec![(PartitionId(0), Dot { replica, seq: 1 }); count],
            ..Cursor::default()
        };
        let body = json!({"cursor": encode_cursor(&cursor, &scope)}).to_string();
        expect(
            status,
            tenants.http,
            "PUT /v1/data/shop/consumers/index",
            &attacker,
            body.as_bytes(),
        )
        .await;
    }
}
