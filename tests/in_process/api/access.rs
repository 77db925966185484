//! Tests of HTTP API authorization, including a check of every route against the table in
//! docs/reference/permissions.md.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use atoll_auth::AuthKey;
use atoll_cluster::metadata::AccessRules;
use atoll_coordinator::request::response::Response;
use atoll_core::format::{PeerRequest, access_key, decode_response};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::RowSource as _;
use atoll_core::model::records::change::{ConflictPolicy, Content, Delta, Replaces};
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::{AccessKeyId, Principal, Role};
use atoll_node::NodePorts;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::MemoryStore;
use atoll_storage::partition::StoredRows;
use bytes::Bytes;
use serde_json::json;

use crate::harness::api_client::{Headers, REGIONS, TestResponse, TestServer};

/// Initial time of the node's clock, in seconds since the Unix epoch.
pub(crate) const START_SECONDS: u64 = 1_750_000_000;

/// Longer than any wait in the tests, but shorter than the lifetime of a login token.
pub(crate) const MAX_IAM_AGE: Duration = Duration::from_secs(6 * 3600);

/// A node with authentication enabled, and an operator login derived from its `auth.key`.
pub(crate) struct AuthServer {
    pub(crate) server: TestServer,
    pub(crate) login: String,
}

impl AuthServer {
    pub(crate) async fn start(anonymous_role: Option<Role>) -> Self {
        Self::start_on(anonymous_role, ports_on(&Arc::default())).await
    }

    /// Starts a node with custom ports.
    pub(crate) async fn start_on(anonymous_role: Option<Role>, ports: NodePorts) -> Self {
        Self::start_in(REGIONS, anonymous_role, ports).await
    }

