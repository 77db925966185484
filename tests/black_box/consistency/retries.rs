//! A retried write is applied once and returns its original outcome, wherever the retry arrives.

use serde_json::{Value, json};

use crate::consistency::levels::data_request;
use crate::harness::{Cluster, HttpResponse, Region, atoll};
use crate::replication::wan::all_links;

const STRONG: (&str, &str) = ("Atoll-Consistency", "strong");
const ABSENT: (&str, &str) = ("If-None-Match", "*");
const VERSION: &str = "x-amz-version-id";

/// One call of an S3 SDK.
struct SdkCall<'a> {
    /// The method and the path.
    target: &'a str,
    headers: &'a [(&'a str, &'a str)],
    body: &'a str,
}

fn sdk<'a>(target: &'a str, headers: &'a [(&'a str, &'a str)], body: &'a str) -> SdkCall<'a> {
    SdkCall {
        target,
        headers,
        body,
    }
}

impl SdkCall<'_> {
    async fn attempt(&self, number: u32, region: &Region) -> HttpResponse {
        let (method, path) = self.target.split_once(' ').unwrap();
        let attempt = format!("attempt={number}; max=5");
        let mut headers = self.headers.to_vec();
        headers.extend([
            ("amz-sdk-invocation-id", self.target),
            ("amz-sdk-request", attempt.as_str()),
        ]);
        let path = format!("/v1/s3/{path}");
        region
            .try_call(method, &path, &headers, self.body.as_bytes().to_vec())
            .await
            .unwrap()
    }
}

async fn s3(region: &Region, method: &str, path: &str, body: &str) -> HttpResponse {
    let path = format!("/v1/s3/{path}");
    region
        .try_call(method, &path, &[], body.as_bytes().to_vec())
        .await
        .unwrap()
}

async fn configure(region: &Region, settings: Value) {
    data_request(region, "PUT", "shop", &[], &settings.to_string())
        .await
        .expect(200);
}

