//! Operations on many keys report every key. `simulate --round-trips` counts their round trips.

use std::time::Duration;

use futures_util::future::join_all;

use crate::harness::{Cluster, Region, atoll, encoded};
use crate::replication::wan::all_links;

const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

async fn s3(region: &Region, method: &str, path: &str, body: &str) -> String {
    region
        .call(method, &format!("/v1/s3/{path}"), body)
        .await
        .expect(200)
        .text()
}

/// Returns the contents of all XML elements with a name.
fn elements<'a>(document: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("<{name}>");
    let end = format!("</{name}>");
    let tails = document.split(&start).skip(1);
    tails.map(|tail| tail.split_once(&end).unwrap().0).collect()
}

/// Writes one byte to each path.
async fn put_all(region: &Region, paths: impl Iterator<Item = String>) {
    let paths: Vec<String> = paths.collect();
    for paths in paths.chunks(50) {
        join_all(paths.iter().map(|path| s3(region, "PUT", path, "x"))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deletes 5,000 objects over an emulated WAN"]
async fn bulk_delete_reports_every_key_in_every_kind_of_bucket() {
    let (cluster, _wan) = Cluster::start_over_wan(&all_links("round_trip_ms = 200")).await;
    let home = cluster.us();
    for (bucket, settings, condition) in [
        ("locked", "{}", ""),
        ("conditional", "{}", "<Size>1</Size>"),
        ("strong", r#"{"default_consistency": "strong"}"#, ""),
        ("quorum", r#"{"default_consistency": "global_quorum"}"#, ""),
        ("home", r#"{"mode": "home_writes"}"#, ""),
    ] {
        let is_locked = bucket == "locked";
        let lock = is_locked.then_some(("x-amz-bucket-object-lock-enabled", "true"));
        let created = home
            .try_call("PUT", &format!("/v1/s3/{bucket}"), lock.as_slice(), Vec::new())
            .await;
        created.unwrap().expect(200);
        // Half of the versions in the locked bucket belong to one key.
        let last_key = if is_locked { 500 } else { 1000 };
        put_all(
            home,
            (0..1000_u32).map(|number| format!("{bucket}/{}", number.min(last_key))),
        )
        .await;
        home.call("PUT", &format!("/v1/data/{bucket}"), settings)
            .await
            .expect(200);
        let versions = format!("{bucket}?versions");
        let listing = s3(home, "GET", &versions, "").await;
        let keys = elements(&listing, "Key");
        let mut objects = Vec::new();
        for (key, id) in keys.iter().zip(elements(&listing, "VersionId")) {
            let condition = if *key == "0" { "<Size>2</Size>" } else { condition };
            let version = if is_locked {
                format!("<VersionId>{id}</VersionId>")
            } else {
                String::new()
            };
            objects.push(format!("<Object><Key>{key}</Key>{version}{condition}</Object>"));
        }
        let body = format!("<Delete>{}</Delete>", objects.concat());
        cluster.converged().await;

        let result = s3(cluster.ap(), "POST", &format!("{bucket}?delete"), &body).await;
        assert_eq!(elements(&result, "Code"), ["PreconditionFailed"], "{bucket}");
        assert_eq!(elements(&result, "Key")[..999], keys[1..], "{bucket}");
        let remaining = s3(cluster.ap(), "GET", &versions, "").await;
        assert_eq!(elements(&remaining, "Key"), ["0"], "{bucket}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_delete_waits_for_a_version_that_is_still_replicating() {
    let cluster = Cluster::start().await;
    let home = cluster.us();
    s3(home, "PUT", "photos", "").await;
    s3(home, "PUT", "photos?versioning", VERSIONING).await;
    cluster.eu().pause_all().await;
    let written = cluster.eu().call("PUT", "/v1/s3/photos/k", "x").await.expect(200);
    let id = written.header("x-amz-version-id");
    let body =
        format!("<Delete><Object><Key>k</Key><VersionId>{id}</VersionId><Size>2</Size></Object></Delete>");
    let healing = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.eu().resume_all().await;
    };
    let (result, ()) = tokio::join!(s3(home, "POST", "photos?delete", &body), healing);
    assert!(result.contains("<Error>"), "{result}");
}

#[tokio::test(flavor = "multi_thread")]
async fn recursive_removal_deletes_exactly_the_listed_keys() {
    let cluster = crate::api::objects::start().await;
    let us = cluster.us();
    let keys = [
        " a/x",
        "a/x",
        "a/<&amp;>",
        "a/ x & y",
        "a/x ",
        "a/\r\u{1}",
        "a/🌊",
        "b",
    ];
    put_all(us, keys.iter().map(|key| format!("photos/{}", encoded(key)))).await;
    for (prefix, remaining) in [("photos/ a", "7"), ("photos/a", "1")] {
        atoll(&["object", "rm", "--recursive", prefix, "--endpoint", &us.url()]).expect(0);
        let listing = s3(us, "GET", "photos?list-type=2&encoding-type=url", "").await;
        assert_eq!(elements(&listing, "KeyCount"), [remaining], "{listing}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uploads 2,500 parts"]
async fn completion_finds_parts_on_every_page() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    s3(us, "PUT", "photos", "").await;
    let created = s3(us, "POST", "photos/k?uploads", "").await;
    let upload = format!("photos/k?uploadId={}", elements(&created, "UploadId")[0]);
    let numbers = || (4..=10_000).step_by(4);
    put_all(
        us,
        numbers().map(|number| format!("{upload}&partNumber={number}")),
    )
    .await;
    let parts: Vec<String> = numbers()
        .map(|number| format!("<Part><PartNumber>{number}</PartNumber></Part>"))
        .collect();
    let body = |parts: &[String]| {
        format!(
            "<CompleteMultipartUpload>{}</CompleteMultipartUpload>",
            parts.concat()
        )
    };
    // Sizes are checked only after every part has been found.
    let rejected = cluster
        .eu()
        .call("POST", &format!("/v1/s3/{upload}"), body(&parts))
        .await;
    assert_eq!(elements(&rejected.text(), "Code"), ["EntityTooSmall"]);
    s3(cluster.eu(), "POST", &upload, &body(&parts[2499..])).await;
    assert_eq!(s3(us, "GET", "photos/k", "").await, "x");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_entry_keeps_its_own_result_in_a_retry() {
    let cluster = Cluster::builder().regions(1).start().await;
    let us = cluster.us();
    s3(us, "PUT", "photos", "").await;
    s3(us, "PUT", "photos?versioning", VERSIONING).await;
    s3(us, "PUT", "photos/k", "x").await;
    let body = "<Delete><Object><Key>k</Key><ETag>\"stale\"</ETag></Object>\
                <Object><Key>k</Key><Size>1</Size></Object></Delete>";
    let mut results = Vec::new();
    for attempt in ["attempt=1", "attempt=2"] {
        let headers = [("amz-sdk-invocation-id", "1"), ("amz-sdk-request", attempt)];
        let response = us
            .try_call("POST", "/v1/s3/photos?delete", &headers, body.into())
            .await;
        results.push(response.unwrap().expect(200).text());
    }
    assert_eq!(elements(&results[0], "Deleted").len(), 1, "{results:?}");
    assert_eq!(elements(&results[0], "Deleted"), elements(&results[1], "Deleted"));
}