    /// Starts a node with a custom cluster configuration.
    pub(crate) async fn start_in(regions: &str, anonymous_role: Option<Role>, ports: NodePorts) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(atoll_auth::FILE_NAME);
        AuthKey::create(&path).unwrap();
        let auth_key = AuthKey::load(&path).unwrap().unwrap();
        let login = auth_key.log_in(UNIX_EPOCH + Duration::from_secs(START_SECONDS));
        let access = AccessRules {
            anonymous_role,
            auth_key: Some(Arc::new(auth_key)),
            max_iam_age: MAX_IAM_AGE,
            providers: Arc::clone(&ports.access.providers),
            ..AccessRules::default()
        };
        let ports = NodePorts { access, ..ports };
        let server = TestServer::start_on(regions, ports, hooks()).await;
        Self { server, login }
    }

    /// Starts a new node from a copy of the store, as if this node had been killed and restarted.
    pub(crate) async fn restarted(&self) -> Self {
        self.restarted_in(REGIONS).await
    }

    /// Like [`Self::restarted`], with a custom cluster configuration.
    pub(crate) async fn restarted_in(&self, regions: &str) -> Self {
        let handles = self.server.node.handles();
        let copy = Arc::new(MemoryStore::new());
        let mut all = WriteSet::new();
        for family in Family::ALL {
            let mut visit = |key: &[u8], value: &[u8]| {
                all.put(family, key, value);
                ControlFlow::Continue(())
            };
            let end = [u8::MAX; 32];
            handles
                .database
                .store
                .scan(family, &[], &end, &mut visit)
                .unwrap();
        }
        copy.write(&[all], Durability::Synced).unwrap();
        let ports = NodePorts {
            access: handles.access.rules.clone(),
            ..ports_on(&copy)
        };
        Self {
            server: TestServer::start_on(regions, ports, hooks()).await,
            login: self.login.clone(),
        }
    }

    /// Sends a request with an access key, or anonymously if `key` is empty.
    pub(crate) async fn send(&self, key: &str, target: &str) -> TestResponse {
        self.send_body(key, target, &[], "{}").await
    }

    /// Sends a request with an access key, extra headers and a body.
    pub(crate) async fn send_body(
        &self,
        key: &str,
        target: &str,
        headers: Headers<'_>,
        body: &str,
    ) -> TestResponse {
        let credential = format!("Bearer {key}");
        let mut headers = headers.to_vec();
        if !key.is_empty() {
            headers.push(("Authorization", credential.as_str()));
        }
        self.server.send(target, &headers, body.to_owned()).await
    }

    /// Executes a request as if another region had forwarded it.
    pub(crate) async fn forward(&self, request: Request) -> Result<(), RequestError> {
        let from = PeerNode {
            region: "eu-west".parse().unwrap(),
            node: "eu-west-1".parse().unwrap(),
        };
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let encoded = self
            .server
            .node
            .handles()
            .peer_handler
            .execute(from, &request)
            .await;
        let response: Response = decode_response(&encoded.unwrap()).unwrap();
        response.result.map(|_| ())
    }

    /// Sends a request that issues a secret and returns the bearer token, `ID.SECRET`.
    pub(crate) async fn secret(&self, target: &str, status: u16) -> String {
        let created = self.send(&self.login, target).await.expect(status).json();
        format!(
            "{}.{}",
            created["id"].as_str().unwrap(),
            created["secret"].as_str().unwrap()
        )
    }

    pub(crate) async fn key(&self, query: &str) -> String {
        self.secret(&format!("POST /v1/cluster/keys?name=test&{query}"), 201)
            .await
    }

    pub(crate) fn auth_key(&self) -> &AuthKey {
        let rules = &self.server.node.handles().access.rules;
        rules.auth_key.as_deref().unwrap()
    }

    /// Returns the stored record of an access key, which must have exactly one version.
    pub(crate) fn record(&self, id: AccessKeyId) -> Bytes {
        let store = self.server.node.handles().database.store.as_ref();
        let partition = SYSTEM_PARTITION;
        let row = StoredRows { store, partition }.row(&access_key::record_of(id).row());
        let Some(Row::Register(row)) = row.unwrap() else {
            panic!("expected a register")
        };
        assert_eq!(row.versions().len(), 1);
        row.versions()[0].content.as_ref().unwrap().payload.clone()
    }

    /// Replaces or deletes an access key's record through a write from another region.
    pub(crate) async fn write_remote(&self, id: AccessKeyId, record: Option<Bytes>) {
        let content = record.map(|payload| Content {
            content_type: "application/octet-stream".to_owned(),
            payload,
            expires_at: None,
        });
        let delta = Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content,
        };
        let record = access_key::record_of(id);
        self.server.remote_change_to("eu-west", record, delta, true).await;
    }
}

/// Starts a node with custom access rules.
pub(crate) async fn start_with(regions: &str, access: AccessRules) -> TestServer {
    let ports = NodePorts {
        access,
        ..ports_on(&Arc::default())
    };
    TestServer::start_on(regions, ports, hooks()).await
}

/// Extracts the access key ID from a bearer token.
pub(crate) fn id_of(key: &str) -> AccessKeyId {
    AccessKeyId::parse(key.split('.').next().unwrap()).unwrap()
}

/// Returns each route's documented role (`None` for public routes) and whether tenant admins may
/// call it.
fn documented_roles() -> BTreeMap<String, (Option<Role>, bool)> {
    let text = include_str!("../../../docs/reference/permissions.md");
    let (_, table) = text.split_once("| request | role | tenant's admin |\n").unwrap();
    let rows = table.lines().skip(1);
    let rows = rows.map_while(|line| line.strip_prefix("| `")?.strip_suffix(" |")?.split_once("` | "));
    let rows = rows.map(|(route, needed)| {
        let (role, is_for_tenants) = needed.split_once(" | ").unwrap();
        let is_role = role == "public" || Role::parse(role).is_some();
        let is_yes_or_no = ["yes", "no"].contains(&is_for_tenants);
        assert!(is_role && is_yes_or_no, "{route}: {needed}");
        (route.to_owned(), (Role::parse(role), is_for_tenants == "yes"))
    });
    rows.collect()
}

