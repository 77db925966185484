//! Tests of routing in the native API. The tests for S3 share the fixture.

use std::net::IpAddr;
use std::sync::Arc;

use atoll_api::internals::{Encrypted, OpenEndedResponse};
use atoll_auth::AuthKey;
use atoll_auth::audit::AuditLog;
use atoll_cluster::metadata::AccessRules;
use atoll_core::config::AuditOptions;
use atoll_core::model::security::Role;
use atoll_node::NodePorts;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tempfile::TempDir;
use tower::ServiceExt as _;

use crate::api::audit;
use crate::harness::api_client::{exchange, send};
use crate::harness::{ClusterNode, Disk, TestCluster, until};

const GET: &str = "GET /v1/data/shop/registers/classified";
const PUT: &str = "PUT /v1/data/shop/registers/classified";

/// A cluster in which `de` and `fr` store the placement `eu`, with the namespace `shop`. The region
/// `us` is outside and audits all requests. Placed keys and values contain the word "classified".
pub(crate) struct Fixture {
    pub(crate) cluster: TestCluster,
    log: Arc<AuditLog>,
    dir: TempDir,
}

impl Fixture {
    /// `hubs` are the hubs of `us`, and `tables` is appended to the configuration.
    pub(crate) async fn start(hubs: &[&str], tables: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(atoll_auth::FILE_NAME);
        AuthKey::create(&path).unwrap();
        let access = AccessRules {
            anonymous_role: Some(Role::Admin),
            auth_key: AuthKey::load(&path).unwrap().map(Arc::new),
            ..AccessRules::default()
        };
        let (_, log) = audit::ports(dir.path());
        log.configure(
            &AuditOptions {
                data: true,
                ..AuditOptions::default()
            },
            None,
        );
        let audit = Arc::clone(&log);
        let builder = TestCluster::builder().region("de", 1).region("fr", 1);
        let builder = match hubs {
            [] => builder.region("us", 1),
            _ => builder.spoke("us", 1, hubs),
        };
        let builder = builder.tables(tables).ports(move |name, ports| NodePorts {
            access: access.clone(),
            audit: (name == "us-1").then(|| Arc::clone(&audit)),
            ..ports
        });
        let cluster = Box::pin(builder.start()).await;
        cluster.create_placement("eu", &["de", "fr"]).await;
        cluster[0]
            .api("PUT /v1/data/shop", &[], r#"{"placement": "eu"}"#)
            .await
            .expect(200);
        for node in cluster.nodes() {
            assert_eq!(
                node.api(GET, &[], "").await.expect(404).header("atoll-placement"),
                "eu"
            );
        }
        Self { cluster, log, dir }
    }

    pub(crate) fn us(&self) -> &ClusterNode {
        self.cluster.node("us-1")
    }

    /// Creates an access key of the tenant `acme`, and returns it as `ID.SECRET`.
    pub(crate) async fn tenant_key(&self, policy: &str) -> String {
        let target = "POST /v1/cluster/keys?name=a&role=admin&tenant=acme";
        let created = self.us().api(target, &[], policy).await.expect(201).json();
        self.cluster.converge().await;
        ["id", "secret"]
            .map(|field| created[field].as_str().unwrap())
            .join(".")
    }

    pub(crate) async fn forbid_transit(&self) {
        let body = r#"{"regions": ["de", "fr"], "transit": "redirect"}"#;
        self.cluster[0]
            .api("PUT /v1/cluster/placements/eu", &[], body)
            .await
            .expect(200);
        until(async || self.us().request(GET, &[], "").await.status == 307).await;
    }

    /// Checks that `us` has stored nothing, stops the cluster and returns the audit log of `us`.
    pub(crate) async fn finish(self) -> String {
        let text = audit::text(self.dir.path(), &self.log).await;
        assert!(!text.contains("classified"), "{text}");
        assert!(!self.us().disk.contains(b"classified"));
        self.cluster.stop().await;
        text
    }
}

/// Returns a body that panics if it is read.
pub(crate) fn unreadable_body() -> Body {
    let read = |()| -> std::io::Result<Bytes> { panic!("the body was requested") };
    Body::from_stream(stream::iter([()]).map(read))
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_proxied_or_redirected() {
    let fixture = Fixture::start(&[], "").await;
    let de = &fixture.cluster[0];
    let us = fixture.us();
    let value = "classified".repeat(90_000);
    let put = us
        .api(PUT, &[("atoll-expect-region", "us")], &value)
        .await
        .expect(204);
    assert_ne!(put.header("atoll-region"), "us");
    let session = ("atoll-session", put.header("atoll-session"));
    for (node, target) in [(us, "us"), (us, "fr"), (de, "us"), (de, "de")] {
        let headers = [session, ("atoll-target", target)];
        assert!(node.api(GET, &headers, "").await.expect(200).body == value);
        let head = node.api(&GET.replace("GET", "HEAD"), &headers, "").await;
        assert_eq!((head.header("content-length"), head.body.len()), ("900000", 0));
    }
    us.api(PUT, &[("atoll-expect-region", "de")], "")
        .await
        .expect(421);
    us.api(PUT, &[], &value.repeat(2)).await.expect(413);
    let to_eu = [("atoll-placement", "eu")];
    for (target, headers, status, placement) in [
        ("GET /v1/cluster/status", &to_eu[..], 200, "eu"),
        (
            "GET /v1/cluster/status",
            &[("atoll-placement", "global")],
            200,
            "",
        ),
        ("GET /v1/cluster/status", &[("atoll-placement", "moon")], 404, ""),
        ("GET /v1/cluster/keys", &to_eu, 200, ""),
        ("POST /v1/cluster/keys?name=a&role=reader", &to_eu, 400, ""),
        ("GET /v1/cluster/conflicts?namespace=sho%70", &[], 200, "eu"),
        (
            "POST /v1/cluster/erasures?namespace=shop&key=classified2",
            &[],
            202,
            "eu",
        ),
        ("GET /v1/data/shop/registers?prefix=classified", &[], 200, "eu"),
        ("GET /v1/data/other/registers/public", &[], 404, ""),
    ] {
        let response = us.api(target, headers, "").await.expect(status);
        assert_eq!(response.header("atoll-placement"), placement, "{target}");
    }

    fixture.forbid_transit().await;
    for target in ["us", "de"] {
        let headers = [("expect", "100-continue"), ("atoll-target", target)];
        let response = send(us, PUT, &headers, unreadable_body()).await;
        let problem = response.problem(307, "outside_placement");
        let region = problem["regions"][0].as_str().unwrap();
        assert_eq!(
            response.header("location"),
            format!("http://{region}-1:1{}", &PUT[4..])
        );
    }
    de.api(GET, &[("atoll-target", "us")], "")
        .await
        .problem_containing(400, "invalid_request", "forbids transit");
    us.api("GET /v1/cluster/digest", &to_eu, "").await.expect(200);
    let counts = us.handles().counters.placements.get("eu".parse().unwrap());
    assert!(counts.proxied.get() > 0 && counts.redirected.get() == 3);
    let log = fixture.finish().await;
    assert!(log.contains("other/public") && log.contains("shop/?"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_stays_in_its_region_while_other_requests_fail_over() {
    let mut fixture = Fixture::start(&[], "").await;
    let one = r#"{"add": 1}"#;
    let add = "POST /v1/data/shop/counters/classified";
    let keyed = [("idempotency-key", "classified")];
    let first = fixture.us().api(add, &keyed, one).await.expect(200);
    let region = first.header("atoll-region");
    fixture.cluster.stop_node("us-1").await;
    fixture.cluster.start_nodes(&["us-1"]).await;
    let us = fixture.us();
    us.set_partitioned(region, true).await;
    let other = us
        .api(add, &[("idempotency-key", "other")], one)
        .await
        .expect(200);
    assert_ne!(other.header("atoll-region"), region);
    let retry = us.request(add, &keyed, one).await.problem(503, "unavailable");
    assert_eq!(retry["committed_locally"], "unknown");
    us.set_partitioned(other.header("atoll-region"), true).await;
    assert_eq!(
        us.request(add, &[], one).await.problem(503, "unavailable")["committed_locally"],
        false
    );
    for region in ["de", "fr"] {
        us.set_partitioned(region, false).await;
    }
    assert_eq!(
        us.api(add, &keyed, one).await.header("idempotent-replayed"),
        "true"
    );

    // A member without a running engine rejects the request before the body is sent.
    fixture
        .cluster
        .node(&format!("{region}-1"))
        .http_service()
        .global()
        .native
        .engines
        .detach("eu".parse().unwrap());
    let put = us.api(PUT, &[], &"x".repeat(100_000)).await.expect(204);
    assert_ne!(put.header("atoll-region"), region);
    us.request(add, &[("idempotency-key", "new")], one)
        .await
        .expect(200);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnects_and_link_failures_reach_the_other_end() {
    let fixture = Fixture::start(&[], "").await;
    let us = fixture.us();
    let follow = async || {
        let request =
            Request::get("/v1/data/shop/changes?from=snapshot").header("accept", "text/event-stream");
        let response = us
            .http_service()
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert!(response.extensions().get::<OpenEndedResponse>().is_some());
        response.into_body().into_data_stream()
    };
    let mut feed = follow().await;
    us.api(PUT, &[], "a").await.expect(204);
    while !String::from_utf8_lossy(&feed.next().await.unwrap().unwrap()).contains("classified") {}
    drop(feed);
    let truncated = stream::iter([Ok(Bytes::from("b")), Err(std::io::Error::other("reset"))]);
    send(us, PUT, &[], Body::from_stream(truncated)).await.expect(400);
    for node in fixture.cluster.nodes() {
        until(async || {
            node.handles()
                .admissions
                .pool_usage()
                .any(|pool| pool == ("proxied_requests", 0.0))
        })
        .await;
        node.wait_for_value(&GET[4..], "a").await;
    }

    let mut feed = follow().await;
    let (reading, is_reading) = tokio::sync::oneshot::channel();
    let start = stream::once(async { reading.send(()).map(|()| "c").map_err(|()| "canceled") });
    let cut = async {
        is_reading.await.unwrap();
        us.set_partitioned("de", true).await;
        us.set_partitioned("fr", true).await;
    };
    let (put, ()) = tokio::join!(
        send(us, PUT, &[], Body::from_stream(start.chain(stream::pending()))),
        cut
    );
    assert_eq!(put.problem(503, "unavailable")["committed_locally"], "unknown");
    while feed
        .next()
        .await
        .expect("the feed must end with an error")
        .is_ok()
    {}
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_evaluates_policies_with_the_clients_address_and_transport() {
    let fixture = Fixture::start(&[], "").await;
    let us = fixture.us();
    us.api("PUT /v1/data/acme%2Fcarts", &[], r#"{"placement": "eu"}"#)
        .await
        .expect(200);
    let policy = r#"{"policy": {"Statement": {"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": {
        "IpAddress": {"aws:SourceIp": "10.0.0.0/8"}, "Bool": {"aws:SecureTransport": "true"}}}}}"#;
    let bearer = format!("Bearer {}", fixture.tenant_key(policy).await);
    for (address, is_encrypted, status) in [
        ("10.0.0.1", true, 404),
        ("10.0.0.1", false, 403),
        ("11.0.0.1", true, 403),
    ] {
        let mut request = Request::get("/v1/data/carts/registers/classified")
            .header("authorization", &bearer)
            .extension(address.parse::<IpAddr>().unwrap());
        if is_encrypted {
            request = request.extension(Encrypted);
        }
        let response = exchange(us, address, request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.expect(status).header("atoll-placement"), "eu");
    }
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_requests_leave_no_keys_even_on_an_empty_disk() {
    let mut fixture = Fixture::start(&[], "").await;
    let us = fixture.us();
    us.api("PUT /v1/data/acme%2F", &[], r#"{"placements": ["eu"]}"#)
        .await
        .expect(200);
    let bearer = format!("Bearer {}", fixture.tenant_key("").await);
    for (target, authorization, status) in [
        ("PUT /v1/data/unbound/registers/classified", bearer.as_str(), 409),
        ("PUT /v1/data/Invalid/registers/classified", &bearer, 400),
        ("PUT /v1/data/unbound/registers/classified", "Bearer a.b", 401),
    ] {
        us.api(target, &[("authorization", authorization)], "")
            .await
            .expect(status);
    }
    for name in ["us-1", "de-1", "fr-1"] {
        fixture.cluster.stop_node(name).await;
    }
    fixture.cluster.replace_disk("us-1", Disk::default());
    fixture.cluster.start_nodes(&["us-1"]).await;
    fixture
        .us()
        .request(PUT, &[("atoll-timeout-ms", "10")], "")
        .await
        .expect(503);
    let log = fixture.finish().await;
    assert!(log.lines().last().unwrap().contains("shop/?"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_observes_a_write_that_another_member_acknowledged() {
    let fixture = Fixture::start(&[], "[replication]\nbatch_delay_ms = 500\n").await;
    let us = fixture.us();
    // An idle link ships the first commit immediately.
    us.request(PUT, &[], "first").await.expect(204);
    let put = us.request(PUT, &[], "second").await.expect(204);
    us.set_partitioned(put.header("atoll-region"), true).await;
    assert_eq!(us.request(GET, &[], "").await.expect(200).body, "second");
    us.request(&GET.replace("GET", "DELETE"), &[], "")
        .await
        .expect(204);
    us.request(GET, &[("atoll-consistency", "global_quorum")], "")
        .await
        .expect(404);
    fixture.finish().await;
}
