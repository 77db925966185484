//! A tenant inherits nothing from a dropped tenant of the same name, and cannot prevent its own drop.

use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::harness::Region;
use crate::harness::tenants::{Key, Tenants, expect};

/// Drops the tenant `victim`, and returns an admin key of its successor.
async fn reuse_name(tenants: &Tenants) -> Key {
    let node = tenants.cluster.us();
    node.call("DELETE", "/v1/data/victim%2F", "").await.expect(204);
    create_key(node).await
}

async fn create_key(node: &Region) -> Key {
    let created = node.call("POST", CREATE_KEY, "").await;
    let created = created.expect(201).json();
    Key {
        id: created["id"].as_str().unwrap().to_owned(),
        secret: created["secret"].as_str().unwrap().to_owned(),
    }
}

/// hookdeck/outpost#125: a re-created tenant inherited the logs of its predecessor.
#[tokio::test]
async fn successor_sees_no_history() {
    let tenants = Tenants::start(1, 1, "").await;
    let http = tenants.http;
    let old = tenants.victim.bearer();
    expect(
        201,
        http,
        "POST /v1/cluster/keys?name=canary&role=reader",
        &old,
        b"",
    )
    .await;
    expect(
        202,
        http,
        "POST /v1/cluster/erasures?namespace=users&key=canary",
        &old,
        b"",
    )
    .await;
    let new = reuse_name(&tenants).await.bearer();
    expect(
        201,
        http,
        "POST /v1/cluster/keys?name=current&role=reader",
        &new,
        b"",
    )
    .await;
    expect(
        202,
        http,
        "POST /v1/cluster/erasures?namespace=users&key=current",
        &new,
        b"",
    )
    .await;
    for name in ["audit/entries", "erasures", "keys"] {
        let path = format!("/v1/cluster/{name}");
        let text = expect(200, http, &format!("GET {path}"), &new, b"").await;
        assert!(text.contains("current") && !text.contains("canary"), "{text}");
        let all = tenants.cluster.us().call("GET", &path, "").await.text();
        assert!(all.contains("canary"), "{all}");
    }
}

#[tokio::test]
async fn successor_needs_a_new_bucket_policy_grant() {
    let tenants = Tenants::start(1, 1, "").await;
    let grant = json!([{
        "Effect": "Allow",
        "Principal": {"AWS": "arn:aws:iam::victim:root"},
        "Action": "s3:ListBucket",
        "Resource": "arn:aws:s3:::attacker",
    }]);
    tenants.set_bucket_policy(grant.clone()).await;
    expect(200, tenants.s3, &tenants.victim.presign("GET /attacker"), "", b"").await;
    let list = reuse_name(&tenants).await.presign("GET /attacker");
    expect(403, tenants.s3, &list, "", b"").await;
    tenants.set_bucket_policy(grant).await;
    expect(200, tenants.s3, &list, "", b"").await;
}

fn default_retention(days: u64) -> String {
    format!(
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
         <Mode>COMPLIANCE</Mode><Days>{days}</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
    )
}

fn retention(days: u64) -> String {
    let until = humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_secs(days * 86_400));
    format!("<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>")
}

/// minio/minio#15371: an operator could not remove a bucket because of its retention.
#[tokio::test]
async fn operators_allow_and_cap_object_lock() {
    let tenants = Tenants::start(1, 1, "").await;
    let put = async |status: u16, path: &str, body: &str| {
        let target = tenants.attacker.presign(&format!("PUT /attacker{path}"));
        expect(status, tenants.s3, &target, "", body.as_bytes()).await;
    };
    let cap = async |days: u32| {
        let body = json!({"max_retention_days": days}).to_string();
        let response = tenants
            .cluster
            .us()
            .call("PUT", "/v1/data/attacker%2F", body)
            .await;
        assert_eq!(response.expect(200).json()["max_retention_days"], days);
    };
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    put(200, "?versioning=", versioning).await;
    put(403, "?object-lock=", &default_retention(1)).await;
    cap(30).await;
    let raised = br#"{"max_retention_days": 99}"#;
    let text = expect(
        403,
        tenants.http,
        "PUT /v1/data/%2F",
        &tenants.attacker.bearer(),
        raised,
    )
    .await;
    assert!(text.contains("requires a cluster admin"), "{text}");
    put(403, "?object-lock=", &default_retention(31)).await;
    put(200, "?object-lock=", &default_retention(1)).await;
    put(200, "/a", "x").await;
    put(403, "/a?retention=", &retention(31)).await;
    put(200, "/a?retention=", &retention(30)).await;
    let hold = "<LegalHold><Status>ON</Status></LegalHold>";
    put(200, "/a?legal-hold=", hold).await;
    cap(0).await;
    put(200, "/a?legal-hold=", &hold.replace("ON", "OFF")).await;
    put(403, "/a?legal-hold=", hold).await;
    put(403, "/b", "x").await;
    let form = format!("{}x\r\n--x--\r\n", tenants.attacker.form_fields("attacker"));
    let headers = "Content-Type: multipart/form-data; boundary=x\r\n";
    let text = expect(403, tenants.s3, "POST /attacker", headers, form.as_bytes()).await;
    assert!(text.contains("Object Lock"), "{text}");
}

