//! Tests for reloading certificates on a running endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_runtime::env::link_conformance::within;
use atoll_runtime::env::{Connection, LinkError, Network as _, TlsCredentialStatus};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use super::QuicNetwork;
use super::certificates::{Validity, create_ca};
use super::test_network::{DAY, TestNetwork, bind_with, cluster, dial_target, last_rejection_reason};

/// A clock that runs ahead by an adjustable number of days.
#[derive(Debug, Default)]
struct DaysAhead(AtomicU32);

impl TimeProvider for DaysAhead {
    fn current_time(&self) -> Option<UnixTime> {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let ahead = DAY * self.0.load(Ordering::Relaxed);
        Some(UnixTime::since_unix_epoch(since_epoch + ahead))
    }
}

/// Binds a node that reloads its certificate files every 5 ms.
fn bind(cluster: &TestNetwork, region: &str, node: &str) -> Arc<QuicNetwork> {
    bind_at(&Arc::default(), cluster, region, node)
}

fn bind_at(time: &Arc<DaysAhead>, cluster: &TestNetwork, region: &str, node: &str) -> Arc<QuicNetwork> {
    cluster.issue(region, node, 365);
    let mut config = cluster.config(node);
    config.certificates_read_interval = Duration::from_millis(5);
    config.time = Arc::<DaysAhead>::clone(time);
    Arc::new(bind_with(&config).unwrap())
}

