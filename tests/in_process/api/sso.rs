//! Tests of single sign-on against a scripted provider. They use real time because of its socket.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_auth::oidc::{Providers, code_challenge};
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::Namespace;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::{Principal, RuleId, UserPrincipal};
use atoll_core::model::time::WallTime;
use atoll_node::NodePorts;
use atoll_node::test_kit::ports_on;
use axum::http::{StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::api::access::{AuthServer, START_SECONDS};
use crate::api::audit;
use crate::api::sessions::{browse, cookies};
use crate::harness::api_client::{REGIONS, TestResponse};
use crate::harness::s3_client as s3;
use crate::harness::s3_client::{assert_s3_error, texts};

const SETTINGS: &str = r#"
name = 'corp'
client_id = 'atoll'
algorithms = ['EdDSA']
admin_amr = ['otp']
[[oidc.rule]]
claims = { groups = 'admins' }
role = 'admin'
[[oidc.rule]]
claims = { groups = 'acme' }
role = 'writer'
tenant = 'acme'
policy = '{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "arn:atoll:::shop*"}}'
"#;

fn key_pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

struct FakeProvider {
    issuer: String,
    /// Responses by path. Other paths return 503.
    documents: Arc<Mutex<BTreeMap<&'static str, Value>>>,
    data: TempDir,
}

impl FakeProvider {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let provider = Self {
            issuer: format!("http://{}/", listener.local_addr().unwrap()),
            documents: Arc::default(),
            data: tempfile::tempdir().unwrap(),
        };
        let documents = Arc::clone(&provider.documents);
        let router: axum::Router = axum::Router::new().fallback(move |uri: Uri, _body: String| {
            let document = documents.lock().get(uri.path()).map(Value::to_string);
            std::future::ready(document.ok_or(StatusCode::SERVICE_UNAVAILABLE))
        });
        tokio::spawn(axum::serve(listener, router).into_future());
        provider.publish_key(1);
        provider
    }

    /// Includes unusable keys, which must not invalidate the set (FusionAuth/fusionauth-jwt#80).
    fn publish_key(&self, seed: u8) {
        let url = |path: &str| format!("{}{path}", self.issuer);
        let discovery = json!({"issuer": url(""), "jwks_uri": url("keys"),
            "authorization_endpoint": url("authorize"), "token_endpoint": url("token")});
        let key = |seed, purpose: &str| {
            let x = URL_SAFE_NO_PAD.encode(key_pair(seed).public_key());
            json!({"kty": "OKP", "crv": "Ed25519", "use": purpose, "x": x})
        };
        let keys = json!({"keys": [{"kty": "AKP"}, key(9, "enc"), key(seed, "sig")]});
        self.documents
            .lock()
            .extend([("/.well-known/openid-configuration", discovery), ("/keys", keys)]);
    }

    fn sign(&self, seed: u8, algorithm: &str, overrides: &Value) -> String {
        let mut claims = json!({"iss": self.issuer, "aud": "atoll", "sub": "ada",
            "exp": START_SECONDS + 3600, "groups": ["admins"]});
        claims
            .as_object_mut()
            .unwrap()
            .extend(overrides.as_object().unwrap().clone());
        let parts = [json!({"alg": algorithm}), claims];
        let text = parts
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        format!(
            "{text}.{}",
            URL_SAFE_NO_PAD.encode(key_pair(seed).sign(text.as_bytes()))
        )
    }

    fn token(&self, overrides: &Value) -> String {
        self.sign(1, "EdDSA", overrides)
    }

    /// Sets the response of the token endpoint.
    fn issue(&self, overrides: &Value) {
        let tokens = json!({"id_token": self.token(overrides), "refresh_token": "r"});
        self.documents.lock().insert("/token", tokens);
    }

    async fn node(&self) -> AuthServer {
        self.node_on(ports_on(&Arc::default())).await
    }

    async fn node_on(&self, mut ports: NodePorts) -> AuthServer {
        let text = format!("{REGIONS}[[oidc]]\nissuer = '{}'{SETTINGS}", self.issuer);
        let config = ClusterConfig::parse("regions.toml", &text).unwrap();
        ports.access.providers = Arc::new(Providers::new(&config.oidc, self.data.path()));
        AuthServer::start_on(None, ports).await
    }

    /// Runs the code flow and returns the response to the callback.
    async fn sign_in(&self, node: &AuthServer, query: &str, mut claims: Value) -> TestResponse {
        let started = browse(node, "", &format!("GET /v1/auth/login?provider=corp&{query}"), "").await;
        let nonce = json!(parameter(&started, "nonce"));
        claims.as_object_mut().unwrap().entry("nonce").or_insert(nonce);
        self.issue(&claims);
        let callback = format!(
            "GET /v1/auth/callback?code=c&extra=1&state={}",
            parameter(&started, "state")
        );
        let cookie = cookies(&started);
        for (cookie, suffix) in [("", ""), (cookie.as_str(), "x"), (cookie.as_str(), "&iss=other")] {
            let forged = browse(node, cookie, &format!("{callback}{suffix}"), "").await;
            assert!(parameter(&forged, "login_error").contains("started elsewhere"));
        }
        browse(node, &cookie, &callback, "").await.expect(303)
    }
}

