//! Tests for request batching, call completion and cleanup in the call queue.

use std::pin::pin;

use futures_util::FutureExt as _;

use super::*;
use crate::context::peer_node::PeerNode;
use crate::peers::kit_test::{MemoryConnection, REGION, connect_to, memory_stream, node_id};
use crate::ports::link_conformance::within;

const TIMEOUT: Duration = Duration::from_secs(60);

fn up(queue: &CallQueue) {
    let (region, node) = (REGION.parse().unwrap(), queue.node);
    queue.up(MemoryConnection::to(PeerNode { region, node }).0);
}

fn connected() -> Arc<CallQueue> {
    let places = Arc::new(Semaphore::new(limits::CALL_PLACES_MAX));
    let queue = Arc::new(CallQueue::new(node_id("n2"), places, 0));
    up(&queue);
    queue
}

type Asking = tokio::task::JoinHandle<Outcome>;

/// Spawns a call and waits until it is registered in the queue.
async fn ask(queue: &Arc<CallQueue>, partition: u16, body: impl Into<Bytes>, timeout: Duration) -> Asking {
    let (asking, body, before) = (Arc::clone(queue), body.into(), queue.lock().next_id);
    let task = tokio::spawn(async move { asking.call(PartitionId(partition), body, timeout).await });
    while queue.lock().next_id == before {
        tokio::task::yield_now().await;
    }
    task
}

async fn outcome(asking: Asking) -> Outcome {
    within(asking).await.unwrap()
}

fn frame(queue: &CallQueue) -> Option<Vec<CallRequest>> {
    let frame = queue.take_frame()?;
    assert!(frame.len() <= limits::FRAME_BYTES_MAX);
    match Message::decode(&frame).unwrap() {
        Message::Requests(requests) => Some(requests),
        other => panic!("{other:?}"),
    }
}

fn ids(requests: Option<Vec<CallRequest>>) -> Vec<u64> {
    requests
        .into_iter()
        .flatten()
        .map(|request| request.id.0)
        .collect()
}

fn answer(id: u64, result: Result<&'static str, &str>) -> CallAnswer {
    CallAnswer {
        id: CallId(id),
        result: result
            .map(|text| Bytes::from_static(text.as_bytes()))
            .map_err(str::to_owned),
    }
}

fn load(queue: &CallQueue) -> (usize, usize) {
    (queue.lock().calls.len(), queue.places.available_permits())
}

fn is_empty(queue: &CallQueue) -> bool {
    load(queue) == (0, limits::CALL_PLACES_MAX)
}

#[tokio::test]
async fn whatever_waits_goes_in_one_frame_and_each_call_gets_its_own_answer() {
    let queue = connected();
    let mut asking = Vec::new();
    for partition in 0..5 {
        asking.push(ask(&queue, partition, format!("body {partition}"), TIMEOUT).await);
    }
    let requests = frame(&queue).unwrap();
    for (partition, request) in (0..5).zip(&requests) {
        assert_eq!(request.partition, PartitionId(partition));
        assert_eq!(request.body, format!("body {partition}"));
        assert_eq!(request.timeout_ms, 60_000);
    }
    assert_eq!((requests.len(), frame(&queue)), (5, None));
    // The responses arrive out of order, and one is an error.
    queue
        .answered(vec![answer(4, Ok("four")), answer(0, Ok("zero"))])
        .unwrap();
    queue
        .answered(vec![
            answer(2, Ok("two")),
            answer(1, Err("one")),
            answer(3, Ok("three")),
        ])
        .unwrap();
    let texts = ["zero", "one", "two", "three", "four"];
    for (text, asking) in texts.into_iter().zip(asking) {
        match outcome(asking).await {
            Ok(body) => assert_eq!(body, text),
            Err(error) => {
                assert_eq!(
                    (text, error.to_string().as_str()),
                    ("one", "request to node n2 failed: one")
                );
                assert!(error.may_have_run);
            }
        }
    }
    assert!(is_empty(&queue));
}

