//! Tests of lifecycle rule parsing and of object and upload expiration.

use std::time::Duration;

use atoll_api::internals::from_xml;
use atoll_api::s3::buckets::lifecycle::{parse_rule, rules};
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::{BucketChange, LIFECYCLE, Versioning};
use atoll_core::model::objects::{Expiration, ExpirationRule};
use atoll_core::model::request::{Action, Request};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use s3s::dto::BucketLifecycleConfiguration;

use crate::harness::objects::expire_all;
use crate::harness::s3_client::{Client, send, start_with_peer_region, texts};
use crate::harness::{TestCluster, until};

fn document(rules: &[&str]) -> String {
    let rules: String = rules
        .iter()
        .enumerate()
        .map(|(id, rule)| {
            let has_filter = rule.contains("<Filter") || rule.contains("<Prefix");
            let filter = if has_filter { "" } else { "<Filter/>" };
            format!("<Rule><ID>{id}</ID><Status>Enabled</Status>{filter}{rule}</Rule>")
        })
        .collect();
    format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>")
}

impl Client {
    async fn set_rules(&self, rules: &[&str]) {
        let set = self.send("PUT /photos?lifecycle", &[], document(rules)).await;
        assert!(set.status.is_success(), "{set:?}");
    }

    /// Runs the hourly lifecycle pass as if `days` days had passed since the node started.
    async fn run_lifecycle_after(&self, days: u64) {
        // Initial time of the test clock.
        let start_time = WallTime::from_millis(1_750_000_000_000);
        let now = start_time.plus(Duration::from_secs(days * 24 * 60 * 60));
        expire_all(&self.0, now).await;
    }

    /// Runs a lifecycle pass, and returns the number of versions that it has read.
    async fn reads_of_pass(&self, days: u64) -> u64 {
        let reads = &self.0.handles().counters.lifecycle_reads;
        let before = reads.get();
        self.run_lifecycle_after(days).await;
        reads.get() - before
    }

    /// Returns the text of every element called `name` in a listing.
    async fn listed(&self, listing: &str, name: &str) -> Vec<String> {
        let listed = self.call(&format!("GET /photos?{listing}")).await.expect(200);
        texts(&listed, name).into_iter().map(str::to_owned).collect()
    }
}

