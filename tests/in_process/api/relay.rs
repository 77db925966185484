//! Tests of `Atoll-Target` between real nodes.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use atoll_api::internals::{ArrivalPath, Encrypted, request_context};
use atoll_api::peer_http::{self, TARGET_MARKER};
use atoll_api::relay::inbound;
use atoll_auth::{AuthKey, RelayCipher};
use atoll_cluster::metadata::AccessRules;
use atoll_core::format::{PeerRequest, ProxiedRequest, RelayOutcome, RelayedRequest, codec, decode_response};
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_core::model::limits;
use atoll_core::model::security::{Principal, Role};
use atoll_runtime::env::link_conformance::memory_stream;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use serde_json::json;

use crate::api::access::{AuthServer, start_with};
use crate::api::audit;
use crate::harness::api_client::{REGIONS, TestServer, exchange};
use crate::harness::{TestCluster, until};

const GET: &str = "GET /v1/data/shop/registers/k";
const PUT: &str = "PUT /v1/data/shop/registers/k";

fn peer(region: &str) -> PeerNode {
    PeerNode {
        region: region.parse().unwrap(),
        node: format!("{region}-1").parse().unwrap(),
    }
}

/// Builds a relayed request that still names a target, as a faulty peer might send it.
fn relayed(target: &str, address: &str) -> RelayedRequest {
    let (method, uri) = target.split_once(' ').unwrap();
    RelayedRequest {
        method: method.to_owned(),
        uri: uri.to_owned(),
        headers: vec![("atoll-target".to_owned(), Bytes::from_static(b"eu-west"))],
        body: Bytes::new(),
        address: address.parse().ok(),
        is_encrypted: false,
    }
}

