//! Tests S3 multipart uploads that continue on a different node or region than they started on. The
//! regions are `eu` and `us`, the bucket's home region.

use std::time::Duration;

use atoll_core::model::causality::Consistency;
use atoll_core::model::limits;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::request::Action;
use bytes::Bytes;
use tokio::time::sleep;

use crate::harness::api_client::{Headers, TestResponse};
use crate::harness::objects::{content, expire_all, photos};
use crate::harness::s3_client::{assert_s3_error, send, texts};
use crate::harness::{ClusterNode, TestCluster, until};

/// Creates an upload and returns its path and query string.
async fn create_upload(site: &ClusterNode, key: &str) -> String {
    let target = format!("POST /photos/{key}?uploads");
    let created = site.s3(&target, &[], "").await.expect(200);
    format!("/photos/{key}?uploadId={}", texts(&created, "UploadId")[0])
}

/// Uploads a part and returns its entity tag.
async fn put_part(site: &ClusterNode, upload: &str, number: u32, bytes: &Bytes) -> String {
    let target = format!("PUT {upload}&partNumber={number}");
    let sent = site.s3(&target, &[], bytes).await.expect(200);
    sent.header("etag").to_owned()
}

/// Builds a `CompleteMultipartUpload` body from the parts' entity tags.
fn completion_body(etags: &[&str]) -> Bytes {
    let parts: String = (1..)
        .zip(etags)
        .map(|(number, etag): (u32, _)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        })
        .collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into()
}

