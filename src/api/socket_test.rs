//! Tests that need a real socket: unread request bodies and unparsed paths.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tower::ServiceExt as _;

use crate::api::server::{ConnectionLimits, Server};
use crate::api::test_client::TestServer;
use crate::model::limits;

const MIB: usize = limits::VALUE_BYTES_MAX;

/// Serves the API on a socket, sends raw bytes and returns the complete response.
async fn over_a_socket(request: &[&[u8]]) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let surface = TestServer::start().await.node.surface();
    let limits = ConnectionLimits::for_test(10);
    let _server = Server::start(listener, limits, None, move |request| {
        let answering = surface.clone().oneshot(request);
        async move { answering.await.unwrap_or_else(|never| match never {}) }
    });
    let mut connection = tokio::net::TcpStream::connect(address).await.unwrap();
    for part in request {
        connection.write_all(part).await.unwrap();
    }
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_client_that_sent_too_much_gets_to_read_why() {
    let body = vec![b'x'; 3 * MIB];
    let announced = format!(
        "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let answer = over_a_socket(&[announced.as_bytes(), &body]).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
    assert!(answer.contains("\"too_large\""), "{answer}");

    let chunked = "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk_head = format!("{:x}\r\n", body.len());
    let answer = over_a_socket(&[chunked.as_bytes(), chunk_head.as_bytes(), &body, b"\r\n0\r\n\r\n"]).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
}

#[tokio::test]
async fn who_waits_for_continue_is_refused_before_sending() {
    let announced = format!(
        "PUT /v1/data/shop/registers/k HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        2 * MIB
    );
    let answer = over_a_socket(&[announced.as_bytes()]).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
}

#[tokio::test]
async fn an_answer_to_a_body_that_was_not_read_is_the_last() {
    let first = "GET /health/live HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx";
    let second = "GET /health/live HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let answer = over_a_socket(&[format!("{first}{second}").as_bytes()]).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert!(answer.contains("connection: close\r\n"), "{answer}");
    assert_eq!(answer.matches("HTTP/1.1 ").count(), 1, "{answer}");
}

#[tokio::test]
async fn odd_paths_come_through_the_socket_as_they_were_sent() {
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
        let answer = over_a_socket(&[request.as_bytes()]).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{path}: {answer}"
        );
        assert!(answer.contains("application/problem+json"), "{path}: {answer}");
    }
}