/// The nodes have no HTTP ports, which covers nomad#6454: a web UI that depends on the private
/// addresses of other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn requests_run_on_the_selected_node() {
    check_relaying(FeatureLevel::LATEST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_relayed_at_the_feature_level_of_version_1_0() {
    check_relaying(FeatureLevel::COMMIT_CHECKSUMS).await;
}

async fn check_relaying(level: FeatureLevel) {
    let builder = TestCluster::two_regions().ports(move |_, mut ports| {
        ports.supported_level = level;
        ports
    });
    let cluster = builder.start().await;
    for (from, target, node) in [
        ("us-1", "eu/eu-3", "eu-3"),
        ("eu-1", "eu/eu-2", "eu-2"),
        ("eu-2", "eu", "eu-2"),
        ("eu-2", "us", "us-1"),
    ] {
        let response = cluster
            .node(from)
            .api("GET /v1/topology", &[("atoll-target", target)], "")
            .await;
        assert_eq!(response.json()["node"], node);
    }
    let eu = &cluster[0];
    let us = cluster.node("us-1");
    let to_us = [("atoll-target", "us")];
    us.write("PUT /v1/data/shop", r#"{"conflict_policy": "siblings"}"#)
        .await;
    let first = eu.api(PUT, &to_us, "first").await.expect(204);
    assert_eq!(first.header("atoll-region"), "us");
    let head = eu
        .api("HEAD /v1/data/shop/registers/k", &to_us, "")
        .await
        .expect(200);
    assert_eq!(head.header("content-length"), "5");
    for letter in ["a", "b", "c"] {
        let headers = [to_us[0], ("atoll-context", first.header("atoll-context"))];
        eu.api(PUT, &headers, &letter.repeat(limits::VALUE_BYTES_MAX))
            .await
            .expect(204);
    }
    let siblings = eu.api(GET, &to_us, "").await;
    assert_eq!(siblings.status, 300);
    assert!(siblings.body.len() > 3 * limits::VALUE_BYTES_MAX);

    let pause = eu.api("POST /v1/cluster/links/eu/pause", &to_us, "").await;
    pause.problem_containing(409, "conflict", "the link that carries it");
    eu.set_partitioned("us", true).await;
    eu.request(GET, &to_us, "")
        .await
        .problem_containing(503, "unavailable", "paused");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unusable_targets_fail_immediately() {
    let server = TestServer::start().await;
    let started = tokio::time::Instant::now();
    for (request, target, status) in [
        (PUT, "eu-west", 503),
        (PUT, "eu-west/eu-west-1", 503),
        (PUT, "eu-west/us-east-1", 404),
        (PUT, "us-east/us-east-9", 404),
        (PUT, "mars", 404),
        (PUT, "eu-west/", 400),
        ("GET /v1/data/shop/changes", "eu-west", 400),
        ("PUT /v1/s3/photos", "eu-west", 400),
        ("GET /health/ready", "eu-west", 400),
    ] {
        server
            .send(request, &[("atoll-target", target)], "")
            .await
            .expect(status);
    }
    assert!(started.elapsed().is_zero());
    assert_eq!(server.observed()[0].kind.route(), "relay");
    server.call(GET).await.expect(404);
    let regions = json!([
        {"region": "eu-west", "reachable": false, "endpoints": ["http://b:1"]},
        {"region": "us-east", "reachable": true, "endpoints": ["http://a:1"]},
    ]);
    assert_eq!(server.json("GET /v1/topology", "").await["regions"], regions);

    let admissions = &server.node.handles().admissions;
    let _permits: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    for (request, code) in [(GET, "overloaded"), ("GET /v1/cluster/status", "unavailable")] {
        server
            .send(request, &[("atoll-target", "eu-west")], "")
            .await
            .problem(503, code);
    }
}

/// Covers vault#2895 and vault#9649, where the audit log has the address of an intermediary.
#[tokio::test(flavor = "multi_thread")]
async fn both_nodes_authorize_the_original_client_during_a_key_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("auth.key");
    let load = |path: &Path| Arc::new(AuthKey::load(path).unwrap().unwrap());
    AuthKey::create(&path).unwrap();
    let old = load(&path);
    AuthKey::add_version(&path).unwrap();
    let new = load(&path);
    let log = audit::ports(dir.path()).1;
    let login = format!("Bearer {}", old.log_in(SystemTime::now()));
    let audit = Arc::clone(&log);
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let builder = builder.ports(move |name, mut ports| {
        let is_eu = name == "eu-1";
        ports.access.auth_key = Some(Arc::clone(if is_eu { &new } else { &old }));
        ports.access.anonymous_role = is_eu.then_some(Role::Admin);
        ports.audit = (!is_eu).then(|| Arc::clone(&audit));
        ports
    });
    let cluster = builder.start().await;
    let eu = &cluster[0];
    let us = &cluster[1];
    eu.api(GET, &[("atoll-target", "us")], "").await.expect(401);
    us.api(GET, &[("atoll-target", "eu")], "").await.expect(401);
    us.api(
        "GET /v1/topology",
        &[("atoll-target", "eu"), ("authorization", &login)],
        "",
    )
    .await
    .expect(200);

    let condition =
        json!({"IpAddress": {"aws:SourceIp": "192.0.2.7/32"}, "Bool": {"aws:SecureTransport": "true"}});
    let statement = json!({"Effect": "Allow", "Action": "atoll:*", "Resource": "*", "Condition": condition});
    let policy = json!({"policy": {"Statement": statement}}).to_string();
    let headers = [("atoll-target", "us"), ("authorization", login.as_str())];
    let key = eu
        .api("POST /v1/cluster/keys?name=a&role=writer", &headers, &policy)
        .await
        .expect(201)
        .json();
    let bearer = format!(
        "Bearer {}.{}",
        key["id"].as_str().unwrap(),
        key["secret"].as_str().unwrap()
    );
    cluster.converge().await;
    for (address, is_encrypted, status) in [
        ("192.0.2.7", true, 204),
        ("192.0.2.7", false, 403),
        ("192.0.2.8", true, 403),
    ] {
        until(async || {
            let mut request = Request::put("/v1/data/shop/registers/k")
                .header("atoll-target", "us")
                .header("authorization", &bearer)
                .extension(address.parse::<IpAddr>().unwrap());
            if is_encrypted {
                request = request.extension(Encrypted);
            }
            exchange(eu, PUT, request.body(Body::empty()).unwrap())
                .await
                .status
                .as_u16()
                == status
        })
        .await;
    }
    let text = audit::text(dir.path(), &log).await;
    assert!(
        text.lines()
            .any(|line| line.contains("192.0.2.8") && line.contains(r#""via":"eu/eu-1""#)),
        "{text}"
    );
    assert!(text.contains(r#""target":"eu""#), "{text}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stolen_certificate_cannot_read_forge_or_redirect_requests() {
    let node = AuthServer::start(Some(Role::Admin)).await;
    let eu = peer("eu-west");
    let us = peer("us-east");
    let ap = peer("ap-south");
    let plain = codec::encode(&relayed(PUT, "127.0.0.1"));
    let cipher = RelayCipher::all(Some(node.auth_key()))[0];
    let seal = |from, to| cipher.seal(&request_context(from, to), plain.clone());
    assert!(!String::from_utf8_lossy(&seal(eu, us)).contains("registers"));
    for (bytes, is_valid) in [
        (plain.clone(), false),
        (Vec::new(), false),
        (seal(us, eu), false),
        (seal(ap, us), false),
        (seal(eu, ap), false),
        (seal(eu, us), true),
    ] {
        let request = PeerRequest::Relay(bytes.into()).encode();
        let outcome = node
            .server
            .node
            .handles()
            .peer_handler
            .execute(eu, &request)
            .await
            .unwrap();
        let outcome: RelayOutcome = decode_response(&outcome).unwrap();
        assert_eq!(outcome != RelayOutcome::KeyMismatch, is_valid);
        assert_eq!(node.send("", GET).await.status.is_success(), is_valid);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stolen_certificate_cannot_forge_or_redirect_streamed_requests() {
    let node = AuthServer::start(Some(Role::Admin)).await;
    let eu = peer("eu-west");
    let us = peer("us-east");
    let ap = peer("ap-south");
    let cipher = RelayCipher::all(Some(node.auth_key()))[0];
    let mut request = relayed(PUT, "127.0.0.1");
    request.headers.push((TARGET_MARKER.to_owned(), Bytes::new()));
    let plain = codec::encode(&ProxiedRequest {
        engine: None,
        request,
        principal: Principal::Anonymous,
        is_s3_port: false,
        is_streamed: false,
        length: None,
        stream_key: cipher.new_stream_key(),
    });
    let seal = |from, to| cipher.seal(&peer_http::request_context(from, to), plain.clone());
    let handler = &node.server.node.handles().peer_handler;
    for (bytes, is_valid) in [
        (plain.clone(), false),
        (seal(us, eu), false),
        (seal(ap, us), false),
        (seal(eu, ap), false),
        (seal(eu, us), true),
    ] {
        let (mut near, far) = memory_stream();
        handler.serve_proxied(eu, &bytes, far).await;
        let frame = near.receiver.receive().await.unwrap().unwrap();
        let outcome: RelayOutcome = decode_response(&frame).unwrap();
        assert_eq!(outcome != RelayOutcome::KeyMismatch, is_valid);
        assert_eq!(node.send("", GET).await.status.is_success(), is_valid);
    }
}

#[tokio::test(start_paused = true)]
async fn a_loopback_node_without_authentication_stays_private() {
    let access = AccessRules {
        allowed_hosts: Some(Vec::new()),
        ..AccessRules::default()
    };
    let server = start_with(REGIONS, access).await;
    for (target, address, status) in [
        (PUT, "127.0.0.1", 204),
        ("GET /v1/cluster/status", "::1", 200),
        (GET, "192.0.2.7", 403),
        ("POST /v1/cluster/scrub", "127.0.0.1", 403),
        ("GET /v1/data/shop/changes", "127.0.0.1", 400),
    ] {
        let api = Arc::clone(&server.node.http_service().global().native);
        let response =
            inbound::execute(api, peer("eu-west"), relayed(target, address), ArrivalPath::Link).await;
        assert_eq!(response.status(), status, "{target} from {address}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_cannot_administer_another_region_without_auth_key() {
    let server = TestServer::start().await;
    for (from, target, arrival, is_forbidden) in [
        ("eu-west", "POST /v1/cluster/scrub", ArrivalPath::Link, true),
        ("eu-west", "POST /v1/cluster/scrub", ArrivalPath::InProcess, false),
        ("us-east", "POST /v1/cluster/scrub", ArrivalPath::Link, false),
        ("eu-west", "GET /v1/cluster/status", ArrivalPath::Link, false),
        ("eu-west", PUT, ArrivalPath::Link, false),
    ] {
        let api = Arc::clone(&server.node.http_service().global().native);
        let response = inbound::execute(api, peer(from), relayed(target, "192.0.2.7"), arrival).await;
        assert_eq!(response.status() == 403, is_forbidden, "{target} from {from}");
    }
}
