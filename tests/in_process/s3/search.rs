//! Tests that a search reveals only what the S3 API would reveal to the same caller.

use serde_json::{Value, json};

use crate::api::access::AuthServer;
use crate::harness::api_client::Headers;
use crate::harness::s3_client::{UNSIGNED, send_signed};
use crate::s3::buckets::guarded_buckets;

const SEARCH: &str = "GET /v1/data/photos/search";

/// Creates a reader of the tenant `acme` with the given policy statement.
async fn reader(server: &AuthServer, statement: Value) -> String {
    let body = json!({"policy": {"Statement": statement}}).to_string();
    let target = "POST /v1/cluster/keys?name=test&role=reader&tenant=acme";
    let created = server
        .send_body(&server.login, target, &[], &body)
        .await
        .expect(201)
        .json();
    ["id", "secret"]
        .map(|name| created[name].as_str().unwrap())
        .join(".")
}

/// Covers `minio/minio#16974`, in which the permission to list also revealed metadata and tags.
#[tokio::test(start_paused = true)]
async fn results_and_cursors_respect_policies_acls_and_tenants() {
    let (server, _) = guarded_buckets(&[]).await;
    let admin = server.key("role=admin&tenant=acme").await;
    let s3 = async |target: &str, headers: Headers<'_>, body: &str| {
        let node = &server.server.node;
        let key = admin.split_once('.').unwrap();
        let response = send_signed(node, key, target, headers, (UNSIGNED, body.to_owned())).await;
        assert!(response.status.is_success(), "{response:?}");
    };
    // Returns the keys and the cursor of one page.
    let search = async |key: &str, query: &str| {
        let page = server
            .send(key, &format!("{SEARCH}?{query}"))
            .await
            .expect(200)
            .json();
        let objects = page["objects"].as_array().unwrap().iter();
        let keys: String = objects.map(|object| object["key"].as_str().unwrap()).collect();
        format!("{keys}|{}", page["next"].as_str().unwrap_or_default())
    };
    s3("PUT /photos", &[("x-amz-object-ownership", "ObjectWriter")], "").await;
    for (key, tags, acl) in [
        ("a", "held=no", "private"),
        ("b", "held=yes", "private"),
        ("c", "held=yes", "private"),
        ("d", "held=no", "public-read"),
        ("e", "held=yes", "public-read"),
    ] {
        s3(
            &format!("PUT /photos/{key}"),
            &[("x-amz-tagging", tags), ("x-amz-acl", acl)],
            "x",
        )
        .await;
    }
    server.send(&admin, SEARCH).await.problem(409, "conflict");
    let enabling = server.send_body(&admin, "PUT /v1/data/photos", &[], r#"{"search_index": true}"#);
    assert_eq!(enabling.await.json()["search_index"], true);
    assert_eq!(search(&admin, "q=tag.held=yes").await, "bce|");
    let other_tenant = server.key("role=admin&tenant=other").await;
    server.send(&other_tenant, SEARCH).await.problem(404, "not_found");

    let mut statement = json!({"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "*"});
    let lister = reader(&server, statement.clone()).await;
    assert_eq!(search(&lister, "q=size=1").await, "de|");
    assert_eq!(search(&lister, "q=tag.held=yes&limit=1").await, "|");
    assert_eq!(
        server.send(&lister, SEARCH).await.json()["objects"][0]["tags"],
        json!({})
    );
    statement["Condition"] = json!({"StringLike": {"s3:prefix": "d*"}});
    let confined = reader(&server, statement).await;
    server.send(&confined, SEARCH).await.problem(403, "forbidden");
    assert_eq!(search(&confined, "prefix=d").await, "d|");

    let policy = json!({"Statement": {
        "Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*",
        "Condition": {"StringEquals": {"s3:ExistingObjectTag/held": "yes"}},
    }});
    s3("PUT /photos?policy=", &[], &policy.to_string()).await;
    assert_eq!(search(&admin, "limit=1").await, "a|a");
    assert_eq!(search(&admin, "limit=1&after=a").await, "d|");
    assert_eq!(search(&admin, "limit=1&q=tag.held=yes").await, "|");
}
