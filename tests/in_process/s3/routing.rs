//! Tests of S3 requests for placed buckets.

use std::time::{Duration, SystemTime};

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_coordinator::consistency::proxied::record::{DEPENDENCIES, Dependencies, record_id};
use atoll_coordinator::internals::delete_orphans;
use futures_util::future::join_all;

use crate::api::placement_routing::{Fixture, unreadable_body};
use crate::harness::api_client::{Headers, exchange};
use crate::harness::s3_client::{UNSIGNED, assert_s3_error, form, presigned, send, send_signed, texts};
use crate::harness::{ClusterNode, until};
use crate::s3::signatures::signed_form;
use crate::s3::sts::TestCredentials;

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
    let us = fixture.us();
    let token = fixture.tenant_key("").await;
    let key = token.split_once('.').unwrap();
    let signed = async |target: &str, headers: Headers<'_>, body: &str| {
        send_signed(us, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    until(async || signed("PUT /photos", &[], &located_in("far")).await.status != 503).await;
    let get = "GET /photos/classified%20%2B";
    let value = "classified".repeat(600_000);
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
    let link = presigned(key, get, SystemTime::now(), 600);
    let range = ("range", "bytes=10-14");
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
        .extension(atoll_api::s3::S3Port)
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
    let now = SystemTime::now();
    let temporary = TestCredentials::new(us, &token, "DurationSeconds=900").await;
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
    us.s3("GET /photos%2Fclassified", &[("authorization", "Basic a:b")], "")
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
    let fr = &fixture.cluster[1];
    let us = fixture.us();
    let value = "x".repeat(100_000);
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

const IF_ABSENT: Headers<'static> = &[("if-none-match", "*")];
const EVENTUAL: Headers<'static> = &[("atoll-consistency", "eventual")];

/// Creates a placed bucket whose object `file` is "old" in both members.
async fn create_with_file(fixture: &Fixture, home: &ClusterNode, bucket: &str) {
    home.s3(&format!("PUT /{bucket}"), &[], &located_in("eu"))
        .await
        .expect(200);
    home.s3(&format!("PUT /{bucket}/file"), &[], "old")
        .await
        .expect(200);
    for member in ["de-1", "fr-1"] {
        wait_for_object(
            fixture.cluster.node(member),
            &format!("GET /{bucket}/file"),
            "old",
        )
        .await;
    }
}

async fn wait_for_object(node: &ClusterNode, target: &str, value: &str) {
    until(async || node.s3(target, EVENTUAL, "").await.body == value).await;
}

/// Leaves `fr` as the only member that `us` can reach.
async fn switch_to_fr(us: &ClusterNode) {
    us.set_partitioned("fr", false).await;
    us.set_partitioned("de", true).await;
    us.api("GET /v1/data/shop/registers/a", &[], "").await.expect(404);
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_waits_only_for_missing_dependencies_of_conditional_writes() {
    let fixture = Fixture::start(&[], "").await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| fixture.cluster.node(name));
    let blocked = ["read", "miss", "list", "form", "bulk"];
    for bucket in blocked.into_iter().chain(["replicated"]) {
        create_with_file(&fixture, de, bucket).await;
    }
    create_with_file(&fixture, fr, "plain").await;
    us.set_partitioned("fr", true).await;
    us.s3("PUT /replicated/file", &[], "new").await.expect(200);
    us.s3("PUT /replicated/lock", IF_ABSENT, "us").await.expect(200);
    wait_for_object(fr, "GET /replicated/lock", "us").await;
    fr.set_partitioned("de", true).await;

    for bucket in blocked {
        de.s3(&format!("PUT /{bucket}/file"), &[], "new")
            .await
            .expect(200);
    }
    for bucket in ["read", "miss", "list"] {
        de.s3(&format!("PUT /{bucket}/lock"), IF_ABSENT, "")
            .await
            .expect(200);
    }
    de.s3("DELETE /miss/lock", &[], "").await.expect(204);
    de.s3("PUT /bulk/lock", &[], "").await.expect(200);
    let upload = form(&[("key", "lock"), IF_ABSENT[0]], "us");
    let multipart = [("content-type", "multipart/form-data; boundary=x")];
    let deletion = "<Delete><Object><Key>lock</Key><Size>0</Size></Object></Delete>";
    let requests: [(&str, Headers<'_>, &str, u16); 6] = [
        ("GET /read/lock", &[], "", 200),
        ("GET /miss/lock", &[], "", 404),
        ("GET /list", &[], "", 200),
        ("POST /form", &multipart, &upload, 204),
        ("POST /bulk?delete", &[("expect", "100-continue")], deletion, 200),
        ("PUT /plain/file", &[], "new", 200),
    ];
    for (target, headers, body, status) in requests {
        us.s3(target, headers, body).await.expect(status);
    }

    switch_to_fr(us).await;
    let reads = blocked.map(|bucket| format!("GET /{bucket}/file"));
    for response in join_all(reads.iter().map(|target| send(us, target, &[], ""))).await {
        response.expect(503);
    }
    assert_eq!(send(us, "GET /replicated/file", &[], "").await.body, "new");
    assert_eq!(send(us, "GET /read/file", EVENTUAL, "").await.body, "old");
    let first_release = send(us, "PUT /plain/commit", IF_ABSENT, "").await.expect(503);
    assert!(
        texts(&first_release, "Message")[0].contains("missing earlier writes"),
        "{first_release:?}"
    );
    assert_eq!(send(us, "GET /plain/file", &[], "").await.body, "old");

    fr.set_partitioned("de", false).await;
    for target in &reads {
        assert_eq!(us.s3(target, &[], "").await.body, "new");
    }
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn restored_proxy_blocks_failover_until_the_lost_member_is_removed() {
    let mut fixture = Fixture::start(&[], "").await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| fixture.cluster.node(name));
    create_with_file(&fixture, de, "state").await;
    let image = us.disk.snapshot();
    us.set_partitioned("fr", true).await;
    us.s3("PUT /state/lock", IF_ABSENT, "us").await.expect(200);
    wait_for_object(fr, "GET /state/lock", "us").await;
    fr.set_partitioned("de", true).await;
    us.s3("PUT /state/file", &[], "new").await.expect(200);
    us.set_partitioned("fr", false).await;
    fixture.cluster.converge().await;

    fixture.cluster.stop_node("de-1").await;
    fixture.cluster.stop_node("us-1").await;
    fixture.cluster.replace_disk("us-1", image);
    fixture.cluster.start_nodes(&["us-1"]).await;
    let us = fixture.us();
    until(async || {
        send(us, "GET /state/file", &[], "").await.expect(503);
        let probe = us.request("GET /health/region?partial=503", &[], "").await;
        probe.status == 503 && probe.json()["reasons"].to_string().contains("cannot fail over")
    })
    .await;

    let removal = "DELETE /v1/cluster/placements/eu/regions/de?force=true";
    us.write(removal, "").await;
    assert_eq!(us.s3("GET /state/file", &[], "").await.body, "old");
    wait_until_acknowledged(us).await;
    fixture.finish().await;
}

/// Waits until the cleanup finds that all members have the dependencies of `us` in bucket `state`.
async fn wait_until_acknowledged(us: &ClusterNode) {
    let id = record_id(
        "eu".parse().unwrap(),
        &"state".parse().unwrap(),
        "us".parse().unwrap(),
    );
    until(async || {
        let loaded = Dependencies::load(&us.coordinator().iam, &id).await;
        loaded.is_ok_and(|dependencies| dependencies.holder.is_none())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn restored_member_serves_an_ordered_bucket_only_after_catching_up() {
    let mut fixture = Fixture::start(&[], "").await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| fixture.cluster.node(name));
    create_with_file(&fixture, de, "state").await;
    us.set_partitioned("fr", true).await;
    us.s3("PUT /state/lock", IF_ABSENT, "us").await.expect(200);
    wait_for_object(fr, "GET /state/lock", "us").await;
    let image = fr.disk.snapshot();
    us.s3("PUT /state/file", &[], "new").await.expect(200);
    wait_for_object(fr, "GET /state/file", "new").await;
    wait_until_acknowledged(us).await;
    us.set_partitioned("fr", false).await;

    fixture.cluster.stop_node("de-1").await;
    fixture.cluster.stop_node("fr-1").await;
    fixture.cluster.replace_disk("fr-1", image);
    fixture.cluster.start_nodes(&["fr-1"]).await;
    wait_for_object(fixture.us(), "GET /state/file", "old").await;
    send(fixture.us(), "GET /state/file", &[], "").await.expect(503);

    fixture.cluster.start_nodes(&["de-1"]).await;
    switch_to_fr(fixture.us()).await;
    assert_eq!(fixture.us().s3("GET /state/file", &[], "").await.body, "new");
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_catalog_does_not_delete_markers_or_dependencies() {
    let fixture = Fixture::start(&[], "").await;
    let [de, us] = ["de-1", "us-1"].map(|name| fixture.cluster.node(name));
    create_with_file(&fixture, de, "state").await;
    us.s3("PUT /state/lock", IF_ABSENT, "us").await.expect(200);
    let engine = de.engine("eu").unwrap();
    let placed = de.disk.placement("eu").unwrap();
    let lagging = NamespaceCatalog::default();
    for (iam, disk) in [
        (&engine.coordinator.iam, &placed),
        (&us.coordinator().iam, &us.disk),
    ] {
        Box::pin(delete_orphans(iam, &lagging)).await.unwrap();
        assert_eq!(DEPENDENCIES.count(disk.store.as_ref(), "").unwrap(), 1);
    }
    drop(engine);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn lock_holders_writes_reach_two_members_and_leave_no_records() {
    let fixture = Fixture::start(&[], "[replication]\nbatch_delay_ms = 500\n").await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| fixture.cluster.node(name));
    create_with_file(&fixture, de, "state").await;
    us.set_partitioned("fr", true).await;
    us.s3("PUT /state/lock", IF_ABSENT, "").await.expect(200);
    // The wait for the second member has a timeout, so a slow machine may need several rounds.
    until(async || {
        let mut is_replicated = true;
        for value in ["1", "2", "3", "4"] {
            us.s3("PUT /state/file", &[], value).await.expect(200);
            is_replicated &= fr.s3("GET /state/file", EVENTUAL, "").await.body == value;
        }
        is_replicated
    })
    .await;

    us.set_partitioned("fr", false).await;
    let placed = de.disk.placement("eu").unwrap();
    assert_eq!(DEPENDENCIES.count(placed.store.as_ref(), "").unwrap(), 1);
    for target in ["DELETE /state/file", "DELETE /state/lock", "DELETE /state"] {
        us.s3(target, &[], "").await.expect(204);
    }
    for disk in [&us.disk, &placed] {
        until(async || DEPENDENCIES.count(disk.store.as_ref(), "").unwrap() == 0).await;
    }
    fixture.finish().await;
}
