//! Answering the short requests of one stream.
//!
//! A request keeps its places until its answer was sent, so a node that does not read its answers is not read either.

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

/// Who asks on a stream, and who answers.
#[derive(Clone)]
pub(super) struct Answering {
    pub(super) service: Arc<dyn PeerService>,
    pub(super) from: NodeId,
    /// The partitions of the cluster.
    pub(super) partitions: PartitionCount,
    /// Places for all requests of the connection.
    pub(super) free: Arc<Semaphore>,
}

impl Answering {
    /// Answers what comes on a stream that has begun with these requests, until the other node ends it.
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

    /// Waits while too many are under way: then what the other node sends waits there.
    async fn take_requests(
        &self,
        first: Vec<CallRequest>,
        receiver: &mut dyn FrameReceiver,
        answers: &Arc<Answers>,
    ) -> Result<(), ConnectionError> {
        // Ends with this set: nobody waits for the answers when the stream is gone.
        let mut answering = JoinSet::new();
        let mut requests = first;
        loop {
            let named = requests.iter().map(|request| request.partition);
            exist("a request", named, self.partitions)?;
            for request in requests {
                let taken = Arc::clone(&self.free).acquire_many_owned(places(request.body.len()));
                // It is never closed.
                let Ok(taken) = taken.await else { return Ok(()) };
                // Those that have ended leave the set; one that has panicked has said so by dropping what was due.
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
            // The asker has given up, too.
            Err(_) => due.places = None,
        }
    }
}

/// A request that is to be answered. Dropped without an answer, as when the service fails, it says so to the asker.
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

/// What fits between the nodes: an answer that is too large fails its own request only.
fn bounded(result: Result<Bytes, AnswerError>) -> Result<Bytes, String> {
    let (body, max) = (result.map_err(AnswerError::words)?, limits::CALL_ANSWER_BYTES_MAX);
    // `<=`: an answer of exactly the limit is good.
    if body.len() <= max {
        return Ok(body);
    }
    Err(format!(
        "the response of {} bytes exceeds the limit of {max}",
        body.len()
    ))
}

/// Answers that are ready to be sent, in the order in which they became so.
#[derive(Default)]
struct Answers {
    ready: Mutex<VecDeque<(CallAnswer, OwnedSemaphorePermit)>>,
    /// There is something to send.
    wake: Notify,
}

impl Answers {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(CallAnswer, OwnedSemaphorePermit)>> {
        self.ready.lock()
    }

    /// Sends what is ready, until the stream is gone.
    async fn send(self: &Arc<Self>, sender: &mut dyn FrameSender) -> Result<(), ConnectionError> {
        loop {
            while let Some((frame, places)) = self.take_frame() {
                sender.send(frame).await?;
                drop(places);
            }
            self.wake.notified().await;
            // Each request that is being answered has a share in this: its answer may be ready at the same moment.
            if Arc::strong_count(self) > 1 {
                gather().await;
            }
        }
    }

    /// A frame of what is ready, as far as it has room, and the places to be given back when it was sent.
    fn take_frame(&self) -> Option<(Bytes, Vec<OwnedSemaphorePermit>)> {
        let (mut answers, mut places) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        {
            let mut ready = self.lock();
            while let Some((next, _)) = ready.front() {
                bytes += next.result.as_ref().map_or_else(String::len, Bytes::len) + ENVELOPE_BYTES_MAX;
                // `>`: a frame may have exactly the limit. An answer alone is always smaller.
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
        // Polls the sender once; whether it has sent a frame.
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
        // Which answers that it has failed.
        drop(second);
        assert!(sends());
    }
}
