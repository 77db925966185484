//! Conformance suite for the link port. Each implementation's tests call these functions with a
//! [`Harness`].
//!
//! The suite uses only the port's traits. Behavior specific to QUIC or TLS is tested with the
//! transport.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use atoll_core::model::limits;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::env::link::{
    CloseCode, Connection, DialTarget, FrameReceiver, FrameSender, LinkError, Network, Stream,
};

/// A generous timeout that turns a hang into a test failure.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates mutually reachable nodes in one cluster.
pub trait Harness {
    /// Starts a listening node.
    fn node(&self, region: &str, node: &str) -> impl Future<Output = TestNode>;

    /// Returns an address with no listener.
    fn unused_address(&self) -> String;
}

struct MemorySender(mpsc::UnboundedSender<Bytes>);
struct MemoryReceiver(mpsc::UnboundedReceiver<Bytes>);

#[async_trait]
impl FrameSender for MemorySender {
    async fn send(&mut self, frame: Bytes) -> Result<(), LinkError> {
        assert!(frame.len() <= limits::FRAME_BYTES_MAX);
        let sent = self.0.send(frame);
        sent.map_err(|_| LinkError::Failed("the receiver was dropped".to_owned()))
    }
}

#[async_trait]
impl FrameReceiver for MemoryReceiver {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        Ok(self.0.recv().await)
    }
}

/// Creates an in-memory stream and returns both ends.
pub fn memory_stream() -> (Stream, Stream) {
    let (near_sender, far_receiver) = mpsc::unbounded_channel();
    let (far_sender, near_receiver) = mpsc::unbounded_channel();
    let end = |sender, receiver| Stream {
        sender: Box::new(MemorySender(sender)),
        receiver: Box::new(MemoryReceiver(receiver)),
    };
    (end(near_sender, near_receiver), end(far_sender, far_receiver))
}

/// A node under test.
pub struct TestNode {
    pub network: Arc<dyn Network>,
    /// The target that peers use to dial this node.
    pub target: DialTarget,
}

/// Two nodes and both ends of a connection between them.
pub struct Pair {
    pub dialer: TestNode,
    pub acceptor: TestNode,
    /// The dialer's end.
    pub dialed: Arc<dyn Connection>,
    /// The acceptor's end.
    pub accepted: Arc<dyn Connection>,
}

pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .expect("the test timed out")
}

pub fn target(region: &str, node: &str, address: &str) -> DialTarget {
    DialTarget {
        region: region.parse().unwrap(),
        node: node.parse().unwrap(),
        address: address.to_owned(),
    }
}

/// Dials `target` and returns the error. Panics if the dial succeeds.
pub async fn dial_error(node: &TestNode, target: &DialTarget) -> LinkError {
    match within(node.network.dial(target)).await {
        Ok(connection) => panic!("connected to {:?}", connection.peer()),
        Err(error) => error,
    }
}

pub async fn connected(harness: &impl Harness) -> Pair {
    let dialer = harness.node("us-east", "us-east-1").await;
    let acceptor = harness.node("eu-west", "eu-west-1").await;
    let (dialed, accepted) =
        within(async { tokio::join!(dialer.network.dial(&acceptor.target), acceptor.network.accept()) })
            .await;
    Pair {
        dialed: dialed.unwrap(),
        accepted: accepted.unwrap(),
        dialer,
        acceptor,
    }
}

/// Opens a stream from the dialer and returns both ends. Exchanges one frame, because a stream is
/// invisible to the acceptor until then.
pub async fn stream(pair: &Pair) -> (Stream, Stream) {
    let mut opened = within(pair.dialed.open_stream()).await.unwrap();
    within(opened.sender.send(Bytes::from_static(b"open")))
        .await
        .unwrap();
    let mut accepted = within(pair.accepted.accept_stream()).await.unwrap();
    assert_eq!(
        within(accepted.receiver.receive()).await.unwrap().unwrap(),
        "open"
    );
    (opened, accepted)
}

pub async fn both_sides_identify_their_peer(harness: &impl Harness) {
    let started = Instant::now();
    let pair = connected(harness).await;
    let dialed = pair.dialed.peer();
    assert_eq!(
        (dialed.region, dialed.node),
        (pair.acceptor.target.region, pair.acceptor.target.node)
    );
    let accepted = pair.accepted.peer();
    assert_eq!(
        (accepted.region, accepted.node),
        (pair.dialer.target.region, pair.dialer.target.node)
    );
    assert_eq!(dialed.cluster, accepted.cluster);
    // No round trip can exceed the total elapsed time. The one-second floor covers the initial
    // estimate, which applies until the first measurement.
    let longest = started.elapsed().max(Duration::from_secs(1));
    assert!(pair.dialed.round_trip() < longest);
}

