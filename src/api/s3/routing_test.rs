//! Tests of S3 requests for placed buckets.

use std::time::{Duration, SystemTime};

use crate::api::placements::routing_test::{Fixture, unreadable_body};
use crate::api::s3::client_test::{UNSIGNED, assert_s3_error, presigned, send, send_signed, texts};
use crate::api::s3::signatures_test::signed_form;
use crate::api::s3::sts_test::TestCredentials;
use crate::api::test_client::{Headers, exchange};
use crate::node::test_cluster::until;

fn located_in(placement: &str) -> String {
    format!(
        "<CreateBucketConfiguration><LocationConstraint>{placement}</LocationConstraint></CreateBucketConfiguration>"
    )
}

/// The requests cross a hub. Covers minio#19633 (signature mismatch behind a proxy) and
/// dotnet/yarp#617 (`100 Continue` before the destination has accepted the request).
#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_request_reaches_a_tenants_bucket() {
    let fixture = Fixture::start(&["de"], "[objects]\ndomain = 's3.test'\nglobal_names = true").await;
    fixture.cluster.create_placement("far", &["fr"]).await;
    let (us, token) = (fixture.us(), fixture.tenant_key("").await);
    let key = token.split_once('.').unwrap();
    let signed = async |target: &str, headers: Headers<'_>, body: &str| {
        send_signed(us, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    until(async || signed("PUT /photos", &[], &located_in("far")).await.status != 503).await;
    let (get, value) = ("GET /photos/classified%20%2B", "classified".repeat(600_000));
    let expect = [("expect", "100-continue")];
    signed("PUT /photos/classified%20%2B", &expect, &value)
        .await
        .expect(200);
    assert!(signed(get, &[], "").await.body == value);
    let head = signed(&get.replace("GET", "HEAD"), &[], "").await.expect(200);
    assert_eq!(
        (head.header("content-length"), head.header("atoll-placement")),
        ("6000000", "far")
    );
    let (link, range) = (
        presigned(key, get, SystemTime::now(), 600),
        ("range", "bytes=10-14"),
    );
    assert_eq!(us.s3(&link, &[range], "").await.expect(206).body, "class");
    let bearer = format!("Bearer {token}");
    let gateway = us
        .api(
            &get.replace(" /", " /v1/s3/"),
            &[range, ("authorization", &bearer)],
            "",
        )
        .await;
    assert_eq!(gateway.expect(206).header("content-disposition"), "attachment");

    let headers = [
        ("content-encoding", "aws-chunked"),
        ("x-amz-decoded-content-length", "5"),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
        expect[0],
    ];
    let chunks = "5\r\nhello\r\n0\r\nx-amz-checksum-crc32:NhCmhg==\r\n\r\n";
    let body = ("STREAMING-UNSIGNED-PAYLOAD-TRAILER", chunks);
    send_signed(us, key, "PUT /photos/classified", &headers, body)
        .await
        .expect(200);
    // Anonymous clients find the tenant's bucket by its global name.
    let hosted = axum::http::Request::get("/classified").header("host", "photos.s3.test");
    let hosted = hosted
        .extension(super::S3Port)
        .body(axum::body::Body::empty())
        .unwrap();
    assert_eq!(
        exchange(us, "virtual host", hosted)
            .await
            .header("atoll-placement"),
        "far"
    );
    assert_eq!(
        us.s3("GET /photos%2Fclassified", &[], "")
            .await
            .header("atoll-placement"),
        "far"
    );
    let (now, temporary) = (
        SystemTime::now(),
        TestCredentials::new(us, &token, "DurationSeconds=900").await,
    );
    let form = signed_form(
        key,
        [now, now + Duration::from_secs(600)],
        &[("key", "up/classified")],
    );
    for node in [us, fixture.cluster.node("fr-1")] {
        node.s3(
            "POST /photos",
            &[("content-type", "multipart/form-data; boundary=x")],
            &form,
        )
        .await
        .expect(204);
        assert_eq!(
            temporary.call(node, "GET /photos/up/classified").await.body,
            "hello"
        );
    }

    let cors = "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>\
        <AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>";
    signed("PUT /photos?cors=", &[], cors).await.expect(200);
    let headers = [("origin", "https://a"), ("access-control-request-method", "GET")];
    us.s3(&link.replace("GET", "OPTIONS"), &headers, "")
        .await
        .expect(200);

    let headers = [
        expect[0],
        ("content-length", "5"),
        ("x-amz-server-side-encryption", "AES256"),
    ];
    let rejected = send(us, "PUT /photos/classified", &headers, unreadable_body())
        .await
        .expect(501);
    assert_eq!(
        (rejected.header("connection"), rejected.header("atoll-placement")),
        ("close", "far")
    );
    let forged = send_signed(us, (key.0, "wrong"), get, &[], (UNSIGNED, "")).await;
    assert_s3_error(&forged, 403, "SignatureDoesNotMatch");
    assert_eq!(forged.header("atoll-placement"), "");
    us.s3("GET /photos%2Fclassified", &[("authorization", "AWS a:b")], "")
        .await
        .expect(400);
    assert!(fixture.finish().await.contains("SignatureDoesNotMatch"));
}

