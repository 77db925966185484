//! Tests of access to other owners' S3 buckets and of the information that responses reveal.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_api::internals::{Authorized, Call, Caller};
use atoll_core::model::ids::Key;
use atoll_core::model::security::policy::{Permission, RequestContext};
use atoll_core::model::security::{Grant, Principal, Role};
use atoll_node::test_kit::ports_on;
use axum::body::Body;
use axum::http::Request;
use s3s::S3ErrorCode;

use crate::api::access::AuthServer;
use crate::harness::s3_client::{UNSIGNED, assert_s3_error, send, send_signed};
use crate::s3::buckets::guarded_buckets;

/// A cluster with global bucket names. By default, bucket names are scoped to a tenant.
const GLOBAL_NAMES: &str = "
cluster = 'test'
partitions = 2
objects = { global_names = true }
region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2' }] }]
";

#[tokio::test(start_paused = true)]
async fn global_names_allow_cross_tenant_access_by_policy() {
    let guarded = AuthServer::start_in(GLOBAL_NAMES, None, ports_on(&Arc::default())).await;
    let node = &guarded.server.node;
    let acme = guarded.key("role=admin&tenant=acme").await;
    let other = guarded.key("role=admin&tenant=other").await;
    let [acme, other] = [&acme, &other].map(|key| key.split_once('.').unwrap());
    let request = async |key: (&str, &str), target: &str, body: &str| {
        send_signed(node, key, target, &[], (UNSIGNED, body.to_owned())).await
    };
    request(acme, "PUT /photos", "").await.expect(200);
    request(acme, "PUT /photos/k", "hello").await.expect(200);
    assert_s3_error(
        &request(other, "PUT /photos", "").await,
        409,
        "BucketAlreadyExists",
    );
    assert_s3_error(&request(other, "GET /photos/k", "").await, 403, "AccessDenied");
    for target in ["GET /music", "GET /music/k"] {
        assert_s3_error(&send(node, target, &[], "").await, 404, "NoSuchBucket");
    }

    let allowed = r#""Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::photos/*""#;
    let policy = format!(
        r#"{{"Statement": {{"Effect": "Allow", "Principal": {{"AWS": "arn:aws:iam::other:root"}}, {allowed}}}}}"#
    );
    let set = request(acme, "PUT /photos?policy=", &policy).await;
    assert!(set.status.is_success(), "{set:?}");
    request(other, "PUT /photos/new", "hi").await.expect(200);
    request(other, "PUT /mine", "").await.expect(200);
    let copy = [("x-amz-copy-source", "/photos/k")];
    let copied = send_signed(node, other, "PUT /mine/k", &copy, (UNSIGNED, "")).await;
    copied.expect(200);
    for (key, target, text) in [
        (other, "GET /photos/k", "hello"),
        (acme, "GET /photos/new", "hi"),
        (other, "GET /mine/k", "hello"),
    ] {
        assert_eq!(request(key, target, "").await.expect(200).body, text);
    }
    assert_s3_error(&request(other, "DELETE /photos/k", "").await, 403, "AccessDenied");
    assert_s3_error(&request(other, "DELETE /photos", "").await, 403, "AccessDenied");
    assert_s3_error(&send(node, "GET /photos/k", &[], "").await, 403, "AccessDenied");
}

#[tokio::test(start_paused = true)]
async fn missing_object_returns_404_only_with_list_permission() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let key = admin.split_once('.').unwrap();
    let policy = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket",
        "Resource": "arn:aws:s3:::photos", "Condition": {"StringLike": {"s3:prefix": "public/*"}}}}"#;
    let set = send_signed(node, key, "PUT /photos?policy=", &[], (UNSIGNED, policy)).await;
    assert!(set.status.is_success(), "{set:?}");
    let put = send_signed(node, key, "PUT /photos/public/k", &[], (UNSIGNED, "hello")).await;
    put.expect(200);
    for (target, status) in [
        ("HEAD /photos/public/missing", 404),
        ("HEAD /photos/public/k", 403),
        ("HEAD /photos/missing", 403),
        ("HEAD /photos/missing?prefix=public/", 403),
    ] {
        assert_eq!(send(node, target, &[], "").await.status, status, "{target}");
    }
}

/// Policy that allows public reads but denies reading or overwriting objects tagged `held`.
const HELD: &str = r#"{"Statement": [
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"},
    {"Effect": "Deny", "Principal": "*", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::photos/*",
        "Condition": {"StringEquals": {"s3:ExistingObjectTag/held": "yes"}}}]}"#;

#[tokio::test(start_paused = true)]
async fn policies_are_evaluated_against_the_affected_version() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let key = admin.split_once('.').unwrap();
    let set = send_signed(node, key, "PUT /photos?policy=", &[], (UNSIGNED, HELD)).await;
    assert!(set.status.is_success(), "{set:?}");
    let tags = [("x-amz-tagging", "held=yes")];
    let put = send_signed(node, key, "PUT /photos/k", &tags, (UNSIGNED, "hello")).await;
    put.expect(200);
    // The version does not exist, so evaluating its tags would bypass the denial.
    for target in [
        "PUT /photos/k",
        "PUT /photos/k?versionId=0000000000000001-us-east",
    ] {
        let put = send_signed(node, key, target, &[], (UNSIGNED, "other")).await;
        assert_s3_error(&put, 403, "AccessDenied");
    }

    // Simulate an anonymous request that was authorized before the object was tagged.
    let request = Request::builder().uri("/photos/k").body(Body::empty()).unwrap();
    let call = Call::new(node.http_service().global().s3.clone(), request, None);
    let empty_grant = Grant {
        namespaces: Some(BTreeSet::new()),
        ..Grant::for_role(Role::Reader)
    };
    let authorized = Authorized {
        caller: Caller {
            principal: Principal::Anonymous,
            grant: empty_grant,
            usage: None,
            session: None,
        },
        admission: call.api.admitter.admit(0, None).unwrap(),
        bucket: Some("photos".parse().unwrap()),
        context: RequestContext {
            permission: Some(Permission::GetObject),
            values: Vec::new(),
        },
    };
    assert!(call.authorized.set(authorized).is_ok());
    let bucket = call.bucket().await.unwrap();
    let found = call.version(&bucket, &Key::new("k").unwrap(), None).await;
    assert_eq!(found.unwrap_err().code(), &S3ErrorCode::AccessDenied);
}