#[tokio::test]
async fn multipart_completion_respects_a_lowered_cap() {
    let tenants = Tenants::start(1, 1, "").await;
    let send = async |status: u16, target: &str, body: &str| {
        expect(
            status,
            tenants.s3,
            &tenants.attacker.presign(target),
            "",
            body.as_bytes(),
        )
        .await
    };
    let cap = async |days: u32| {
        let body = json!({"max_retention_days": days}).to_string();
        tenants
            .cluster
            .us()
            .call("PUT", "/v1/data/attacker%2F", body)
            .await
            .expect(200);
    };
    cap(30).await;
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    send(200, "PUT /attacker?versioning=", versioning).await;
    let enabled =
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
    send(200, "PUT /attacker?object-lock=", enabled).await;
    let hold = [("x-amz-object-lock-legal-hold", "ON")];
    let create = tenants
        .attacker
        .presign_with_headers("POST /attacker/a?uploads=", &hold);
    let created = expect(
        200,
        tenants.s3,
        &create,
        "x-amz-object-lock-legal-hold: ON\r\n",
        b"",
    )
    .await;
    let rest = created.split_once("<UploadId>").unwrap().1;
    let id = rest.split_once('<').unwrap().0;
    send(200, &format!("PUT /attacker/a?partNumber=1&uploadId={id}"), "x").await;
    let complete = format!("POST /attacker/a?uploadId={id}");
    let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>\
                 <ETag>\"9dd4e461268c8034f5c8564e155c67a6\"</ETag></Part></CompleteMultipartUpload>";
    cap(0).await;
    let text = send(403, &complete, parts).await;
    assert!(text.contains("Object Lock"), "{text}");
    cap(30).await;
    send(200, &complete, parts).await;
}

const CREATE_KEY: &str = "/v1/cluster/keys?name=new&role=admin&tenant=victim";

#[tokio::test]
async fn successor_inherits_no_usage_or_late_erasures() {
    let tenants = Tenants::start(1, 1, "").await;
    let node = tenants.cluster.us();
    expect(
        200,
        tenants.s3,
        &tenants.victim.presign("PUT /victim/a"),
        "",
        b"x",
    )
    .await;
    node.call("DELETE", "/v1/data/victim%2F", "").await.expect(204);
    node.call(
        "POST",
        "/v1/cluster/erasures?namespace=victim/users&key=canary",
        "",
    )
    .await
    .expect(202);
    node.call("PUT", "/v1/data/victim%2F", r#"{"quota_records": 1}"#)
        .await
        .expect(200);
    let new = create_key(node).await.bearer();
    expect(
        200,
        tenants.http,
        "POST /v1/data/shop/counters/k",
        &new,
        br#"{"add": 1}"#,
    )
    .await;
    let text = expect(200, tenants.http, "GET /v1/cluster/erasures", &new, b"").await;
    assert!(!text.contains("canary"), "{text}");
}

#[tokio::test]
async fn configured_name_cannot_be_reused() {
    let sink = "[[sink]]\nname = 'hook'\nurl = 'http://127.0.0.1:1/'\ntenants = ['victim']\n";
    let rule = "[[oidc]]\nname = 'idp'\nissuer = 'http://127.0.0.1:1'\naudiences = ['atoll']\n\
                [[oidc.rule]]\nclaims = { sub = 'ann' }\nrole = 'reader'\ntenant = 'victim'\n";
    for tables in [sink, rule] {
        let tenants = Tenants::start(1, 1, tables).await;
        let node = tenants.cluster.us();
        node.call("DELETE", "/v1/data/victim%2F", "").await.expect(204);
        let text = node.call("POST", CREATE_KEY, "").await.expect(409).text();
        assert!(text.contains("regions.toml"), "{text}");
    }
}

#[tokio::test]
async fn key_from_a_region_that_missed_the_drop_is_invalid() {
    let tenants = Tenants::start(2, 1, "").await;
    let us = tenants.cluster.us();
    let eu = tenants.cluster.eu();
    eu.stop().await;
    us.call("DELETE", "/v1/data/victim%2F", "").await.expect(204);
    let text = us.call("POST", CREATE_KEY, "").await.expect(409).text();
    assert!(text.contains("has not confirmed the drop"), "{text}");
    us.stop().await;
    eu.start().await;
    let late = create_key(eu).await;
    us.start().await;
    tenants.cluster.linked().await;
    let new = create_key(us).await;
    expect(200, tenants.http, "GET /v1/data", &new.bearer(), b"").await;
    expect(401, tenants.http, "GET /v1/data", &late.bearer(), b"").await;
}
