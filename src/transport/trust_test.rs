//! Tests for reloading certificates on a running endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use crate::ports::link::{Connection, Credentials, LinkError, Network as _};
use crate::ports::link_conformance::within;

use super::QuicNetwork;
use super::certificates::{Validity, create_authority};
use super::test_cluster::{Cluster, DAY, cluster, refusal, target_of};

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
fn bind(cluster: &Cluster, region: &str, node: &str) -> Arc<QuicNetwork> {
    bind_at(&Arc::default(), cluster, region, node)
}

fn bind_at(time: &Arc<DaysAhead>, cluster: &Cluster, region: &str, node: &str) -> Arc<QuicNetwork> {
    cluster.issue(region, node, 365);
    let mut config = cluster.config(node);
    config.certificates_read_interval = Duration::from_millis(5);
    config.time = Arc::<DaysAhead>::clone(time);
    Arc::new(QuicNetwork::bind(&config).unwrap())
}

/// Waits until a node's credentials satisfy the predicate, and returns them.
async fn shows(network: &QuicNetwork, is_wanted: impl Fn(&Credentials) -> bool) -> Credentials {
    let show = network.credentials();
    within(async {
        loop {
            let credentials = show();
            if is_wanted(&credentials) {
                return credentials;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

async fn connect(from: &QuicNetwork, to: &QuicNetwork) -> (Arc<dyn Connection>, Arc<dyn Connection>) {
    let target = target_of(to);
    let (dialled, accepted) = tokio::join!(from.dial(&target), to.accept());
    (dialled.unwrap(), accepted.unwrap())
}

fn add_authority(cluster: &Cluster, days: u32) {
    let validity = Validity::days(SystemTime::now(), days).unwrap();
    let pair = create_authority("dev".parse().unwrap(), validity).unwrap();
    cluster.certificates.add_authority(&pair).unwrap();
}

#[tokio::test]
async fn an_authority_takes_the_place_of_another_and_only_what_rests_on_the_old_one_ends() {
    let cluster = cluster();
    let (us, eu) = (
        bind(&cluster, "us-east", "us-east-1"),
        bind(&cluster, "eu-west", "eu-west-1"),
    );
    let (old, old_there) = connect(&us, &eu).await;
    let before = shows(&us, |credentials| credentials.authorities.len() == 1).await;
    assert!(
        before.authorities[0].issued_own && before.authorities[0].connections == 1,
        "{before:?}"
    );

    add_authority(&cluster, 3650);
    for node in [&us, &eu] {
        shows(node, |credentials| credentials.authorities.len() == 2).await;
    }
    // Reissue one node at a time, so that the nodes temporarily use different CAs.
    cluster.issue("us-east", "us-east-1", 365);
    shows(&us, |credentials| credentials.authorities[1].issued_own).await;
    let (_mixed, _mixed_there) = connect(&eu, &us).await;
    cluster.issue("eu-west", "eu-west-1", 365);
    shows(&eu, |credentials| credentials.authorities[1].issued_own).await;
    let (new, new_there) = connect(&us, &eu).await;
    let both = shows(&us, |_| true).await;
    let counts = both.authorities.iter().map(|authority| authority.connections);
    assert_eq!(
        counts.collect::<Vec<_>>(),
        [2, 1],
        "us-east's connections, counted by the CA of the peer's certificate"
    );

    assert_eq!(
        cluster
            .certificates
            .retire_authorities(SystemTime::now())
            .unwrap(),
        1
    );
    for node in [&us, &eu] {
        shows(node, |credentials| credentials.authorities.len() == 1).await;
    }
    let (here, there) = within(async { tokio::join!(old.closed(), old_there.closed()) }).await;
    let says_why = |error: &LinkError| error.to_string().contains("no longer trusted");
    assert!(says_why(&here) && says_why(&there), "{here} {there}");
    // Connections that use the new CA stay open.
    let mut stream = new.open_stream().await.unwrap();
    stream.sender.send("still here".into()).await.unwrap();
    let mut accepted = new_there.accept_stream().await.unwrap();
    assert_eq!(accepted.receiver.receive().await.unwrap().unwrap(), "still here");
}

#[tokio::test]
async fn an_authority_that_only_expires_ends_no_connection_until_it_is_taken_out() {
    let (cluster, time) = (cluster(), Arc::default());
    let (us, eu) = (
        bind_at(&time, &cluster, "us-east", "us-east-1"),
        bind_at(&time, &cluster, "eu-west", "eu-west-1"),
    );
    let (old, old_there) = connect(&us, &eu).await;
    add_authority(&cluster, 7300);
    cluster.issue("us-east", "us-east-1", 7300);
    cluster.issue("eu-west", "eu-west-1", 7300);
    let is_ready = |credentials: &Credentials| {
        credentials
            .authorities
            .get(1)
            .is_some_and(|authority| authority.issued_own)
    };
    for node in [&us, &eu] {
        shows(node, is_ready).await;
    }
    time.0.store(3651, Ordering::Relaxed);
    for node in [&us, &eu] {
        shows(node, |credentials| credentials.authorities.len() == 1).await;
    }
    let mut stream = old.open_stream().await.unwrap();
    stream.sender.send("still here".into()).await.unwrap();
    let mut accepted = old_there.accept_stream().await.unwrap();
    assert_eq!(accepted.receiver.receive().await.unwrap().unwrap(), "still here");

    cluster
        .certificates
        .retire_authorities(SystemTime::now())
        .unwrap();
    within(async { tokio::join!(old.closed(), old_there.closed()) }).await;
}

#[tokio::test]
async fn files_that_cannot_be_used_change_nothing_and_are_named() {
    let cluster = cluster();
    let (us, eu) = (
        bind(&cluster, "us-east", "us-east-1"),
        bind(&cluster, "eu-west", "eu-west-1"),
    );
    let files = cluster.certificates.node("us-east-1".parse().unwrap());
    let good = std::fs::read(&files.key).unwrap();
    for (bad, words) in [
        ("", "us-east-1.key contains no private key"),
        ("-----BEGIN ENCRYPTED PRIVATE KEY-----", "encrypted"),
    ] {
        std::fs::write(&files.key, bad).unwrap();
        let says = |credentials: &Credentials| {
            credentials
                .error
                .as_ref()
                .is_some_and(|error| error.contains(words))
        };
        shows(&us, says).await;
        connect(&us, &eu).await;
    }
    // Another node's certificate is not accepted as a renewal.
    let others = cluster.certificates.node("eu-west-1".parse().unwrap());
    std::fs::copy(&others.key, &files.key).unwrap();
    let own = std::fs::read(&files.certificate).unwrap();
    std::fs::copy(&others.certificate, &files.certificate).unwrap();
    let says = |credentials: &Credentials| {
        credentials
            .error
            .as_ref()
            .is_some_and(|error| error.contains("certificate of node eu-west-1"))
    };
    shows(&us, says).await;
    std::fs::write(&files.key, good).unwrap();
    std::fs::write(&files.certificate, own).unwrap();
    shows(&us, |credentials| credentials.error.is_none()).await;
    connect(&eu, &us).await;
}

#[tokio::test]
async fn a_revoked_certificate_ends_its_connections_and_makes_none_until_another_takes_its_place() {
    let cluster = cluster();
    let (us, eu) = (
        bind(&cluster, "us-east", "us-east-1"),
        bind(&cluster, "eu-west", "eu-west-1"),
    );
    let (dialled, accepted) = connect(&eu, &us).await;
    // Certificate issue times have a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    cluster
        .certificates
        .revoke("eu-west-1", SystemTime::now())
        .unwrap();
    let is_revoked = |error: &dyn std::fmt::Display| error.to_string().contains("revoked");
    let (here, there) = within(async { tokio::join!(dialled.closed(), accepted.closed()) }).await;
    assert!(is_revoked(&here) && is_revoked(&there), "{here} {there}");
    let refused = within(eu.dial(&target_of(&us))).await.err().unwrap();
    assert!(
        is_revoked(&refused) && is_revoked(&refusal(&us).await),
        "{refused}"
    );
    shows(&us, |credentials| credentials.revoked_connections == 2).await;
    let restarted = QuicNetwork::bind(&cluster.config("eu-west-1")).err().unwrap();
    assert!(is_revoked(&restarted), "{restarted}");

    // The revocation list survives changes to the CAs.
    add_authority(&cluster, 3650);
    cluster.issue("eu-west", "eu-west-1", 365);
    within(async {
        while eu.dial(&target_of(&us)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    let listed = std::fs::read_to_string(cluster.certificates.authority_certificate()).unwrap();
    assert!(listed.contains("revoked eu-west-1 before "), "{listed}");
}