/// Waits until a node's credentials satisfy the predicate, and returns them.
async fn wait_for_credentials(
    network: &QuicNetwork,
    predicate: impl Fn(&TlsCredentialStatus) -> bool,
) -> TlsCredentialStatus {
    let read_credentials = network.credentials();
    within(async {
        loop {
            let credentials = read_credentials();
            if predicate(&credentials) {
                return credentials;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

async fn connect(from: &QuicNetwork, to: &QuicNetwork) -> (Arc<dyn Connection>, Arc<dyn Connection>) {
    let target = dial_target(to);
    let (dialed, accepted) = tokio::join!(from.dial(&target), to.accept());
    (dialed.unwrap(), accepted.unwrap())
}

fn add_ca(cluster: &TestNetwork, days: u32) {
    let validity = Validity::days(SystemTime::now(), days).unwrap();
    let pair = create_ca("dev".parse().unwrap(), validity).unwrap();
    cluster.certificates.add_ca(&pair).unwrap();
}

#[tokio::test]
async fn ca_rotation_closes_only_connections_using_old_ca() {
    let cluster = cluster();
    let us = bind(&cluster, "us-east", "us-east-1");
    let eu = bind(&cluster, "eu-west", "eu-west-1");
    let (old, old_remote) = connect(&us, &eu).await;
    let before = wait_for_credentials(&us, |credentials| credentials.authorities.len() == 1).await;
    assert!(
        before.authorities[0].issued_local_certificate && before.authorities[0].connections == 1,
        "{before:?}"
    );

    add_ca(&cluster, 3650);
    for node in [&us, &eu] {
        wait_for_credentials(node, |credentials| credentials.authorities.len() == 2).await;
    }
    // Reissue one node at a time, so that the nodes temporarily use different CAs.
    cluster.issue("us-east", "us-east-1", 365);
    wait_for_credentials(&us, |credentials| {
        credentials.authorities[1].issued_local_certificate
    })
    .await;
    let (_mixed, _mixed_remote) = connect(&eu, &us).await;
    cluster.issue("eu-west", "eu-west-1", 365);
    wait_for_credentials(&eu, |credentials| {
        credentials.authorities[1].issued_local_certificate
    })
    .await;
    let (new, new_remote) = connect(&us, &eu).await;
    let both = wait_for_credentials(&us, |_| true).await;
    let counts = both.authorities.iter().map(|ca| ca.connections);
    assert_eq!(
        counts.collect::<Vec<_>>(),
        [2, 1],
        "us-east's connections, counted by the CA of the peer's certificate"
    );

    assert_eq!(cluster.certificates.retire_cas(SystemTime::now()).unwrap(), 1);
    for node in [&us, &eu] {
        wait_for_credentials(node, |credentials| credentials.authorities.len() == 1).await;
    }
    let (local_error, remote_error) = within(async { tokio::join!(old.closed(), old_remote.closed()) }).await;
    let has_reason = |error: &LinkError| error.to_string().contains("no longer trusted");
    assert!(
        has_reason(&local_error) && has_reason(&remote_error),
        "{local_error} {remote_error}"
    );
    // Connections that use the new CA stay open.
    let mut stream = new.open_stream().await.unwrap();
    stream.sender.send("still here".into()).await.unwrap();
    let mut accepted = new_remote.accept_stream().await.unwrap();
    assert_eq!(accepted.receiver.receive().await.unwrap().unwrap(), "still here");
}

#[tokio::test]
async fn expired_ca_keeps_connections_until_retired() {
    let cluster = cluster();
    let time = Arc::default();
    let us = bind_at(&time, &cluster, "us-east", "us-east-1");
    let eu = bind_at(&time, &cluster, "eu-west", "eu-west-1");
    let (old, old_remote) = connect(&us, &eu).await;
    add_ca(&cluster, 7300);
    cluster.issue("us-east", "us-east-1", 7300);
    cluster.issue("eu-west", "eu-west-1", 7300);
    let is_ready = |credentials: &TlsCredentialStatus| {
        credentials
            .authorities
            .get(1)
            .is_some_and(|ca| ca.issued_local_certificate)
    };
    for node in [&us, &eu] {
        wait_for_credentials(node, is_ready).await;
    }
    time.0.store(3651, Ordering::Relaxed);
    for node in [&us, &eu] {
        wait_for_credentials(node, |credentials| credentials.authorities.len() == 1).await;
    }
    let mut stream = old.open_stream().await.unwrap();
    stream.sender.send("still here".into()).await.unwrap();
    let mut accepted = old_remote.accept_stream().await.unwrap();
    assert_eq!(accepted.receiver.receive().await.unwrap().unwrap(), "still here");

    cluster.certificates.retire_cas(SystemTime::now()).unwrap();
    within(async { tokio::join!(old.closed(), old_remote.closed()) }).await;
}

#[tokio::test]
async fn invalid_files_are_reported_and_not_loaded() {
    let cluster = cluster();
    let us = bind(&cluster, "us-east", "us-east-1");
    let eu = bind(&cluster, "eu-west", "eu-west-1");
    let files = cluster.certificates.node("us-east-1".parse().unwrap());
    let good = std::fs::read(&files.key).unwrap();
    for (bad, expected) in [
        ("", "us-east-1.key contains no private key"),
        ("-----BEGIN ENCRYPTED PRIVATE KEY-----", "encrypted"),
    ] {
        std::fs::write(&files.key, bad).unwrap();
        let has_error = |credentials: &TlsCredentialStatus| {
            credentials
                .error
                .as_ref()
                .is_some_and(|error| error.contains(expected))
        };
        wait_for_credentials(&us, has_error).await;
        connect(&us, &eu).await;
    }
    // Another node's certificate is not accepted as a renewal.
    let peer_files = cluster.certificates.node("eu-west-1".parse().unwrap());
    std::fs::copy(&peer_files.key, &files.key).unwrap();
    let original = std::fs::read(&files.certificate).unwrap();
    std::fs::copy(&peer_files.certificate, &files.certificate).unwrap();
    let has_error = |credentials: &TlsCredentialStatus| {
        credentials
            .error
            .as_ref()
            .is_some_and(|error| error.contains("certificate of node eu-west-1"))
    };
    wait_for_credentials(&us, has_error).await;
    std::fs::write(&files.key, good).unwrap();
    std::fs::write(&files.certificate, original).unwrap();
    wait_for_credentials(&us, |credentials| credentials.error.is_none()).await;
    connect(&eu, &us).await;
}

#[tokio::test]
async fn revocation_closes_and_blocks_connections_until_reissue() {
    let cluster = cluster();
    let us = bind(&cluster, "us-east", "us-east-1");
    let eu = bind(&cluster, "eu-west", "eu-west-1");
    let (dialed, accepted) = connect(&eu, &us).await;
    // Certificate issue times have a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    cluster
        .certificates
        .revoke("eu-west-1", SystemTime::now())
        .unwrap();
    let is_revoked = |error: &dyn std::fmt::Display| error.to_string().contains("revoked");
    let (local_error, remote_error) =
        within(async { tokio::join!(dialed.closed(), accepted.closed()) }).await;
    assert!(
        is_revoked(&local_error) && is_revoked(&remote_error),
        "{local_error} {remote_error}"
    );
    let rejection = within(eu.dial(&dial_target(&us))).await.err().unwrap();
    assert!(
        is_revoked(&rejection) && is_revoked(&last_rejection_reason(&us).await),
        "{rejection}"
    );
    wait_for_credentials(&us, |credentials| credentials.revoked_connections == 2).await;
    let restarted = bind_with(&cluster.config("eu-west-1")).err().unwrap();
    assert!(is_revoked(&restarted), "{restarted}");

    // The revocation list survives changes to the CAs.
    add_ca(&cluster, 3650);
    cluster.issue("eu-west", "eu-west-1", 365);
    within(async {
        while eu.dial(&dial_target(&us)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    let listed = std::fs::read_to_string(cluster.certificates.ca_certificate()).unwrap();
    assert!(listed.contains("revoked eu-west-1 before "), "{listed}");
}
