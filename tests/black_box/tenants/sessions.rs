//! Revocation of sessions, and audit entries that are relayed out of a placement.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::harness::tenants::{Key, Tenants, connect, exchange, expect};
use crate::harness::{atoll_command, check, wait_until};

/// Signs in to the console, and returns the headers of the session.
async fn sign_in(port: u16, key: &Key) -> String {
    let body = json!({"key": key.bearer().split_whitespace().last()}).to_string();
    let csrf = "Atoll-Csrf: 1\r\n";
    let (_, response) = exchange(
        connect(port).await,
        "POST /v1/auth/session",
        csrf,
        body.as_bytes(),
    )
    .await;
    let cookie = response
        .split([' ', ';'])
        .find(|word| word.starts_with("atoll_session="));
    format!("Cookie: {}\r\n{csrf}", cookie.expect(&response))
}

async fn link(port: u16, session: &str) -> String {
    let body = br#"{"bucket": "victim", "key": "file", "seconds": 604800}"#;
    let link = expect(200, port, "POST /v1/auth/presign", session, body).await;
    let link: Value = serde_json::from_str(&link).unwrap();
    link["url"].as_str().unwrap().to_owned()
}

async fn download(tenants: &Tenants, link: &str) -> bool {
    let response = tenants.cluster.us().fetch(link).await;
    response.status == 200
}

#[tokio::test(flavor = "multi_thread")]
async fn sign_out_revokes_copied_cookie_in_all_regions_and_after_restart() {
    let tenants = Tenants::start(2, 1, "").await;
    let eu = tenants.cluster.eu();
    let copied = sign_in(tenants.http, &tenants.victim).await;
    let other = sign_in(tenants.http, &tenants.victim).await;
    let connection = connect(tenants.http).await;
    let (status, response) = exchange(connection, "DELETE /v1/auth/session", &copied, b"").await;
    assert_eq!(status, 204, "{response}");
    assert!(
        response.to_lowercase().contains("atoll-revocation-scope: own"),
        "{response}"
    );
    expect(401, tenants.http, "GET /v1/data", &copied, b"").await;
    wait_until("the revocation is replicated", async || {
        let (status, response) = exchange(connect(eu.port).await, "GET /v1/data", &copied, b"").await;
        check(status == 401, response)
    })
    .await;
    eu.stop().await;
    eu.start().await;
    expect(401, eu.port, "GET /v1/auth/session", &copied, b"").await;
    expect(200, eu.port, "GET /v1/auth/session", &other, b"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_own_tenant_revokes_temporary_credentials_and_sessions() {
    let tenants = Tenants::start(1, 1, "").await;
    let Tenants {
        http,
        victim,
        attacker,
        ..
    } = &tenants;
    let revoke = async |status: u16, key: &Key, id: &str| {
        let body = json!({"id": id}).to_string();
        expect(
            status,
            *http,
            "POST /v1/auth/revoke",
            &key.bearer(),
            body.as_bytes(),
        )
        .await;
    };
    expect(200, tenants.s3, &victim.presign("PUT /victim/file"), "", b"x").await;
    let session = sign_in(*http, victim).await;
    let leaked = link(*http, &session).await;
    let other = link(*http, &session).await;
    let id = &leaked.split_once("X-Amz-Credential=").unwrap().1[..20];
    revoke(204, attacker, id).await;
    revoke(404, attacker, &victim.id).await;
    assert!(download(&tenants, &leaked).await);
    revoke(204, victim, id).await;
    assert!(!download(&tenants, &leaked).await);
    assert!(download(&tenants, &other).await);

    revoke(204, victim, &victim.id).await;
    assert!(!download(&tenants, &other).await);
    expect(401, *http, "GET /v1/data", &session, b"").await;
    expect(200, *http, "GET /v1/data", &sign_in(*http, victim).await, b"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relayed_audit_entries_omit_keys_if_transit_is_forbidden() {
    let tenants = Tenants::start(2, 1, "[audit]\ndata = true\n").await;
    let us = tenants.cluster.us();
    let placement = r#"{"regions": ["us-east"], "transit": "redirect"}"#;
    for (path, body) in [
        ("/v1/cluster/placements/home", placement),
        ("/v1/data/people", r#"{"placement": "home"}"#),
        ("/v1/data/people/registers/canary", "x"),
    ] {
        let response = us.call("PUT", path, body).await;
        assert!(response.status < 300, "{}", response.text());
    }
    let path = "/v1/cluster/audit/entries";
    wait_until("the write is logged", async || {
        let entries = us.call("GET", path, "").await.text();
        check(entries.contains("people/canary"), entries)
    })
    .await;
    let target = [("atoll-target", "us-east")];
    let relayed = tenants
        .cluster
        .eu()
        .try_call("GET", path, &target, Vec::new())
        .await;
    let entries = relayed.unwrap().expect(200).text();
    assert!(
        entries.contains("people/?") && !entries.contains("canary"),
        "{entries}"
    );
}

async fn limited_key(tenants: &Tenants) -> Key {
    tenants
        .key_with_policy(json!([{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}]))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_revocations_does_not_delay_sign_out() {
    let tenants = Tenants::start(1, 1, "").await;
    let http = tenants.http;
    let bearer = limited_key(&tenants).await.bearer();
    let session = sign_in(http, &tenants.attacker).await;
    let bodies: Vec<_> = (1..=150_u32)
        .map(|id| json!({"id": format!("temp{id:016x}")}).to_string())
        .collect();
    let flood = bodies
        .iter()
        .map(|body| expect(204, http, "POST /v1/auth/revoke", &bearer, body.as_bytes()));
    let sign_out = expect(204, http, "DELETE /v1/auth/session", &session, b"");
    let started = Instant::now();
    join_all(flood.chain([sign_out])).await;
    // One write per revocation would take 15 seconds.
    assert!(started.elapsed() < Duration::from_secs(10));
    expect(401, http, "GET /v1/data", &session, b"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_revoke_prints_which_credentials_it_covers() {
    let tenants = Tenants::start(1, 1, "").await;
    let limited = limited_key(&tenants).await;
    for (key, covered) in [(&limited, "your own"), (&tenants.victim, "your tenant")] {
        let output = atoll_command()
            .env("ATOLL_KEY", format!("{}.{}", key.id, key.secret))
            .args(["key", "revoke", "temp0000000000000001", "--endpoint"])
            .arg(tenants.cluster.us().url())
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(covered),
            "{output:?}"
        );
    }
}
