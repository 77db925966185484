//! Tests of the `/v1/cluster` endpoints.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use atoll_api::v1::cluster::status;
use atoll_cluster::health::overview::{Leaderless, NodeReachability, RegionNodeStatus};
use atoll_cluster::health::{RequestTotals, StatusView};
use atoll_cluster::internals::ResyncStatus;
use atoll_cluster::state::{LinkState, PeerView};
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_node::NodeHooks;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::env::{TlsCredentialStatus, TrustedCa};
use atoll_services::admin::FixedConfiguration;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::harness::api_client::{REGIONS, TestServer};

#[test]
fn status_serializes_all_fields() {
    let view = StatusView {
        placements: Vec::new(),
        cluster: "test".parse().unwrap(),
        region: "us-east".parse().unwrap(),
        incarnation: 1,
        node: "us-east-1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        state: RegionState::Healthy,
        state_for_ms: 5,
        reasons: Vec::new(),
        partitions: 1,
        log_bytes: 7,
        disk: None,
        resync: Some(ResyncStatus { done: 1, total: 4 }),
        requests: RequestTotals::default(),
        missing_chunks: 2,
        missing_bytes: 2048,
        purge: atoll_cluster::internals::PurgeBacklog::default(),
        credentials: TlsCredentialStatus {
            expires: UNIX_EPOCH + Duration::from_secs(1 << 60),
            authorities: vec![TrustedCa {
                fingerprint: "0123456789abcdef".to_owned(),
                expires: UNIX_EPOCH,
                issued_local_certificate: true,
                connections: 4,
            }],
            error: None,
            revoked_connections: 0,
        },
        nodes: vec![RegionNodeStatus {
            node: "us-east-2".parse().unwrap(),
            reach: NodeReachability::Suspected,
            silent_ms: Some(2_500),
            partitions_led: 0,
            rtt_ms: Some(0.25),
            last_error: Some("connection lost".to_owned()),
        }],
        leaderless: vec![Leaderless {
            reason: "an election".to_owned(),
            partitions: vec![PartitionId(0)],
        }],
        peers: vec![PeerView {
            via: Vec::new(),
            region: "eu-west".parse().unwrap(),
            state: RegionState::Degraded,
            link: LinkState::Up,
            rtt_ms: Some(1.5),
            lag_ms: 0,
            behind_changes: 0,
            catch_up_ms: None,
            backlog_changes: 3,
            phi: Some(0.126),
            certificate_expires: Some(UNIX_EPOCH + Duration::from_millis(1_500)),
            last_error: None,
        }],
    };
    assert_eq!(
        serde_json::to_value(status::describe(view)).unwrap(),
        json!({
            "cluster": "test", "region": "us-east", "incarnation": 1, "node": "us-east-1", "version": "0.1.0",
            "state": "healthy", "state_for_ms": 5, "reasons": [], "partitions": 1, "log_bytes": 7,
            "missing_chunks": 2, "missing_bytes": 2048,
            "disk": null, "resync": {"done": 1, "total": 4}, "requests": {"count": 0, "errors": 0, "seconds": 0.0},
            "problems": [{
                "summary": "node us-east-2 is unreachable",
                "remedy": "Restart the node. If it is lost, remove it with `atoll node remove`.",
            }],
            "purge": { "waiting_rows": 0, "waiting_bytes": 0, "blocked_by": [] },
            "certificate_expires": "9999-12-31T23:59:59.000Z", "certificate_error": null,
            "authorities": [{"authority": "0123456789abcdef", "expires": "1970-01-01T00:00:00.000Z", "issued_local_certificate": true, "connections": 4}],
            "nodes": [{
                "node": "us-east-2", "state": "suspected", "silent_ms": 2500, "partitions_led": 0, "rtt_ms": 0.25,
                "last_error": "connection lost",
            }],
            "leaderless": [{"reason": "an election", "partitions": [0]}],
            "peers": [{
                "region": "eu-west", "state": "degraded", "link": "up", "rtt_ms": 1.5, "lag_ms": 0,
                "behind_changes": 0, "catch_up_ms": null, "backlog_changes": 3, "phi": 0.13, "certificate_expires": "1970-01-01T00:00:01.500Z",
                "last_error": null,
            }],
        })
    );
}

#[tokio::test(start_paused = true)]
async fn status_reports_state_and_unreachable_peers() {
    let server = TestServer::start().await;
    let response = server.call("GET /v1/cluster/status").await.expect(200);
    assert_eq!(response.header("cache-control"), "no-store");
    let status = response.json();
    assert_eq!(
        (&status["node"], &status["state"]),
        (&json!("us-east-1"), &json!("healthy"))
    );
    let node = json!({"node": "us-east-1", "state": "up", "silent_ms": 0, "partitions_led": 2, "rtt_ms": null, "last_error": null});
    assert_eq!(status["nodes"], json!([node]));
    assert_eq!(status["leaderless"], json!([]));
    let peer = &status["peers"][0];
    assert_eq!(
        (&peer["region"], &peer["link"]),
        (&json!("eu-west"), &json!("down"))
    );
}

