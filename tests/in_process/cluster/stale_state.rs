//! Decisions that depend on replicated state must not be made on a lagging copy of that state.
//!
//! The cluster has two regions: `eu` with several nodes, and `us` with one node. `us` is the home
//! region of the bucket `photos`.

use std::convert::Infallible;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::records::rows::LossReason;
use atoll_runtime::env::Clock as _;
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::harness::api_client::{self, Headers, TestResponse};
use crate::harness::objects::{content, expire_all, photos};
use crate::harness::s3_client::{assert_s3_error, send, texts};
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};

const IF_ABSENT: Headers<'_> = &[("if-none-match", "*")];
const STRONG: Headers<'_> = &[("atoll-consistency", "strong")];
const ENABLED: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const SUSPENDED: &str = "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";

/// Returns a cluster in which a busy link delays commits, so forwarded requests overtake them. `eu`
/// has four nodes, which means that its nodes do not hold every partition.
fn lagging_regions() -> ClusterBuilder {
    let regions = TestCluster::builder()
        .region("eu", 4)
        .region("us", 1)
        .partitions(16);
    regions.tables("[replication]\nbatch_delay_ms = 150")
}

async fn call(site: &ClusterNode, target: &str) -> TestResponse {
    site.s3(target, &[], "").await
}

async fn put(site: &ClusterNode, path: &str, body: &str) -> TestResponse {
    site.s3(&format!("PUT {path}"), &[], body).await.expect(200)
}

/// Waits until two regions have the same rows and have applied the same commits.
async fn converge(one: &ClusterNode, other: &ClusterNode) {
    let state = async |site: &ClusterNode| Some(site.services().inspector.digest().await.ok()?.partitions);
    until(async || state(one).await.is_some() && state(one).await == state(other).await).await;
}

/// Sends a PUT whose body arrives only after `meanwhile` has finished.
async fn slow_put(site: &ClusterNode, path: &str, meanwhile: impl Future<Output = ()>) -> TestResponse {
    let (reading, is_reading) = oneshot::channel();
    let (done, is_done) = oneshot::channel();
    let body = Body::from_stream(stream::once(async move {
        reading.send(()).unwrap();
        is_done.await.unwrap();
        Ok::<_, Infallible>(Bytes::from_static(b"slow"))
    }));
    let interfering = async {
        is_reading.await.unwrap();
        meanwhile.await;
        done.send(()).unwrap();
    };
    let target = format!("PUT {path}");
    let sending = send(site, &target, &[("content-length", "4")], body);
    tokio::join!(sending, interfering).0
}

async fn create_upload(site: &ClusterNode, key: &str) -> String {
    let created = call(site, &format!("POST /photos/{key}?uploads")).await;
    format!(
        "/photos/{key}?uploadId={}",
        texts(&created.expect(200), "UploadId")[0]
    )
}