#[test]
fn parses_valid_rules() {
    let expires = "<Expiration><Days>3</Days></Expiration>";
    let read = |rule: &str| rules(&document(&[rule])).unwrap().pop();
    let simple = ExpirationRule {
        id: "0".to_owned(),
        expiration: Some(Expiration::Days(3)),
        ..ExpirationRule::default()
    };
    for prefix in [
        "<Prefix>a</Prefix>",
        "<Filter><Prefix>a</Prefix></Filter>",
        "<Filter><And><Prefix>a</Prefix></And></Filter>",
        "<Filter><Prefix>a</Prefix></Filter><Prefix></Prefix>",
    ] {
        let expected = ExpirationRule {
            prefix: "a".to_owned(),
            ..simple.clone()
        };
        assert_eq!(read(&format!("{expires}{prefix}")), Some(expected));
    }
    let filter = "<Filter><And><Tag><Key>a</Key><Value>1</Value></Tag><Tag><Key>b</Key><Value>2</Value></Tag>\
        <ObjectSizeGreaterThan>5</ObjectSizeGreaterThan><ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter>";
    let expected = ExpirationRule {
        tags: [("a", "1"), ("b", "2")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        larger_than: Some(5),
        smaller_than: Some(9),
        ..simple
    };
    assert_eq!(read(&format!("{expires}{filter}")), Some(expected));
    let date = "<Expiration><Date>2025-06-15T00:00:00Z</Date></Expiration>";
    let date = read(date).unwrap().expiration;
    let midnight = WallTime::from_millis(1_749_945_600_000);
    assert_eq!(date, Some(Expiration::Date(midnight)));
    let versions = |rule: &str| {
        let rule = format!("<NoncurrentVersionExpiration>{rule}</NoncurrentVersionExpiration>");
        let versions = read(&rule).unwrap().noncurrent_expiration;
        versions.map(|versions| (versions.days, versions.retained))
    };
    let days = "<NoncurrentDays>2</NoncurrentDays>";
    let retained = "<NewerNoncurrentVersions>4</NewerNoncurrentVersions>";
    assert_eq!(versions(days), Some((2, 0)));
    assert_eq!(versions(retained), Some((0, 4)));
    assert_eq!(versions(&format!("{days}{retained}")), Some((2, 4)));

    let disabled = document(&[expires]).replace("Enabled", "Disabled");
    assert_eq!(rules(&disabled), Some(Vec::new()));
    assert_eq!(rules("unknown future format"), None);
}

#[test]
fn rejects_invalid_rules() {
    let error_code = |document: &str| {
        let configuration: BucketLifecycleConfiguration = from_xml(document).unwrap();
        let found = parse_rule(configuration.rules[0].clone());
        found.map_or_else(|error| error.code().as_str().to_owned(), |_| String::new())
    };
    let all = "<Expiration><Days>1</Days></Expiration>";
    let uploads = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
    let transition = |days, class| {
        format!("<Transition><Days>{days}</Days><StorageClass>{class}</StorageClass></Transition>")
    };
    let larger = "<ObjectSizeGreaterThan>5</ObjectSizeGreaterThan>";
    for (rule, code) in [
        (all, ""),
        (uploads, ""),
        ("", "InvalidRequest"),
        ("<Expiration/>", "MalformedXML"),
        (
            "<Expiration><Days>1</Days><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>",
            "MalformedXML",
        ),
        (
            &format!("<Prefix>a</Prefix><Filter><Prefix>b</Prefix></Filter>{all}"),
            "MalformedXML",
        ),
        (
            &format!("<Filter>{larger}<And>{larger}</And></Filter>{all}"),
            "MalformedXML",
        ),
        (
            &format!("<Filter><Tag><Key>a</Key><Value>1</Value></Tag></Filter>{uploads}"),
            "InvalidRequest",
        ),
        ("<Expiration><Days>0</Days></Expiration>", "InvalidArgument"),
        ("<Expiration><Days>-1</Days></Expiration>", "InvalidArgument"),
        ("<Expiration><Date>2026-12-22T00:00:00Z</Date></Expiration>", ""),
        (
            "<Expiration><Date>2026-12-22T00:00:01Z</Date></Expiration>",
            "InvalidArgument",
        ),
        (
            "<NoncurrentVersionExpiration><NoncurrentDays>0</NoncurrentDays></NoncurrentVersionExpiration>",
            "InvalidArgument",
        ),
        (
            "<AbortIncompleteMultipartUpload><DaysAfterInitiation>0</DaysAfterInitiation></AbortIncompleteMultipartUpload>",
            "InvalidArgument",
        ),
        (
            &format!("<Filter><ObjectSizeLessThan>-1</ObjectSizeLessThan></Filter>{all}"),
            "InvalidArgument",
        ),
        (
            &format!("<Filter><Tag><Value>a</Value></Tag></Filter>{all}"),
            "InvalidTag",
        ),
        (
            "<Transition><Date>2026-12-22T00:00:01Z</Date></Transition>",
            "InvalidArgument",
        ),
        ("<Transition><Days>1</Days></Transition>", "MalformedXML"),
        (&transition(0, "STANDARD_IA"), ""),
        (&transition(-1, "STANDARD_IA"), "InvalidArgument"),
        (&transition(1, "STANDARD"), "MalformedXML"),
        (&(transition(2, "GLACIER") + &transition(1, "STANDARD_IA")), ""),
        (
            &(transition(1, "GLACIER") + &transition(2, "STANDARD_IA")),
            "InvalidArgument",
        ),
        (
            &(transition(1, "GLACIER") + &transition(2, "GLACIER")),
            "InvalidRequest",
        ),
        (&(transition(1, "GLACIER") + all), "InvalidArgument"),
    ] {
        let document = document(&[rule]);
        assert_eq!(error_code(&document), code, "{rule}");
        assert_eq!(rules(&document).is_some(), code.is_empty(), "{rule}");
    }
    let simple = document(&[all]);
    assert_eq!(error_code(&simple.replace("Enabled", "enabled")), "MalformedXML");
    let without_filter = simple.replace("<Filter/>", "");
    assert_eq!(error_code(&without_filter), "");
    let long = format!("<ID>{}", "a".repeat(256));
    assert_eq!(error_code(&simple.replace("<ID>0", &long)), "InvalidArgument");
}

#[tokio::test(start_paused = true)]
async fn objects_expire_according_to_bucket_rules() {
    let client = Client::start().await;
    let tagged = [("x-amz-tagging", "keep=no")];
    for key in ["tmp/a", "b", "c"] {
        let headers = if key == "c" { &tagged[..] } else { &[] };
        let target = format!("PUT /photos/{key}");
        client.send(&target, headers, "hello").await.expect(200);
    }
    client.run_lifecycle_after(99).await;
    assert_eq!(client.listed("list-type=2", "Key").await, ["b", "c", "tmp/a"]);
    client
        .set_rules(&[
            "<Filter><Prefix>tmp/</Prefix></Filter><Expiration><Days>3</Days></Expiration>",
            "<Filter><Tag><Key>keep</Key><Value>no</Value></Tag></Filter><Expiration><Days>5</Days></Expiration>",
        ])
        .await;
    for (days, remaining) in [
        (3, &["b", "c", "tmp/a"][..]),
        (4, &["b", "c"]),
        (5, &["b", "c"]),
        (6, &["b"]),
        (99, &["b"]),
    ] {
        client.run_lifecycle_after(days).await;
        assert_eq!(
            client.listed("list-type=2", "Key").await,
            remaining,
            "{days} days"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn expired_object_eventually_loses_all_versions() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    for text in ["one", "two"] {
        client.put("PUT /photos/k", text).await;
    }
    let rule = "<Filter/><Expiration><Days>1</Days></Expiration>\
        <NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    client.set_rules(&[rule]).await;
    client.run_lifecycle_after(1).await;
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "two");
    client.run_lifecycle_after(2).await;
    assert_eq!(client.call("GET /photos/k").await.status, 404);
    assert!(!client.listed("versions", "VersionId").await.is_empty());
    // The first pass removes noncurrent versions and the second removes the delete marker.
    for _ in 0..2 {
        client.run_lifecycle_after(2).await;
    }
    assert!(client.listed("versions", "VersionId").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn delete_marker_is_kept_while_older_versions_may_arrive() {
    let server = start_with_peer_region().await;
    let send_s3 = async |target: &str, body: String| send(&server.node, target, &[], body).await;
    let rule =
        "<Filter/><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
    // Forced, because the other region cannot confirm the settings.
    let change = NamespaceChange {
        bucket: Some(Box::new(BucketChange::Change {
            versioning: Some(Versioning::Enabled),
            documents: [(LIFECYCLE.to_owned(), Some(document(&[rule])))].into(),
        })),
        is_forced: true,
        ..NamespaceChange::default()
    };
    let request = Request::new("photos".parse().unwrap(), Action::Configure(change, None));
    server.node.executor().execute_direct(&request).await.unwrap();
    send_s3("DELETE /photos/k", String::new()).await.expect(204);
    let survives_lifecycle_pass = async || {
        let now = server.node.handles().clock.now();
        expire_all(&server.node, now).await;
        let listed = send_s3("GET /photos?versions", String::new()).await.expect(200);
        !texts(&listed, "VersionId").is_empty()
    };
    assert!(survives_lifecycle_pass().await);
    server.advance_peer_watermark(u64::MAX);
    assert!(!survives_lifecycle_pass().await);
}

#[tokio::test(start_paused = true)]
async fn responses_include_the_expiration_header() {
    let client = Client::start().await;
    client
        .set_rules(&[
            "<Filter><Prefix>tmp/</Prefix></Filter><Expiration><Days>3</Days></Expiration>",
            "<Filter><Prefix>kept/</Prefix></Filter><Expiration><Days>2147483647</Days></Expiration>",
        ])
        .await;
    let end = r#"expiry-date="Thu, 19 Jun 2025 00:00:00 GMT", rule-id="0""#;
    let last = r#"expiry-date="Fri, 31 Dec 9999 23:59:59 GMT", rule-id="1""#;
    for (key, expected) in [("tmp/a", end), ("kept/a", last), ("b", "")] {
        let put = client.put(&format!("PUT /photos/{key}"), "hello").await;
        let head = client.call(&format!("HEAD /photos/{key}")).await.expect(200);
        let got = client.call(&format!("GET /photos/{key}")).await.expect(200);
        let path = format!("/photos/{key}");
        let source = [("x-amz-copy-source", path.as_str())];
        let copied = client.send(&format!("PUT {path}-copy"), &source, "").await;
        let created = client.call(&format!("POST {path}?uploads")).await;
        let upload = format!("{path}?uploadId={}", texts(&created, "UploadId")[0]);
        let part = client.put(&format!("PUT {upload}&partNumber=1"), "hello").await;
        let part = format!("<PartNumber>1</PartNumber><ETag>{}</ETag>", part.header("etag"));
        let parts = format!("<CompleteMultipartUpload><Part>{part}</Part></CompleteMultipartUpload>");
        let completed = client.put(&format!("POST {upload}"), parts.clone()).await;
        let retried = client.put(&format!("POST {upload}"), parts).await;
        for response in [put, head, got, copied, completed, retried] {
            assert_eq!(response.header("x-amz-expiration"), expected, "{response:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_in_a_deleted_bucket_are_removed() {
    let client = Client::start().await;
    client.call("POST /photos/k?uploads").await.expect(200);
    client.call("DELETE /photos").await.expect(204);
    client.run_lifecycle_after(8).await;
    client.call("PUT /photos").await.expect(200);
    assert!(client.listed("uploads", "UploadId").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn abandoned_uploads_expire_with_their_parts() {
    let client = Client::start().await;
    let created = client.call("POST /photos/k?uploads").await.expect(200);
    let target = format!("/photos/k?uploadId={}", texts(&created, "UploadId")[0]);
    client.put(&format!("PUT {target}&partNumber=1"), "a").await;
    client.run_lifecycle_after(7).await;
    assert_eq!(client.listed("uploads", "UploadId").await.len(), 1);
    client.run_lifecycle_after(8).await;
    assert!(client.listed("uploads", "UploadId").await.is_empty());
    assert_eq!(client.call(&format!("GET {target}")).await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn passes_read_only_changed_and_due_objects() {
    let client = Client::start().await;
    // The objects share a partition, so building their index takes several steps.
    for number in 0..300 {
        client.put(&format!("PUT /photos/%7Ba%7D{number}"), "hello").await;
    }
    let tagged =
        "<Filter><Tag><Key>keep</Key><Value>no</Value></Tag></Filter><Expiration><Days>1</Days></Expiration>";
    client
        .set_rules(&["<Expiration><Days>30</Days></Expiration>", tagged])
        .await;
    assert_eq!(client.reads_of_pass(5).await, 300);
    assert_eq!(client.reads_of_pass(5).await, 0);

    let tags = "<Tagging><TagSet><Tag><Key>keep</Key><Value>no</Value></Tag></TagSet></Tagging>";
    client.put("PUT /photos/%7Ba%7D7?tagging", tags).await;
    assert_eq!(client.reads_of_pass(5).await, 2);
    assert_eq!(client.listed("list-type=2", "Key").await.len(), 299);
    assert_eq!(client.reads_of_pass(5).await, 0);

    client
        .set_rules(&["<Expiration><Days>2</Days></Expiration>"])
        .await;
    assert_eq!(client.reads_of_pass(5).await, 2 * 299);
    assert!(client.listed("list-type=2", "Key").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn held_version_is_not_read_again_until_its_hold_is_released() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let lock =
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
    client.put("PUT /photos?object-lock", lock).await;
    let old = client.put("PUT /photos/k", "one").await;
    client.put("PUT /photos/k", "two").await;
    let hold = format!(
        "PUT /photos/k?legal-hold&versionId={}",
        old.header("x-amz-version-id")
    );
    client
        .put(&hold, "<LegalHold><Status>ON</Status></LegalHold>")
        .await;
    let rule =
        "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    // The later deadline of the current version must not postpone the noncurrent version.
    client
        .set_rules(&[&format!("<Expiration><Days>30</Days></Expiration>{rule}")])
        .await;
    assert_eq!(client.reads_of_pass(5).await, 2);
    assert_eq!(client.reads_of_pass(5).await, 0);
    client
        .put(&hold, "<LegalHold><Status>OFF</Status></LegalHold>")
        .await;
    client.run_lifecycle_after(5).await;
    assert_eq!(client.listed("versions", "VersionId").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_expires_replicated_objects_without_a_scan() {
    let mut cluster = TestCluster::builder().region("us", 3).partitions(1).start().await;
    let rules = document(&[
        "<Expiration><Days>30</Days></Expiration>",
        "<Prefix>tmp</Prefix><Expiration><Days>1</Days></Expiration>",
    ]);
    cluster[0].s3("PUT /photos", &[], "").await.expect(200);
    cluster[0]
        .s3("PUT /photos?lifecycle", &[], rules.as_str())
        .await
        .expect(200);
    for number in 0..20 {
        cluster[0]
            .s3(&format!("PUT /photos/{number}"), &[], "kept")
            .await
            .expect(200);
    }
    let later = cluster[0].now().plus(Duration::from_secs(3 * 24 * 60 * 60));
    for node in cluster.nodes() {
        until(async || {
            expire_all(node, later).await;
            node.handles().counters.lifecycle_reads.get() >= 20
        })
        .await;
    }
    cluster[0].s3("PUT /photos/tmp", &[], "due").await.expect(200);
    let partition = cluster[0].partition_of("photos", "tmp");
    let leader = cluster.leader_among(&[0, 1, 2], partition).await;
    cluster.stop_node(&format!("us-{}", leader + 1)).await;

    let leader = &cluster[cluster.leader_among(&[0, 1], partition).await];
    let reads = &leader.handles().counters.lifecycle_reads;
    let before = reads.get();
    until(async || {
        expire_all(leader, later).await;
        leader.s3("HEAD /photos/tmp", &[], "").await.status == 404
    })
    .await;
    assert!(reads.get() - before < 20);
    cluster.stop().await;
}
