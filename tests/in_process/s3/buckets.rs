//! Tests of S3 bucket operations and their authorization.

use std::sync::Arc;

use atoll_core::model::limits;
use atoll_node::test_kit::ports_on;
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use tokio::sync::oneshot;

use crate::api::access::AuthServer;
use crate::harness::api_client::TestResponse;
use crate::harness::s3_client::{Client, UNSIGNED, assert_s3_error, form, send, send_signed, texts};

/// `DeleteObjects` request body for the key `k`.
const DELETE_K: &str = "<Delete><Object><Key>k</Key></Object></Delete>";

#[tokio::test(start_paused = true)]
async fn repeated_bucket_creation_depends_on_location_constraint() {
    let client = Client::start().await;
    client.put("PUT /photos", "").await;
    let located =
        "<CreateBucketConfiguration><LocationConstraint>us</LocationConstraint></CreateBucketConfiguration>";
    client.put("PUT /music", located).await;
    let again = client.send("PUT /music", &[], located).await;
    assert_s3_error(&again, 409, "BucketAlreadyOwnedByYou");
    for (bucket, region) in [("photos", "us-east-1"), ("music", "us")] {
        let head = client.call(&format!("HEAD /{bucket}")).await.expect(200);
        assert_eq!(head.header("x-amz-bucket-region"), region);
    }
    assert_s3_error(&client.call("PUT /No_Bucket").await, 400, "InvalidBucketName");
    let listed = client.call("GET /").await.expect(200);
    assert_eq!(texts(&listed, "Name"), ["music", "photos"]);
}

#[tokio::test(start_paused = true)]
async fn only_an_empty_bucket_can_be_deleted() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "").await;
    assert_s3_error(&client.call("DELETE /photos").await, 409, "BucketNotEmpty");
    client.call("DELETE /photos/k").await.expect(204);
    client.call("DELETE /photos").await.expect(204);
    for target in ["DELETE /photos", "GET /photos", "GET /photos/k", "PUT /photos/k"] {
        assert_s3_error(&client.call(target).await, 404, "NoSuchBucket");
    }
    let many = client.send("POST /photos?delete", &[], DELETE_K).await;
    assert_s3_error(&many, 404, "NoSuchBucket");
}

/// Returns a policy that allows public reads of the objects in `photos` under `prefix`.
fn public_read_policy(prefix: &str) -> String {
    format!(
        r#"{{"Version": "2012-10-17", "Statement": {{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::photos/{prefix}*"}}}}"#
    )
}

#[tokio::test(start_paused = true)]
async fn bucket_configuration_round_trips() {
    let client = Client::start().await;
    let tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>1</Value></Tag></TagSet></Tagging>";
    let rule = "<LifecycleConfiguration><Rule><ID>old</ID><Status>Enabled</Status><Filter><Prefix>a</Prefix></Filter>\
        <Expiration><Days>3</Days></Expiration></Rule></LifecycleConfiguration>";
    for (name, missing, document, element, text) in [
        ("tagging", "NoSuchTagSet", tags, "Value", "1"),
        ("lifecycle", "NoSuchLifecycleConfiguration", rule, "ID", "old"),
    ] {
        let target = |method: &str| format!("{method} /photos?{name}");
        assert_s3_error(&client.call(&target("GET")).await, 404, missing);
        let set = client.send(&target("PUT"), &[], document).await;
        assert!(set.status.is_success(), "{set:?}");
        let response = client.call(&target("GET")).await.expect(200);
        assert_eq!(texts(&response, element), [text], "{name}");
        client.call(&target("DELETE")).await.expect(204);
        assert_s3_error(&client.call(&target("GET")).await, 404, missing);
    }
    let status = client.call("GET /photos?policyStatus").await.expect(200);
    assert_eq!(texts(&status, "IsPublic"), ["false"]);
    let policy = public_read_policy("");
    assert_s3_error(
        &client.call("GET /photos?policy").await,
        404,
        "NoSuchBucketPolicy",
    );
    let set = client.send("PUT /photos?policy", &[], policy.clone()).await;
    assert!(set.status.is_success(), "{set:?}");
    let response = client.call("GET /photos?policy").await.expect(200);
    assert_eq!(response.body, policy);
    let status = client.call("GET /photos?policyStatus").await.expect(200);
    assert_eq!(texts(&status, "IsPublic"), ["true"]);
}