#[tokio::test(start_paused = true)]
async fn every_route_requires_its_documented_role() {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let created = "POST /v1/cluster/keys?name=of-acme&role=reader";
    let created = node.send(&acme, created).await.expect(201).json();
    let other = node.key("role=admin&tenant=other").await;
    let callers = [
        (None, false, String::new()),
        (Some(Role::Reader), false, node.key("role=reader").await),
        (Some(Role::Writer), false, node.key("role=writer").await),
        (Some(Role::Admin), true, other),
        (Some(Role::Admin), true, acme),
        (Some(Role::Admin), false, node.key("role=admin").await),
        (Some(Role::Admin), false, node.login.clone()),
    ];
    let documented = documented_roles();
    let mut tested = BTreeSet::new();
    let document = node.send("", "GET /openapi.json").await.expect(200).json();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for verb in operations.as_object().unwrap().keys() {
            let route = format!("{} {path}", verb.to_uppercase());
            // HEAD is allowed where GET is.
            let row = route.replace("HEAD ", "GET ");
            let (needed, is_for_tenants) = *documented.get(&row).unwrap_or_else(|| {
                panic!("docs/reference/permissions.md does not list the role for {route}")
            });
            tested.insert(row);
            let target = [
                ("{namespace}", "shop"),
                ("{node}", "us-east-1"),
                ("{region}", "eu-west"),
                ("/changes", "/changes?follow=false"),
                ("{id}", created["id"].as_str().unwrap()),
            ];
            let target = target
                .iter()
                .fold(route.clone(), |route, (name, value)| route.replace(name, value));
            let target = target.replace(['{', '}'], "");
            for (role, has_tenant, key) in &callers {
                // Signing out would revoke the login, which the remaining routes need.
                if route == "DELETE /v1/auth/session" && *key == node.login {
                    continue;
                }
                let response = node.send(key, &target).await;
                let expected = match role {
                    Some(_) if *has_tenant && !is_for_tenants => Some(403),
                    _ if *role >= needed => None,
                    None => Some(401),
                    Some(_) => Some(403),
                };
                let rejected = Some(response.status.as_u16()).filter(|status| [401, 403].contains(status));
                assert_eq!(rejected, expected, "{route} as {role:?}: {response:?}");
            }
        }
    }
    assert!(
        tested.iter().eq(documented.keys()),
        "some documented routes do not exist; found only {tested:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_get_configured_role_or_bearer_challenge() {
    let closed = AuthServer::start(None).await;
    let get = "GET /v1/data/shop/registers/k";
    let response = closed.send("", get).await;
    response.problem_containing(401, "unauthenticated", "Authorization: Bearer");
    assert!(response.header("www-authenticate").starts_with("Bearer"));
    let id = "00000000000000000000";
    for credential in ["x", "x.y", &format!("{id}.x"), &closed.login[1..]] {
        let response = closed.send(credential, get).await;
        let problem = response.problem(401, "unauthenticated").to_string();
        assert!(!problem.contains(&closed.login[1..]), "{problem}");
    }
    let basic = [("Authorization", "Basic eDp5")];
    closed
        .server
        .send(get, &basic, "")
        .await
        .problem(401, "unauthenticated");

    let open = AuthServer::start(Some(Role::Reader)).await;
    open.send("", get).await.expect(404);
    open.send("", "PUT /v1/data/shop/registers/k")
        .await
        .problem(401, "unauthenticated");
    // An invalid key must not fall back to anonymous access, which would make it appear valid.
    open.send("x.y", get).await.problem(401, "unauthenticated");
}

