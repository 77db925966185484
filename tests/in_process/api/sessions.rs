//! Tests of cookie sessions, the S3 gateway and presigned links.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::internals::FAILURES_MAX;
use atoll_core::model::limits;
use atoll_node::test_kit::ports_on;
use serde_json::json;

use crate::api::access::{AuthServer, id_of};
use crate::harness::api_client::{TestResponse, send};
use crate::harness::s3_client as s3;
use crate::harness::s3_client::assert_s3_error;

const REGIONS: &str = "cluster = 'test'
partitions = 2
objects = { domain = 'example.org' }
region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2', s3 = 'a:9' }] }]";

async fn start() -> AuthServer {
    AuthServer::start_in(REGIONS, None, ports_on(&Arc::default())).await
}

/// Returns the `Cookie` header that a browser would send after `response`.
pub(crate) fn cookies(response: &TestResponse) -> String {
    let lines = response.headers.get_all("set-cookie").iter().map(|line| {
        let line = line.to_str().unwrap();
        assert!(
            line.len() <= 4096 && line.contains("HttpOnly; SameSite="),
            "{line}"
        );
        line.split(';').next().unwrap()
    });
    lines.collect::<Vec<_>>().join("; ")
}

/// Sends a request as the console does.
pub(crate) async fn browse(node: &AuthServer, cookie: &str, target: &str, body: &str) -> TestResponse {
    let length = body.len().to_string();
    let headers = [
        ("cookie", cookie),
        ("atoll-csrf", "1"),
        ("host", "console.example.org"),
        ("origin", "http://console.example.org"),
        ("content-length", length.as_str()),
    ];
    send(&node.server.node, target, &headers, body.to_owned()).await
}

async fn sign_in(node: &AuthServer, key: &str) -> TestResponse {
    browse(
        node,
        "",
        "POST /v1/auth/session",
        &json!({"key": key}).to_string(),
    )
    .await
}

#[tokio::test(start_paused = true)]
async fn session_ends_with_its_key_or_lifetime() {
    let node = start().await;
    for change in ["revoke", "rotate?overlap_seconds=0", ""] {
        let key = node.key("role=writer&tenant=acme").await;
        let cookie = cookies(&sign_in(&node, &key).await.expect(200));
        let session = browse(&node, &cookie, "GET /v1/auth/session", "")
            .await
            .expect(200)
            .json();
        assert_eq!([&session["kind"], &session["tenant"]], ["access_key", "acme"]);
        browse(&node, &cookie, "GET /v1/data", "").await.expect(200);
        browse(&node, &cookie, "GET /v1/cluster/keys", "")
            .await
            .expect(403);
        if change.is_empty() {
            tokio::time::advance(Duration::from_secs(limits::LOGIN_SECONDS)).await;
        } else {
            let target = format!("POST /v1/cluster/keys/{}/{change}", id_of(&key));
            node.send(&node.login, &target).await.expect(200);
        }
        for target in ["GET /v1/auth/session", "GET /v1/data", "GET /v1/s3/"] {
            browse(&node, &cookie, target, "").await.expect(401);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cookie_cannot_be_used_by_other_origins() {
    let node = start().await;
    let cookie = format!(
        "atoll_session=other; {}",
        cookies(&sign_in(&node, &node.login).await)
    );
    let body = json!({"key": node.login}).to_string();
    for (target, site, status) in [
        ("GET /v1/data", "same-origin", 200),
        ("GET /v1/data", "same-site", 401),
        ("PUT /v1/data/shop/registers/k", "same-origin", 403),
        ("PUT /v1/s3/photos", "same-origin", 403),
        ("POST /v1/auth/presign", "same-origin", 403),
        ("POST /v1/auth/session", "same-origin", 403),
    ] {
        let headers = [("cookie", cookie.as_str()), ("sec-fetch-site", site)];
        send(&node.server.node, target, &headers, body.clone())
            .await
            .expect(status);
    }
    s3::send(&node.server.node, "GET /", &[("cookie", &cookie)], "")
        .await
        .expect(403);
    let signed_out = browse(&node, &cookie, "DELETE /v1/auth/session", "").await;
    assert_eq!(cookies(&signed_out), "atoll_session=; atoll_refresh=");
}

#[tokio::test(start_paused = true)]
async fn only_failed_sign_ins_are_throttled() {
    let node = start().await;
    for _ in 0..FAILURES_MAX {
        sign_in(&node, &node.login).await.expect(200);
    }
    // An unknown ID waits for replication, during which sequential attempts would regain tokens.
    let attempts = (0..FAILURES_MAX).map(|_| sign_in(&node, "wrong.key"));
    for response in futures_util::future::join_all(attempts).await {
        response.expect(401);
    }
    let throttled = sign_in(&node, &node.login).await.expect(429);
    node.send(&node.login, "GET /v1/data").await.expect(200);
    tokio::time::sleep(Duration::from_secs(
        throttled.header("retry-after").parse().unwrap(),
    ))
    .await;
    sign_in(&node, &node.login).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn gateway_and_links_use_the_permissions_of_the_caller() {
    let node = start().await;
    let admin = cookies(&sign_in(&node, &node.login).await);
    let object = "/v1/s3/photos/a%2F..%2Fb%20%2B";
    let key = "a/../b +";
    let cors = "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>\
        <AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>";
    for (path, body) in [
        ("/v1/s3/photos", ""),
        ("/v1/s3/photos?cors", cors),
        (object, "<script>"),
    ] {
        browse(&node, &admin, &format!("PUT {path}"), body)
            .await
            .expect(200);
    }
    for target in [
        "OPTIONS /v1/s3/photos",
        "POST /v1/s3/",
        "GET /v1/s3/?X-Amz-Signature=0",
    ] {
        assert_s3_error(&browse(&node, &admin, target, "").await, 400, "InvalidRequest");
    }
    for (credential, status) in [
        (node.login.clone(), 200),
        (node.key("role=reader").await, 200),
        (node.key("role=reader&namespaces=shop").await, 403),
        (node.key("role=admin&tenant=acme").await, 404),
    ] {
        let cookie = cookies(&sign_in(&node, &credential).await);
        let read = browse(&node, &cookie, &format!("GET {object}"), "")
            .await
            .expect(status);
        assert_eq!(read.header("content-disposition"), "attachment");
        assert_eq!(
            read.header("content-security-policy"),
            "sandbox; default-src 'none'"
        );
        assert_eq!(read.header("access-control-allow-origin"), "");
        let request = json!({"bucket": "photos", "key": key, "seconds": u64::MAX}).to_string();
        let link = browse(&node, &cookie, "POST /v1/auth/presign", &request)
            .await
            .expect(200)
            .json();
        let target = link["url"].as_str().unwrap().replace("http://a:9", "GET ");
        s3::send(&node.server.node, &target, &[], "").await.expect(status);
        s3::send(&node.server.node, &target.replace("%2B?", "?"), &[], "")
            .await
            .expect(403);
    }
}
