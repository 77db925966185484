//! Tests that invalid handshakes fail and that both sides report the reason.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_runtime::env::LinkError;
use atoll_runtime::env::link_conformance::{dial_error, target};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use super::certificates::{CertificateError, NodeCertificates};
use super::test_network::{
    DAY, TestNetwork, bind_with, cluster, dial_target, last_rejection_reason, test_node,
};
use super::{BindError, QuicNetwork};

/// Asserts that the handshake fails and that each side's error contains the expected fragments.
async fn assert_rejected(
    dialer: &Arc<QuicNetwork>,
    acceptor: &QuicNetwork,
    dialer_fragments: &[&str],
    acceptor_fragments: &[&str],
) {
    let error = dial_error(&test_node(dialer), &dial_target(acceptor)).await;
    assert!(matches!(error, LinkError::Handshake(_)), "{error:?}");
    let dialer_error = error.to_string();
    let acceptor_error = last_rejection_reason(acceptor).await;
    for fragment in dialer_fragments {
        assert!(
            dialer_error.contains(fragment),
            "{fragment:?} is not in {dialer_error:?}"
        );
    }
    for fragment in acceptor_fragments {
        assert!(
            acceptor_error.contains(fragment),
            "{fragment:?} is not in {acceptor_error:?}"
        );
    }
}

#[tokio::test]
async fn foreign_ca_is_rejected_despite_same_cluster_name() {
    let trusted = TestNetwork::new("dev");
    let foreign = TestNetwork::new("dev");
    let acceptor = trusted.bind("eu-west", "eu-west-1");
    let dialer = foreign.bind("us-east", "us-east-1");
    assert_rejected(
        &dialer,
        &acceptor,
        &["the peer's certificate was not issued by the cluster's CA"],
        &[
            "the peer rejected this node's certificate",
            "not issued by the cluster's CA",
        ],
    )
    .await;
}

#[tokio::test]
async fn acceptor_rejects_certificate_from_foreign_ca() {
    // The dialer trusts the acceptor's CA but presents a certificate from another CA, so only the
    // acceptor's verification fails.
    let trusted = TestNetwork::new("dev");
    let foreign = TestNetwork::new("dev");
    let acceptor = trusted.bind("eu-west", "eu-west-1");
    foreign.issue("us-east", "us-east-1", 365);
    let mut config = foreign.config("us-east-1");
    let untrusted = NodeCertificates::load(&config.certificates, SystemTime::now()).unwrap();
    trusted.issue("us-east", "us-east-1", 365);
    config.certificates = trusted.certificates.node("us-east-1".parse().unwrap());
    let dialer = bind_with(&config).unwrap();
    let mut certificates = NodeCertificates::load(&config.certificates, SystemTime::now()).unwrap();
    certificates.chain = untrusted.chain;
    certificates.key = untrusted.key;
    dialer.override_certificates(certificates);
    assert_rejected(
        &Arc::new(dialer),
        &acceptor,
        &[
            "the peer rejected this node's certificate",
            "not issued by the cluster's CA",
        ],
        &["the peer's certificate was not issued by the cluster's CA"],
    )
    .await;
}

/// A clock that runs ahead by a fixed offset.
#[derive(Debug)]
struct SkewedClock(Duration);

impl TimeProvider for SkewedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + self.0,
        ))
    }
}

/// Binds a node with a one-year certificate and a clock that is 30 days ahead.
fn bind_ahead(cluster: &TestNetwork, region: &str, node: &str) -> Arc<QuicNetwork> {
    cluster.issue(region, node, 365);
    let mut config = cluster.config(node);
    config.time = Arc::new(SkewedClock(DAY * 30));
    Arc::new(bind_with(&config).unwrap())
}

#[tokio::test]
async fn expired_acceptor_certificate_is_reported_on_both_sides() {
    let cluster = cluster();
    cluster.issue("eu-west", "eu-west-1", 7);
    let acceptor = bind_with(&cluster.config("eu-west-1")).unwrap();
    let dialer = bind_ahead(&cluster, "us-east", "us-east-1");
    assert_rejected(
        &dialer,
        &acceptor,
        &[
            "the peer's certificate has expired",
            "atoll certs issue",
            "eu-west-1 of eu-west",
            "127.0.0.1",
        ],
        &[
            "the peer rejected this node's certificate",
            "has expired",
            "atoll certs issue",
        ],
    )
    .await;
}

#[tokio::test]
async fn expired_dialer_certificate_is_reported_on_both_sides() {
    let cluster = cluster();
    let acceptor = bind_ahead(&cluster, "eu-west", "eu-west-1");
    cluster.issue("us-east", "us-east-1", 7);
    let dialer = Arc::new(bind_with(&cluster.config("us-east-1")).unwrap());
    assert_rejected(
        &dialer,
        &acceptor,
        &[
            "the peer rejected this node's certificate",
            "has expired",
            "atoll certs issue",
        ],
        &[
            "the peer's certificate has expired",
            "expired at 20",
            "on the peer with `atoll certs issue",
        ],
    )
    .await;
}

#[tokio::test]
async fn expired_certificate_is_rejected_at_startup() {
    let cluster = cluster();
    cluster.issue("us-east", "us-east-1", 7);
    let mut config = cluster.config("us-east-1");
    config.time = Arc::new(SkewedClock(DAY * 30));
    let error = bind_with(&config).err().unwrap();
    assert!(
        matches!(error, BindError::Certificates(CertificateError::Expired { .. })),
        "{error}"
    );
    for fragment in [
        "us-east-1.pem expired at 20",
        "atoll certs issue --region us-east --node us-east-1",
        "--force",
    ] {
        assert!(error.to_string().contains(fragment), "{error}");
    }
}

#[tokio::test]
async fn wrong_peer_identity_is_reported_on_both_sides() {
    let cluster = cluster();
    for (region, node) in [("eu-west", "eu-west-2"), ("ap-south", "eu-west-1")] {
        let acceptor = cluster.bind("eu-west", "eu-west-1");
        let dialer = cluster.bind("us-east", "us-east-1");
        let intended = target(region, node, &acceptor.local_address().to_string());
        let error = dial_error(&test_node(&dialer), &intended).await.to_string();
        for fragment in [
            &format!("{node}.{region}.dev.atoll"),
            "eu-west-1.eu-west.dev.atoll",
            "regions.toml",
        ] {
            assert!(error.contains(fragment), "{fragment:?} is not in {error:?}");
        }
        let rejection = last_rejection_reason(&acceptor).await;
        for fragment in [
            "the peer rejected this node's certificate",
            &format!("{node}.{region}.dev.atoll"),
        ] {
            assert!(
                rejection.contains(fragment),
                "{fragment:?} is not in {rejection:?}"
            );
        }
    }
}