pub async fn streams_preserve_frame_order_in_both_directions(harness: &impl Harness) {
    let pair = connected(harness).await;
    let (mut near, mut far) = stream(&pair).await;
    for (sender, receiver) in [
        (&mut near.sender, &mut far.receiver),
        (&mut far.sender, &mut near.receiver),
    ] {
        let sending = async {
            for number in 0..2000_u32 {
                // Cover sizes around packet boundaries, including empty frames.
                let frame = vec![number.to_le_bytes()[0]; (number as usize * 37) % 3000];
                sender.send(Bytes::from(frame)).await.unwrap();
            }
        };
        let receiving = async {
            for number in 0..2000_u32 {
                let frame = receiver.receive().await.unwrap().unwrap();
                assert_eq!(
                    frame,
                    vec![number.to_le_bytes()[0]; (number as usize * 37) % 3000]
                );
            }
        };
        within(async { tokio::join!(sending, receiving) }).await;
    }
}

pub async fn finished_stream_ends_after_last_frame(harness: &impl Harness) {
    let pair = connected(harness).await;
    let (mut near, mut far) = stream(&pair).await;
    within(near.sender.send(Bytes::from_static(b"last")))
        .await
        .unwrap();
    drop(near.sender);
    assert_eq!(within(far.receiver.receive()).await.unwrap().unwrap(), "last");
    assert_eq!(within(far.receiver.receive()).await.unwrap(), None);
    // The opposite direction stays open.
    within(far.sender.send(Bytes::from_static(b"answer")))
        .await
        .unwrap();
    assert_eq!(within(near.receiver.receive()).await.unwrap().unwrap(), "answer");
}

pub async fn frame_size_limit_is_enforced_on_send(harness: &impl Harness) {
    let pair = connected(harness).await;
    let (mut near, mut far) = stream(&pair).await;
    let largest = Bytes::from(vec![7; limits::FRAME_BYTES_MAX]);
    let (sent, received) =
        within(async { tokio::join!(near.sender.send(largest.clone()), far.receiver.receive()) }).await;
    sent.unwrap();
    assert!(received.unwrap().unwrap() == largest, "the frame was corrupted");

    let error = near
        .sender
        .send(Bytes::from(vec![7; limits::FRAME_BYTES_MAX + 1]))
        .await
        .unwrap_err();
    let expected = LinkError::FrameTooLarge {
        len: limits::FRAME_BYTES_MAX as u64 + 1,
        max: limits::FRAME_BYTES_MAX,
    };
    assert_eq!(error, expected);
    // No part of the oversized frame was sent, so the stream still works.
    within(near.sender.send(Bytes::from_static(b"next")))
        .await
        .unwrap();
    assert_eq!(within(far.receiver.receive()).await.unwrap().unwrap(), "next");
}

pub async fn receive_is_cancel_safe(harness: &impl Harness) {
    let pair = connected(harness).await;
    let (mut near, mut far) = stream(&pair).await;
    let frame = Bytes::from(vec![9; 1024 * 1024]);
    let sending = near.sender.send(frame.clone());
    let receiving = async {
        loop {
            // The timeout is far too short for the whole frame, so the receive is repeatedly
            // canceled midway.
            if let Ok(received) =
                tokio::time::timeout(Duration::from_micros(50), far.receiver.receive()).await
            {
                return received.unwrap().unwrap();
            }
        }
    };
    let (sent, received) = within(async { tokio::join!(sending, receiving) }).await;
    sent.unwrap();
    assert!(received == frame, "the frame was corrupted");
}

pub async fn close_code_and_reason_reach_peer(harness: &impl Harness) {
    for code in [
        CloseCode::Done,
        CloseCode::Rejected,
        CloseCode::Paused,
        CloseCode::ProtocolViolation,
    ] {
        let pair = connected(harness).await;
        let (near, mut far) = stream(&pair).await;
        pair.dialed.close(code, "partition count 64 here, 128 there");
        let expected = LinkError::ClosedByPeer {
            code,
            reason: "partition count 64 here, 128 there".to_owned(),
        };
        assert_eq!(within(pair.accepted.closed()).await, expected);
        assert_eq!(within(far.receiver.receive()).await.unwrap_err(), expected);
        assert_eq!(
            within(far.sender.send(Bytes::from_static(b"x")))
                .await
                .unwrap_err(),
            expected
        );
        assert_eq!(within(pair.accepted.open_stream()).await.err().unwrap(), expected);
        assert_eq!(
            within(pair.accepted.accept_stream()).await.err().unwrap(),
            expected
        );
        let local_error = LinkError::ClosedLocally {
            reason: "partition count 64 here, 128 there".to_owned(),
        };
        assert_eq!(within(pair.dialed.closed()).await, local_error);
        assert_eq!(
            within(pair.dialed.open_stream()).await.err().unwrap(),
            local_error
        );
        drop(near);
    }
}

pub async fn long_close_reason_is_truncated_at_char_boundary(harness: &impl Harness) {
    let pair = connected(harness).await;
    pair.accepted.close(CloseCode::Rejected, &"é".repeat(150));
    let expected = LinkError::ClosedByPeer {
        code: CloseCode::Rejected,
        reason: "é".repeat(100),
    };
    assert_eq!(within(pair.dialed.closed()).await, expected);
}

