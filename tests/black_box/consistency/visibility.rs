//! Read-after-create across regions, `strong` buckets, and the requests that must stay local.

use std::time::{Duration, Instant};

use crate::harness::{Cluster, DELAYED_DETOURS, HttpResponse, Region, atoll};
use crate::replication::wan::all_links;

const STRONG: &[(&str, &str)] = &[("atoll-consistency", "strong")];
const EVENTUAL: &[(&str, &str)] = &[("atoll-consistency", "eventual")];
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

async fn s3(region: &Region, target: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
    let (method, path) = target.split_once(' ').unwrap();
    let path = format!("/v1/s3{path}");
    region
        .try_call(method, &path, headers, body.into())
        .await
        .unwrap()
}

async fn call(region: &Region, target: &str) -> HttpResponse {
    s3(region, target, &[], "").await
}

fn tagging(name: &str, value: &str) -> String {
    format!("<Tagging><TagSet><Tag><Key>{name}</Key><Value>{value}</Value></Tag></TagSet></Tagging>")
}

/// Returns the sum of a counter over all nodes.
async fn total(cluster: &Cluster, name: &str) -> u64 {
    let mut total = 0;
    for node in cluster.nodes() {
        let page = node.call("GET", "/metrics", "").await.text();
        let line = page.lines().find(|line| line.starts_with(name)).unwrap();
        total += line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    }
    total
}

