//! Tests for request handling over an in-memory stream: limits, failures and cancellation.

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use atoll_core::format::{CallId, CallRequest, CallResponse};
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_runtime::env::FrameReceiver;
use atoll_runtime::env::link_conformance::{memory_stream, within};
use bytes::Bytes;

use super::*;
use crate::rpc::connection::permits_for;
use crate::rpc::test_kit::{Region, TestService, eventually, introduction, node_id};

/// A request stream from n2 and the task that serves it.
struct ServedStream {
    stream: Stream,
    service: Arc<TestService>,
    serving: tokio::task::JoinHandle<Result<(), ConnectionError>>,
}

fn request_handler(service: &Arc<TestService>) -> Responder {
    Responder {
        service: Arc::<TestService>::clone(service),
        from: node_id("n2"),
        partitions: PartitionCount::new(64).unwrap(),
        permits: Arc::new(Semaphore::new(limits::CALL_SLOTS_MAX)),
    }
}

fn start_server() -> ServedStream {
    let service = TestService::new();
    let (stream, far) = memory_stream();
    let serving = serve_stream(request_handler(&service), None, Arc::new(introduction("n2")), far);
    let serving = tokio::spawn(serving);
    ServedStream {
        stream,
        service,
        serving,
    }
}

fn request(id: u64, body: impl Into<Bytes>) -> CallRequest {
    CallRequest {
        id: CallId(id),
        partition: PartitionId(3),
        timeout_ms: 60_000,
        body: body.into(),
    }
}

impl ServedStream {
    async fn send(&mut self, requests: Vec<CallRequest>) {
        let frame = Message::Requests(requests).encode();
        within(self.stream.sender.send(frame)).await.unwrap();
    }

    async fn next_responses(&mut self) -> Vec<CallResponse> {
        let frame = within(self.stream.receiver.receive()).await.unwrap().unwrap();
        assert!(frame.len() <= limits::CALL_FRAME_BYTES + limits::CALL_RESPONSE_BYTES_MAX);
        match Message::decode(&frame).unwrap() {
            Message::Responses(responses) => responses,
            other => panic!("{other:?}"),
        }
    }

    /// Receives `count` responses, keyed by call ID.
    async fn collect(&mut self, count: usize) -> BTreeMap<u64, Result<Bytes, String>> {
        let mut all = BTreeMap::new();
        while all.len() < count {
            for response in self.next_responses().await {
                assert!(
                    all.insert(response.id.0, response.result).is_none(),
                    "duplicate response"
                );
            }
        }
        all
    }

