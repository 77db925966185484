//! Tests of the console's files and of the endpoints that exist for the console.

use std::collections::BTreeSet;

use atoll_api::console::{ASSETS, Asset};
use axum::body::Body;
use serde_json::json;

use crate::api::access::AuthServer;
use crate::api::audit;
use crate::harness::api_client::{Headers, TestServer, send};

#[test]
fn asset_table_matches_the_directory() {
    let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/api/console/assets"));
    let files: BTreeSet<_> = dir
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect();
    let embedded: BTreeSet<_> = ASSETS.iter().map(|asset| asset.name.to_owned()).collect();
    assert_eq!(files, embedded);
    assert!(
        ASSETS
            .iter()
            .all(|asset| asset.content_type() != "application/octet-stream")
    );
}

/// Covers deephaven-core#766 and steampipe#2272, where browsers kept old files after an upgrade.
#[tokio::test(start_paused = true)]
async fn files_are_public_and_revalidated_by_content() {
    assert_ne!(Asset::new("app.js", b"1").etag, Asset::new("app.js", b"2").etag);
    let node = AuthServer::start(None).await.server.node;
    let call = async |target: &str, headers: Headers<'_>| send(&node, target, headers, Body::empty()).await;
    assert_eq!(
        call("GET /console", &[]).await.expect(302).header("location"),
        "/console/"
    );
    for (target, content_type) in [
        ("GET /console/?login_error=x", "text/html"),
        ("GET /console/app.js", "text/javascript"),
    ] {
        let file = call(
            target,
            &[("if-none-match", "\"old\""), ("sec-fetch-dest", "script")],
        )
        .await
        .expect(200);
        assert!(file.header("content-type").starts_with(content_type));
        assert!(
            file.header("content-security-policy")
                .starts_with("default-src 'none'")
        );
        assert_eq!(file.header("cache-control"), "no-cache");
        let weak = format!("W/{}", file.header("etag"));
        assert!(
            call(target, &[("if-none-match", &weak)])
                .await
                .expect(304)
                .body
                .is_empty()
        );
    }
    for (target, status) in [
        ("GET /console/../mod.rs", 404),
        ("GET /consoles", 404),
        ("PUT /console/app.js", 405),
    ] {
        call(target, &[]).await.expect(status);
    }
}

#[tokio::test(start_paused = true)]
async fn browsers_cannot_execute_stored_content() {
    let server = TestServer::start().await;
    let script = "Text/JavaScript; x=y";
    server
        .send(
            "PUT /v1/data/shop/registers/k",
            &[("content-type", script)],
            "alert(1)",
        )
        .await
        .expect(204);
    let get = "GET /v1/data/shop/registers/k";
    for destination in [
        "script",
        "style",
        "worker",
        "sharedworker",
        "serviceworker",
        "xslt",
    ] {
        for target in [get, "GET /v1/s3/site/app.js"] {
            server
                .send(target, &[("sec-fetch-dest", destination)], "")
                .await
                .problem(403, "forbidden");
        }
    }
    for (header, expected) in [
        (("sec-fetch-dest", "empty"), script),
        (("atoll-csrf", "1"), script),
        (("accept", "*/*"), "text/plain"),
    ] {
        let response = server
            .send(get, &[("user-agent", "Mozilla/5.0"), header], "")
            .await;
        assert_eq!(response.header("content-type"), expected);
        assert_eq!(response.header("cache-control"), "no-store");
    }
    assert_eq!(server.call(get).await.header("content-type"), script);
}

#[tokio::test]
async fn tenant_admins_see_only_their_tenant() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = audit::ports(data.path());
    let node = AuthServer::start_on(None, ports).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let other = node.key("role=admin&tenant=other").await;
    node.send(&node.login, "PUT /v1/data/keyless%2Fshop/registers/k")
        .await
        .expect(204);
    for (key, tenants) in [
        (&acme, json!(["acme"])),
        (&node.login, json!(["acme", "keyless", "other"])),
    ] {
        assert_eq!(
            node.send(key, "GET /v1/cluster/tenants").await.json()["tenants"],
            tenants
        );
    }
    node.send(&acme, "PUT /v1/data/shop").await.expect(200);
    node.send(&other, "PUT /v1/data/shop").await.expect(200);
    node.send(&node.login, "GET /v1/cluster/status").await.expect(200);
    assert!(!audit::text(data.path(), &log).await.contains("cluster.status"));

    let mut before = String::new();
    for outcome in ["200", "requested"] {
        let target = format!("GET /v1/cluster/audit/entries?reads=false&limit=1&before={before}");
        let page = node.send(&acme, &target).await.expect(200).json();
        let entry = &page["entries"][0];
        assert_eq!(
            [&entry["tenant"], &entry["outcome"]],
            [&json!("acme"), &json!(outcome)]
        );
        assert!(entry["previous"].is_null());
        before = page["next"].as_str().unwrap_or_default().to_owned();
    }
    assert_eq!(before, "");
    let all = node
        .send(&node.login, "GET /v1/cluster/audit/entries")
        .await
        .json()
        .to_string();
    assert!(all.contains("\"other\"") && all.contains("tenant.list"), "{all}");
    node.send(&acme, "GET /v1/cluster/audit/entries?before=x")
        .await
        .expect(400);
}
