//! Serves the short requests multiplexed on one stream.
//!
//! A request holds its permits until its response is sent. This applies backpressure to a peer that
//! does not read its responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::model::ids::{NodeId, PartitionCount};
use crate::model::limits;
use crate::peers::connection::{gather, places};
use crate::peers::error::ConnectionError;
use crate::peers::service::{AnswerError, PeerService};
use crate::peers::streams::{exist, unexpected};
use crate::ports::link::{FrameReceiver, FrameSender, Stream};
use crate::wire::messages::{CallAnswer, CallId, CallRequest, ENVELOPE_BYTES_MAX, Message};

/// Dispatches one peer's requests to a service.
#[derive(Clone)]
pub(super) struct Answering {
    pub(super) service: Arc<dyn PeerService>,
    pub(super) from: NodeId,
    /// Number of partitions in the cluster.
    pub(super) partitions: PartitionCount,
    /// Permits shared by all requests on the connection.
    pub(super) free: Arc<Semaphore>,
}

impl Answering {
    /// Serves `first` and all later requests on the stream, until the peer closes it.
    pub(super) async fn serve(self, first: Vec<CallRequest>, stream: Stream) -> Result<(), ConnectionError> {
        let Stream {
            mut sender,
            mut receiver,
        } = stream;
        let answers = Arc::new(Answers::default());
        tokio::select! {
            biased;
            taken = self.take_requests(first, receiver.as_mut(), &answers) => taken,
            sent = answers.send(sender.as_mut()) => sent,
        }
    }

    /// Reads and dispatches requests. Stops reading while too many are in flight, which applies
    /// backpressure to the peer.
    async fn take_requests(
        &self,
        first: Vec<CallRequest>,
        receiver: &mut dyn FrameReceiver,
        answers: &Arc<Answers>,
    ) -> Result<(), ConnectionError> {
        // Dropping the set aborts the handlers, whose responses cannot be delivered once the stream
        // closes.
        let mut answering = JoinSet::new();
        let mut requests = first;
        loop {
            let named = requests.iter().map(|request| request.partition);
            exist("a request", named, self.partitions)?;
            for request in requests {
                let taken = Arc::clone(&self.free).acquire_many_owned(places(request.body.len()));
                // The semaphore is never closed.
                let Ok(taken) = taken.await else { return Ok(()) };
                // Reap finished handlers. A handler that panicked has already reported the failure
                // by dropping its `Due`.
                while answering.try_join_next().is_some() {}
                let due = Due {
                    answers: Arc::clone(answers),
                    id: request.id,
                    places: Some(taken),
                };
                answering.spawn(self.clone().answer(request, due));
            }
            let Some(frame) = receiver.receive().await? else {
                return Ok(());
            };
            requests = match Message::decode(&frame)? {
                Message::Requests(requests) => requests,
                other => return Err(unexpected(&other, "requests")),
            };
        }
    }

    async fn answer(self, request: CallRequest, mut due: Due) {
        let timeout_ms = u64::from(request.timeout_ms).min(limits::CALL_TIMEOUT_MS_MAX);
        let answer = self.service.answer(self.from, request.partition, request.body);
        match timeout(Duration::from_millis(timeout_ms), answer).await {
            Ok(result) => due.answer(result),
            // The caller has also timed out.
            Err(_) => due.places = None,
        }
    }
}

/// Guard for a request that still needs a response. Sends an error to the caller if dropped without
/// one, for example when the service panics.
struct Due {
    answers: Arc<Answers>,
    id: CallId,
    places: Option<OwnedSemaphorePermit>,
}

impl Due {
    fn answer(&mut self, result: Result<Bytes, AnswerError>) {
        if let Some(places) = self.places.take() {
            let (id, result) = (self.id, bounded(result));
            self.answers.lock().push_back((CallAnswer { id, result }, places));
            self.answers.wake.notify_one();
        }
    }
}

impl Drop for Due {
    fn drop(&mut self) {
        if self.places.is_some() {
            let reason = "the request handler failed or the node is shutting down".to_owned();
            self.answer(Err(AnswerError(reason)));
        }
    }
}

/// Replaces an oversized response with an error, so that it fails only its own request.
fn bounded(result: Result<Bytes, AnswerError>) -> Result<Bytes, String> {
    let (body, max) = (result.map_err(AnswerError::words)?, limits::CALL_ANSWER_BYTES_MAX);
    // The limit is inclusive.
    if body.len() <= max {
        return Ok(body);
    }
    Err(format!(
        "the response of {} bytes exceeds the limit of {max}",
        body.len()
    ))
}

/// Responses waiting to be sent, in completion order.
#[derive(Default)]
struct Answers {
    ready: Mutex<VecDeque<(CallAnswer, OwnedSemaphorePermit)>>,
    /// Wakes the sender when a response is queued.
    wake: Notify,
}

impl Answers {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(CallAnswer, OwnedSemaphorePermit)>> {
        self.ready.lock()
    }

    /// Sends queued responses until the stream fails.
    async fn send(self: &Arc<Self>, sender: &mut dyn FrameSender) -> Result<(), ConnectionError> {
        loop {
            while let Some((frame, places)) = self.take_frame() {
                sender.send(frame).await?;
                drop(places);
            }
            self.wake.notified().await;
            // Each in-flight request holds a reference to the queue. Yield so that responses about
            // to complete can share the frame.
            if Arc::strong_count(self) > 1 {
                gather().await;
            }
        }
    }

    /// Encodes as many queued responses as fit in one frame. Also returns the permits to release
    /// after sending it.
    fn take_frame(&self) -> Option<(Bytes, Vec<OwnedSemaphorePermit>)> {
        let (mut answers, mut places) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        {
            let mut ready = self.lock();
            while let Some((next, _)) = ready.front() {
                bytes += next.result.as_ref().map_or_else(String::len, Bytes::len) + ENVELOPE_BYTES_MAX;
                // The limit is inclusive, and a single response always fits.
                if bytes > limits::CALL_FRAME_BYTES {
                    break;
                }
                let (answer, taken) = ready.pop_front().expect("the queue is not empty");
                answers.push(answer);
                places.push(taken);
            }
        }
        (!answers.is_empty()).then(|| (Message::Answers(answers).encode(), places))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::peers::kit_test::memory_stream;

    #[tokio::test]
    async fn a_lone_answer_goes_at_once_and_others_wait_for_those_that_are_about_to_be_ready() {
        let (answers, free) = (Arc::new(Answers::default()), Arc::new(Semaphore::new(2)));
        let due = |id| Due {
            answers: Arc::clone(&answers),
            id: CallId(id),
            places: Some(Arc::clone(&free).try_acquire_owned().unwrap()),
        };
        let (mut near, mut far) = memory_stream();
        let mut sending = pin!(answers.send(near.sender.as_mut()));
        // Polls the sender once and returns whether it sent a frame.
        let mut sends = || {
            assert!(sending.as_mut().now_or_never().is_none());
            far.receiver.receive().now_or_never().is_some()
        };
        assert!(!sends(), "nothing is ready");
        let (mut first, second) = (due(0), due(1));
        first.answer(Ok(Bytes::new()));
        drop(first);
        assert!(!sends(), "the sender should yield for the second response");
        assert!(sends());
        // Dropping the guard queues an error response.
        drop(second);
        assert!(sends());
    }
}