    fn in_flight(&self) -> usize {
        self.service.in_flight.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn request_failures_are_isolated() {
    let mut server = start_server();
    let bodies = ["hang", "panic", "fail", "large", "echo"];
    let requests = (0..).zip(bodies).map(|(id, body)| request(id, body));
    server.send(requests.collect()).await;
    let responses = server.collect(4).await;
    let reason = |id: u64| responses[&id].clone().unwrap_err();
    assert!(reason(1).contains("the request handler failed"), "{}", reason(1));
    assert_eq!(reason(2), "injected failure");
    assert!(
        reason(3).contains("131073 bytes exceeds the limit of 131072"),
        "{}",
        reason(3)
    );
    assert_eq!(responses[&4], Ok(Bytes::from_static(b"3 echo")));
    assert_eq!(
        server.in_flight(),
        1,
        "the hung request should still be in flight"
    );
    // The stream remains usable.
    server.send(vec![request(9, "more")]).await;
    assert_eq!(server.collect(1).await[&9], Ok(Bytes::from_static(b"3 more")));
}

#[tokio::test]
async fn request_is_canceled_after_caller_timeout() {
    let mut server = start_server();
    let mut hanging = request(0, "hang");
    hanging.timeout_ms = 1;
    server.send(vec![hanging]).await;
    eventually(|| server.service.peak_in_flight.load(Ordering::SeqCst) == 1 && server.in_flight() == 0).await;
    server.send(vec![request(1, "a")]).await;
    assert_eq!(server.collect(1).await.into_keys().collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn permits_bound_in_flight_requests() {
    let mut server = start_server();
    let count = limits::CALL_SLOTS_MAX + 1000;
    let ids = 0..count as u64;
    server
        .send(ids.clone().map(|id| request(id, "held")).collect())
        .await;
    eventually(|| server.in_flight() == limits::CALL_SLOTS_MAX).await;
    server.service.released.add_permits(count);
    let responses = server.collect(count).await;
    assert!(responses.keys().copied().eq(ids) && responses.values().all(Result::is_ok));
    let peak = server.service.peak_in_flight.load(Ordering::SeqCst);
    assert_eq!(peak, limits::CALL_SLOTS_MAX);
}

#[test]
fn large_requests_take_more_permits() {
    let all = limits::CALL_SLOTS_MAX;
    let cases = [
        (0, 1),
        (limits::CALL_SLOT_BYTES - 1, 1),
        (limits::CALL_SLOT_BYTES, 2),
        (limits::CALL_BODY_BYTES_MAX, all / 8),
        (usize::MAX, all),
    ];
    for (bytes, count) in cases {
        assert_eq!(permits_for(bytes), u32::try_from(count).unwrap(), "{bytes} bytes");
    }
}

#[tokio::test]
async fn responses_are_batched_into_bounded_frames() {
    let mut server = start_server();
    let body = vec![7; limits::CALL_RESPONSE_BYTES_MAX - 2];
    let requests: Vec<CallRequest> = (0..20).map(|id| request(id, body.clone())).collect();
    server.send(requests).await;
    let responses = server.collect(20).await;
    assert!(
        responses
            .values()
            .all(|result| result.as_ref().unwrap().len() == body.len() + 2)
    );
}

#[tokio::test]
async fn closing_stream_cancels_its_requests() {
    let mut server = start_server();
    server.send(vec![request(0, "hang"), request(1, "hang")]).await;
    eventually(|| server.in_flight() == 2).await;
    let ServedStream {
        stream,
        service,
        serving,
    } = server;
    drop(stream);
    within(serving).await.unwrap().unwrap();
    eventually(|| service.in_flight.load(Ordering::SeqCst) == 0).await;
}

#[tokio::test]
async fn invalid_request_is_a_protocol_violation() {
    let mut invalid = request(0, "a");
    invalid.partition = PartitionId(64);
    let frames = [
        Bytes::from_static(b"garbage"),
        Message::Responses(Vec::new()).encode(),
        Message::Requests(vec![invalid]).encode(),
    ];
    for frame in frames {
        let mut server = start_server();
        within(server.stream.sender.send(frame)).await.unwrap();
        let error = within(server.serving).await.unwrap().unwrap_err();
        assert_eq!(
            error.close_code(),
            atoll_runtime::env::CloseCode::ProtocolViolation,
            "{error}"
        );
    }
}

/// A receiver that fails as QUIC does when the sender is dropped in the middle of a frame.
struct TruncatedReceiver;

#[async_trait]
impl FrameReceiver for TruncatedReceiver {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        Err(LinkError::Failed("the stream ended inside a frame".to_owned()))
    }
}

#[tokio::test]
async fn request_canceled_mid_frame_keeps_connection_open() {
    let (_near, mut far) = memory_stream();
    far.receiver = Box::new(TruncatedReceiver);
    let serving = serve_stream(
        request_handler(&TestService::new()),
        None,
        Arc::new(introduction("n2")),
        far,
    );
    serving.await.unwrap();
}

#[tokio::test]
async fn repeated_rejection_is_logged_once() {
    let one = Region::new().start("n1", &[]);
    let listener = &one.peers.dialers.listener;
    let two = node_id("n2");
    let three = node_id("n3");
    assert!(listener.record_rejection(two, "a"));
    assert!(!listener.record_rejection(two, "a"));
    assert!(listener.record_rejection(two, "b"), "a different reason");
    assert!(listener.record_rejection(three, "b"), "a different node");
    listener.rejections.lock().remove(&two);
    assert!(
        listener.record_rejection(two, "b"),
        "the node was accepted in the meantime"
    );
    for number in 0..2 * limits::NODES_PER_REGION_MAX {
        listener.record_rejection(node_id(&format!("m{number}")), "a");
    }
    assert!(listener.rejections.lock().len() <= limits::NODES_PER_REGION_MAX);
}
