//! Anonymous clients cannot exhaust a node or its identity provider with forged tokens.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use crate::harness::tenants::{Tenants, connect, exchange, expect, head};
use crate::harness::{check, wait_until};

const TRUSTED: u8 = 1;
const FORGER: u8 = 2;

fn key_pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n")
}

/// A node with a slow identity provider.
struct Setup {
    node: Tenants,
    issuer: String,
    /// Number of requests to the provider. A complete fetch of the keys takes two.
    requests: Arc<AtomicU64>,
}

impl Setup {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}/", listener.local_addr().unwrap());
        let x = URL_SAFE_NO_PAD.encode(key_pair(TRUSTED).public_key());
        let key = json!({"kty": "OKP", "crv": "Ed25519", "x": x});
        let document = json!({"issuer": issuer, "jwks_uri": issuer, "keys": [key]});
        let requests = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&requests);
        let router: axum::Router = axum::Router::new().fallback(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            let text = document.to_string();
            async move {
                tokio::time::sleep(Duration::from_millis(300)).await;
                text
            }
        });
        tokio::spawn(axum::serve(listener, router).into_future());
        let tables = format!(
            "[[oidc]]\nname = 'corp'\nissuer = '{issuer}'\nclient_id = 'atoll'\nalgorithms = ['EdDSA']\n\
             [[oidc.rule]]\nclaims = {{ sub = 'ada' }}\nrole = 'reader'\n"
        );
        let node = Tenants::start(1, 1, &tables).await;
        let setup = Self {
            node,
            issuer,
            requests,
        };
        setup.send(200, &setup.token(TRUSTED, "", "")).await;
        setup
    }

    /// Signs a token whose header and claims each have an additional array with the given items.
    fn token(&self, seed: u8, header: &str, claims: &str) -> String {
        let issuer = &self.issuer;
        let header = format!(r#"{{"alg":"EdDSA","x":[{header}]}}"#);
        let claims =
            format!(r#"{{"iss":"{issuer}","aud":"atoll","sub":"ada","exp":9999999999,"x":[{claims}]}}"#);
        let text = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part))
            .join(".");
        let signature = URL_SAFE_NO_PAD.encode(key_pair(seed).sign(text.as_bytes()));
        format!("{text}.{signature}")
    }

    async fn send(&self, status: u16, token: &str) {
        expect(status, self.node.http, "GET /v1/data", &bearer(token), b"").await;
    }

    fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

/// Also covers tokens that consist of periods (ziflex/lecho#35).
#[tokio::test(flavor = "multi_thread")]
async fn forged_tokens_use_little_memory() {
    let setup = Setup::start().await;
    let nested = format!("{}0{}", r#"{"":"#.repeat(100), "}".repeat(100));
    let nested = [nested.as_str(); 40].join(",");
    let tokens = [
        setup.token(FORGER, &nested, ""),
        setup.token(FORGER, "", &nested),
        format!("a{}a", ".".repeat(25_000)),
    ];
    let node = setup.node.cluster.us();
    let before = node.peak_memory_bytes();
    let ordinary = setup.token(TRUSTED, "", &format!("\"{}\"", "g".repeat(4000)));
    let attack = async |token: &str| {
        let form = format!("Action=AssumeRoleWithWebIdentity&RoleArn=any&WebIdentityToken={token}");
        let authorization = bearer(token);
        let sts = exchange(connect(setup.node.s3).await, "POST /", "", form.as_bytes());
        let native = exchange(
            connect(setup.node.http).await,
            "GET /v1/data",
            &authorization,
            b"",
        );
        // Large tokens are shed once their pool is full.
        for (status, response) in join_all([sts, native]).await {
            assert!([401, 503].contains(&status), "{response}");
        }
        setup.send(200, &ordinary).await;
    };
    join_all(tokens.iter().cycle().take(90).map(|token| attack(token))).await;
    let growth_mib = node.peak_memory_bytes().saturating_sub(before) >> 20;
    assert!(growth_mib < 100, "the peak memory grew by {growth_mib} MiB");

    let names: Vec<String> = (0..5000).map(|name: u32| name.to_string()).collect();
    let form = format!("Action=AssumeRoleWithWebIdentity&{}", names.join("&"));
    expect(400, setup.node.s3, "POST /", "", form.as_bytes()).await;
}

/// Covers spring-attic/spring-security-oauth#1793.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_forged_tokens_spares_the_provider_and_valid_tokens() {
    let setup = Setup::start().await;
    let forged = bearer(&setup.token(FORGER, "", ""));
    let valid = setup.token(TRUSTED, "", "");
    let started = Instant::now();
    let before = setup.requests();
    let attack = async || {
        let stream = connect(setup.node.http).await;
        let (status, response) = exchange(stream, "GET /v1/data", &forged, b"").await;
        assert!(matches!(status, 401 | 503), "{response}");
    };
    tokio::join!(join_all((0..300).map(|_| attack())), setup.send(200, &valid));
    assert!(setup.requests() - before <= 2 * (started.elapsed().as_secs() + 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_disconnects_does_not_cancel_the_key_fetch() {
    let setup = Setup::start().await;
    let before = setup.requests();
    let request = head("GET /v1/data", &bearer(&setup.token(FORGER, "", "")), 0);
    let mut stream = connect(setup.node.http).await;
    stream.write_all(request.as_bytes()).await.unwrap();
    wait_until("the fetch starts", async || {
        check(setup.requests() > before, setup.requests())
    })
    .await;
    drop(stream);
    wait_until("the fetch continues", async || {
        check(setup.requests() > before + 1, setup.requests())
    })
    .await;
}
