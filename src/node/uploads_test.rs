//! Tests S3 multipart uploads that continue on a different node or region than they started on. The
//! regions are `eu` and `us`, the bucket's home region.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use crate::api::s3::client_test::{refused, send, texts};
use crate::api::s3::lifecycle;
use crate::api::test_client::{Answer, Headers};
use crate::model::limits;
use crate::model::namespace::NamespaceChange;
use crate::model::request::Action;
use crate::model::session::Consistency;
use crate::node::objects_test_kit::{Site, ask, content, photos, stop, two_regions, until};
use crate::ports::clock::Clock as _;
use crate::transport::test_cluster::Cluster;

/// Creates an upload and returns its path and query string.
async fn begin(site: &Site, key: &str) -> String {
    let target = format!("POST /photos/{key}?uploads");
    let begun = ask(site, &target, &[], &Bytes::new()).await.expect(200);
    format!("/photos/{key}?uploadId={}", texts(&begun, "UploadId")[0])
}

/// Uploads a part and returns its entity tag.
async fn part(site: &Site, upload: &str, number: u32, bytes: &Bytes) -> String {
    let target = format!("PUT {upload}&partNumber={number}");
    let sent = ask(site, &target, &[], bytes).await.expect(200);
    sent.header("etag").to_owned()
}

/// Builds a `CompleteMultipartUpload` body from the parts' entity tags.
fn list(etags: &[&str]) -> Bytes {
    let parts = (1..).zip(etags).map(|(number, etag): (u32, _)| {
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
    });
    let parts: String = parts.collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into()
}