#[tokio::test(start_paused = true)]
async fn node_without_auth_rejects_browser_and_proxy_requests() {
    let access = AccessRules {
        allowed_hosts: Some(Vec::new()),
        ..AccessRules::default()
    };
    let server = start_with(REGIONS, access).await;
    server.call("GET /v1/data").await.expect(200);
    for header in [
        ("Host", "evil.example:8101"),
        ("Origin", "https://evil.example"),
        ("X-Forwarded-For", "10.0.0.1"),
        ("Via", "1.1 proxy"),
    ] {
        let response = server.send("GET /v1/data", &[header], "").await;
        response.problem_containing(403, "forbidden", header.0);
        server.send("GET /health/live", &[header], "").await.expect(200);
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_missing_auth_key_fails_closed() {
    let access = AccessRules {
        allowed_hosts: Some(Vec::new()),
        ..AccessRules::default()
    };
    let node = AuthServer {
        server: start_with(REGIONS, access).await,
        login: String::new(),
    };
    node.send("", "GET /v1/data").await.expect(200);
    node.write_remote(
        atoll_auth::new_key_id(),
        Some(Bytes::from("of a cluster with keys")),
    )
    .await;
    for key in ["", "x.y"] {
        let response = node.send(key, "GET /v1/data").await;
        response.problem_containing(401, "unauthenticated", "auth.key");
    }
    node.send("", "GET /health/live").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn scoped_key_accesses_only_its_namespaces() {
    let node = AuthServer::start(None).await;
    for namespace in ["shop", "bank", "blog"] {
        let target = format!("PUT /v1/data/{namespace}/registers/k");
        node.send(&node.login, &target).await.expect(204);
    }
    let key = node.key("role=writer&namespaces=shop,blog").await;
    let listed = node.send(&key, "GET /v1/data").await.expect(200).json();
    assert_eq!(listed["namespaces"], json!(["blog", "shop"]));
    assert_eq!(listed["usage"].as_array().unwrap().len(), 2);
    for (target, status) in [
        ("GET /v1/data/shop/registers/k", 200),
        ("PUT /v1/data/blog/registers/k", 204),
        ("GET /v1/data/bank/registers/k", 403),
        ("HEAD /v1/data/bank/registers/k", 403),
        ("GET /v1/data/bank/registers", 403),
        ("GET /v1/data/bank", 403),
        // Percent-encoding must not bypass the check.
        ("GET /v1/data/%62ank/registers/k", 403),
        ("POST /v1/data/bank/batch", 403),
        ("GET /v1/data/_iam/registers", 400),
        ("PUT /v1/data/shop", 403),
        ("GET /v1/cluster/keys", 403),
    ] {
        assert_eq!(node.send(&key, target).await.status, status, "{target}");
    }
    let system = node.send(&node.login, "GET /v1/data/_iam/registers").await;
    system.problem(400, "invalid_request");
    let nameless = "POST /v1/cluster/keys?name=%20&role=reader";
    let rejected = node.send(&node.login, nameless).await;
    rejected.problem(400, "invalid_request");
    for query in [
        "role=root",
        "role=admin&namespaces=shop",
        "role=reader&namespaces=",
        "role=reader&namespaces=_iam",
    ] {
        let target = format!("POST /v1/cluster/keys?name=x&{query}");
        node.send(&node.login, &target)
            .await
            .problem(400, "invalid_request");
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_requests_are_checked_against_local_keys() {
    let node = AuthServer::start(None).await;
    let [writer, revoked] = ["role=writer&namespaces=blog", "role=admin"].map(|query| node.key(query));
    let [writer, revoked] = [id_of(&writer.await), id_of(&revoked.await)];
    let revoke = format!("POST /v1/cluster/keys/{revoked}/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    for (principal, is_allowed) in [
        (Principal::Operator, true),
        // An unknown key may have just been created in the forwarding region.
        (Principal::Key(atoll_auth::new_key_id()), true),
        (Principal::Key(writer), false),
        (Principal::Key(revoked), false),
        (Principal::Anonymous, false),
        (Principal::Store, false),
    ] {
        let shop = "shop".parse().unwrap();
        let forwarded = Request {
            principal,
            ..Request::new(shop, Action::Read(Query::Configuration("shop".parse().unwrap())))
        };
        let result = node.forward(forwarded).await;
        assert_eq!(result.is_ok(), is_allowed, "{principal:?}");
        // Only anonymous clients get an error that requests a key.
        let needs_key = matches!(result, Err(RequestError::KeyRequired(_)));
        assert_eq!(needs_key, principal == Principal::Anonymous, "{result:?}");
    }
}