async fn increment(region: &Region, key: &str, headers: &[(&str, &str)]) -> HttpResponse {
    let headers = [headers, &[("Idempotency-Key", key)]].concat();
    data_request(region, "POST", "shop/counters/n", &headers, r#"{"add":1}"#).await
}

async fn start_with_versioned_bucket() -> Cluster {
    let cluster = Cluster::start().await;
    cluster.linked().await;
    s3(cluster.us(), "PUT", "shop", "").await.expect(200);
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    s3(cluster.us(), "PUT", "shop?versioning", enabled)
        .await
        .expect(200);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn sdk_retries_return_the_original_outcome() {
    let cluster = start_with_versioned_bucket().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let lock = sdk("PUT shop/lock", &[ABSENT], "mine");
    let first = lock.attempt(1, eu).await.expect(200);
    configure(us, json!({"home_region": "ap-south"})).await;
    assert_eq!(
        lock.attempt(2, eu).await.expect(200).header(VERSION),
        first.header(VERSION)
    );

    let copy = sdk("PUT shop/copy", &[("x-amz-copy-source", "shop/lock")], "");
    let copied = copy.attempt(1, eu).await.expect(200);
    for (call, status) in [
        (sdk("PUT shop/plain", &[], "a"), 200),
        (sdk("DELETE shop/lock", &[], ""), 204),
    ] {
        let first = call.attempt(1, eu).await.expect(status);
        assert_eq!(
            call.attempt(2, ap).await.expect(status).header(VERSION),
            first.header(VERSION)
        );
    }
    // The source is gone, and the released lock must not be taken again.
    assert_eq!(
        copy.attempt(2, ap).await.expect(200).header(VERSION),
        copied.header(VERSION)
    );
    lock.attempt(3, us).await.expect(200);
    s3(ap, "GET", "shop/lock", "").await.expect(404);
    sdk("PUT shop/plain", &[], "b").attempt(1, eu).await.expect(400);

    let create = sdk("PUT locked", &[("x-amz-bucket-object-lock-enabled", "true")], "");
    for (call, status) in [(create, 200), (sdk("DELETE locked", &[], ""), 204)] {
        call.attempt(1, us).await.expect(status);
        call.attempt(2, eu).await.expect(status);
    }

    // The outcome stays unknown while the first region is isolated. New calls are not affected.
    eu.pause_all().await;
    let isolated = sdk("PUT shop/isolated", &[], "a");
    let first = isolated.attempt(1, eu).await.expect(200);
    isolated.attempt(2, us).await.expect(503);
    isolated.attempt(3, eu).await.expect(200);
    sdk("PUT shop/new", &[], "a").attempt(1, us).await.expect(200);
    // The unreachable home may have applied the first attempt of a conditional write.
    let conditional = sdk("PUT shop/isolated", &[("If-Match", "*")], "b");
    let rejection = conditional.attempt(2, eu).await.expect(503).text();
    assert!(!rejection.contains("nothing was changed"), "{rejection}");
    eu.resume_all().await;
    cluster.converged().await;
    let replayed = isolated.attempt(4, us).await.expect(200);
    assert_eq!(replayed.header(VERSION), first.header(VERSION));
    // A drop discards the outcomes.
    data_request(us, "DELETE", "shop", &[], "").await.expect(204);
    isolated.attempt(5, ap).await.expect(503);
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_does_not_repeat_the_writes_of_an_unreachable_region() {
    const LINE: (&str, &str) = ("Atoll-Invocation-Id", "line-1");
    const PATH: &str = "lines/registers/k";
    let cluster = start_with_versioned_bucket().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.pause_all().await;
    let put = sdk("PUT shop/k", &[], "a");
    put.attempt(1, eu).await.expect(200);
    data_request(eu, "PUT", PATH, &[LINE], "old").await.expect(204);
    data_request(eu, "PUT", PATH, &[], "new").await.expect(204);
    let retry = [LINE, ("Atoll-Retry", "eu-west")];
    data_request(eu, "PUT", PATH, &retry, "old").await.expect(204);
    assert_eq!(data_request(eu, "GET", PATH, &[], "").await.text(), "new");

    us.stop().await;
    us.start().await;
    sdk("PUT shop/new", &[], "a").attempt(1, us).await.expect(200);
    put.attempt(2, us).await.expect(503);
    data_request(us, "PUT", PATH, &retry, "old").await.expect(503);
}

#[tokio::test(flavor = "multi_thread")]
async fn multipart_retries_return_the_original_outcome() {
    let cluster = start_with_versioned_bucket().await;
    let us = cluster.us();
    let eu = cluster.eu();
    for (key, method, status) in [("completed", "POST", 200), ("aborted", "DELETE", 204)] {
        let create = format!("POST shop/{key}?uploads");
        let created = sdk(&create, &[], "").attempt(1, us).await.expect(200).text();
        assert_eq!(sdk(&create, &[], "").attempt(2, eu).await.text(), created);
        let id = created.split("UploadId>").nth(1).unwrap().trim_end_matches("</");
        let upload = format!("shop/{key}?uploadId={id}");
        let part = format!("PUT {upload}&partNumber=1");
        let part = sdk(&part, &[], "data").attempt(1, us).await.expect(200);
        let parts = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part></CompleteMultipartUpload>",
            part.header("etag")
        );
        let finish = format!("{method} {upload}");
        let finish = sdk(&finish, &[], if method == "POST" { parts.as_str() } else { "" });
        finish.attempt(1, us).await.expect(status);
        s3(us, "PUT", &format!("shop/{key}"), "newer").await.expect(200);
        let retried = finish.attempt(2, eu).await.expect(status).text();
        assert!(!retried.contains("<Error>"), "{retried}");
        assert_eq!(s3(us, "GET", &format!("shop/{key}"), "").await.text(), "newer");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn outcomes_follow_the_home_region() {
    let cluster = Cluster::start().await;
    cluster.linked().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    configure(us, json!({"home_region": "us-east"})).await;
    increment(ap, "one", &[STRONG]).await.expect(200);
    let replace = [STRONG, ("If-Match", "*"), ("Idempotency-Key", "two")];
    data_request(ap, "PUT", "shop/registers/k", &replace, "x")
        .await
        .expect(412);
    us.put("k", "exists").await;
    configure(us, json!({"home_region": "eu-west"})).await;
    assert_eq!(
        increment(ap, "one", &[STRONG]).await.expect(200).json()["value"],
        1
    );
    data_request(ap, "PUT", "shop/registers/k", &replace, "x")
        .await
        .expect(412);

    // A forced move leaves an outcome behind until the former home returns.
    eu.pause_all().await;
    increment(eu, "three", &[STRONG]).await.expect(200);
    configure(ap, json!({"home_region": "ap-south", "force": true})).await;
    let retry = [STRONG, ("Atoll-Retry", "eu-west")];
    let unknown = increment(ap, "three", &retry).await.expect(503);
    assert_eq!(unknown.json()["committed_locally"], "unknown");
    let plain_retry = [("Idempotency-Key", "four"), ("Atoll-Retry", "eu-west")];
    data_request(ap, "PUT", "shop/registers/k", &plain_retry, "x")
        .await
        .expect(503);
    eu.resume_all().await;
    cluster.converged().await;
    increment(ap, "three", &retry).await.expect(200);
    assert_eq!(ap.count("n").await, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "changes the members of a placement twice"]
async fn outcomes_follow_the_members_of_a_placement() {
    let cluster = Cluster::start().await;
    cluster.linked().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let placement = |command: &str| {
        let command = format!("placement {command} --endpoint {}", us.url());
        atoll(&command.split(' ').collect::<Vec<_>>()).expect(0);
    };
    placement("create home us-east --partitions 4");
    configure(us, json!({"placement": "home"})).await;
    for change in [
        Some("add-region home eu-west"),
        Some("remove-region home us-east"),
        None,
    ] {
        for (value, region) in (1..).zip([us, eu, ap]) {
            let response = increment(region, &region.node(), &[]).await.expect(200);
            assert_eq!(response.json()["value"], value, "before {change:?}");
        }
        if let Some(change) = change {
            placement(change);
        }
    }
    assert_eq!(eu.count("n").await, 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn lagging_regions_do_not_block_an_sdk_retry() {
    // Catching up times out after a second, so the other regions are queried for the outcome.
    let (cluster, _wan) = Cluster::start_over_wan(&all_links("round_trip_ms = 1100")).await;
    let us = cluster.us();
    configure(us, json!({"home_region": "us-east", "force": true})).await;
    s3(us, "PUT", "shop", "").await.expect(200);
    sdk("PUT shop/k", &[], "a").attempt(2, us).await.expect(200);
}