/// Covers minio#7976: copies between federated buckets.
#[tokio::test(flavor = "multi_thread")]
async fn copies_run_on_a_node_that_hosts_both_buckets() {
    let fixture = Fixture::start(&[], "").await;
    fixture.cluster.create_placement("french", &["fr"]).await;
    fixture.cluster.create_placement("american", &["us"]).await;
    let (fr, us, value) = (&fixture.cluster[1], fixture.us(), "x".repeat(100_000));
    for placement in ["global", "eu", "french", "american"] {
        fr.s3(&format!("PUT /in-{placement}"), &[], &located_in(placement))
            .await
            .expect(200);
    }
    fixture.cluster.converge().await;
    fr.s3("PUT /in-global/public", &[], &value).await.expect(200);
    let copy = async |from: &str, to: &str| {
        us.s3(&format!("PUT {to}"), &[("x-amz-copy-source", from)], "")
            .await
    };
    let source = "/in-french/classified";
    for (from, to) in [
        ("/in-global/public", source),
        (source, "/in-eu/classified"),
        (source, "/in-global/copy"),
    ] {
        copy(from, to).await.expect(200);
        assert!(fr.s3(&format!("GET {to}"), &[], "").await.body == value);
    }
    let created = us.s3("POST /in-global/parts?uploads", &[], "").await;
    let part = format!(
        "/in-global/parts?partNumber=1&uploadId={}",
        texts(&created, "UploadId")[0]
    );
    copy(source, &part).await.expect(200);
    let disjoint = copy(source, "/in-american/copy").await.expect(400);
    assert!(texts(&disjoint, "Message")[0].contains("download the object"));

    let deny = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::in-french/*"}}"#;
    assert!(
        us.s3("PUT /in-french?policy", &[], deny)
            .await
            .status
            .is_success()
    );
    assert_s3_error(&copy(source, "/in-global/copy").await, 403, "AccessDenied");

    fixture.forbid_transit().await;
    assert_s3_error(
        &copy("/in-eu/classified", "/in-global/copy").await,
        307,
        "TemporaryRedirect",
    );
    let gateway = us
        .api("GET /v1/s3/in-eu/classified?a=b", &[], "")
        .await
        .expect(307);
    assert!(
        gateway
            .header("location")
            .ends_with("-1:1/v1/s3/in-eu/classified?a=b")
    );
    fixture.finish().await;
}

/// A restarted proxy has no state in memory, like another node behind a load balancer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn lock_holder_fails_over_only_to_a_member_with_its_writes() {
    let mut fixture = Fixture::start(&[], "").await;
    fixture.cluster[0]
        .s3("PUT /state", &[], &located_in("eu"))
        .await
        .expect(200);
    let us = fixture.us();
    us.set_partitioned("fr", true).await;
    us.s3("PUT /state/file", &[], "old").await.expect(200);
    us.s3("PUT /state/lock", &[("if-none-match", "*")], "")
        .await
        .expect(200);
    let fr = fixture.cluster.node("fr-1");
    fr.s3("GET /state/lock", &[], "").await.expect(200);
    fr.set_partitioned("de", true).await;
    us.s3("PUT /state/file", &[], "new").await.expect(200);
    us.set_partitioned("fr", false).await;

    fixture.cluster.stop_node("us-1").await;
    fixture.cluster.start_nodes(&["us-1"]).await;
    let us = fixture.us();
    us.set_partitioned("de", true).await;
    us.api("GET /v1/data/shop/registers/a", &[], "").await.expect(404);
    send(us, "GET /state/file", &[], "").await.expect(503);
    until(async || {
        let probe = us.request("GET /health/region?partial=503", &[], "").await;
        probe.status == 503 && probe.json()["reasons"].to_string().contains("cannot fail over")
    })
    .await;

    // Once `fr` has been up to date, it no longer needs `de`. The record is up to a second ahead.
    let fr = fixture.cluster.node("fr-1");
    fr.set_partitioned("de", false).await;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    let fresh = [("atoll-max-staleness-ms", "1000")];
    fr.api("GET /v1/data/shop/registers", &fresh, "")
        .await
        .expect(200);
    fr.set_partitioned("de", true).await;
    assert!(us.s3("GET /state/file", &[], "").await.expect(200).body == "new");
    fixture.finish().await;
}
