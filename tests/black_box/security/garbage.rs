//! A node survives malformed input on its QUIC port: datagrams from any sender, and frames from an
//! authenticated peer.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::SystemTime;

use atoll_core::format::{Introduction, Message, PROTOCOL_VERSION};
use atoll_core::model::ids::{Incarnation, PartitionCount};
use atoll_core::model::limits;
use atoll_net::certificates::{CertificateDir, NodeCertificates};
use atoll_net::internals::tls_configs;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint};
use rustls::time_provider::DefaultTimeProvider;

use crate::harness::{Cluster, Region, check, wait_until};

/// Opens a raw QUIC connection using the certificate of `from`.
async fn connect(cluster: &Cluster, from: &Region, to: &Region) -> Connection {
    let files = CertificateDir::new(from.certificates()).node(from.node().parse().unwrap());
    let certificates = NodeCertificates::load(&files, SystemTime::now()).unwrap();
    let time: Arc<dyn rustls::time_provider::TimeProvider> = Arc::new(DefaultTimeProvider);
    let tls = tls_configs(&certificates, &time).unwrap();
    let mut endpoint = Endpoint::client(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
    endpoint.set_default_client_config(ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls.client).unwrap(),
    )));
    let name = format!("{}.{}.{}.atoll", to.node(), to.id, cluster.name);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, to.port));
    endpoint.connect(address, &name).unwrap().await.unwrap()
}

/// Sends `bytes` on a new stream and returns the code and reason with which the node closes the
/// connection.
async fn send(connection: &Connection, bytes: &[u8]) -> (u64, String) {
    let (mut sender, _receiver) = connection.open_bi().await.unwrap();
    // The node may close the connection before it has read everything.
    let _ = sender.write_all(bytes).await;
    let closed = tokio::time::timeout(crate::harness::DEADLINE, connection.closed());
    match closed.await.expect("the node closes the connection") {
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            (close.error_code.into_inner(), reason)
        }
        other => panic!("{other:?}"),
    }
}

fn frame(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    [&length.to_le_bytes()[..], payload].concat()
}

/// Returns hello messages that do not match eu-west's certificate or this cluster, each with its
/// expected rejection reason.
fn invalid_hellos(cluster: &Cluster) -> [(Introduction, &'static str); 3] {
    let valid = Introduction {
        protocol_min: PROTOCOL_VERSION,
        protocol_max: PROTOCOL_VERSION,
        software: "a test".to_owned(),
        cluster: cluster.name.parse().unwrap(),
        region: "eu-west".parse().unwrap(),
        node: "eu-west-1".parse().unwrap(),
        partitions: PartitionCount::new(16).unwrap(),
        incarnation: Incarnation::FIRST,
        boot_id: 1,
        auth_key: None,
        regions: None,
    };
    let mut other_cluster = valid.clone();
    other_cluster.cluster = "elsewhere".parse().unwrap();
    let mut impostor = valid.clone();
    impostor.region = "ap-south".parse().unwrap();
    impostor.node = "ap-south-1".parse().unwrap();
    let mut newer = valid;
    newer.protocol_min = 1000;
    newer.protocol_max = 1001;
    [
        (other_cluster, "cluster elsewhere"),
        (impostor, "its certificate is for"),
        (newer, "eu-west-1 requires level 987: upgrade us-east-"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_violation_closes_only_offending_connection() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.stop().await;
    let too_long = u32::try_from(limits::FRAME_BYTES_MAX + 1).unwrap();
    for (bytes, words) in [
        (frame(b""), "protocol violation"),
        (frame(&[0xff; 100]), "protocol violation"),
        (frame(&[1]), "protocol violation"),
        // A length that is too large to allocate.
        (u32::MAX.to_le_bytes().to_vec(), "exceeds the limit"),
        (too_long.to_le_bytes().to_vec(), "exceeds the limit"),
    ] {
        let (code, reason) = send(&connect(&cluster, eu, us).await, &bytes).await;
        assert!(code == 3 && reason.contains(words), "{code}: {reason}");
        us.wait_for_log(words).await;
    }
    // Sends a partial frame and then stalls.
    let half = [200, 0, 0, 0, 1, 2, 3];
    let (_, reason) = send(&connect(&cluster, eu, us).await, &half).await;
    assert!(reason.contains("no hello"), "{reason}");

    for (hello, words) in invalid_hellos(&cluster) {
        let bytes = frame(&Message::Hello(hello).encode());
        // Retries like a real node. Status reports only the latest error, which may come from
        // us-east's own attempts to dial eu-west.
        wait_until("status reports the rejection reason", async || {
            let (code, reason) = send(&connect(&cluster, eu, us).await, &bytes).await;
            assert!(code == 1 && reason.contains(words), "{code}: {reason}");
            let peer_status = us.peer("eu-west").await;
            let error = peer_status["last_error"].as_str().unwrap_or_default();
            check(error.contains(words), &peer_status)
        })
        .await;
        us.wait_for_log(words).await;
    }
    us.put("k", "v").await;
    cluster.converged_among(&[0, 2]).await;
    eu.start().await;
    cluster.linked().await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_datagrams_are_ignored() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut byte = 1_u8;
    for length in (0..1500).step_by(7) {
        let datagram: Vec<u8> = (0..length)
            .map(|_| {
                byte = byte.wrapping_mul(141).wrapping_add(77);
                byte
            })
            .collect();
        socket.send_to(&datagram, (Ipv4Addr::LOCALHOST, us.port)).unwrap();
        // A QUIC version 1 long header followed by garbage.
        let initial = [&[0xc3, 0, 0, 0, 1, 8][..], &datagram].concat();
        socket.send_to(&initial, (Ipv4Addr::LOCALHOST, us.port)).unwrap();
    }
    wait_until("the node is serving", async || {
        us.try_call("GET", "/health/ready", &[], Vec::new())
            .await
            .map(|response| response.expect(200))
    })
    .await;
    us.put("k", "v").await;
    cluster.converged().await;
    for region in cluster.regions().iter().skip(1) {
        us.wait_for_idle(region.id).await;
    }
}