/// Writes an object twice. The second write finds the link busy, so its commit is delayed.
async fn put_delayed(site: &ClusterNode, path: &str) -> String {
    put(site, path, "first").await;
    put(site, path, "second").await.header("etag").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_writes_observe_writes_acknowledged_by_forwarding_region() {
    let cluster = lagging_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    put(&eu[0], "/homed-in-eu", "").await;
    until(async || us.handles().namespaces.buckets().len() == 2).await;
    let from_eu = (0..eu.len()).map(|node| (&eu[node], &eu[(node + 1) % eu.len()], "photos"));
    let rounds = from_eu.chain([(us, us, "homed-in-eu")]).enumerate();
    let rounds = rounds.map(async |(round, (writer, site, bucket))| {
        let path = format!("/{bucket}/k{round}");
        let [put_target, delete_target] = ["PUT", "DELETE"].map(|method| format!("{method} {path}"));
        put_delayed(writer, &path).await;
        site.s3(&put_target, IF_ABSENT, "third").await.expect(412);
        put_delayed(writer, &path).await;
        call(writer, &delete_target).await.expect(204);
        site.s3(&put_target, IF_ABSENT, "third").await.expect(200);
        let etag = put_delayed(writer, &path).await;
        site.s3(&delete_target, &[("if-match", &etag)], "")
            .await
            .expect(204);
    });
    join_all(rounds).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_and_weaker_record_operations_in_one_region_see_each_other() {
    let cluster = lagging_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let rounds = (0..eu.len()).map(async |node| {
        let writer = &eu[node];
        let site = &eu[(node + 1) % eu.len()];
        let path = format!("/v1/data/photos/registers/k{node}");
        let [put_target, get_target] = ["PUT", "GET"].map(|method| format!("{method} {path}"));
        for value in ["first", "second"] {
            writer.api(&put_target, &[], value).await.expect(204);
        }
        assert_eq!(site.api(&get_target, STRONG, "").await.body, "second");
        writer
            .api(&format!("{put_target}-new"), &[], "")
            .await
            .expect(204);
        let listed = site.api("GET /v1/data/photos/registers", STRONG, "").await;
        assert!(listed.json().to_string().contains(&format!("k{node}-new")));
        let written = writer.api(&put_target, &[], "third").await.expect(204);
        let if_match = [STRONG[0], ("if-match", written.header("etag"))];
        site.api(&put_target, &if_match, "fourth").await.expect(204);
    });
    join_all(rounds).await;
    for value in ["first", "second"] {
        let written = eu[0].api("PUT /v1/data/photos/registers/k", STRONG, value).await;
        written.expect(204);
    }
    let read = eu[1].api("GET /v1/data/photos/registers/k", &[], "").await;
    assert_eq!(read.body, "second");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_that_need_a_read_are_not_evaluated_in_a_partitioned_region() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let old = put(us, "/photos/copied", "old").await;
    converge(&eu[0], us).await;
    us.set_partitioned("eu", true).await;
    put(us, "/photos/copied", "new").await;
    put(us, "/photos/unseen", "new").await;
    let copy = [
        ("x-amz-copy-source", "/photos/copied"),
        ("x-amz-copy-source-if-match", old.header("etag")),
        ("x-amz-metadata-directive", "REPLACE"),
    ];
    let unmodified = [("if-unmodified-since", "Sun, 06 Nov 1994 08:49:37 GMT")];
    let responses = tokio::join!(
        send(&eu[0], "PUT /photos/copied", &unmodified, ""),
        send(&eu[0], "PUT /photos/copied", &copy, ""),
        send(
            &eu[0],
            "DELETE /photos/unseen",
            &[("x-amz-if-match-size", "3")],
            ""
        ),
    );
    assert_eq!(
        [responses.0.status, responses.1.status, responses.2.status],
        [503; 3]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_onto_itself_never_undoes_a_concurrent_delete() {
    let site = TestCluster::single_node().start_isolated().await;
    put(&site, "/photos", "").await;
    let bytes = content("a", 4 * limits::CHUNK_BYTES_MAX);
    site.s3("PUT /photos/k", &[], &bytes).await.expect(200);
    // A new checksum makes the copy read every chunk, which gives the delete time to finish.
    let copy = [
        ("x-amz-copy-source", "/photos/k"),
        ("x-amz-checksum-algorithm", "SHA256"),
    ];
    let (_, deleted) = tokio::join!(
        site.s3("PUT /photos/k", &copy, ""),
        call(&site, "DELETE /photos/k")
    );
    deleted.expect(204);
    call(&site, "HEAD /photos/k").await.expect(404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conditional_write_to_a_global_quorum_bucket_needs_a_majority() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let level = r#"{"default_consistency": "global_quorum"}"#;
    us.api("PUT /v1/data/photos", &[], level).await.expect(200);
    eu[0].s3("PUT /photos/a", IF_ABSENT, "a").await.expect(200);
    us.set_partitioned("eu", true).await;
    send(us, "PUT /photos/b", IF_ABSENT, "b").await.expect(503);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_lock_in_a_global_quorum_namespace_survives_the_loss_of_its_home() {
    const TAKE_LOCK: &str = "PUT /v1/data/locks/registers/leader";
    let regions = TestCluster::builder().region("eu", 1).region("us", 1);
    let mut cluster = regions
        .tables("[replication]\nbatch_delay_ms = 150")
        .start()
        .await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    let settings = r#"{"home_region": "us", "default_consistency": "global_quorum"}"#;
    us.api("PUT /v1/data/locks", &[], settings).await.expect(200);
    let headers = [STRONG[0], IF_ABSENT[0], ("atoll-timeout-ms", "1000")];

    us.set_partitioned("eu", true).await;
    us.request(TAKE_LOCK, &headers, "isolated").await.expect(504);
    us.set_partitioned("eu", false).await;
    us.api(TAKE_LOCK, &headers[..2], "first").await.expect(204);
    let replicated = eu.get("local_quorum", "/v1/data/locks/registers/leader").await;
    assert_eq!(replicated.body, "first");

    cluster.stop_node("us-1").await;
    let eu = cluster.node("eu-1");
    eu.write("POST /v1/cluster/regions/us/evict?force=true", "").await;
    eu.api(TAKE_LOCK, &headers, "second").await.expect(412);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protective_settings_are_not_acknowledged_while_a_region_is_partitioned() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    us.set_partitioned("eu", true).await;
    let block = "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls>\
                 </PublicAccessBlockConfiguration>";
    let changes = [
        ("PUT /photos?versioning", ENABLED),
        ("PUT /photos?publicAccessBlock", block),
        ("DELETE /photos?policy", ""),
        ("DELETE /photos?lifecycle", ""),
    ];
    let siblings = r#"{"conflict_policy": "siblings"}"#;
    let (responses, siblings_response) = tokio::join!(
        join_all(changes.map(|(target, body)| send(us, target, &[], body))),
        api_client::send(us, "PUT /v1/data/carts", &[], siblings),
    );
    let statuses: Vec<u16> = responses
        .iter()
        .map(|response| response.status.as_u16())
        .collect();
    assert_eq!((statuses, siblings_response.status.as_u16()), (vec![503; 4], 503));
    // Versioning is all or nothing. An access restriction applies wherever it can.
    assert!(texts(&call(us, "GET /photos?versioning").await, "Status").is_empty());
    call(us, "GET /photos?publicAccessBlock").await.expect(200);

    eu[0]
        .api("PUT /v1/data/carts/registers/k", &[], "")
        .await
        .expect(204);
    us.set_partitioned("eu", false).await;
    us.api("PUT /v1/data/carts", &[], siblings).await.expect(409);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_versioning_is_in_force_on_every_node() {
    let cluster = lagging_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    for (node, site) in eu.iter().enumerate() {
        put(site, &format!("/photos/k{node}"), "original").await;
    }
    put(us, "/photos?versioning", SUSPENDED).await;
    put(us, "/photos?versioning", ENABLED).await;
    us.set_partitioned("eu", true).await;
    for (node, site) in eu.iter().enumerate() {
        put(site, &format!("/photos/k{node}"), "overwritten").await;
        call(site, &format!("DELETE /photos/k{node}")).await.expect(204);
        let original = call(site, &format!("GET /photos/k{node}?versionId=null")).await;
        assert_eq!(original.body, "original");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_bucket_is_usable_in_every_reachable_region() {
    let cluster = lagging_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let reaches_us = |site: &ClusterNode| {
        let handles = site.handles();
        let peer = &handles.peers[0];
        let now = handles.clock.tick();
        peer.is_reachable(now, handles.peers.timeout_ms()) && !site.connections_to("us").is_empty()
    };
    converge(&eu[0], us).await;
    let mut buckets = (0..20).map(|number| format!("/new-{number}"));
    for site in eu {
        // A creation that exhausts its 3 s wait for other regions guarantees nothing about them.
        let bucket = loop {
            until(async || reaches_us(site)).await;
            let bucket = buckets.next().unwrap();
            let started = Instant::now();
            put(site, &bucket, "").await;
            if started.elapsed() < Duration::from_secs(3) {
                break bucket;
            }
        };
        put(us, &format!("{bucket}/k"), "").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_to_different_bucket_settings_all_succeed() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let changes = [
        ("versioning", ENABLED),
        (
            "tagging",
            "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>",
        ),
        (
            "cors",
            "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
             <AllowedOrigin>*</AllowedOrigin></CORSRule></CORSConfiguration>",
        ),
    ];
    put(&cluster[0], "/homed-in-eu", "").await;
    let changing = changes
        .iter()
        .zip(cluster.nodes())
        .map(async |((name, body), site)| {
            let changed = site.s3(&format!("PUT /homed-in-eu?{name}"), &[], body).await;
            assert!(changed.status.is_success(), "{changed:?}");
        });
    join_all(changing).await;
    for (name, _) in changes {
        call(&cluster[0], &format!("GET /homed-in-eu?{name}"))
            .await
            .expect(200);
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_in_flight_keeps_the_original_once_versioning_is_enabled() {
    let site = TestCluster::single_node().start_isolated().await;
    put(&site, "/photos", "").await;
    put(&site, "/photos/k", "original").await;
    let enabling = async { drop(put(&site, "/photos?versioning", ENABLED).await) };
    let written = slow_put(&site, "/photos/k", enabling).await.expect(200);
    assert_ne!(written.header("x-amz-version-id"), "");
    assert_eq!(call(&site, "GET /photos/k?versionId=null").await.body, "original");
}

#[tokio::test(start_paused = true)]
async fn an_upload_in_flight_does_not_reach_a_recreated_bucket() {
    let site = TestCluster::single_node().start_isolated().await;
    put(&site, "/photos", "").await;
    let recreating = async {
        call(&site, "DELETE /photos").await.expect(204);
        put(&site, "/photos", "").await;
    };
    assert_s3_error(
        &slow_put(&site, "/photos/k", recreating).await,
        404,
        "NoSuchBucket",
    );
    call(&site, "GET /photos/k").await.expect(404);
}

#[tokio::test(start_paused = true)]
async fn multipart_uploads_do_not_survive_their_bucket() {
    let site = TestCluster::single_node().start_isolated().await;
    put(&site, "/photos", "").await;
    let upload = create_upload(&site, "k").await;
    put(&site, &format!("{upload}&partNumber=1"), "part").await;
    call(&site, "DELETE /photos").await.expect(204);
    put(&site, "/photos", "").await;
    assert!(texts(&call(&site, "GET /photos?uploads").await, "UploadId").is_empty());
    assert_s3_error(&call(&site, &format!("GET {upload}")).await, 404, "NoSuchUpload");
    let now = site.now();
    expire_all(&site, now).await;
    let usage = site.api("GET /v1/data/photos", &[], "").await.json();
    assert_eq!(usage["used_bytes"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_part_in_flight_is_rejected_once_its_upload_is_aborted() {
    let site = TestCluster::single_node().start_isolated().await;
    put(&site, "/photos", "").await;
    let upload = create_upload(&site, "k").await;
    let aborting = async { drop(call(&site, &format!("DELETE {upload}")).await.expect(204)) };
    let late = slow_put(&site, &format!("{upload}&partNumber=1"), aborting).await;
    assert_s3_error(&late, 404, "NoSuchUpload");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_is_either_completed_or_aborted() {
    let cluster = lagging_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let upload = create_upload(&eu[0], "k").await;
    let part = put(&eu[0], &format!("{upload}&partNumber=1"), "part").await;
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>\
         </CompleteMultipartUpload>",
        part.header("etag")
    );
    // The failed attempt hands the upload over to the home region.
    let complete = format!("POST {upload}");
    us.s3(&complete, &[("if-match", "*")], &parts).await.expect(404);
    put_delayed(us, "/photos/k").await;
    us.s3(&complete, &[], &parts).await.expect(200);
    assert_s3_error(
        &call(&eu[0], &format!("DELETE {upload}")).await,
        404,
        "NoSuchUpload",
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lifecycle_rules_wait_for_changes_that_a_partitioned_region_may_have() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let rules = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Tag><Key>tmp</Key>\
        <Value>1</Value></Tag></Filter><Expiration><Days>1</Days></Expiration></Rule>\
        <Rule><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration>\
        <NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";
    put(us, "/photos?versioning", ENABLED).await;
    put(us, "/photos?lifecycle", rules).await;
    for target in ["PUT /photos/untagged", "PUT /photos/expired"] {
        us.s3(target, &[("x-amz-tagging", "tmp=1")], "").await.expect(200);
    }
    put(us, "/photos/restored", "").await;
    let marker = call(us, "DELETE /photos/restored").await.expect(204);
    converge(&eu[0], us).await;

    us.set_partitioned("eu", true).await;
    let restore = format!(
        "DELETE /photos/restored?versionId={}",
        marker.header("x-amz-version-id")
    );
    for target in [restore.as_str(), "DELETE /photos/untagged?tagging"] {
        call(&eu[0], target).await.expect(204);
    }
    let later = us.now().plus(Duration::from_secs(3 * 24 * 3600));
    expire_all(us, later).await;
    us.set_partitioned("eu", false).await;
    converge(&eu[0], us).await;
    until(async || {
        expire_all(us, later).await;
        call(us, "HEAD /photos/expired").await.status == 404
    })
    .await;
    assert_eq!(
        texts(&call(us, "GET /photos").await, "Key"),
        ["restored", "untagged"]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_wins_over_an_older_concurrent_put() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    for key in ["known", "batch", "by-id", "rewritten"] {
        put(us, &format!("/photos/{key}"), "original").await;
    }
    converge(&eu[0], us).await;
    us.set_partitioned("eu", true).await;
    for key in ["known", "batch", "by-id", "unseen"] {
        put(us, &format!("/photos/{key}"), "older").await;
    }
    for key in ["known", "unseen", "rewritten", "by-id?versionId=null"] {
        call(&eu[0], &format!("DELETE /photos/{key}")).await.expect(204);
    }
    let batch = "<Delete><Object><Key>batch</Key></Object></Delete>";
    eu[1].s3("POST /photos?delete", &[], batch).await.expect(200);
    put(us, "/photos/rewritten", "newer").await;
    us.set_partitioned("eu", false).await;
    converge(&eu[0], us).await;

    for site in [&eu[2], us] {
        for listing in ["GET /photos", "GET /photos?versions"] {
            assert_eq!(texts(&call(site, listing).await, "Key"), ["rewritten"]);
        }
        let coordinator = site.coordinator();
        let admission = coordinator.admitter.admit(0, None).unwrap();
        let log = site
            .services()
            .inspector
            .conflicts(None, None, false, 100, &admission)
            .await
            .unwrap()
            .conflicts;
        let mut lost: Vec<&str> = log
            .iter()
            .filter(|entry| entry.reason == LossReason::ConcurrentDelete)
            .map(|entry| entry.record.key.as_str())
            .collect();
        lost.sort_unstable();
        assert_eq!(lost, ["batch", "by-id", "known", "unseen"]);
    }
    call(us, "DELETE /photos/rewritten").await.expect(204);
    let admission = us.coordinator().admitter.admit(0, None).unwrap();
    let subrequests = us.executor().subrequests(&admission);
    let usage = subrequests.usage(&photos()).await.unwrap();
    assert!(
        !usage.has_data() && usage.footprint > 0,
        "only tombstones are charged"
    );
    call(us, "DELETE /photos").await.expect(204);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_fails_before_the_status_line_when_a_later_chunk_is_unavailable() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let chunk = limits::CHUNK_BYTES_MAX;
    let bytes = content("a", 3 * chunk);
    us.disk.chunks.mark_full();
    eu[0].s3("PUT /photos/k", &[], &bytes).await.expect(200);
    converge(&eu[0], us).await;
    assert!(
        call(us, "GET /photos/k").await.body == bytes,
        "another region has the chunks"
    );
    us.set_partitioned("eu", true).await;
    us.disk.chunks.clear_full();
    us.store_object("k", &bytes.slice(..chunk)).await;

    let upload = create_upload(us, "copy").await;
    let copy_part = format!("PUT {upload}&partNumber=1");
    let [within, beyond] = [chunk - 1, chunk].map(|last| format!("bytes=5-{last}"));
    let source = ("x-amz-copy-source", "/photos/k");
    for (target, headers, status) in [
        ("GET /photos/k", &[][..], 503),
        ("GET /photos/k?partNumber=1", &[], 503),
        ("GET /photos/k", &[("range", beyond.as_str())], 503),
        ("GET /photos/k", &[("range", within.as_str())], 206),
        ("PUT /photos/copy", &[source], 503),
        (copy_part.as_str(), &[source], 503),
    ] {
        send(us, target, headers, "").await.expect(status);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn node_without_a_quorum_returns_settings_only_to_eventual_reads() {
    let mut cluster = TestCluster::builder().region("us", 3).start().await;
    // A region that has never finished its bootstrap serves no reads at all.
    cluster
        .node("us-1")
        .api("GET /v1/data/shop", &[], "")
        .await
        .expect(200);
    cluster.stop_node("us-2").await;
    cluster.stop_node("us-3").await;
    // Outlasts the leader's lease.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let node = cluster.node("us-1");
    api_client::send(node, "GET /v1/data/shop", &[], "")
        .await
        .expect(503);
    let eventual = [("atoll-consistency", "eventual")];
    node.api("GET /v1/data/shop", &eventual, "").await.expect(200);
    cluster.stop().await;
}
