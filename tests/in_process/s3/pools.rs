//! Tests that expensive reads are charged to the client's share.

use atoll_api::s3::S3Port;
use axum::body::Body;
use axum::http::Request;
use tower::ServiceExt as _;

use crate::harness::s3_client::{HOST, send, start_with_peer_region};

#[tokio::test(start_paused = true)]
async fn rewritten_listings_are_counted_until_they_are_sent() {
    let server = start_with_peer_region().await;
    for number in 0..80 {
        let target = format!("PUT /photos/{number:01000}%0D");
        send(&server.node, &target, &[], "x").await.expect(200);
    }
    let is_counted = || {
        let mut pools = server.node.handles().admissions.pool_usage();
        pools.any(|(name, ratio)| name == "response_bytes" && ratio > 0.0)
    };
    for uri in ["/photos", "/photos?versions"] {
        let request = Request::get(uri).header("host", HOST).extension(S3Port);
        let request = request.body(Body::empty()).unwrap();
        let unread = server.node.http_service().oneshot(request).await.unwrap();
        assert!(unread.status().is_success() && is_counted(), "{uri}");
        drop(unread);
        assert!(!is_counted(), "{uri}");
    }
}