/// Returns a query parameter of a redirect.
fn parameter(response: &TestResponse, name: &str) -> String {
    let (_, query) = response.header("location").split_once('?').unwrap();
    let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
    found.unwrap_or_else(|| panic!("{response:?}")).1.into_owned()
}

async fn assume_role(node: &AuthServer, token: &str) -> TestResponse {
    let body = format!("Action=AssumeRoleWithWebIdentity&RoleArn=any&WebIdentityToken={token}%0A");
    s3::send(&node.server.node, "POST /", &[], body).await
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let provider = FakeProvider::start().await;
    let node = provider.node().await;
    for (claims, status) in [
        // The audience can be a list (awslabs/aws-jwt-verify#13).
        (json!({"aud": ["other", "atoll"], "nbf": START_SECONDS + 30}), 200),
        (json!({"aud": "other"}), 401),
        (json!({"aud": null}), 401),
        (json!({"iss": "https://other"}), 401),
        (json!({"exp": START_SECONDS}), 401),
        (json!({"exp": null}), 401),
        (json!({"nbf": START_SECONDS + 3000}), 401),
        (json!({"nbf": "9999999999"}), 401),
        (json!({"sub": ""}), 401),
        (json!({"events": {}}), 401),
        (json!({"groups": []}), 403),
    ] {
        let token = provider.token(&claims);
        assert_eq!(node.send(&token, "GET /v1/data").await.status, status, "{claims}");
        assert_eq!(assume_role(&node, &token).await.status, status, "{claims}");
    }
    for (seed, algorithm, reason) in [
        (1, "none", "no public-key signature"),
        (1, "HS256", "no public-key signature"),
        (1, "RS256", "not allowed"),
        (9, "EdDSA", "invalid signature"),
    ] {
        let response = node
            .send(&provider.sign(seed, algorithm, &json!({})), "GET /v1/data")
            .await;
        response.problem_containing(401, "unauthenticated", reason);
    }
    assert_s3_error(
        &assume_role(&node, &node.login).await,
        401,
        "InvalidIdentityToken",
    );
}

/// Covers minio/minio#10359 and minio/minio#21313.
#[tokio::test]
async fn key_rotation_and_outages_need_no_intervention() {
    let provider = FakeProvider::start().await;
    let [old, new] = [1, 2].map(|seed| provider.sign(seed, "EdDSA", &json!({})));
    provider.documents.lock().clear();
    let node = provider.node().await;
    node.send(&node.login, "GET /v1/data").await.expect(200);
    node.send(&old, "GET /v1/data").await.expect(503);
    for (seed, token) in [(1, &old), (2, &new)] {
        provider.publish_key(seed);
        node.send(token, "GET /v1/data").await.expect(200);
    }
    provider.documents.lock().clear();
    node.send(&old, "GET /v1/data").await.expect(401);
    for node in [node, provider.node().await] {
        node.send(&new, "GET /v1/data").await.expect(200);
    }
}

