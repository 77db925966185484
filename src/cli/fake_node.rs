//! A node for unit tests: an HTTP server on a free port that answers what a test says.

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::api::server::{ConnectionLimits, Server};
use crate::cli::endpoints::BaseUrl;
use crate::transport::https::test_certificate::TestCertificate;

/// Serves until the test's runtime ends.
pub(crate) async fn start(router: Router) -> BaseUrl {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    url
}

/// The same with HTTPS, as nodes serve it.
pub(crate) async fn start_https(router: Router, certificate: &TestCertificate) -> BaseUrl {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let limits = ConnectionLimits::for_test(100);
    let tls = Some(certificate.served().server_config());
    // It goes on without what would stop it.
    Server::start(listener, limits, tls, move |request: Request<Body>| {
        let answering = router.clone().oneshot(request);
        async move { answering.await.unwrap() }
    });
    url
}

/// An address where nothing listens: one that was free a moment ago may be another test's by now, but no test is ever
/// given a port of the system's own.
pub(crate) fn unreachable_url() -> BaseUrl {
    "http://127.0.0.1:1".parse().unwrap()
}