pub async fn dial_error_includes_address(harness: &impl Harness) {
    let node = harness.node("us-east", "us-east-1").await;
    let address = harness.unused_address();
    let error = dial_error(&node, &target("eu-west", "eu-west-1", &address)).await;
    assert!(
        matches!(&error, LinkError::Unreachable { address: named, .. } if *named == address),
        "{error}"
    );
    let error = dial_error(
        &node,
        &target("eu-west", "eu-west-1", "no-such-host.invalid:7000"),
    )
    .await;
    assert!(error.to_string().contains("no-such-host.invalid:7000"), "{error}");
}

pub async fn wrong_peer_identity_is_rejected_on_both_sides(harness: &impl Harness) {
    let dialer = harness.node("us-east", "us-east-1").await;
    let acceptor = harness.node("eu-west", "eu-west-1").await;
    for (region, node) in [("eu-west", "eu-west-2"), ("ap-south", "eu-west-1")] {
        let error = dial_error(&dialer, &target(region, node, &acceptor.target.address)).await;
        assert!(matches!(&error, LinkError::Handshake(_)), "{error}");
        assert!(
            error.to_string().contains(node) && error.to_string().contains(region),
            "{error}"
        );
    }
    // `accept` skips the failed connections and returns only this one.
    let (dialed, accepted) =
        within(async { tokio::join!(dialer.network.dial(&acceptor.target), acceptor.network.accept()) })
            .await;
    within(dialed.unwrap().open_stream()).await.unwrap();
    within(accepted.unwrap().open_stream()).await.unwrap();
}

pub async fn many_streams_run_concurrently(harness: &impl Harness) {
    let pair = connected(harness).await;
    let count = limits::STREAMS_PER_CONNECTION_MAX as usize;
    let echo = async {
        let mut tasks = Vec::new();
        for _ in 0..count {
            let mut stream = pair.accepted.accept_stream().await.unwrap();
            tasks.push(tokio::spawn(async move {
                while let Some(frame) = stream.receiver.receive().await.unwrap() {
                    stream.sender.send(frame).await.unwrap();
                }
            }));
        }
        for task in tasks {
            task.await.unwrap();
        }
    };
    let client = async {
        let mut tasks = Vec::new();
        for number in 0..count {
            let mut stream = pair.dialed.open_stream().await.unwrap();
            tasks.push(tokio::spawn(async move {
                for round in 0..20 {
                    let frame = Bytes::from(format!("{number} {round} {}", "x".repeat(number * 2)));
                    within(stream.sender.send(frame.clone())).await.unwrap();
                    assert_eq!(within(stream.receiver.receive()).await.unwrap().unwrap(), frame);
                }
            }));
        }
        for task in tasks {
            task.await.unwrap();
        }
    };
    // The timeout applies per response, so that the test does not depend on the machine's speed.
    tokio::join!(echo, client);
}

pub async fn backpressure_is_per_stream(harness: &impl Harness) {
    let pair = connected(harness).await;
    let (mut near, mut far) = stream(&pair).await;
    let (mut other_near, mut other_far) = stream(&pair).await;
    let frame = Bytes::from(vec![1; 1024 * 1024]);
    let sent_count = Arc::new(AtomicU64::new(0));
    let sending = tokio::spawn({
        let sent_count = Arc::clone(&sent_count);
        async move {
            while sent_count.load(Ordering::Relaxed) < 300 {
                near.sender.send(frame.clone()).await.unwrap();
                sent_count.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let mut before = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = sent_count.load(Ordering::Relaxed);
        if now > 0 && now == before {
            break;
        }
        before = now;
    }
    let bytes_max = limits::STREAM_WINDOW_BYTES + limits::FRAME_BYTES_MAX;
    assert!(
        before * 1024 * 1024 <= bytes_max as u64,
        "{before} MiB were sent on a stream that is not being read"
    );

    for (sender, receiver) in [
        (&mut other_near.sender, &mut other_far.receiver),
        (&mut other_far.sender, &mut other_near.receiver),
    ] {
        within(sender.send(Bytes::from_static(b"heartbeat")))
            .await
            .unwrap();
        assert_eq!(within(receiver.receive()).await.unwrap().unwrap(), "heartbeat");
    }
    // Reading unblocks the sender.
    for _ in 0..300 {
        assert_eq!(
            within(far.receiver.receive()).await.unwrap().unwrap().len(),
            1024 * 1024
        );
    }
    within(sending).await.unwrap();
}

pub async fn shutdown_closes_network_and_notifies_peer(harness: &impl Harness) {
    let pair = connected(harness).await;
    within(pair.acceptor.network.shutdown()).await;
    assert!(within(pair.acceptor.network.accept()).await.is_none());
    let peer_error = within(pair.dialed.closed()).await;
    assert!(
        matches!(
            peer_error,
            LinkError::ClosedByPeer {
                code: CloseCode::Done,
                ..
            }
        ),
        "{peer_error}"
    );
    assert!(matches!(
        within(pair.accepted.closed()).await,
        LinkError::ClosedLocally { .. }
    ));
    let error = dial_error(&pair.acceptor, &pair.dialer.target).await;
    assert!(matches!(error, LinkError::ClosedLocally { .. }), "{error}");
}
