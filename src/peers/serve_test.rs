//! Tests for request handling over an in-memory stream: limits, failures and cancellation.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;

use super::*;
use crate::model::ids::{PartitionCount, PartitionId};
use crate::peers::connection::places;
use crate::peers::kit_test::{Region, TestService, eventually, introduction, memory_stream, node_id};
use crate::ports::link::FrameReceiver;
use crate::ports::link_conformance::within;
use crate::wire::messages::{CallAnswer, CallId, CallRequest};

/// A request stream from n2 and the task that serves it.
struct Served {
    stream: Stream,
    service: Arc<TestService>,
    serving: tokio::task::JoinHandle<Result<(), ConnectionError>>,
}

fn answering(service: &Arc<TestService>) -> Answering {
    Answering {
        service: Arc::<TestService>::clone(service),
        from: node_id("n2"),
        partitions: PartitionCount::new(64).unwrap(),
        free: Arc::new(Semaphore::new(limits::CALL_PLACES_MAX)),
    }
}

fn served() -> Served {
    let service = TestService::new();
    let (stream, far) = memory_stream();
    let serving = serve_stream(answering(&service), Arc::new(introduction("n2")), far);
    let serving = tokio::spawn(serving);
    Served {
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

impl Served {
    async fn send(&mut self, requests: Vec<CallRequest>) {
        let frame = Message::Requests(requests).encode();
        within(self.stream.sender.send(frame)).await.unwrap();
    }

    async fn answers(&mut self) -> Vec<CallAnswer> {
        let frame = within(self.stream.receiver.receive()).await.unwrap().unwrap();
        assert!(frame.len() <= limits::CALL_FRAME_BYTES + limits::CALL_ANSWER_BYTES_MAX);
        match Message::decode(&frame).unwrap() {
            Message::Answers(answers) => answers,
            other => panic!("{other:?}"),
        }
    }

    /// Receives `count` responses, keyed by call ID.
    async fn collect(&mut self, count: usize) -> BTreeMap<u64, Result<Bytes, String>> {
        let mut all = BTreeMap::new();
        while all.len() < count {
            for answer in self.answers().await {
                assert!(
                    all.insert(answer.id.0, answer.result).is_none(),
                    "duplicate response"
                );
            }
        }
        all
    }

    fn under_way(&self) -> usize {
        self.service.under_way.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn a_request_that_fails_or_panics_or_hangs_or_has_too_large_an_answer_fails_alone() {
    let mut served = served();
    let bodies = ["hang", "panic", "fail", "large", "echo"];
    let requests = (0..).zip(bodies).map(|(id, body)| request(id, body));
    served.send(requests.collect()).await;
    let answers = served.collect(4).await;
    let reason = |id: u64| answers[&id].clone().unwrap_err();
    assert!(reason(1).contains("the request handler failed"), "{}", reason(1));
    assert_eq!(reason(2), "injected failure");
    assert!(
        reason(3).contains("131073 bytes exceeds the limit of 131072"),
        "{}",
        reason(3)
    );
    assert_eq!(answers[&4], Ok(Bytes::from_static(b"3 echo")));
    assert_eq!(
        served.under_way(),
        1,
        "the hung request should still be in flight"
    );
    // The stream remains usable.
    served.send(vec![request(9, "more")]).await;
    assert_eq!(served.collect(1).await[&9], Ok(Bytes::from_static(b"3 more")));
}

#[tokio::test]
async fn a_request_is_dropped_when_its_asker_has_given_up() {
    let mut served = served();
    let mut hanging = request(0, "hang");
    hanging.timeout_ms = 1;
    served.send(vec![hanging]).await;
    eventually(|| served.service.under_way_max.load(Ordering::SeqCst) == 1 && served.under_way() == 0).await;
    served.send(vec![request(1, "a")]).await;
    assert_eq!(served.collect(1).await.into_keys().collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn no_more_requests_are_under_way_than_there_are_places() {
    let mut served = served();
    let count = limits::CALL_PLACES_MAX + 1000;
    let ids = 0..count as u64;
    served
        .send(ids.clone().map(|id| request(id, "held")).collect())
        .await;
    eventually(|| served.under_way() == limits::CALL_PLACES_MAX).await;
    served.service.released.add_permits(count);
    let answers = served.collect(count).await;
    assert!(answers.keys().copied().eq(ids) && answers.values().all(Result::is_ok));
    let most = served.service.under_way_max.load(Ordering::SeqCst);
    assert_eq!(most, limits::CALL_PLACES_MAX);
}

#[test]
fn large_requests_take_more_places() {
    let all = limits::CALL_PLACES_MAX;
    let cases = [
        (0, 1),
        (limits::CALL_PLACE_BYTES - 1, 1),
        (limits::CALL_PLACE_BYTES, 2),
        (limits::CALL_BODY_BYTES_MAX, all / 8),
        (usize::MAX, all),
    ];
    for (bytes, count) in cases {
        assert_eq!(places(bytes), u32::try_from(count).unwrap(), "{bytes} bytes");
    }
}

#[tokio::test]
async fn answers_are_gathered_and_their_frames_have_a_limit() {
    let mut served = served();
    let body = vec![7; limits::CALL_ANSWER_BYTES_MAX - 2];
    let requests: Vec<CallRequest> = (0..20).map(|id| request(id, body.clone())).collect();
    served.send(requests).await;
    let answers = served.collect(20).await;
    assert!(
        answers
            .values()
            .all(|result| result.as_ref().unwrap().len() == body.len() + 2)
    );
}

#[tokio::test]
async fn when_the_stream_ends_nothing_of_it_goes_on() {
    let mut served = served();
    served.send(vec![request(0, "hang"), request(1, "hang")]).await;
    eventually(|| served.under_way() == 2).await;
    let Served {
        stream,
        service,
        serving,
    } = served;
    drop(stream);
    within(serving).await.unwrap().unwrap();
    eventually(|| service.under_way.load(Ordering::SeqCst) == 0).await;
}

#[tokio::test]
async fn what_is_no_request_or_of_no_partition_breaks_the_protocol() {
    let mut strange = request(0, "a");
    strange.partition = PartitionId(64);
    let frames = [
        Bytes::from_static(b"garbage"),
        Message::Answers(Vec::new()).encode(),
        Message::Requests(vec![strange]).encode(),
    ];
    for frame in frames {
        let mut served = served();
        within(served.stream.sender.send(frame)).await.unwrap();
        let error = within(served.serving).await.unwrap().unwrap_err();
        assert_eq!(
            error.close_code(),
            crate::ports::link::CloseCode::ProtocolViolation,
            "{error}"
        );
    }
}

/// A receiver that fails as QUIC does when the sender is dropped in the middle of a frame.
struct Torn;

#[async_trait]
impl FrameReceiver for Torn {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        Err(LinkError::Failed("the stream ended inside a frame".to_owned()))
    }
}

#[tokio::test]
async fn a_request_that_was_given_up_while_it_was_sent_does_not_end_the_connection() {
    let (_near, mut far) = memory_stream();
    far.receiver = Box::new(Torn);
    let serving = serve_stream(answering(&TestService::new()), Arc::new(introduction("n2")), far);
    serving.await.unwrap();
}

#[tokio::test]
async fn the_same_refusal_is_told_once() {
    let one = Region::new().start("n1", &[]);
    let shared = &one.peers.shared;
    let (two, three) = (node_id("n2"), node_id("n3"));
    assert!(shared.is_news(two, "a"));
    assert!(!shared.is_news(two, "a"));
    assert!(shared.is_news(two, "b"), "a different reason");
    assert!(shared.is_news(three, "b"), "a different node");
    shared.lock_refused().remove(&two);
    assert!(shared.is_news(two, "b"), "the node was accepted in the meantime");
    for number in 0..2 * limits::NODES_PER_REGION_MAX {
        shared.is_news(node_id(&format!("m{number}")), "a");
    }
    assert!(shared.lock_refused().len() <= limits::NODES_PER_REGION_MAX);
}
