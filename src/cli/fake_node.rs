//! A fake node for unit tests: an HTTP server on a free port that serves the test's router.

use atoll_net::https::test_certificate::TestCertificate;
use atoll_node::internals::{ConnectionLimits, Server};
use atoll_runtime::supervision::Supervisor;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::endpoints::BaseUrl;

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
#[cfg_attr(
    not(feature = "devtools"),
    allow(dead_code, reason = "only `devtools` calls this")
)]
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
    let server = Server::start(
        vec![listener],
        limits,
        tls,
        Supervisor::root("test"),
        "http",
        handler,
    );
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

/// Adds the missing fields that version 1.0.0 always sends to a status.
pub(crate) fn status_json(mut status: Value) -> Value {
    let defaults = json!({
        "cluster": "test", "incarnation": 1, "state_for_ms": 0, "reasons": [], "problems": [],
        "requests": {"count": 0, "errors": 0, "seconds": 0.0},
        "partitions": 64, "log_bytes": 0, "missing_chunks": 0, "missing_bytes": 0,
        "purge": {"waiting_rows": 0, "waiting_bytes": 0, "blocked_by": []},
        "certificate_expires": "2100-01-01T00:00:00Z", "authorities": [],
        "nodes": [], "leaderless": [], "peers": [],
    });
    let fields = status.as_object_mut().unwrap();
    for (name, value) in defaults.as_object().unwrap() {
        fields.entry(name).or_insert_with(|| value.clone());
    }
    status
}
