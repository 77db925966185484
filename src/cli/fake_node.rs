//! A fake node for unit tests: an HTTP server on a free port that serves the test's router.

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::api::server::{ConnectionLimits, Server};
use crate::cli::endpoints::BaseUrl;
use crate::supervision::Supervisor;
use crate::transport::https::test_certificate::TestCertificate;

/// Serves `router` until the test's runtime shuts down.
pub(crate) async fn start(router: Router) -> BaseUrl {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    url
}

/// Serves `router` over HTTPS, using the same server as a real node.
#[cfg_attr(not(feature = "lab"), allow(dead_code, reason = "only `lab` calls this"))]
pub(crate) async fn start_https(router: Router, certificate: &TestCertificate) -> BaseUrl {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let limits = ConnectionLimits::for_test(100);
    let tls = Some(certificate.server_certificate().server_config());
    let handler = move |request: Request<Body>| {
        let responding = router.clone().oneshot(request);
        async move { responding.await.unwrap() }
    };
    let server = Server::start(listener, limits, tls, Supervisor::root("test"), "http", handler);
    // Keep the server until the test's runtime shuts down.
    tokio::spawn(async move {
        std::future::pending::<()>().await;
        drop(server);
    });
    url
}

/// Returns a URL on which nothing listens.
///
/// Uses a privileged port, because a recently freed ephemeral port could be reassigned to another
/// test.
pub(crate) fn unreachable_url() -> BaseUrl {
    "http://127.0.0.1:1".parse().unwrap()
}
