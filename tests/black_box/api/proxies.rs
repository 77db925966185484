//! Client addresses behind trusted proxies: the PROXY protocol and `X-Forwarded-For`.

use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};

use crate::harness::tenants::{Tenants, connect, exchange, expect};
use crate::harness::{atoll, check, wait_until};

const TRUSTED: &str = "[proxy]\ntrusted = [\"127.0.0.1\", \"10.9.0.0/16\"]\n";

fn v1(client: &str) -> Vec<u8> {
    format!("PROXY TCP4 {client} 127.0.0.1 40000 80\r\n").into_bytes()
}

/// Returns a version 2 header with a TLV that reports whether the client used TLS.
fn v2(client: [u8; 4], used_tls: bool) -> Vec<u8> {
    let start = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x14";
    let rest = [
        127,
        0,
        0,
        1,
        0x9c,
        0x40,
        0,
        80,
        0x20,
        0,
        5,
        u8::from(used_tls),
        0,
        0,
        0,
        0,
    ];
    [&start[..], &client, &rest].concat()
}

async fn connect_with(port: u16, header: &[u8]) -> TcpStream {
    let mut stream = connect(port).await;
    stream.write_all(header).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_and_the_audit_log_see_the_client_behind_a_trusted_proxy() {
    let tenants = Tenants::start(2, 1, TRUSTED).await;
    let condition = json!({
        "IpAddress": {"aws:SourceIp": "203.0.113.0/24"},
        "Bool": {"aws:SecureTransport": "true"},
    });
    let statement = json!({"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition});
    let key = tenants.key_with_policy(statement).await;
    // Strong writes to this namespace are forwarded, and the other region checks the policy again.
    let admin = tenants.attacker.bearer();
    let home = br#"{"home_region": "eu-west"}"#;
    expect(200, tenants.http, "PUT /v1/data/far", &admin, home).await;

    let forwarded =
        |chain: &str, scheme: &str| format!("X-Forwarded-For: {chain}\r\nX-Forwarded-Proto: {scheme}\r\n");
    let allowed = forwarded("203.0.113.7", "https");
    for (header, headers, is_allowed) in [
        (v2([203, 0, 113, 7], true), String::new(), true),
        (v2([203, 0, 113, 7], false), String::new(), false),
        (v2([198, 51, 100, 7], true), String::new(), false),
        (v1("203.0.113.7"), String::new(), false),
        (v2([198, 51, 100, 7], true), allowed.clone(), false),
        (v2([127, 0, 0, 1], true), allowed.clone(), false),
        (Vec::new(), String::new(), false),
        (Vec::new(), allowed.clone(), true),
        (Vec::new(), forwarded("203.0.113.7", "http"), false),
        (Vec::new(), forwarded("203.0.113.7, 10.9.0.1", "https"), true),
        (Vec::new(), forwarded("203.0.113.7, 198.51.100.7", "https"), false),
    ] {
        let strong = format!("{headers}{}Atoll-Consistency: strong\r\n", key.bearer());
        for (port, target, headers, success) in [
            (tenants.http, "PUT /v1/data/far/registers/k", &strong, 204),
            (tenants.s3, &key.presign("PUT /attacker/k"), &headers, 200),
        ] {
            let stream = connect_with(port, &header).await;
            let (status, response) = exchange(stream, target, headers, b"v").await;
            let expected = if is_allowed { success } else { 403 };
            assert_eq!(status, expected, "{header:?} {headers}: {response}");
        }
    }

    for (header, expected) in [(v2([203, 0, 113, 7], true), 400), (Vec::new(), 403)] {
        let untrusted = TcpSocket::new_v4().unwrap();
        untrusted.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let mut stream = untrusted
            .connect(([127, 0, 0, 1], tenants.s3).into())
            .await
            .unwrap();
        stream.write_all(&header).await.unwrap();
        let (status, response) = exchange(stream, &key.presign("PUT /attacker/k"), &allowed, b"").await;
        assert_eq!(status, expected, "{response}");
    }

    let stream = connect_with(tenants.http, &v1("192.0.2.99")).await;
    assert_eq!(exchange(stream, "PUT /v1/data/shop", &admin, b"{}").await.0, 200);
    let data = tenants.cluster.us().data();
    let log = atoll(&["audit", "show", "--data", data.to_str().unwrap()]);
    let log = log.expect(0).stdout;
    assert!(log.contains("192.0.2.99"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_per_address_limit_applies_to_clients_and_not_to_the_proxy() {
    let tables = format!("{TRUSTED}[http]\nmax_connections_per_address = 4\ndrain_ms = 0\n");
    let tenants = Tenants::start(1, 1, &tables).await;
    let status_of = async |client: &str| {
        let stream = connect_with(tenants.http, &v1(client)).await;
        exchange(stream, "GET /v1/data", &tenants.victim.bearer(), b"")
            .await
            .0
    };
    let request = format!("GET /v1/data HTTP/1.1\r\n{}\r\n", tenants.victim.bearer());
    let opening = [v1("203.0.113.7"), request.into_bytes()].concat();
    let mut held = Vec::new();
    wait_until("the first client reaches its limit", async || {
        held.push(connect_with(tenants.http, &opening).await);
        let status = status_of("203.0.113.7").await;
        check(status == 503, status)
    })
    .await;
    assert_eq!(status_of("203.0.113.8").await, 200);
}
