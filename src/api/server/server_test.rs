//! Tests of HTTP connection handling: malformed requests, limits, TLS and shutdown.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::security::IpNetwork;
use atoll_net::https::http_client;
use atoll_net::https::test_certificate::TestCertificate;
use atoll_runtime::env::link_conformance::within;
use atoll_runtime::supervision::Supervisor;
use axum::body::{Body, Bytes};
use axum::http::{Request, Response};
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use rustls::ServerConfig;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_util::either::Either;

use crate::server::{ConnectionLimits, ConnectionOwner, Encrypted, Server, claim_connection};

/// Starts a server that responds with the request path. `/slow` responds after a delay, and `/echo`
/// returns the request body.
async fn start(all: usize) -> (Server, std::net::SocketAddr) {
    start_with(all, None).await
}

async fn start_with(all: usize, tls: Option<Arc<ServerConfig>>) -> (Server, std::net::SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = ConnectionLimits::for_test(all);
    let handler = |request: Request<Body>| async move {
        let path = request.uri().path().to_owned();
        let is_probe = path == "/metrics" || path.starts_with("/health");
        if !is_probe && let Err(full) = claim_connection(request.extensions(), ConnectionOwner::ANONYMOUS) {
            return full.into_response();
        }
        if path == "/echo" {
            let body = request.into_body().collect().await.unwrap();
            return Response::new(Body::from(body.to_bytes()));
        }
        if path == "/pieces" {
            let pieces = stream::iter(0..20).then(|_| async {
                tokio::time::sleep(Duration::from_millis(2)).await;
                Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 10_000]))
            });
            return Response::new(Body::from_stream(pieces));
        }
        if path == "/slow" {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Response::new(Body::from(path))
    };
    let server = Server::start(
        vec![listener],
        limits,
        tls,
        Supervisor::root("test"),
        "http",
        handler,
    );
    (server, address)
}

/// Sends raw bytes and reads until the server closes the connection.
async fn exchange(address: std::net::SocketAddr, request: &[u8]) -> String {
    let mut connection = TcpStream::connect(address).await.unwrap();
    connection.write_all(request).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}

/// Parses the problem details from a raw HTTP response.
fn problem(response: &str) -> Value {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("application/problem+json"), "{response}");
    assert!(
        head.contains(&format!("content-length: {}\r\n", body.len())),
        "{response}"
    );
    let problem: Value = serde_json::from_str(body).unwrap();
    assert!(
        head.starts_with(&format!("HTTP/1.1 {} ", problem["status"])),
        "{response}"
    );
    problem
}

#[tokio::test]
async fn streamed_response_is_delivered_in_full() {
    let (_server, address) = start(10).await;
    let response = exchange(address, b"GET /pieces HTTP/1.1\r\nconnection: close\r\n\r\n").await;
    assert_eq!(response.matches('x').count(), 200_000);
}

#[tokio::test]
async fn malformed_requests_get_problem_details() {
    let (_server, address) = start(10).await;
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000));
    let headers = "a: b\r\n".repeat(101);
    let many = format!("GET / HTTP/1.1\r\n{headers}\r\n");
    let with_header = |bytes| format!("GET / HTTP/1.1\r\na: {}\r\n\r\n", "x".repeat(bytes));
    let large = with_header(limits::HEAD_BYTES_MAX);
    for (request, status) in [
        (&b"GET / HTTP/3.0\r\n\r\n"[..], 400),
        (b"nonsense\r\n\r\n", 400),
        (b"GET /\xff HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nbad header\r\n\r\n", 400),
        (b"PUT / HTTP/1.1\r\nContent-Length: 1, 2\r\n\r\n", 400),
        (b"PUT / HTTP/1.1\r\nContent-Length: +1\r\n\r\n", 400),
        (b"PUT / HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", 400),
        (long.as_bytes(), 414),
        (many.as_bytes(), 431),
        (large.as_bytes(), 431),
    ] {
        let response = exchange(address, request).await;
        let start = String::from_utf8_lossy(&request[..20.min(request.len())]);
        assert_eq!(problem(&response)["status"], status, "{start}");
    }
    let mut connection = TcpStream::connect(address).await.unwrap();
    let longest = with_header(limits::HEAD_BYTES_MAX - 100);
    connection.write_all(longest.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    // Malformed input after a valid request is rejected too.
    let response = exchange(address, b"GET /a HTTP/1.1\r\n\r\nnonsense\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.1 200 OK") && response.contains("HTTP/1.1 400 "),
        "{response}"
    );
}