#[tokio::test(start_paused = true)]
async fn lifecycle_minimum_object_size_round_trips_for_terraform() {
    let client = Client::start().await;
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><Expiration><Days>3</Days></Expiration></Rule>\
        </LifecycleConfiguration>";
    let name = "x-amz-transition-default-minimum-object-size";
    for (given, expected) in [
        (
            &[(name, "varies_by_storage_class")][..],
            "varies_by_storage_class",
        ),
        (&[], "all_storage_classes_128K"),
    ] {
        let set = client.send("PUT /photos?lifecycle", given, rule).await;
        assert!(set.status.is_success(), "{set:?}");
        let got = client.call("GET /photos?lifecycle").await.expect(200);
        assert_eq!([set.header(name), got.header(name)], [expected; 2]);
    }
    let wrong = client.send("PUT /photos?lifecycle", &[(name, "1")], rule).await;
    assert_s3_error(&wrong, 400, "InvalidArgument");
}

#[tokio::test(start_paused = true)]
async fn oversized_bucket_configuration_is_rejected() {
    let client = Client::start().await;
    let origin = format!(
        "<AllowedOrigin>{}</AllowedOrigin>",
        "x".repeat(limits::S3_CORS_BYTES_MAX)
    );
    let rule = format!("<CORSRule>{origin}<AllowedMethod>GET</AllowedMethod></CORSRule>");
    let rules = "<Rule><Status>Enabled</Status></Rule>".repeat(limits::S3_LIFECYCLE_RULES_MAX + 1);
    for (target, name, rules, code) in [
        ("PUT /photos?cors", "CORSConfiguration", &rule, "EntityTooLarge"),
        (
            "PUT /photos?lifecycle",
            "LifecycleConfiguration",
            &rules,
            "InvalidRequest",
        ),
    ] {
        let document = format!("<{name}>{rules}</{name}>");
        assert_s3_error(&client.send(target, &[], document).await, 400, code);
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_features_are_rejected() {
    let client = Client::start().await;
    let encrypted = [("x-amz-server-side-encryption", "AES256")];
    let put = client.send("PUT /photos/k", &encrypted, "hello").await;
    assert_s3_error(&put, 501, "NotImplemented");
    assert_s3_error(&client.call("GET /photos/k").await, 404, "NoSuchKey");
    assert_s3_error(&client.call("GET /photos?inventory").await, 501, "NotImplemented");
    let none = client.call("GET /photos?encryption").await;
    assert_s3_error(&none, 404, "ServerSideEncryptionConfigurationNotFoundError");
}

#[tokio::test(start_paused = true)]
async fn cors_rules_control_cross_origin_reads() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let rules = "<CORSConfiguration><CORSRule><AllowedOrigin>https://a.example</AllowedOrigin><AllowedMethod>GET</AllowedMethod>\
        <AllowedHeader>range</AllowedHeader></CORSRule></CORSConfiguration>";
    let cors_headers = [
        ("origin", "https://a.example"),
        ("access-control-request-method", "GET"),
        ("access-control-request-headers", "range"),
    ];
    let before = client.send("OPTIONS /photos/k", &cors_headers, "").await;
    assert_s3_error(&before, 403, "AccessForbidden");
    let set = client.send("PUT /photos?cors", &[], rules).await;
    assert!(set.status.is_success(), "{set:?}");
    // Cross-origin pages get only public access, not the privileges of the browser's user.
    let got = client.send("GET /photos/k", &cors_headers[..1], "").await;
    assert_s3_error(&got, 403, "AccessDenied");
    let set = client
        .send("PUT /photos?policy", &[], public_read_policy(""))
        .await;
    assert!(set.status.is_success(), "{set:?}");
    let allowed = |reply: &TestResponse| reply.header("access-control-allow-origin").to_owned();
    let preflight = client
        .send("OPTIONS /photos/k", &cors_headers, "")
        .await
        .expect(200);
    assert_eq!(allowed(&preflight), "https://a.example");
    let got = client
        .send("GET /photos/k", &cors_headers[..1], "")
        .await
        .expect(200);
    assert_eq!(allowed(&got), "https://a.example");
    let other = [("origin", "https://b.example")];
    let got = client.send("GET /photos/k", &other, "").await.expect(200);
    assert_eq!(allowed(&got), "");
    for response in [got, client.call("GET /photos/k").await] {
        assert!(response.header("vary").starts_with("Origin"), "{response:?}");
    }
    // `Access-Control-Request-Method` takes precedence over the actual method.
    for (preflight, expected) in [
        (&cors_headers[..1], ""),
        (&cors_headers[..2], "https://a.example"),
    ] {
        let other = client.send("DELETE /photos/k", preflight, "").await;
        assert_eq!(allowed(&other), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn signed_requests_use_the_key_role() {
    let guarded = AuthServer::start(None).await;
    let node = &guarded.server.node;
    let reader = guarded.key("role=reader").await;
    let (id, secret) = reader.split_once('.').unwrap();
    let request =
        async |key: (&str, &str), target: &str| send_signed(node, key, target, &[], (UNSIGNED, "")).await;

    // A reader may learn that the bucket does not exist.
    assert_s3_error(&request((id, secret), "GET /photos/k").await, 404, "NoSuchBucket");
    assert_s3_error(&request((id, secret), "PUT /photos/k").await, 403, "AccessDenied");
    assert_s3_error(&send(node, "GET /photos/k", &[], "").await, 403, "AccessDenied");
    let wrong = request((id, "wrong"), "GET /photos/k").await;
    assert_s3_error(&wrong, 403, "SignatureDoesNotMatch");
    let unknown = request(("00000000000000000000", secret), "GET /photos/k").await;
    assert_s3_error(&unknown, 403, "InvalidAccessKeyId");

    let target = format!("POST /v1/cluster/keys/{id}/rotate?overlap_seconds=60");
    let rotated = guarded.send(&guarded.login, &target).await.expect(200).json();
    let new = rotated["secret"].as_str().unwrap();
    for secret in [new, secret] {
        assert_s3_error(&request((id, secret), "GET /photos/k").await, 404, "NoSuchBucket");
    }
    let target = format!("POST /v1/cluster/keys/{id}/revoke");
    guarded.send(&guarded.login, &target).await.expect(200);
    assert_s3_error(
        &request((id, new), "GET /photos/k").await,
        403,
        "InvalidAccessKeyId",
    );
}

/// A cluster in which no other region has to confirm bucket settings.
const ONE_REGION: &str = "
cluster = 'test'
partitions = 2
region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2' }] }]
";

/// Starts a node that requires access keys and creates buckets. Also returns an admin's key.
pub(crate) async fn guarded_buckets(names: &[&str]) -> (AuthServer, String) {
    let ports = ports_on(&Arc::default());
    let guarded = AuthServer::start_in(ONE_REGION, None, ports).await;
    let admin = guarded.key("role=admin").await;
    let key = admin.split_once('.').unwrap();
    for name in names {
        let node = &guarded.server.node;
        let target = format!("PUT /{name}");
        let created = send_signed(node, key, &target, &[], (UNSIGNED, "")).await;
        created.expect(200);
    }
    (guarded, admin)
}

#[tokio::test(start_paused = true)]
async fn a_key_lists_the_buckets_that_its_policy_names() {
    let (guarded, _) = guarded_buckets(&["music", "photos"]).await;
    let policy = r#"{"policy": {"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::photos*"}}}"#;
    let target = "POST /v1/cluster/keys?name=test&role=reader";
    let created = guarded.send_body(&guarded.login, target, &[], policy).await;
    let created = created.expect(201).json();
    let [id, secret] = ["id", "secret"].map(|name| created[name].as_str().unwrap());
    let node = &guarded.server.node;
    let listed = send_signed(node, (id, secret), "GET /", &[], (UNSIGNED, "")).await;
    assert_eq!(texts(&listed.expect(200), "Name"), ["photos"]);
}

#[tokio::test(start_paused = true)]
async fn public_policy_applies_only_to_matching_objects() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let key = admin.split_once('.').unwrap();
    let request =
        async |target: &str, body: String| send_signed(node, key, target, &[], (UNSIGNED, body)).await;
    for target in ["PUT /photos/public/a", "PUT /photos/b"] {
        request(target, String::new()).await.expect(200);
    }
    let misspelled = public_read_policy("").replace("Effect", "Efect");
    assert_s3_error(
        &request("PUT /photos?policy=", misspelled).await,
        400,
        "MalformedPolicy",
    );
    let set = request("PUT /photos?policy=", public_read_policy("public/")).await;
    assert!(set.status.is_success(), "{set:?}");

    send(node, "GET /photos/public/a", &[], "").await.expect(200);
    for target in [
        "GET /photos/b",
        "GET /photos%2Fb",
        "GET /photos//public/a",
        "GET /photos/./public/a",
        "PUT /photos/public/a",
        "GET /photos",
        "GET /",
    ] {
        assert_s3_error(&send(node, target, &[], "").await, 403, "AccessDenied");
    }
    assert_eq!(send(node, "HEAD /photos/b", &[], "").await.status, 403);
    // Neither the policy nor the store resolves `..`, so these are ordinary keys.
    for target in ["GET /photos/public/../b", "GET /photos/public%2F..%2Fb"] {
        assert_s3_error(&send(node, target, &[], "").await, 404, "NoSuchKey");
    }

    let attributes = public_read_policy("").replace("GetObject", "GetObjectAttributes");
    let set = request("PUT /photos?policy=", attributes).await;
    assert!(set.status.is_success(), "{set:?}");
    let wanted = [("x-amz-object-attributes", "ETag")];
    let response = send(node, "GET /photos/b?attributes", &wanted, "").await;
    assert_s3_error(&response, 403, "AccessDenied");
}

#[tokio::test(start_paused = true)]
async fn form_upload_does_not_bypass_authorization() {
    let (guarded, _) = guarded_buckets(&["photos"]).await;
    for kind in ["multipart/form-data", "Multipart/Form-Data"] {
        let content_type = format!("{kind}; boundary=x");
        let headers = [("content-type", content_type.as_str())];
        let node = &guarded.server.node;
        let sent = send(node, "POST /photos", &headers, form(&[("key", "k")], "hello")).await;
        assert_s3_error(&sent, 403, "AccessDenied");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_does_not_reveal_whether_a_bucket_exists() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    // A tag condition makes the node read the object before it denies access.
    let policy = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject*", "Resource": "arn:aws:s3:::photos/*",
        "Condition": {"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}}}"#;
    let key = admin.split_once('.').unwrap();
    let set = send_signed(
        &guarded.server.node,
        key,
        "PUT /photos?policy=",
        &[],
        (UNSIGNED, policy),
    );
    assert!(set.await.status.is_success());
    let form_body = form(&[("key", "k")], "hello");
    let form_headers = [("content-type", "multipart/form-data; boundary=x")];
    for (target, headers, body) in [
        ("GET /BUCKET", &[][..], ""),
        ("GET /BUCKET/k", &[], ""),
        ("GET /BUCKET/k?versionId=none", &[], ""),
        (
            "PUT /BUCKET/k?tagging",
            &[],
            "<Tagging><TagSet></TagSet></Tagging>",
        ),
        ("POST /BUCKET?delete", &[], DELETE_K),
        ("POST /BUCKET", &form_headers, &form_body),
    ] {
        let request = async |bucket: &str| {
            let target = target.replace("BUCKET", bucket);
            let response = send(&guarded.server.node, &target, headers, body.to_owned()).await;
            let output = std::str::from_utf8(&response.body).unwrap();
            (
                response.status,
                output.replace(response.header("x-amz-request-id"), ""),
            )
        };
        let output = request("photos").await;
        assert!(output.1.contains("AccessDenied"), "{output:?}");
        assert_eq!(output, request("missing").await, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_revoked_during_upload_writes_nothing() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let writer = guarded.key("role=writer").await;
    let (id, secret) = writer.split_once('.').unwrap();
    let (started_tx, started_rx) = oneshot::channel();
    let (revoked_tx, revoked_rx) = oneshot::channel();
    let body = stream::once(async move {
        started_tx.send(()).unwrap();
        revoked_rx.await.map(|()| Bytes::from("hello"))
    });
    let body = Body::from_stream(body);
    let length = [("content-length", "5")];
    let uploading = send_signed(node, (id, secret), "PUT /photos/k", &length, (UNSIGNED, body));
    let revoking = async {
        started_rx.await.unwrap();
        let target = format!("POST /v1/cluster/keys/{id}/revoke");
        guarded.send(&guarded.login, &target).await.expect(200);
        revoked_tx.send(()).unwrap();
    };
    let (uploaded, ()) = tokio::join!(uploading, revoking);
    assert_s3_error(&uploaded, 403, "AccessDenied");
    let key = admin.split_once('.').unwrap();
    let got = send_signed(node, key, "GET /photos/k", &[], (UNSIGNED, "")).await;
    assert_s3_error(&got, 404, "NoSuchKey");
}
