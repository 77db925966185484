//! Tests of websites and host names. The integration case `websites` covers more combinations.

use atoll_api::s3::S3Port;
use axum::body::Body;
use axum::http::Request;

use crate::harness::TestCluster;
use crate::harness::api_client::exchange;

const WEBSITE: &str =
    "<WebsiteConfiguration><IndexDocument><Suffix>index.html</Suffix></IndexDocument></WebsiteConfiguration>";
const POLICY: &str = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
    "Resource": "arn:aws:s3:::photos/public*"}}"#;

#[tokio::test(flavor = "multi_thread")]
async fn websites_serve_only_public_objects_and_ambiguous_hosts_are_rejected() {
    let cluster = TestCluster::two_regions()
        .tables("[public_url]\nhttp = 'http://atoll.test'")
        .start_with_bucket()
        .await;
    let us = cluster.node("us-1");
    for (target, body) in [
        ("PUT /music", ""),
        ("PUT /photos/public/index.html", "page"),
        ("PUT /photos/private/index.html", "secret"),
        ("PUT /photos?policy", POLICY),
        ("PUT /photos?website", WEBSITE),
    ] {
        let response = us.s3(target, &[], body).await;
        assert!(response.status.is_success(), "{target}: {response:?}");
    }
    for (method, host, path, status) in [
        ("GET", "photos.web.localhost", "/public/", 200),
        ("GET", "Photos.Web.Localhost.:9101", "/public", 302),
        ("GET", "photos.web.localhost", "/public/missing", 404),
        ("GET", "photos.web.localhost", "/private/", 403),
        ("GET", "photos.web.localhost", "/private", 403),
        ("DELETE", "photos.web.localhost", "/public/index.html", 405),
        ("GET", "music.web.localhost", "/photos/public/index.html", 404),
        ("GET", "music.unknown.test", "/photos/public/index.html", 400),
        ("DELETE", "photos.unknown.test", "/photos/public/index.html", 400),
        ("DELETE", "missing.atoll.test", "/photos/public/index.html", 400),
        ("GET", "storage.unknown.test", "/photos/public/index.html", 200),
        ("GET", "music:9000", "/photos/public/index.html", 200),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", host)
            .extension(S3Port);
        let target = format!("{method} {host}{path}");
        exchange(us, &target, request.body(Body::empty()).unwrap())
            .await
            .expect(status);
    }
}