#[tokio::test]
async fn target_with_a_fragment_is_rejected() {
    let (_server, address) = start(10).await;
    let mut connection = TcpStream::connect(address).await.unwrap();
    // The target arrives in two pieces.
    connection.write_all(b"PUT /or").await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    connection.write_all(b"der#1 HTTP/1.1\r\n\r\n").await.unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 400");
    let good = b"GET /a HTTP/1.1\r\nX: #\r\nConnection: close\r\n\r\n";
    let response = exchange(address, good).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    // A leading empty line does not hide the `#`.
    for request in [
        &b"GET /a#b HTTP/1.1\r\n\r\n"[..],
        b"\r\nGET /a#b HTTP/1.1\r\n\r\n",
    ] {
        let response = exchange(address, request).await;
        assert!(problem(&response)["detail"].as_str().unwrap().contains("'%23'"));
    }
    // Pipelining does not hide the `#` either.
    let response = exchange(address, b"GET /a HTTP/1.1\r\n\r\nGET /b#c HTTP/1.1\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(
        response.contains("HTTP/1.1 400") && !response.contains("/b"),
        "{response}"
    );
}

#[tokio::test]
async fn number_sign_in_a_body_does_not_affect_the_next_request() {
    let (_server, address) = start(10).await;
    let mut connection = TcpStream::connect(address).await.unwrap();
    let upload = b"PUT /a HTTP/1.1\r\nContent-Length: 1\r\n\r\n#";
    for request in [&upload[..], upload, b"GET /a HTTP/1.1\r\n\r\n"] {
        connection.write_all(request).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n/a") {
            assert_ne!(connection.read_buf(&mut response).await.unwrap(), 0);
        }
        assert!(response.starts_with(b"HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn connection_over_the_limit_gets_503() {
    let (_server, address) = start(1).await;
    let request = b"GET /a HTTP/1.1\r\n\r\n";
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(request).await.unwrap();
    let mut response = [0; 15];
    first.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 200 OK");
    let response = exchange(address, request).await;
    assert_eq!(problem(&response)["code"], "overloaded");
    assert!(response.contains("retry-after: 1"), "{response}");
    // Health and metrics probes are still served, but only once per connection.
    for path in ["/health/live", "/metrics"] {
        let twice = format!("GET {path} HTTP/1.1\r\n\r\n").repeat(2);
        let response = exchange(address, twice.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
        assert!(
            response.ends_with(path) && response.matches("HTTP/1.1 ").count() == 1,
            "{response}"
        );
    }
    // A client whose upload exceeds the socket buffers still receives the rejection.
    let mut upload = b"PUT /a HTTP/1.1\r\nContent-Length: 12000000\r\n\r\n".to_vec();
    upload.resize(upload.len() + 12_000_000, b'x');
    assert_eq!(problem(&exchange(address, &upload).await)["code"], "overloaded");
    drop(first);
    // The server detects the closed connection asynchronously.
    let request = b"GET /a HTTP/1.1\r\nConnection: close\r\n\r\n";
    while !exchange(address, request).await.starts_with("HTTP/1.1 200") {}
}

#[tokio::test]
async fn shutdown_finishes_responses_and_closes_idle_connections() {
    let (server, address) = start(10).await;
    let mut idle = TcpStream::connect(address).await.unwrap();
    let mut busy = TcpStream::connect(address).await.unwrap();
    busy.write_all(b"GET /slow HTTP/1.1\r\n\r\n").await.unwrap();
    // Wait until the server has accepted both connections.
    exchange(address, b"GET /a HTTP/1.1\r\nConnection: close\r\n\r\n").await;
    server.finish(Instant::now() + Duration::from_secs(60)).await;
    let mut response = String::new();
    busy.read_to_string(&mut response).await.unwrap();
    assert!(
        response.contains("connection: close") && response.ends_with("/slow"),
        "{response}"
    );
    assert_eq!(idle.read(&mut [0; 1]).await.unwrap(), 0);
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn https_port_serves_tls_and_rejects_plaintext() {
    let test = TestCertificate::new();
    let (_server, address) = start_with(10, Some(test.server_certificate().server_config())).await;
    let client = http_client(Some(test.client_tls()), Duration::from_secs(60));
    for size in [0, 100, 10_000_000] {
        let body = Bytes::from(vec![b'x'; size]);
        let request = Request::put(format!("https://{address}/echo"));
        let request = request.body(Full::new(body.clone())).unwrap();
        let response = client.request(request).await.unwrap().into_body();
        assert!(response.collect().await.unwrap().to_bytes() == body);
    }
    let response = exchange(address, b"GET /a HTTP/1.1\r\n\r\n").await;
    assert!(
        problem(&response)["detail"]
            .as_str()
            .unwrap()
            .contains("https://"),
        "{response}"
    );
    // Input that is neither TLS nor HTTP closes the connection, possibly with a TLS alert.
    let mut garbage = TcpStream::connect(address).await.unwrap();
    garbage.write_all(&[0; 100]).await.unwrap();
    let mut response = Vec::new();
    let _ = garbage.read_to_end(&mut response).await;
    assert!(response.len() < 10, "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn incomplete_tls_handshake_times_out() {
    let test = TestCertificate::new();
    let (_server, address) = start_with(10, Some(test.server_certificate().server_config())).await;
    for partial_handshake in [&b""[..], &[22, 3, 1]] {
        let started = Instant::now();
        assert_eq!(exchange(address, partial_handshake).await, "");
        let waited = started.elapsed().as_millis();
        assert!(waited >= u128::from(limits::TLS_HANDSHAKE_MS_MAX), "{waited}");
    }
}

#[tokio::test]
async fn a_proxy_header_is_read_in_pieces_before_http_or_tls() {
    let certificate = TestCertificate::new();
    for tls in [None, Some(certificate.server_certificate().server_config())] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = ConnectionLimits {
            trusted_proxies: [IpNetwork::parse("127.0.0.1").unwrap()].into(),
            ..ConnectionLimits::for_test(10)
        };
        let _server = Server::start(
            vec![listener],
            limits,
            tls.clone(),
            Supervisor::root("test"),
            "http",
            |request: Request<Body>| async move {
                let client = request.extensions().get::<IpAddr>().unwrap();
                let is_encrypted = request.extensions().get::<Encrypted>().is_some();
                Response::new(Body::from(format!("{client} {is_encrypted}")))
            },
        );
        for (header, client) in [
            (&b"PROXY TCP6 2001:db8::1 ::1 40000 443\r\n"[..], "2001:db8::1"),
            (
                b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\0\0\0\0\0\0\0\0",
                "192.0.2.1",
            ),
            // Health checks of a load balancer report no client.
            (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", "127.0.0.1"),
            (b"PROXY UNKNOWN\r\n", "127.0.0.1"),
            (b"", "127.0.0.1"),
        ] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.set_nodelay(true).unwrap();
            for byte in header {
                stream.write_all(&[*byte]).await.unwrap();
                tokio::task::yield_now().await;
            }
            let mut stream = match tls {
                None => Either::Left(stream),
                Some(_) => Either::Right(certificate.connect(stream).await.unwrap()),
            };
            let request = b"PUT / HTTP/1.1\r\nConnection: close\r\n\r\n";
            stream.write_all(request).await.unwrap();
            stream.flush().await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(
                response.ends_with(&format!("\n{client} {}", tls.is_some())),
                "{response}"
            );
        }
    }
}

#[tokio::test]
async fn listener_restart_keeps_the_port_and_open_connections() {
    let (server, address) = start(10).await;
    let request = b"GET /a HTTP/1.1\r\nConnection: close\r\n\r\n";
    let mut open = TcpStream::connect(address).await.unwrap();
    // Connections are accepted in order, so this exchange also waits for `open` to be accepted.
    exchange(address, request).await;
    let workers = server.supervisor.registry();
    assert!(workers.inject_panic("listener/http"));
    assert!(within(exchange(address, request)).await.ends_with("/a"));
    assert_eq!(workers.snapshot()[0].restarts, 1);
    open.write_all(request).await.unwrap();
    let mut response = String::new();
    open.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("/a"), "{response}");
}
