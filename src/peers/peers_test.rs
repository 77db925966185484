//! Tests for peer connections over QUIC: requests, rejected peers, protocol violations and
//! restarts.

use super::kit_test::{LONG, REGION, Region, TestNode, eventually, introduction, node_id};
use super::*;
use crate::model::limits;
use crate::ports::link::{CloseCode, LinkError, Stream};
use crate::ports::link_conformance::within;
use crate::transport::QuicNetwork;
use crate::wire::messages::{CallId, CallRequest, Message};

#[tokio::test]
async fn a_thousand_concurrent_calls_get_their_own_answers() {
    let (_region, [one, two]) = Region::of_two().await;
    let (to, mut calls) = (two.id, JoinSet::new());
    for number in 0..1000_u16 {
        let (peers, partition) = (one.peers.inside(), PartitionId(number % 64));
        calls.spawn(async move {
            let body = Bytes::from(format!("body {number}"));
            let answer = peers.call(to, partition, body, LONG).await;
            assert_eq!(answer.unwrap(), format!("{partition} body {number}"));
        });
    }
    while let Some(call) = within(calls.join_next()).await {
        call.unwrap();
    }
    assert_eq!(load(&one, to), (0, limits::CALL_PLACES_MAX));
}

/// Returns the number of in-flight requests to a peer and the number of available permits.
fn load(of: &TestNode, to: NodeId) -> (usize, usize) {
    of.peers.inside.get(to).unwrap().load()
}

#[tokio::test]
async fn a_call_that_hangs_ends_with_its_timeout_and_others_go_on() {
    let (_region, [one, two]) = Region::of_two().await;
    let (to, hang) = (two.id, Bytes::from_static(b"hang"));
    let call = |timeout| {
        let (peers, hang) = (one.peers.inside(), hang.clone());
        tokio::spawn(async move { peers.call(to, PartitionId(1), hang, timeout).await })
    };
    let hanging = call(LONG);
    eventually(|| two.service.under_way.load(Ordering::SeqCst) == 1).await;
    assert_eq!(one.ask(to, 1, "a").await.unwrap(), "1 a", "the same partition");
    assert_eq!(one.ask(to, 2, "b").await.unwrap(), "2 b", "a different partition");
    let large = one.ask(to, 2, "large").await.unwrap_err();
    assert!(large.contains("exceeds the limit"), "{large}");
    assert_eq!(one.ask(to, 2, "c").await.unwrap(), "2 c");
    // The timeout leaves a loaded machine enough time to send the request and mark it as sent.
    let error = within(call(Duration::from_secs(1))).await.unwrap().unwrap_err();
    assert!(error.is_late && error.may_have_run, "{error}");
    hanging.abort();
    assert!(within(hanging).await.unwrap_err().is_cancelled());
    assert_eq!(load(&one, to), (0, limits::CALL_PLACES_MAX));
}

#[tokio::test]
async fn a_node_that_stops_is_missed_and_reached_again_when_it_is_back() {
    let (region, [one, two]) = Region::of_two().await;
    let (to, peers) = (two.id, one.peers.inside());
    // This request is in flight when the node stops, so it may have been executed.
    let under_way = tokio::spawn(async move {
        let hang = Bytes::from_static(b"hang");
        peers.call(to, PartitionId(1), hang, LONG).await
    });
    eventually(|| two.service.under_way.load(Ordering::SeqCst) == 1).await;
    two.stop().await;
    let lost = within(under_way).await.unwrap().unwrap_err();
    assert!(lost.may_have_run && !lost.is_late, "{lost}");
    one.misses(to, "").await;
    let refused = one.ask(to, 1, "a").await.unwrap_err();
    assert!(refused.starts_with("node n2 is not connected: "), "{refused}");
    let two = region.start("n2", &["n1"]);
    one.reaches(to).await;
    assert_eq!(one.ask(to, 1, "b").await.unwrap(), "1 b");
    two.reaches(one.id).await;
    assert_eq!(two.ask(one.id, 1, "c").await.unwrap(), "1 c");
}

#[tokio::test]
async fn a_node_that_dials_is_dialled_back_though_an_earlier_attempt_hangs() {
    let region = Region::new();
    // This socket never responds.
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    region.addresses.lock().unwrap().insert(node_id("n2"), address);
    let one = region.start("n1", &["n2"]);
    within(silent.recv(&mut [0; 2000])).await.unwrap();
    let two = region.start("n2", &["n1"]);
    eventually(|| !one.service.dialled.lock().unwrap().is_empty()).await;
    // Waiting for the hung attempt would have reported a failure first.
    assert_eq!(one.service.dialled.lock().unwrap()[&two.id], Ok(()));
}

#[tokio::test]
async fn the_connection_to_a_process_that_has_closed_nothing_ends_when_the_next_one_dials() {
    let (region, [one, before]) = Region::of_two().await;
    before.reaches(one.id).await;
    let (to, peers) = (before.id, one.peers.inside());
    let under_way = tokio::spawn(async move {
        let hang = Bytes::from_static(b"hang");
        peers.call(to, PartitionId(1), hang, LONG).await
    });
    eventually(|| before.service.under_way.load(Ordering::SeqCst) == 1).await;
    let _next = region.start("n2", &["n1"]);
    let lost = within(under_way).await.unwrap().unwrap_err();
    assert!(lost.reason.contains("the node restarted"), "{lost}");
    one.reaches(to).await;
}