#[tokio::test(flavor = "multi_thread")]
async fn new_object_is_readable_in_another_region_at_once() {
    let (cluster, _wan) = Cluster::start_over_wan(&all_links("round_trip_ms = 60")).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    call(us, "PUT /photos").await.expect(200);
    let large = "x".repeat(100_000);
    let copy = [("x-amz-copy-source", "photos/k")];
    let attributes = [("x-amz-object-attributes", "ETag")];
    for (target, headers) in [
        ("GET /photos/k", &[][..]),
        ("HEAD /photos/k", &[][..]),
        ("GET /photos/k?tagging", &[][..]),
        ("GET /photos/k?attributes", &attributes[..]),
        ("PUT /photos/copy", &copy[..]),
    ] {
        s3(ap, "PUT /photos/k", &[], &large).await.expect(200);
        s3(eu, target, headers, "").await.expect(200);
        // minio/minio#18506: a lookup must not return an object that this region has deleted.
        call(eu, "DELETE /photos/k").await.expect(204);
        call(eu, "GET /photos/k").await.expect(404);
    }
    s3(us, "PUT /photos?versioning", &[], VERSIONING)
        .await
        .expect(200);
    for _ in 0..2 {
        let written = call(ap, "PUT /photos/k").await.expect(200);
        let target = format!("GET /photos/k?versionId={}", written.header("x-amz-version-id"));
        call(eu, &target).await.expect(200);
    }
    call(eu, "DELETE /photos/k").await.expect(204);
    call(eu, "GET /photos/k").await.expect(404);
    s3(ap, "PUT /photos/k", &[], "again").await.expect(200);
    assert_eq!(call(eu, "GET /photos/k").await.text(), "again");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for retransmissions and for failure detection"]
async fn lookups_survive_packet_loss_and_skip_a_failed_region() {
    let links = all_links("round_trip_ms = 80\nloss_percent = 5");
    let (cluster, wan) = Cluster::start_over_wan(&links).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    call(us, "PUT /photos").await.expect(200);
    for number in 0..100 {
        call(ap, &format!("PUT /photos/{number}")).await.expect(200);
        call(eu, &format!("GET /photos/{number}")).await.expect(200);
    }
    wan.cut(us, eu).await;
    wan.cut(ap, eu).await;
    // The first miss lasts until the failure is detected.
    call(eu, "GET /photos/missing").await.expect(404);
    let started = Instant::now();
    for _ in 0..20 {
        call(eu, "GET /photos/missing").await.expect(404);
    }
    assert!(started.elapsed() < Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_removes_a_new_object_from_a_region_whose_clock_is_ahead() {
    let cluster = Cluster::builder()
        .regions(2)
        .nodes(1)
        .with_faults()
        .prepare()
        .await;
    let us = cluster.us();
    let eu = cluster.eu();
    // Nodes would correct a larger offset.
    tokio::join!(us.start_with(&["--clock-offset-ms", "200"]), eu.start());
    cluster.linked().await;
    call(us, "PUT /photos").await.expect(200);
    cluster.delay(
        cluster.nodes_of("us-east"),
        cluster.nodes_of("eu-west"),
        Duration::from_millis(100),
    );
    let bulk = "<Delete><Object><Key>b</Key></Object></Delete>";
    for (key, target, body, status) in [
        ("a", "DELETE /photos/a", "", 204),
        ("b", "POST /photos?delete", bulk, 200),
    ] {
        call(us, &format!("PUT /photos/{key}")).await.expect(200);
        s3(eu, target, &[], body).await.expect(status);
        cluster.converged().await;
        call(us, &format!("GET /photos/{key}")).await.expect(404);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_writes_and_reads_of_present_objects_make_no_cross_region_request() {
    const REQUESTS: &str = "atoll_cross_region_requests_total";
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    call(us, "PUT /photos").await.expect(200);
    call(us, "PUT /cache").await.expect(200);
    let opt_out = tagging("atoll:read-after-create", "false");
    s3(eu, "PUT /cache?tagging", &[], &opt_out).await.expect(200);
    call(us, "PUT /photos/replicated").await.expect(200);
    cluster.converged().await;
    let before = total(&cluster, REQUESTS).await;
    for size in [10, 100_000] {
        let written = s3(eu, "PUT /photos/k", &[], &"x".repeat(size)).await.expect(200);
        for target in [
            "GET /photos/k",
            "HEAD /photos/k",
            "GET /photos/replicated",
            "GET /photos",
        ] {
            call(eu, target).await.expect(200);
        }
        // minio/minio#15124: a failed precondition is not a miss.
        let unchanged = [("if-none-match", written.header("etag"))];
        s3(eu, "GET /photos/k", &unchanged, "").await.expect(304);
    }
    call(eu, "DELETE /photos/k").await.expect(204);
    call(eu, "GET /cache/missing").await.expect(404);
    s3(eu, "GET /photos/missing", EVENTUAL, "").await.expect(404);
    assert_eq!(total(&cluster, REQUESTS).await, before);
    call(eu, "GET /photos/missing").await.expect(404);
    assert_eq!(total(&cluster, REQUESTS).await, before + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn strong_is_selected_per_bucket_or_per_request() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let cli = |arguments: &[&str]| {
        atoll(&[&["bucket"][..], arguments, &["--endpoint", us.url().as_str()][..]].concat())
    };
    let strong_tag = tagging("atoll:consistency", "strong");
    let configuration = strong_tag
        .replace("TagSet", "Tags")
        .replace("Tagging", "CreateBucketConfiguration");
    s3(us, "PUT /by-header", STRONG, "").await.expect(200);
    s3(us, "PUT /by-tag", &[], &configuration).await.expect(200);
    for target in ["PUT /tagged-later", "PUT /by-cli", "PUT /plain"] {
        call(us, target).await.expect(200);
    }
    s3(us, "PUT /plain", STRONG, "").await.expect(409);
    s3(eu, "PUT /tagged-later?tagging", &[], &strong_tag)
        .await
        .expect(200);
    cli(&["consistency", "by-cli", "strong"]).expect(0);
    let buckets = ["by-header", "by-tag", "tagged-later", "by-cli"];
    for bucket in buckets {
        call(ap, &format!("PUT /{bucket}/lock")).await.expect(200);
        let listing = call(eu, &format!("GET /{bucket}")).await.text();
        assert!(listing.contains("<Key>lock</Key>"), "{listing}");
    }
    eu.pause_all().await;
    eu.wait_for_link("us-east", "paused").await;
    for bucket in buckets {
        call(eu, &format!("PUT /{bucket}/k")).await.expect(503);
        call(eu, &format!("GET /{bucket}")).await.expect(503);
        s3(eu, &format!("GET /{bucket}"), EVENTUAL, "").await.expect(200);
    }
    call(eu, "PUT /plain/k").await.expect(200);
    s3(eu, "GET /plain/k", STRONG, "").await.expect(503);
    s3(eu, "GET /plain/k", &[("atoll-consistency", "strict")], "")
        .await
        .expect(400);
    for misspelled in [
        tagging("atoll:consistency", "strict"),
        tagging("atoll:consistancy", "strong"),
    ] {
        s3(us, "PUT /plain?tagging", &[], &misspelled).await.expect(400);
    }
    cli(&["consistency", "by-tag", "local_quorum"])
        .expect(0)
        .expect_stderr(&["eu-west"]);
    assert!(
        call(us, "GET /by-tag?tagging")
            .await
            .text()
            .contains("local_quorum")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stricter_consistency_is_not_acknowledged_while_a_region_is_isolated() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    call(us, "PUT /photos").await.expect(200);
    ap.pause_all().await;
    let strong = r#"{"default_consistency": "strong"}"#;
    for change in [
        strong,
        r#"{"default_consistency": "global_quorum"}"#,
        r#"{"mode": "home_writes"}"#,
    ] {
        let headers = [("atoll-timeout-ms", "1000")];
        let response = us
            .try_call("PUT", "/v1/data/photos", &headers, change.into())
            .await;
        assert!(response.unwrap().expect(503).text().contains("ap-south"));
    }
    let settings = us.call("GET", "/v1/data/photos", "").await.json();
    assert_eq!(settings["default_consistency"], "local_quorum");
    call(ap, "PUT /photos/earlier").await.expect(200);
    ap.resume_all().await;
    us.call("PUT", "/v1/data/photos", strong).await.expect(200);
    assert!(
        call(us, "GET /photos")
            .await
            .text()
            .contains("<Key>earlier</Key>")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_bucket_and_object_are_found_through_a_third_region() {
    let cluster = Cluster::start_with(DELAYED_DETOURS).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    us.pause("eu-west").await;
    call(us, "PUT /photos").await.expect(200);
    s3(us, "PUT /photos/k", &[], "new").await.expect(200);
    for region in [ap, eu] {
        assert_eq!(call(region, "GET /photos/k").await.text(), "new");
    }
    call(eu, "HEAD /missing").await.expect(404);
}