async fn complete(site: &Site, upload: &str, headers: Headers<'_>, etags: &[&str]) -> Answer {
    ask(site, &format!("POST {upload}"), headers, &list(etags)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_goes_on_and_is_completed_in_any_region() {
    let certificates = Cluster::new("dev");
    let mut sites = two_regions(&certificates).await;
    let [eu @ .., us] = &sites[..] else { unreachable!() };
    let upload = begin(us, "k").await;
    let large = content("a", usize::try_from(limits::UPLOAD_PART_BYTES_MIN).unwrap());
    let first = part(&eu[1], &upload, 1, &large).await;
    let last = part(us, &upload, 2, &Bytes::from_static(b"end")).await;
    let listed = ask(&eu[2], &format!("GET {upload}"), &[], &Bytes::new()).await;
    assert_eq!(texts(&listed, "PartNumber"), ["1", "2"], "{listed:?}");

    // A client that loses its connection retries, possibly in another region.
    for site in [&eu[0], us, &eu[2]] {
        let done = complete(site, &upload, &[], &[&first, &last]).await.expect(200);
        assert!(texts(&done, "ETag")[0].contains("-2"), "{done:?}");
    }
    for site in [&eu[0], us] {
        let read = ask(site, "GET /photos/k", &[], &Bytes::new()).await.expect(200);
        assert!(read.body == [&large[..], b"end"].concat());
    }
    let late = ask(&eu[0], &format!("PUT {upload}&partNumber=3"), &[], &large).await;
    refused(&late, 404, "NoSuchUpload");

    let upload = begin(us, "k").await;
    stop(sites.split_off(3)).await;
    let target = format!("PUT {upload}&partNumber=1");
    let lost = send(&sites[0].node, &target, &[], "a").await;
    refused(&lost, 503, "ServiceUnavailable");
    let message = texts(&lost, "Message")[0];
    assert!(
        message.contains("us, which owns the multipart upload"),
        "{message}"
    );
    stop(sites).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_is_completed_twice_at_once_is_one_object() {
    let certificates = Cluster::new("dev");
    let sites = two_regions(&certificates).await;
    let [eu @ .., us] = &sites[..] else { unreachable!() };
    let (is_new, bytes) = ([("if-none-match", "*")], Bytes::from_static(b"mine"));
    let upload = begin(&eu[0], "lock").await;
    let etag = part(&eu[1], &upload, 1, &bytes).await;
    let etags = [etag.as_str()];
    let (one, other) = tokio::join!(
        complete(&eu[2], &upload, &is_new, &etags),
        complete(us, &upload, &is_new, &etags)
    );
    // The second request passes `If-None-Match` only because it completes the same upload.
    assert_eq!(texts(&one.expect(200), "ETag"), texts(&other.expect(200), "ETag"));
    let upload = begin(us, "lock").await;
    let etag = part(&eu[1], &upload, 1, &bytes).await;
    let late = complete(&eu[0], &upload, &is_new, &[&etag]).await;
    refused(&late, 412, "PreconditionFailed");
    stop(sites).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_the_home_may_complete_is_completed_nowhere_else() {
    let certificates = Cluster::new("dev");
    let mut sites = two_regions(&certificates).await;
    let (is_new, bytes) = ([("if-none-match", "*")], Bytes::from_static(b"mine"));
    // Without versioning, a duplicate object would overwrite the first and go unnoticed.
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let target = "PUT /photos?versioning";
    ask(&sites[3], target, &[], &versioning.into()).await.expect(200);
    let [eu @ .., us] = &sites[..] else { unreachable!() };
    for round in 0..5 {
        let upload = begin(&eu[0], &format!("k{round}")).await;
        let etag = part(&eu[0], &upload, 1, &bytes).await;
        let etags = [etag.as_str()];
        let (one, other) = tokio::join!(
            complete(us, &upload, &is_new, &etags),
            complete(&eu[0], &upload, &[], &etags)
        );
        assert_eq!(texts(&one.expect(200), "ETag"), texts(&other.expect(200), "ETag"));
        let target = format!("GET /photos?versions&prefix=k{round}");
        let listed = ask(us, &target, &[], &Bytes::new()).await.expect(200);
        assert_eq!(texts(&listed, "VersionId").len(), 1, "{listed:?}");
    }

    let upload = begin(&eu[0], "late").await;
    let etag = part(&eu[0], &upload, 1, &bytes).await;
    stop(sites.split_off(3)).await;
    let target = format!("POST {upload}");
    for headers in [&is_new[..], &[]] {
        let lost = send(&sites[0].node, &target, headers, list(&[&etag])).await;
        refused(&lost, 503, "ServiceUnavailable");
    }
    stop(sites).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_is_completed_again_is_answered_when_a_majority_has_its_bytes() {
    let certificates = Cluster::new("dev");
    let sites = two_regions(&certificates).await;
    let [eu @ .., us] = &sites[..] else { unreachable!() };
    us.disk.set_full(true);
    let upload = begin(&eu[0], "k").await;
    let etag = part(&eu[0], &upload, 1, &content("a", limits::CHUNK_BYTES_MAX)).await;
    complete(&eu[0], &upload, &[], &[&etag]).await.expect(200);
    let version = eu[0].find("k").await.unwrap();

    let quorum = Consistency::GlobalQuorum.name();
    let change = NamespaceChange {
        default_consistency: Some(quorum.to_owned()),
        ..NamespaceChange::default()
    };
    let configured = us.ask(Consistency::LocalQuorum, Action::Configure(change, None));
    configured.await.unwrap();
    let knows = |site: &Site| site.node.region().namespace(&photos()).default_consistency == quorum;
    until(async || eu.iter().all(knows)).await;
    let completing = async {
        complete(&eu[0], &upload, &[], &[&etag]).await.expect(200);
        assert!(us.has(&version).await, "two regions are a majority");
    };
    let making_room = async {
        // Long enough for the request to finish if it wrongly skipped the quorum wait.
        sleep(Duration::from_millis(200)).await;
        us.disk.set_full(false);
    };
    tokio::join!(completing, making_room);
    stop(sites).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_nobody_finishes_is_ended_by_the_region_in_which_it_was_begun() {
    let certificates = Cluster::new("dev");
    let sites = two_regions(&certificates).await;
    let [eu @ .., us] = &sites[..] else { unreachable!() };
    begin(&eu[0], "k").await;
    let is_listed = async || {
        let listed = ask(us, "GET /photos?uploads", &[], &Bytes::new()).await;
        !texts(&listed.expect(200), "UploadId").is_empty()
    };
    let look_after = async |site: &Site| {
        let now = site.node.context().clock.now();
        let later = now.plus(Duration::from_secs(9 * 24 * 60 * 60));
        site.objects.expire_all(lifecycle::rules, later).await;
    };
    until(async || is_listed().await).await;
    look_after(us).await;
    assert!(
        is_listed().await,
        "the bucket's home region must not expire the upload"
    );
    until(async || {
        for site in eu {
            look_after(site).await;
        }
        !is_listed().await
    })
    .await;
    stop(sites).await;
}
