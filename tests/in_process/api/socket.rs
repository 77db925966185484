//! Tests that need a real socket: unread request bodies and unparsed paths.

use atoll_api::{ConnectionLimits, Server};
use atoll_core::model::limits;
use atoll_runtime::supervision::Supervisor;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tower::ServiceExt as _;

use crate::harness::api_client::TestServer;

const MIB: usize = limits::VALUE_BYTES_MAX;

/// Serves the API on a socket, sends raw bytes and returns the complete response.
async fn over_a_socket(request: &[&[u8]]) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let api = TestServer::start().await;
    let http_service = api.node.http_service();
    let supervisor = Supervisor::root("test");
    let limits = ConnectionLimits::for_test(10);
    let _server = Server::start(vec![listener], limits, None, supervisor, "http", move |request| {
        let responding = http_service.clone().oneshot(request);
        async move { responding.await.unwrap_or_else(|never| match never {}) }
    });
    let mut connection = tokio::net::TcpStream::connect(address).await.unwrap();
    for part in request {
        connection.write_all(part).await.unwrap();
    }
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn client_with_an_oversized_body_receives_413() {
    let body = vec![b'x'; 3 * MIB];
    let head = format!(
        "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let response = over_a_socket(&[head.as_bytes(), &body]).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    assert!(response.contains("\"too_large\""), "{response}");

    let chunked = "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk_head = format!("{:x}\r\n", body.len());
    let response = over_a_socket(&[chunked.as_bytes(), chunk_head.as_bytes(), &body, b"\r\n0\r\n\r\n"]).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn oversized_expect_continue_is_rejected_before_the_body() {
    let head = format!(
        "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        2 * MIB
    );
    let response = over_a_socket(&[head.as_bytes()]).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn unread_body_closes_the_connection() {
    let first = "GET /health/live HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx";
    let second = "GET /health/live HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let response = over_a_socket(&[format!("{first}{second}").as_bytes()]).await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert!(response.contains("connection: close\r\n"), "{response}");
    assert_eq!(response.matches("HTTP/1.1 ").count(), 1, "{response}");
}

#[tokio::test]
async fn unusual_paths_are_not_normalized() {
    for (path, status) in [
        ("/v1/data/shop/registers/%zz", "400"),
        ("/v1/data/shop/registers/%ff", "400"),
        ("/v1/data/shop/registers/é", "400"),
        ("/v1/data/shop/registers/a%2Fb", "404"),
        ("/v1/data/shop/registers/%00", "404"),
        ("/v1/data/shop/registers/../k", "404"),
        ("//v1/data", "404"),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        let response = over_a_socket(&[request.as_bytes()]).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{path}: {response}"
        );
        assert!(
            response.contains("application/problem+json"),
            "{path}: {response}"
        );
    }
}