async fn complete(site: &ClusterNode, upload: &str, headers: Headers<'_>, etags: &[&str]) -> TestResponse {
    site.s3(&format!("POST {upload}"), headers, &completion_body(etags))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_continues_and_completes_in_any_region() {
    let mut cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let upload = create_upload(us, "k").await;
    let large = content("a", usize::try_from(limits::UPLOAD_PART_BYTES_MIN).unwrap());
    let first = put_part(&eu[1], &upload, 1, &large).await;
    let last = put_part(us, &upload, 2, &Bytes::from_static(b"end")).await;
    let listed = eu[2].s3(&format!("GET {upload}"), &[], "").await;
    assert_eq!(texts(&listed, "PartNumber"), ["1", "2"], "{listed:?}");

    // A client that loses its connection retries, possibly in another region.
    for site in [&eu[0], us, &eu[2]] {
        let done = complete(site, &upload, &[], &[&first, &last]).await.expect(200);
        assert!(texts(&done, "ETag")[0].contains("-2"), "{done:?}");
    }
    for site in [&eu[0], us] {
        let read = site.s3("GET /photos/k", &[], "").await.expect(200);
        assert!(read.body == [&large[..], b"end"].concat());
    }
    let late = eu[0].s3(&format!("PUT {upload}&partNumber=3"), &[], &large).await;
    assert_s3_error(&late, 404, "NoSuchUpload");

    let upload = create_upload(us, "k").await;
    cluster.stop_node("us-1").await;
    let target = format!("PUT {upload}&partNumber=1");
    let unavailable = send(&cluster[0], &target, &[], "a").await;
    assert_s3_error(&unavailable, 503, "ServiceUnavailable");
    let message = texts(&unavailable, "Message")[0];
    assert!(
        message.contains("us, which owns the multipart upload"),
        "{message}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_completions_create_one_object() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let if_absent = [("if-none-match", "*")];
    let bytes = Bytes::from_static(b"mine");
    let upload = create_upload(&eu[0], "lock").await;
    let etag = put_part(&eu[1], &upload, 1, &bytes).await;
    let etags = [etag.as_str()];
    let (one, other) = tokio::join!(
        complete(&eu[2], &upload, &if_absent, &etags),
        complete(us, &upload, &if_absent, &etags)
    );
    // The second request passes `If-None-Match` only because it completes the same upload.
    assert_eq!(texts(&one.expect(200), "ETag"), texts(&other.expect(200), "ETag"));
    let upload = create_upload(us, "lock").await;
    let etag = put_part(&eu[1], &upload, 1, &bytes).await;
    let late = complete(&eu[0], &upload, &if_absent, &[&etag]).await;
    assert_s3_error(&late, 412, "PreconditionFailed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_handed_to_home_region_cannot_complete_elsewhere() {
    let mut cluster = TestCluster::two_regions().start_with_bucket().await;
    let if_absent = [("if-none-match", "*")];
    let bytes = Bytes::from_static(b"mine");
    // Without versioning, a duplicate object would overwrite the first and go unnoticed.
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let target = "PUT /photos?versioning";
    cluster[3].s3(target, &[], versioning).await.expect(200);
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    for round in 0..5 {
        let upload = create_upload(&eu[0], &format!("k{round}")).await;
        let etag = put_part(&eu[0], &upload, 1, &bytes).await;
        let etags = [etag.as_str()];
        let (one, other) = tokio::join!(
            complete(us, &upload, &if_absent, &etags),
            complete(&eu[0], &upload, &[], &etags)
        );
        assert_eq!(texts(&one.expect(200), "ETag"), texts(&other.expect(200), "ETag"));
        let target = format!("GET /photos?versions&prefix=k{round}");
        let listed = us.s3(&target, &[], "").await.expect(200);
        assert_eq!(texts(&listed, "VersionId").len(), 1, "{listed:?}");
    }

    let upload = create_upload(&eu[0], "late").await;
    let etag = put_part(&eu[0], &upload, 1, &bytes).await;
    cluster.stop_node("us-1").await;
    let target = format!("POST {upload}");
    for headers in [&if_absent[..], &[]] {
        let unavailable = send(&cluster[0], &target, headers, completion_body(&[&etag])).await;
        assert_s3_error(&unavailable, 503, "ServiceUnavailable");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_completion_waits_for_chunk_quorum() {
    assert_repeated_completion_waits(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_conditional_completion_keeps_the_durability_of_its_bucket() {
    assert_repeated_completion_waits(&[("if-none-match", "*"), ("atoll-consistency", "strong")]).await;
}

/// Repeats a completion with `headers` in a `global_quorum` bucket, while one region lacks the data.
async fn assert_repeated_completion_waits(headers: Headers<'_>) {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    us.disk.chunks.mark_full();
    let upload = create_upload(&eu[0], "k").await;
    let etag = put_part(&eu[0], &upload, 1, &content("a", limits::CHUNK_BYTES_MAX)).await;
    complete(&eu[0], &upload, &[], &[&etag]).await.expect(200);
    let version = eu[0].find_object("k").await.unwrap();

    let quorum = Consistency::GlobalQuorum.name();
    let change = NamespaceChange {
        default_consistency: Some(quorum.to_owned()),
        ..NamespaceChange::default()
    };
    let configured = us.execute(Consistency::LocalQuorum, Action::Configure(change, None));
    configured.await.unwrap();
    let has_config =
        |site: &ClusterNode| site.handles().namespaces.get(&photos()).default_consistency == quorum;
    until(async || eu.iter().all(has_config)).await;
    let completing = async {
        complete(&eu[0], &upload, headers, &[&etag]).await.expect(200);
        assert!(us.has_chunks(&version).await, "two regions are a majority");
    };
    let freeing_space = async {
        // Long enough for the request to finish if it wrongly skipped the quorum wait.
        sleep(Duration::from_millis(200)).await;
        us.disk.chunks.clear_full();
    };
    tokio::join!(completing, freeing_space);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_upload_is_expired_by_origin_region() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    create_upload(&eu[0], "k").await;
    let is_listed = async || {
        let listed = us.s3("GET /photos?uploads", &[], "").await;
        !texts(&listed.expect(200), "UploadId").is_empty()
    };
    let run_lifecycle = async |site: &ClusterNode| {
        let now = site.now();
        let later = now.plus(Duration::from_secs(9 * 24 * 60 * 60));
        expire_all(site, later).await;
    };
    until(async || is_listed().await).await;
    run_lifecycle(us).await;
    assert!(
        is_listed().await,
        "the bucket's home region must not expire the upload"
    );
    until(async || {
        for site in eu {
            run_lifecycle(site).await;
        }
        !is_listed().await
    })
    .await;
    cluster.stop().await;
}