#[tokio::test]
async fn a_stranger_is_refused_and_both_sides_say_why() {
    let region = Region::new();
    let one = region.start("n1", &[]);
    let stranger = region.start("n2", &["n1"]);
    let words = "region eu has no node n2";
    stranger.misses(one.id, words).await;
    let refused = || one.service.refused.lock().unwrap().get(&stranger.id).cloned();
    eventually(|| refused().is_some_and(|why| why.contains(words))).await;
    let asked = stranger.ask(one.id, 0, "a").await.unwrap_err();
    assert!(asked.contains(words), "{asked}");
    let unknown = one.ask(stranger.id, 0, "a").await.unwrap_err();
    assert!(
        unknown.contains("node n2 is not a peer in the local region"),
        "{unknown}"
    );
    assert_eq!(one.peers.lock().len(), 1, "no dial task should be running");
}

#[tokio::test]
async fn a_node_is_neither_let_in_nor_dialled_while_it_is_paused() {
    let region = Region::new();
    let one = region.start("n1", &["n2"]);
    one.service.is_paused.store(true, Ordering::SeqCst);
    let two = region.start("n2", &["n1"]);
    two.misses(one.id, "closed by peer: the link is paused by eu")
        .await;
    one.service.is_paused.store(false, Ordering::SeqCst);
    two.reaches(one.id).await;
    one.reaches(two.id).await;
}

/// Completes a handshake from n2 to n1 and returns the connection and its control stream.
async fn welcomed(region: &Region, from: &QuicNetwork) -> (Arc<dyn Connection>, Stream) {
    let target = DialTarget {
        region: REGION.parse().unwrap(),
        node: node_id("n1"),
        address: region.addresses.lock().unwrap()[&node_id("n1")].clone(),
    };
    let connection = within(from.dial(&target)).await.unwrap();
    let hello = Message::Hello(introduction("n2"));
    let mut control = within(streams::open(connection.as_ref(), &hello)).await.unwrap();
    let answer = within(streams::next(control.receiver.as_mut(), "a welcome")).await;
    assert!(matches!(answer, Ok(Message::Welcome(_))));
    (connection, control)
}

async fn violates(connection: &Arc<dyn Connection>, words: &str) {
    match within(connection.closed()).await {
        LinkError::ClosedByPeer { code, reason } => {
            assert_eq!(code, CloseCode::ProtocolViolation, "{reason}");
            assert!(reason.contains(words), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn garbage_closes_its_connection_as_a_protocol_violation_and_nothing_else() {
    let region = Region::new();
    let one = region.start("n1", &["n2", "n3"]);
    let three = region.start("n3", &["n1"]);
    three.reaches(one.id).await;
    let two = region.bind("n2");

    // Send garbage on a request stream.
    let (connection, _control) = welcomed(&region, &two).await;
    let request = CallRequest {
        id: CallId(0),
        partition: PartitionId(0),
        timeout_ms: 60_000,
        body: Bytes::from_static(b"a"),
    };
    let good = Message::Requests(vec![request]);
    let mut stream = within(streams::open(connection.as_ref(), &good)).await.unwrap();
    assert!(within(stream.receiver.receive()).await.unwrap().is_some());
    let garbage = Bytes::from_static(b"garbage");
    within(stream.sender.send(garbage)).await.unwrap();
    violates(&connection, "format 103 is unknown").await;

    // Send an unexpected message on the control stream.
    let (connection, mut control) = welcomed(&region, &two).await;
    let wrong = Message::AskBootstrap.encode();
    within(control.sender.send(wrong)).await.unwrap();
    violates(&connection, "expected no message, got ask-bootstrap").await;

    assert_eq!(three.ask(one.id, 5, "b").await.unwrap(), "5 b");
}

#[tokio::test]
async fn an_answer_comes_whole_however_large_and_what_has_none_says_why() {
    let (_region, [one, two]) = Region::of_two().await;
    let peers = one.peers.inside();
    let ask = |asked: &'static [u8], timeout| peers.ask(two.id, Bytes::from_static(asked), timeout);
    assert_eq!(within(ask(b"small", LONG)).await.unwrap(), "0 small");
    let answer = within(ask(b"huge", LONG)).await.unwrap();
    assert!(answer == vec![7; 3 * limits::FRAME_BYTES_MAX]);
    let failed = within(ask(b"fail", LONG)).await.unwrap_err();
    assert_eq!(failed.reason, "request to node n2 failed: injected failure");
    let late = within(ask(b"hang", Duration::from_millis(50))).await;
    let late = late.unwrap_err();
    assert!(late.is_late && late.may_have_run, "{late}");
    // The handler is canceled once the caller has timed out.
    eventually(|| two.service.under_way.load(Ordering::SeqCst) == 0).await;
}