#[tokio::test]
async fn claims_determine_permissions_and_the_audit_log_has_the_subject() {
    let provider = FakeProvider::start().await;
    let (ports, log) = audit::ports(provider.data.path());
    let node = provider.node_on(ports).await;
    let [weak, admin, acme] = [
        json!({}),
        json!({"amr": ["pwd", "otp"]}),
        json!({"groups": "acme"}),
    ]
    .map(|claims| provider.token(&claims));
    let denied = node.send(&weak, "GET /v1/cluster/keys").await;
    denied.problem_containing(403, "forbidden", "multi-factor");
    for (token, target, status) in [
        (&admin, "GET /v1/cluster/keys", 200),
        (&acme, "PUT /v1/data/shop/registers/k", 204),
        (&acme, "PUT /v1/data/bank/registers/k", 403),
        (&weak, "GET /v1/data/acme%2Fshop/registers/k", 200),
    ] {
        node.send(token, target).await.expect(status);
    }
    assert_eq!(
        texts(&assume_role(&node, &acme).await, "SubjectFromWebIdentityToken"),
        ["ada"]
    );
    let text = audit::text(provider.data.path(), &log).await;
    assert!(
        text.contains("sts.AssumeRoleWithWebIdentity") && !text.contains(&acme),
        "{text}"
    );
    assert!(
        text.lines().all(|line| line.contains(r#""subject":"corp:ada""#)),
        "{text}"
    );
}

#[tokio::test]
async fn forwarded_requests_are_checked_against_local_rules() {
    let provider = FakeProvider::start().await;
    let node = provider.node().await;
    let providers = &node.server.node.handles().access.rules.providers;
    let token = provider.token(&json!({"groups": "acme"}));
    let session = providers.authenticate(&token, WallTime::default()).await.unwrap();
    let user = session.user().unwrap().principal;
    let unknown = UserPrincipal {
        rule: RuleId::new("other", []),
        ..user
    };
    for (user, name, is_allowed) in [
        (user, "acme/shop", true),
        (user, "acme/bank", false),
        (user, "shop", false),
        (unknown, "acme/shop", false),
    ] {
        let namespace: Namespace = name.parse().unwrap();
        let request = Request {
            principal: Principal::User(user),
            ..Request::new(namespace.clone(), Action::Read(Query::Configuration(namespace)))
        };
        assert_eq!(node.forward(request).await.is_ok(), is_allowed, "{name}");
    }
}

#[tokio::test]
async fn console_signs_in_with_the_code_flow() {
    let provider = FakeProvider::start().await;
    let node = provider.node().await;
    // The cookie must not grow with the claims (argoproj/argo-cd#25414).
    let groups = vec!["acme"; 2000];
    for (requested, location) in [
        ("/console/%23/jobs", "/console/#/jobs"),
        ("//evil.example", "/console/"),
        ("/console/../v1/data/shop/registers/page", "/console/"),
        ("/console/%252e%252e/v1/data", "/console/"),
    ] {
        let finished = provider
            .sign_in(
                &node,
                &format!("return_to={requested}"),
                json!({"groups": groups}),
            )
            .await;
        assert_eq!(finished.header("location"), location);
        let session = browse(&node, &cookies(&finished), "GET /v1/auth/session", "")
            .await
            .json();
        assert_eq!(
            [&session["kind"], &session["name"], &session["tenant"]],
            ["oidc", "ada", "acme"]
        );
    }
    for claims in [
        json!({"nonce": "old"}),
        json!({"azp": "other"}),
        json!({"groups": []}),
    ] {
        let finished = provider.sign_in(&node, "", claims).await;
        assert!(finished.header("location").starts_with("/console/?login_error="));
        assert_eq!(cookies(&finished), "atoll_login=");
    }
}

#[tokio::test]
async fn native_client_needs_its_verifier_and_refresh_applies_new_claims() {
    let provider = FakeProvider::start().await;
    let node = provider.node().await;
    let query = format!("port=7&code_challenge={}", code_challenge("right"));
    let finished = provider.sign_in(&node, &query, json!({"amr": ["otp"]})).await;
    assert!(finished.header("location").starts_with("http://127.0.0.1:7/?"));
    let post = async |body: &Value| browse(&node, "", "POST /v1/auth/token", &body.to_string()).await;
    let code = parameter(&finished, "code");
    let grant =
        |verifier: &str| json!({"grant_type": "authorization_code", "code": code, "code_verifier": verifier});
    post(&grant("wrong")).await.expect(401);
    let tokens = post(&grant("right")).await.expect(200).json();
    let refresh_token = tokens["refresh_token"].as_str().unwrap();
    node.send(&format!("session.{refresh_token}"), "GET /v1/data")
        .await
        .expect(401);
    let refresh = json!({"grant_type": "refresh_token", "refresh_token": refresh_token});
    for (claims, status) in [(json!({}), 200), (json!({"groups": "acme"}), 403)] {
        provider.issue(&claims);
        let renewed = post(&refresh).await.expect(200).json();
        node.send(renewed["access_token"].as_str().unwrap(), "GET /v1/cluster/keys")
            .await
            .expect(status);
    }
    provider.issue(&json!({"sub": "eve"}));
    post(&refresh).await.expect(401);
    provider.documents.lock().clear();
    post(&refresh).await.expect(503);
}
