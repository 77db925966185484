//! Tests for the QUIC transport: the link conformance suite and QUIC-specific behavior.

use std::net::UdpSocket;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_runtime::env::link_conformance::{target, within};
use atoll_runtime::env::{
    BandwidthCaps, CloseCode, Connection, LinkError, Network, Priority, link_conformance as conformance,
};
use atoll_runtime::supervision::Supervisor;
use bytes::Bytes;
use futures_util::FutureExt as _;

use super::connection::QuicConnection;
use super::send_buffer::SendBuffer;
use super::test_network::{LOOPBACK, TestNetwork, bind_with, cluster, dial_target, last_rejection_reason};
use super::{BindError, QuicNetwork};

#[tokio::test]
async fn both_sides_identify_their_peer() {
    conformance::both_sides_identify_their_peer(&cluster()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_preserve_frame_order_in_both_directions() {
    conformance::streams_preserve_frame_order_in_both_directions(&cluster()).await;
}

#[tokio::test]
async fn finished_stream_ends_after_last_frame() {
    conformance::finished_stream_ends_after_last_frame(&cluster()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frame_size_limit_is_enforced_on_send() {
    conformance::frame_size_limit_is_enforced_on_send(&cluster()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receive_is_cancel_safe() {
    conformance::receive_is_cancel_safe(&cluster()).await;
}

#[tokio::test]
async fn close_code_and_reason_reach_peer() {
    conformance::close_code_and_reason_reach_peer(&cluster()).await;
}

#[tokio::test]
async fn long_close_reason_is_truncated_at_char_boundary() {
    conformance::long_close_reason_is_truncated_at_char_boundary(&cluster()).await;
}

#[tokio::test]
async fn dial_error_includes_address() {
    conformance::dial_error_includes_address(&cluster().with_short_dial_timeout()).await;
}

#[tokio::test]
async fn wrong_peer_identity_is_rejected_on_both_sides() {
    conformance::wrong_peer_identity_is_rejected_on_both_sides(&cluster()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_streams_run_concurrently() {
    conformance::many_streams_run_concurrently(&cluster()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backpressure_is_per_stream() {
    conformance::backpressure_is_per_stream(&cluster()).await;
}

#[tokio::test]
async fn shutdown_closes_network_and_notifies_peer() {
    conformance::shutdown_closes_network_and_notifies_peer(&cluster()).await;
}

/// Covers nats-io/nats-server#3009: a reload must work whatever the state of the connections.
#[tokio::test]
async fn shutdown_releases_the_port_while_the_endpoint_is_alive() {
    let cluster = cluster();
    let dialer = cluster.bind("us-east", "us-east-1");
    let acceptor = cluster.bind("eu-west", "eu-west-1");
    let connection = within(dialer.dial(&dial_target(&acceptor))).await.unwrap();
    dialer.shutdown().await;
    // A handle to a drained connection retains its socket. A reload drops all such handles.
    drop(connection);
    within(async {
        while UdpSocket::bind(dialer.local_address()).is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn address_in_use_error_includes_address() {
    let cluster = cluster();
    let first = cluster.bind("us-east", "us-east-1");
    let mut config = cluster.config("us-east-1");
    config.listen = first.local_address();
    let error = bind_with(&config).err().unwrap();
    assert!(matches!(error, BindError::AddressInUse { .. }), "{error}");
    assert!(
        error.to_string().contains(&first.local_address().to_string()),
        "{error}"
    );
}

#[tokio::test]
async fn inconsistent_timeouts_are_rejected() {
    let cluster = cluster();
    cluster.issue("us-east", "us-east-1", 7);
    let mut config = cluster.config("us-east-1");
    config.idle_timeout = config.keep_alive_interval * 2;
    let error = bind_with(&config).err().unwrap();
    assert!(matches!(error, BindError::Timeouts { .. }), "{error}");
}

#[tokio::test]
async fn garbage_on_the_port_is_ignored() {
    let cluster = cluster();
    let acceptor = cluster.bind("eu-west", "eu-west-1");
    let dialer = cluster.bind("us-east", "us-east-1");
    let socket = UdpSocket::bind(LOOPBACK).unwrap();
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for length in (1..1400).step_by(7) {
        let mut garbage = vec![0_u8; length];
        for byte in &mut garbage {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *byte = state.to_be_bytes()[0];
        }
        if length % 2 == 0 {
            // Mimic the header of a QUIC version 1 Initial packet.
            garbage.splice(0..length.min(5), [0xc3, 0, 0, 0, 1].into_iter().take(length));
        }
        socket.send_to(&garbage, acceptor.local_address()).unwrap();
    }
    let target = dial_target(&acceptor);
    let (dialed, accepted) = within(async { tokio::join!(dialer.dial(&target), acceptor.accept()) }).await;
    let dialed = dialed.unwrap();
    let accepted = accepted.unwrap();
    // Garbage does not affect an established connection either.
    socket.send_to(&[0x40; 1200], acceptor.local_address()).unwrap();
    let mut stream = within(dialed.open_stream()).await.unwrap();
    within(stream.sender.send(Bytes::from_static(b"still here")))
        .await
        .unwrap();
    let mut received = within(accepted.accept_stream()).await.unwrap();
    assert_eq!(
        within(received.receiver.receive()).await.unwrap().unwrap(),
        "still here"
    );
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_others() {
    let cluster = cluster();
    cluster.issue("eu-west", "eu-west-1", 365);
    let mut accepting = cluster.config("eu-west-1");
    accepting.dial_timeout = Duration::from_secs(2);
    let acceptor = bind_with(&accepting).unwrap();
    cluster.issue("us-east", "us-east-1", 365);
    let mut short_timeout = cluster.config("us-east-1");
    short_timeout.dial_timeout = Duration::from_millis(1);
    let short_timeout = bind_with(&short_timeout).unwrap();
    // Each relay forwards only the first packet of a handshake.
    let mut relays = Vec::new();
    for _ in 0..limits::HANDSHAKES_MAX * 2 {
        let relay = UdpSocket::bind(LOOPBACK).unwrap();
        relay.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        let relay_target = target("eu-west", "eu-west-1", &relay.local_addr().unwrap().to_string());
        let mut packet = [0; 1500];
        let length = loop {
            assert!(short_timeout.dial(&relay_target).await.is_err());
            // On a busy machine, the dial may time out before sending anything.
            if let Ok(length) = relay.recv(&mut packet) {
                break length;
            }
        };
        relay
            .send_to(&packet[..length], acceptor.local_address())
            .unwrap();
        relays.push(relay);
    }
    let dialer = bind_with(&cluster.config("us-east-1")).unwrap();
    let target = dial_target(&acceptor);
    let (dialed, accepted) = within(async { tokio::join!(dialer.dial(&target), acceptor.accept()) }).await;
    assert!(dialed.is_ok() && accepted.is_some());
    // Handshakes that got a permit time out and release it. The rest had to validate their address
    // first.
    let reason = last_rejection_reason(&acceptor).await;
    assert!(reason.contains("handshake timed out after"), "{reason}");
}

/// Returns both networks and both ends of a connection. The dialer's end exposes the raw QUIC
/// connection.
async fn raw_pair(
    cluster: &TestNetwork,
) -> (
    Arc<QuicNetwork>,
    Arc<QuicNetwork>,
    Arc<QuicConnection>,
    Arc<dyn Connection>,
) {
    let dialer = cluster.bind("us-east", "us-east-1");
    let acceptor = cluster.bind("eu-west", "eu-west-1");
    let target = dial_target(&acceptor);
    let (dialed, accepted) =
        within(async { tokio::join!(dialer.dial_quic(&target), acceptor.accept()) }).await;
    (dialer, acceptor, dialed.unwrap(), accepted.unwrap())
}

#[tokio::test]
async fn oversized_frame_closes_connection_with_reason() {
    let cluster = cluster();
    let (_dialer, _acceptor, dialed, accepted) = raw_pair(&cluster).await;
    let (mut send, _receive) = dialed.quic().open_bi().await.unwrap();
    send.write_all(&u32::MAX.to_le_bytes()).await.unwrap();
    let mut stream = within(accepted.accept_stream()).await.unwrap();
    let error = within(stream.receiver.receive()).await.unwrap_err();
    let expected = LinkError::FrameTooLarge {
        len: u64::from(u32::MAX),
        max: limits::FRAME_BYTES_MAX,
    };
    assert_eq!(error, expected);
    let close_error = within(dialed.closed()).await;
    let expected = LinkError::ClosedByPeer {
        code: CloseCode::ProtocolViolation,
        reason: expected.to_string(),
    };
    assert_eq!(close_error, expected);
}

#[tokio::test]
async fn stream_truncated_mid_frame_is_an_error() {
    let cluster = cluster();
    let (_dialer, _acceptor, dialed, accepted) = raw_pair(&cluster).await;
    let (mut send, _receive) = dialed.quic().open_bi().await.unwrap();
    send.write_all(&[100, 0, 0, 0, 1, 2, 3]).await.unwrap();
    send.finish().unwrap();
    let mut stream = within(accepted.accept_stream()).await.unwrap();
    let error = within(stream.receiver.receive()).await.unwrap_err();
    assert_eq!(
        error,
        LinkError::Failed("the stream ended inside a frame, after 7 bytes".to_owned())
    );
}

#[tokio::test]
async fn open_stream_blocks_at_stream_limit() {
    let cluster = cluster();
    let (_dialer, _acceptor, dialed, _accepted) = raw_pair(&cluster).await;
    let mut open = Vec::new();
    for _ in 0..limits::STREAMS_PER_CONNECTION_MAX {
        open.push(within(dialed.open_stream()).await.unwrap());
    }
    assert!(
        tokio::time::timeout(Duration::from_millis(200), dialed.open_stream())
            .await
            .is_err()
    );
}

#[tokio::test]
async fn unresponsive_peer_is_detected_after_idle_timeout() {
    let cluster = cluster();
    cluster.issue("us-east", "us-east-1", 365);
    let mut config = cluster.config("us-east-1");
    config.keep_alive_interval = Duration::from_millis(100);
    config.idle_timeout = Duration::from_millis(500);
    let dialer = bind_with(&config).unwrap();

    // The peer runs in a separate runtime, which is shut down to simulate a crash.
    cluster.issue("eu-west", "eu-west-1", 365);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let peer_config = cluster.config("eu-west-1");
    let acceptor = runtime
        .spawn(async move { bind_with(&peer_config).unwrap() })
        .await
        .unwrap();
    // Keep-alives must hold the connection open across several idle timeouts. A stalled machine can
    // still time out, so retry until one connection survives, which is impossible without
    // keep-alives.
    let connection = within(async {
        loop {
            let connection = dialer.dial(&dial_target(&acceptor)).await.unwrap();
            let lifetime = Duration::from_millis(1500);
            if tokio::time::timeout(lifetime, connection.closed()).await.is_err() {
                return connection;
            }
        }
    })
    .await;
    runtime.shutdown_background();
    assert_eq!(within(connection.closed()).await, LinkError::TimedOut);
}

#[tokio::test]
async fn acceptor_restart_keeps_queued_connections() {
    let cluster = cluster();
    let root = Supervisor::root("test");
    cluster.issue("eu-west", "eu-west-1", 365);
    let acceptor = QuicNetwork::bind(&cluster.config("eu-west-1"), root.subtree("transport")).unwrap();
    let dialer = cluster.bind("us-east", "us-east-1");
    let target = dial_target(&acceptor);
    let _before = within(dialer.dial(&target)).await.unwrap();
    assert!(root.registry().inject_panic("transport/acceptor"));
    let _after = within(dialer.dial(&target)).await.unwrap();
    assert_eq!(root.registry().totals()["transport/acceptor"].restarts, 1);
    for _ in 0..2 {
        let accepted = within(acceptor.accept()).await.unwrap();
        assert!(within(accepted.open_stream()).await.is_ok());
    }
    acceptor.shutdown().await;
    assert!(root.registry().snapshot().is_empty());
}

#[tokio::test]
async fn urgent_frame_overtakes_full_send_buffer() {
    let pair = conformance::connected(&cluster()).await;
    let (mut urgent, mut received) = conformance::stream(&pair).await;
    let frame = Bytes::from(vec![0; limits::FRAME_BYTES_MAX]);
    // This task never yields while it fills the buffer, so nothing is transmitted.
    let mut streams = Vec::new();
    for priority in [Priority::Background, Priority::Foreground] {
        for frames in 0.. {
            let mut stream = pair.dialed.open_stream().await.unwrap();
            stream.sender.set_priority(priority);
            let is_full = stream.sender.send(frame.clone()).now_or_never().is_none();
            streams.push(stream);
            if is_full {
                assert!(frames > 0, "{priority:?}");
                break;
            }
        }
    }
    let sent = urgent.sender.send(Bytes::from(vec![1; 100_000]));
    assert_eq!(sent.now_or_never(), Some(Ok(())));
    within(received.receiver.receive()).await.unwrap().unwrap();
    assert!(pair.accepted.traffic().received_bytes < 500_000);
}

#[tokio::test]
async fn cap_slices_frames_on_dialed_and_accepted_connections() {
    let pair = conformance::connected(&cluster()).await;
    let (dialed, accepted) = conformance::stream(&pair).await;
    let frame: Bytes = (0..=250_u8).cycle().take(300_000).collect();
    for (local, remote, mut sender, mut receiver) in [
        (&pair.dialer, &pair.acceptor, dialed.sender, accepted.receiver),
        (&pair.acceptor, &pair.dialer, accepted.sender, dialed.receiver),
    ] {
        let caps = BandwidthCaps::from([(remote.target.region, 10_000_u64.try_into().unwrap())]);
        local.network.set_bandwidth_caps(&caps);
        assert_eq!(sender.send(frame.clone()).now_or_never(), None);
        local.network.set_bandwidth_caps(&BandwidthCaps::new());
        // The next send completes the canceled frame.
        within(sender.send(Bytes::new())).await.unwrap();
        assert_eq!(within(receiver.receive()).await, Ok(Some(frame.clone())));
        assert_eq!(within(receiver.receive()).await, Ok(Some(Bytes::new())));
        let header_bytes = local.network.sent_bytes(remote.target.region) - frame.len() as u64;
        assert!(header_bytes > 10_000, "{header_bytes}");
    }
}

/// A router can keep an obsolete mapping for as long as a port sends packets (slackhq/nebula#889).
#[tokio::test]
async fn dial_escapes_a_stale_nat_mapping() {
    let cluster = cluster();
    let site = cluster.bind("eu", "eu-1");
    let hub = cluster.bind("us", "us-1");
    let router = tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap();
    let mut target = dial_target(&hub);
    target.address = router.local_addr().unwrap().to_string();
    let stale = site.local_address();
    let outside = hub.local_address();
    tokio::spawn(async move {
        let mut packet = vec![0; 2000];
        let mut inside = stale;
        while let Ok((length, from)) = router.recv_from(&mut packet).await {
            if from == outside {
                router.send_to(&packet[..length], inside).await.unwrap();
            } else if from != stale {
                inside = from;
                router.send_to(&packet[..length], outside).await.unwrap();
            }
        }
    });
    let _dialed = within(site.dial(&target)).await.unwrap();
    let accepted = within(hub.accept()).await.unwrap();
    site.shutdown().await;
    let error = within(accepted.closed()).await;
    assert!(matches!(error, LinkError::ClosedByPeer { .. }), "{error}");
}

#[tokio::test]
async fn blocked_urgent_write_is_retried_without_a_wakeup() {
    let cluster = cluster();
    let (_dialer, _acceptor, dialed, _accepted) = raw_pair(&cluster).await;
    let mut blocked_polls = 0..8;
    let write = std::future::poll_fn(|_| blocked_polls.next().map_or(Poll::Ready(()), |_| Poll::Pending));
    let buffer = SendBuffer::new(dialed.quic().clone());
    within(buffer.write(Priority::Control, write)).await;
}

/// The final stream also covers quinn-rs/quinn#2809: thousands of unread packets are not gaps.
#[tokio::test]
async fn canceled_bulk_data_is_not_transmitted() {
    const FRAME_BYTES: usize = 4_000_000;
    let pair = conformance::connected(&cluster()).await;
    let frame = Bytes::from(vec![7; FRAME_BYTES]);
    let (mut canceled, unwanted) = conformance::stream(&pair).await;
    let (mut sent, mut wanted) = conformance::stream(&pair).await;
    canceled.sender.set_priority(Priority::Foreground);
    sent.sender.set_priority(Priority::Background);
    canceled.sender.send(frame.clone()).await.unwrap();
    sent.sender.send(frame.clone()).await.unwrap();
    drop((canceled, unwanted, sent));
    within(async {
        while pair.accepted.traffic().received_bytes < FRAME_BYTES as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert_eq!(within(wanted.receiver.receive()).await, Ok(Some(frame)));
    assert_eq!(within(wanted.receiver.receive()).await, Ok(None));
    assert!(pair.accepted.traffic().received_bytes < 2 * FRAME_BYTES as u64);
}

#[tokio::test]
async fn jumbo_frames_are_discovered_only_within_a_region() {
    let cluster = cluster();
    let acceptor = cluster.bind("eu-west", "eu-west-1");
    let neighbor = cluster.bind("eu-west", "eu-west-2");
    let remote = cluster.bind("us-east", "us-east-1");
    let between_regions = remote.dial_quic(&dial_target(&acceptor)).await.unwrap();
    let in_region = neighbor.dial_quic(&dial_target(&acceptor)).await.unwrap();
    within(async {
        while in_region.quic().stats().path.current_mtu < 6000 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert!(between_regions.quic().stats().path.current_mtu < 1500);
}