#[tokio::test]
async fn a_lone_request_goes_at_once_and_others_wait_for_those_that_are_about_to_ask() {
    let queue = connected();
    let (mut near, mut far) = memory_stream();
    let mut sending = pin!(queue.send(near.sender.as_mut()));
    // Polls the sender once and returns whether it sent a frame.
    let mut sends = || {
        assert!(sending.as_mut().now_or_never().is_none());
        far.receiver.receive().now_or_never().is_some()
    };
    assert!(!sends(), "no request is queued");
    let first = ask(&queue, 0, "a", TIMEOUT).await;
    assert!(sends());
    let second = ask(&queue, 0, "b", TIMEOUT).await;
    assert!(!sends(), "the sender should yield to batch further requests");
    assert!(sends());
    drop((first, second));
}

#[tokio::test]
async fn a_frame_has_a_limit_and_a_larger_request_goes_alone() {
    let queue = connected();
    let half = limits::CALL_FRAME_BYTES / 2 - ENVELOPE_BYTES_MAX;
    let mut asking = Vec::new();
    for bytes in [half, half, 1, limits::CALL_BODY_BYTES_MAX, 1] {
        asking.push(ask(&queue, 0, vec![7; bytes], TIMEOUT).await);
    }
    let frames = [(); 5].map(|()| ids(frame(&queue)));
    assert_eq!(frames, [vec![0, 1], vec![2], vec![3], vec![4], vec![]]);
    drop(asking);
}

#[tokio::test]
async fn a_call_that_is_dropped_is_not_sent_and_leaves_nothing_behind() {
    let queue = connected();
    let mut asking = Vec::new();
    for _ in 0..3 {
        asking.push(ask(&queue, 0, vec![7; limits::CALL_PLACE_BYTES], TIMEOUT).await);
    }
    asking[1].abort();
    assert!(within(asking.remove(1)).await.unwrap_err().is_cancelled());
    assert_eq!(ids(frame(&queue)), [0, 2], "the canceled call must not be sent");
    for asking in asking {
        asking.abort();
        assert!(within(asking).await.unwrap_err().is_cancelled());
    }
    assert!(is_empty(&queue));
    // Late responses are discarded.
    queue.answered(vec![answer(0, Ok("late"))]).unwrap();
}

#[tokio::test]
async fn a_call_ends_with_its_timeout_and_says_whether_it_was_sent() {
    let queue = connected();
    let timeout = Duration::from_millis(50);
    let unsent = outcome(ask(&queue, 0, "a", timeout).await).await.unwrap_err();
    assert!(!unsent.may_have_run, "{unsent}");
    assert_eq!(unsent.to_string(), "no response from node n2 within 50 ms");
    let asking = ask(&queue, 0, "b", timeout).await;
    assert_eq!(ids(frame(&queue)), [1], "the timed-out call must not be sent");
    let sent = outcome(asking).await.unwrap_err();
    assert!(sent.may_have_run, "{sent}");
    assert!(is_empty(&queue));
}

#[tokio::test]
async fn a_lost_connection_ends_all_calls_and_refuses_further_ones() {
    let queue = connected();
    let sent = ask(&queue, 0, "a", TIMEOUT).await;
    assert_eq!(ids(frame(&queue)), [0]);
    let unsent = ask(&queue, 0, "b", TIMEOUT).await;
    queue.down("the cable is cut");
    for (asking, is_sent) in [(sent, true), (unsent, false)] {
        let error = outcome(asking).await.unwrap_err();
        assert_eq!(error.may_have_run, is_sent);
        assert_eq!(
            error.to_string(),
            "the connection to node n2 was lost: the cable is cut"
        );
    }
    assert!(is_empty(&queue));
    assert_eq!(frame(&queue), None);
    let refused = queue.call(PartitionId(0), Bytes::new(), TIMEOUT).now_or_never();
    let refused = refused.expect("the call should fail immediately").unwrap_err();
    assert_eq!(refused.to_string(), "node n2 is not connected: the cable is cut");
    assert!(!refused.may_have_run);
    // The new connection carries only requests made after the reconnect.
    up(&queue);
    let asking = ask(&queue, 0, "c", TIMEOUT).await;
    assert_eq!(ids(frame(&queue)), [2]);
    queue.answered(vec![answer(2, Ok("d"))]).unwrap();
    assert_eq!(outcome(asking).await.unwrap(), "d");
}

