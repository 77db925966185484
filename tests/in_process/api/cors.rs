//! Tests of CORS for the record API.

use std::sync::Arc;

use atoll_core::model::security::Role;
use atoll_node::test_kit::ports_on;

use crate::api::access::AuthServer;
use crate::harness::api_client::{REGIONS, TestResponse, send};

const ALLOWED: &str = "https://app.test";
const RECORD: &str = "/v1/data/shop/registers/k";

async fn start(anonymous_role: Option<Role>) -> AuthServer {
    let regions = format!("{REGIONS}[cors]\norigins = ['{ALLOWED}', 'https://*.shop.test']\n");
    AuthServer::start_in(&regions, anonymous_role, ports_on(&Arc::default())).await
}

async fn preflight(server: &AuthServer, origin: &str, path: &str) -> TestResponse {
    let headers = [
        ("origin", origin),
        ("access-control-request-method", "PATCH"),
        (
            "access-control-request-headers",
            "Atoll-Session,atoll-csrf,authorization,if-match,x-forwarded-for",
        ),
    ];
    send(&server.server.node, &format!("OPTIONS {path}"), &headers, "").await
}

#[tokio::test(start_paused = true)]
async fn preflights_approve_only_listed_origins_and_record_paths() {
    let server = start(None).await;
    for origin in [ALLOWED, "https://eu.shop.test"] {
        let response = preflight(&server, origin, RECORD).await.expect(204);
        assert_eq!(response.header("access-control-allow-origin"), origin);
        assert!(response.header("access-control-allow-methods").contains("PATCH"));
        assert_eq!(
            response.header("access-control-allow-headers"),
            "atoll-session, authorization, if-match"
        );
        assert_eq!(response.header("access-control-allow-credentials"), "");
    }
    for (origin, path) in [
        ("http://app.test", RECORD),
        ("https://app.test:8443", RECORD),
        ("https://app.test.evil.test", RECORD),
        ("https://evilshop.test", RECORD),
        ("null", RECORD),
        (ALLOWED, "/v1/cluster/keys"),
        (ALLOWED, "/v1/auth/session"),
        (ALLOWED, "/v1/s3/photos/k"),
        (ALLOWED, "/metrics"),
    ] {
        let response = preflight(&server, origin, path).await;
        assert!(response.status.is_client_error(), "{response:?}");
        assert_eq!(response.header("access-control-allow-origin"), "", "{response:?}");
    }
    let unconfigured = AuthServer::start(None).await;
    let response = preflight(&unconfigured, ALLOWED, RECORD).await.expect(405);
    assert_eq!(response.header("access-control-allow-origin"), "");
}

#[tokio::test(start_paused = true)]
async fn errors_are_readable_and_all_responses_vary_by_origin() {
    let server = start(None).await;
    let node = &server.server.node;
    let bearer = format!("Bearer {}", server.login);
    let read = format!("GET {RECORD}");
    for (target, header, status) in [
        (read.as_str(), ("authorization", bearer.as_str()), 404),
        (read.as_str(), ("accept", "*/*"), 401),
        (read.as_str(), ("atoll-expect-region", "eu-west"), 421),
        (read.as_str(), ("sec-fetch-dest", "script"), 403),
        ("GET /health/region", ("accept", "*/*"), 200),
    ] {
        let response = send(node, target, &[("origin", ALLOWED), header], "").await;
        assert_eq!(response.status, status, "{response:?}");
        assert_eq!(response.header("access-control-allow-origin"), ALLOWED);
        assert_eq!(response.header("access-control-expose-headers"), "*");
        assert_eq!(response.header("access-control-allow-credentials"), "");
        assert!(response.header("cache-control").contains("no-store"));
        let without_origin = send(node, target, &[header], "").await;
        assert_eq!(without_origin.header("access-control-allow-origin"), "");
        assert_eq!(without_origin.header("vary"), "Origin");
    }
}

#[tokio::test(start_paused = true)]
async fn listed_origins_pass_the_cross_site_check_only_for_records() {
    let server = start(Some(Role::Admin)).await;
    let write = format!("PUT {RECORD}");
    for (origin, target, is_accepted) in [
        (ALLOWED, write.as_str(), true),
        ("https://evil.test", write.as_str(), false),
        (ALLOWED, "GET /v1/cluster/keys", false),
    ] {
        let response = send(&server.server.node, target, &[("origin", origin)], "").await;
        assert_eq!(response.status.is_success(), is_accepted, "{response:?}");
        assert_eq!(response.status == 403, !is_accepted, "{response:?}");
    }
}