#[tokio::test(start_paused = true)]
async fn the_digest_is_hexadecimal_with_vectors_by_partition() {
    let server = TestServer::start().await;
    server
        .body("PUT /v1/data/shop/registers/k", "x")
        .await
        .expect(204);
    let digest = server.json("GET /v1/cluster/digest", "").await;
    let is_hexadecimal = |text: &Value, digits| {
        let text = text.as_str().unwrap();
        text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    assert!(is_hexadecimal(&digest["root"], 64), "{digest}");
    let partitions = digest["partitions"].as_array().unwrap();
    assert_eq!(partitions.len(), 2);
    assert!(partitions.iter().all(|sum| is_hexadecimal(sum, 32)), "{digest}");
    assert_ne!(
        partitions[0], partitions[1],
        "only one partition contains the register"
    );
    let vectors = digest["vector"].as_array().unwrap();
    assert!(
        vectors.contains(&json!({"us-east": 1})) && vectors.contains(&json!({})),
        "{digest}"
    );
    assert_eq!(digest["regions"], json!(["eu-west", "us-east"]));
}

#[tokio::test(start_paused = true)]
async fn region_parameter_forwards_the_request() {
    let server = TestServer::start().await;
    for path in ["/v1/cluster/digest", "/v1/cluster/status"] {
        let rejected = server.call(&format!("GET {path}?region=eu-west")).await;
        rejected.problem_containing(
            503,
            "unavailable",
            "eu-west, the requested region, cannot be reached",
        );
        let local = server
            .call(&format!("GET {path}?region=us-east"))
            .await
            .expect(200);
        assert_eq!(local.json(), server.call(&format!("GET {path}")).await.json());
        let unknown = server.call(&format!("GET {path}?region=mars")).await;
        unknown.problem_containing(404, "not_found", "region mars does not exist");
    }
}

#[tokio::test(start_paused = true)]
async fn links_pause_and_resume() {
    let server = TestServer::start().await;
    let link = async || server.call("GET /v1/cluster/status").await.json()["peers"][0]["link"].clone();
    for _ in 0..2 {
        server
            .call("POST /v1/cluster/links/eu-west/pause")
            .await
            .expect(204);
        assert_eq!(link().await, "paused");
    }
    server
        .call("POST /v1/cluster/links/eu-west/resume")
        .await
        .expect(204);
    assert_eq!(link().await, "down", "the peer is not running");
    for action in ["pause", "resume"] {
        let response = server
            .call(&format!("POST /v1/cluster/links/mars/{action}"))
            .await;
        response.problem_containing(404, "not_found", "mars");
        let response = server.call(&format!("POST /v1/cluster/links/%zz/{action}")).await;
        response.problem(400, "invalid_request");
        let response = server.call(&format!("POST /v1/cluster/links/EU/{action}")).await;
        response.problem(400, "invalid_request");
    }
}

#[tokio::test(start_paused = true)]
async fn single_node_region_rejects_membership_changes() {
    let server = TestServer::start().await;
    server.json("GET /v1/cluster/durability?fresh=true", "").await;
    let listed = server.json("GET /v1/cluster/nodes", "").await;
    let incarnation = server.node.handles().local_replica.replica().incarnation.0;
    let expected = json!({
        "region": "us-east",
        "replication_factor": 1,
        "partitions": 2,
        "settled": 2,
        "rebuilding": false,
        "nodes": [{
            "node": "us-east-1", "state": "active", "incarnation": incarnation, "reached": true,
            "copies": 2, "votes": 2, "leads": 2, "zone": null,
        }],
        "groups": [],
    });
    assert_eq!(listed, expected);
    for change in ["add", "drain", "remove", "remove?fewer_replicas=true"] {
        let rejected = server
            .call(&format!("POST /v1/cluster/nodes/us-east-1/{change}"))
            .await;
        rejected.problem_containing(409, "conflict", "add nodes to it in regions.toml");
        let rejected = server.call(&format!("POST /v1/cluster/nodes/EU/{change}")).await;
        rejected.problem(400, "invalid_request");
    }
    let rejected = server
        .call("POST /v1/cluster/nodes/us-east-1/remove?fewer_replicas=yes")
        .await;
    rejected.problem_containing(400, "invalid_request", "use true or false");
    let rejected = server.call("POST /v1/cluster/nodes/recover?lost=us-east-2").await;
    rejected.problem_containing(409, "conflict", "no quorum to recover");
    for query in ["?lost=,", "?lost=a,EU"] {
        let rejected = server
            .call(&format!("POST /v1/cluster/nodes/recover{query}"))
            .await;
        rejected.problem_containing(400, "invalid_request", "lost");
    }
}

#[tokio::test(start_paused = true)]
async fn fixed_configuration_is_reported_but_not_reloadable() {
    let configuration = FixedConfiguration {
        version: "0123456789ab".to_owned(),
        since: UNIX_EPOCH + Duration::from_millis(1_500),
    };
    let hooks = NodeHooks {
        configuration: Arc::new(configuration),
        ..hooks()
    };
    let server = TestServer::start_on(REGIONS, ports_on(&Arc::default()), hooks).await;
    let expected = json!({
        "version": "0123456789ab",
        "since": "1970-01-01T00:00:01.500Z",
        "next": null,
        "error": null,
        "settings": [],
    });
    let reported = server.json("GET /v1/cluster/config", "").await;
    assert_eq!(reported, expected);
    let rejected = server.call("POST /v1/cluster/config/reload").await;
    rejected.problem_containing(409, "conflict", "only at startup");
}

fn content(text: &'static str) -> Option<Content> {
    Some(Content {
        content_type: String::new(),
        payload: Bytes::from_static(text.as_bytes()),
        expires_at: None,
    })
}

#[tokio::test(start_paused = true)]
async fn conflicts_include_the_losing_value() {
    let server = TestServer::start().await;
    let written = server
        .body("PUT /v1/data/shop/registers/k", "mine")
        .await
        .expect(204);
    server.remote_put("eu-west", "k", ConflictPolicy::Lww, None).await;
    server
        .remote_put("eu-west", "k", ConflictPolicy::Lww, content("theirs"))
        .await;
    let page = server.json("GET /v1/cluster/conflicts", "").await;
    assert_eq!(page["next"], Value::Null);
    let conflicts = page["conflicts"].as_array().unwrap();
    assert_eq!(
        conflicts.len(),
        1,
        "the peer's second write causally follows its first"
    );
    let lost = &conflicts[0];
    assert_eq!(lost["namespace"], "shop");
    assert_eq!(lost["type"], "register");
    assert_eq!(lost["key"], "k");
    assert_eq!(lost["field"], Value::Null);
    assert_eq!(lost["loser"], written.header("atoll-version"));
    assert!(lost["winner"].as_str().unwrap().ends_with("-eu-west"));
    assert_eq!(lost["reason"], "concurrent_delete");
    assert_eq!(lost["value_base64"], STANDARD.encode("mine"));
    let lost_at = lost["lost_at"].as_str().unwrap();
    assert!(lost_at.starts_with("2025-06-15T15:06:4"), "{lost_at}");
}

#[tokio::test(start_paused = true)]
async fn conflict_log_supports_pagination_and_filtering() {
    let server = TestServer::start().await;
    for key in ["a", "b", "c"] {
        server
            .body(&format!("PUT /v1/data/shop/registers/{key}"), "x")
            .await
            .expect(204);
        server
            .remote_put("eu-west", key, ConflictPolicy::Lww, content("y"))
            .await;
        // Conflicts are listed oldest first.
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    let page = server.json("GET /v1/cluster/conflicts?limit=2", "").await;
    assert_eq!(page["conflicts"].as_array().unwrap().len(), 2);
    let next = page["next"].as_str().unwrap();
    let page = server
        .json(
            &format!("GET /v1/cluster/conflicts?namespace=shop&limit=5000&after={next}"),
            "",
        )
        .await;
    assert_eq!(page["conflicts"][0]["key"], "c");
    assert_eq!(page["next"], Value::Null);
    let page = server.json("GET /v1/cluster/conflicts?namespace=other", "").await;
    assert_eq!(page, json!({"conflicts": [], "next": null}));
    for bad in ["limit=0", "limit=x", "namespace=A", "after=x", "before=1"] {
        let response = server.call(&format!("GET /v1/cluster/conflicts?{bad}")).await;
        response.problem(400, "invalid_request");
    }
}

#[tokio::test(start_paused = true)]
async fn link_cap_is_validated_reported_and_removed() {
    let server = TestServer::start().await;
    let cap = async || server.call("GET /v1/cluster/status").await.json()["peers"][0]["cap_mbit"].as_u64();
    server
        .call("POST /v1/cluster/links/eu-west/cap?mbit=200")
        .await
        .expect(204);
    for (query, remedy) in [
        ("?mbit=0", "atoll link pause"),
        ("?mbit=1.5", "whole number"),
        ("?mbit=200000000", "Mbit/s from 1"),
        ("", "set `mbit`"),
    ] {
        let response = server
            .call(&format!("POST /v1/cluster/links/eu-west/cap{query}"))
            .await;
        response.problem_containing(400, "invalid_request", remedy);
    }
    let unknown = server.call("POST /v1/cluster/links/mars/cap?mbit=1").await;
    unknown.problem_containing(404, "not_found", "mars");
    assert_eq!(cap().await, Some(200));
    server
        .call("DELETE /v1/cluster/links/eu-west/cap")
        .await
        .expect(204);
    assert_eq!(cap().await, None);
}