#[tokio::test]
async fn what_is_too_much_is_refused_at_once() {
    let queue = connected();
    let too_large = Bytes::from(vec![7; limits::CALL_BODY_BYTES_MAX + 1]);
    let error = queue.call(PartitionId(0), too_large, TIMEOUT).await.unwrap_err();
    assert!(
        error.reason.contains("exceeds the limit") && !error.may_have_run,
        "{error}"
    );
    assert!(is_empty(&queue));
    // A request of the maximum size takes 512 of the 4096 permits.
    let mut asking = Vec::new();
    for _ in 0..8 {
        asking.push(ask(&queue, 0, vec![7; limits::CALL_BODY_BYTES_MAX], TIMEOUT).await);
    }
    let refused = queue.call(PartitionId(0), Bytes::new(), TIMEOUT).await;
    let error = refused.unwrap_err();
    assert!(
        error.reason.contains("try again") && !error.may_have_run,
        "{error}"
    );
    asking[0].abort();
    assert!(within(&mut asking[0]).await.unwrap_err().is_cancelled());
    let next = ask(&queue, 0, "", TIMEOUT).await;
    assert_eq!(load(&queue), (8, 511));
    drop((asking, next));
}

#[tokio::test]
async fn a_small_request_gets_through_however_many_large_ones_wait() {
    let (region, node) = (REGION.parse().unwrap(), node_id("n2"));
    let (peers, mut ends) = connect_to(&[PeerNode { region, node }]).await;
    let call = |bytes| Box::pin(peers.call(node, PartitionId(0), vec![7; bytes].into(), TIMEOUT));
    let mut waiting = Vec::new();
    for bytes in [limits::CALL_BODY_BYTES_MAX, limits::CALL_PLACE_BYTES] {
        // Queue large requests until one is rejected.
        let mut large = call(bytes);
        while (&mut large).now_or_never().is_none() {
            waiting.push(std::mem::replace(&mut large, call(bytes)));
        }
    }
    let mut small = call(limits::CALL_PLACE_BYTES - 1);
    assert!(
        (&mut small).now_or_never().is_none(),
        "the small request should get a permit"
    );
    let end = &mut ends[0];
    let firsts = [
        (&mut end.calls, limits::CALL_PLACE_BYTES - 1),
        (&mut end.large_calls, limits::CALL_BODY_BYTES_MAX),
    ];
    for (stream, bytes) in firsts {
        let first = within(next(stream.receiver.as_mut(), "requests")).await.unwrap();
        assert!(matches!(first, Message::Requests(requests) if requests[0].body.len() == bytes));
    }
}

#[tokio::test]
async fn an_answer_to_what_was_never_sent_is_refused() {
    let queue = connected();
    let mut asking = pin!(queue.call(PartitionId(0), Bytes::new(), TIMEOUT));
    assert!((&mut asking).now_or_never().is_none());
    assert!(queue.answered(vec![answer(0, Ok(""))]).is_err());
    assert_eq!(ids(frame(&queue)), [0]);
    queue
        .answered(vec![answer(0, Ok("")), answer(0, Ok("twice"))])
        .unwrap();
    assert_eq!(within(asking).await.unwrap(), "");
    assert!(queue.answered(vec![answer(1, Ok(""))]).is_err());
}

#[tokio::test]
async fn an_answer_that_meets_the_timeout_is_not_lost_with_its_call() {
    let queue = connected();
    // Even with a zero timeout, the call completes exactly once and is removed from the table.
    let asking = queue.call(PartitionId(0), Bytes::new(), Duration::ZERO);
    let error = within(asking).await.unwrap_err();
    assert!(error.is_late && !error.may_have_run, "{error}");
    assert!(is_empty(&queue));
}
