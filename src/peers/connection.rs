//! The connection to one node, for those who ask it something; while there is none, they are refused at once.
//!
//! Small requests share a stream, and large ones another: else a vote would wait behind megabytes of entries (head-of-line blocking).
//! Whatever waits when its stream is free goes in one frame, up to a limit. While others wait for answers, so does what those ask who are
//! about to run; a lone request goes at once. A request is in the table from the call until it is answered, dropped, timed out or without
//! a connection, and nowhere else.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::peers::error::{CallError, ConnectionError};
use crate::peers::streams::{next, unexpected};
use crate::ports::link::{Connection, FrameReceiver, FrameSender, Stream};
use crate::wire::codec::DecodeError;
use crate::wire::messages::{CallAnswer, CallId, CallRequest, ENVELOPE_BYTES_MAX, Message};

/// How many places a request of so many bytes takes.
pub(super) fn places(body_bytes: usize) -> u32 {
    let places = 1 + body_bytes / limits::CALL_PLACE_BYTES;
    // More than all are never to be had.
    u32::try_from(places.min(limits::CALL_PLACES_MAX)).expect("clamped to a small limit")
}

/// Lets those have their turn who can go on already: what they have to say goes into the same frame. Under load it halves the frames, and
/// with them packets, wake-ups and acknowledgements. Not for what is alone: a thread that finds nothing else to do, and then goes on,
/// wakes another one to help it.
pub(super) async fn gather() {
    tokio::task::yield_now().await;
}

/// What a call ends with.
type Outcome = Result<Bytes, CallError>;

/// The connection to a node of this region or of another one.
pub(crate) struct PeerConnection {
    /// For requests that take one place.
    small: CallQueue,
    large: CallQueue,
}

impl PeerConnection {
    /// To a node that was not reached yet.
    pub(super) fn new(node: NodeId) -> Self {
        let places = Arc::new(Semaphore::new(limits::CALL_PLACES_MAX));
        Self {
            small: CallQueue::new(node, Arc::clone(&places), 0),
            large: CallQueue::new(node, places, limits::CALL_PLACES_FOR_SMALL),
        }
    }

    /// Asks something short about a partition, and waits for the answer as long as `timeout`, at most
    /// [`CALL_TIMEOUT_MS_MAX`](limits::CALL_TIMEOUT_MS_MAX). Requests arrive and are answered in any order. A call that is dropped
    /// leaves nothing behind here; what was sent may still be answered there.
    ///
    /// # Errors
    /// [`CallError`]: at once when nothing can be sent, when the connection is lost, or when the time is over.
    pub(crate) async fn call(&self, partition: PartitionId, body: Bytes, timeout: Duration) -> Outcome {
        let queue = if places(body.len()) == 1 {
            &self.small
        } else {
            &self.large
        };
        queue.call(partition, body, timeout).await
    }

    /// The connection itself, for streams.
    pub(super) fn connection(&self) -> Result<Arc<dyn Connection>, CallError> {
        self.small.connection()
    }

    /// The connection is gone, or another attempt to make one has failed: calls end, and are refused from now on.
    pub(super) fn down(&self, why: &str) {
        self.small.down(why);
        self.large.down(why);
    }

    /// Takes calls on a new connection, sends them and takes their answers, until it fails.
    pub(super) async fn run(&self, connection: &Arc<dyn Connection>) -> Result<Infallible, ConnectionError> {
        // Before anybody can ask questions: they may take all streams that a connection has.
        let (small, large) = (connection.open_stream().await?, connection.open_stream().await?);
        tokio::select! {
            biased;
            ended = self.small.run(connection, small) => ended,
            ended = self.large.run(connection, large) => ended,
        }
    }

    /// Calls that were not answered yet, and places that are free.
    #[cfg(test)]
    pub(super) fn load(&self) -> (usize, usize) {
        let calls = self.small.lock().calls.len() + self.large.lock().calls.len();
        (calls, self.small.places.available_permits())
    }
}

/// A request that was not answered yet.
struct Call {
    answer: oneshot::Sender<Outcome>,
    /// What is still to be sent; taken when it goes into a frame.
    unsent: Option<CallRequest>,
    /// Given back when the call leaves the table.
    _places: OwnedSemaphorePermit,
}

struct Inner {
    /// Or why there is none.
    connection: Result<Arc<dyn Connection>, Arc<str>>,
    calls: BTreeMap<CallId, Call>,
    next_id: CallId,
    /// Calls from this one on were not sent yet; those before it were, or are gone.
    next_unsent: CallId,
}

/// The requests that share one stream.
struct CallQueue {
    node: NodeId,
    inner: Mutex<Inner>,
    /// Of all queues to the node, which counts them together.
    places: Arc<Semaphore>,
    /// So many of them are left to other queues.
    places_spared: usize,
    /// There is something to send.
    wake: Notify,
}

/// Takes a call out of the table when nobody waits for it any more.
struct Waiting<'a> {
    queue: &'a CallQueue,
    id: CallId,
}

impl Waiting<'_> {
    /// Takes the call out; whether it may have been sent, none if it has ended before.
    fn give_up(&self) -> Option<bool> {
        let call = self.queue.lock().calls.remove(&self.id)?;
        Some(call.unsent.is_none())
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let _ = self.give_up();
    }
}

impl CallQueue {
    fn new(node: NodeId, places: Arc<Semaphore>, places_spared: usize) -> Self {
        let inner = Inner {
            connection: Err(Arc::from("no connection has been established yet")),
            calls: BTreeMap::new(),
            next_id: CallId::default(),
            next_unsent: CallId::default(),
        };
        Self {
            node,
            inner: Mutex::new(inner),
            places,
            places_spared,
            wake: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn not_connected(&self, why: &str) -> CallError {
        CallError::new(format!("node {} is not connected: {why}", self.node), false)
    }

    async fn call(&self, partition: PartitionId, body: Bytes, timeout: Duration) -> Outcome {
        let timeout_ms = timeout.as_millis().min(u128::from(limits::CALL_TIMEOUT_MS_MAX));
        let timeout_ms = u32::try_from(timeout_ms).expect("the limit fits u32");
        let (id, mut answer) = self.enter(partition, body, timeout_ms)?;
        let waiting = Waiting { queue: self, id };
        self.wake.notify_one();
        let timeout = Duration::from_millis(u64::from(timeout_ms));
        let in_time = tokio::time::timeout(timeout, &mut answer).await;
        let ended = match in_time {
            Ok(ended) => ended,
            Err(_) => match waiting.give_up() {
                Some(is_sent) => return Err(CallError::late(self.node, timeout, is_sent)),
                // It has ended at this very moment: whoever took it out of the table ends it next.
                None => answer.await,
            },
        };
        ended.expect("a removed call receives a result unless its caller canceled it")
    }

    fn connection(&self) -> Result<Arc<dyn Connection>, CallError> {
        let connection = self.lock().connection.clone();
        connection.map_err(|why| self.not_connected(&why))
    }

    fn enter(
        &self,
        partition: PartitionId,
        body: Bytes,
        timeout_ms: u32,
    ) -> Result<(CallId, oneshot::Receiver<Outcome>), CallError> {
        let len = body.len();
        check_length(len)?;
        let mut inner = self.lock();
        if let Err(why) = &inner.connection {
            return Err(self.not_connected(why));
        }
        let taken = Arc::clone(&self.places).try_acquire_many_owned(places(len));
        // `>=`: all but those that are spared can be had.
        let taken = taken
            .ok()
            .filter(|_| self.places.available_permits() >= self.places_spared);
        let taken = taken.ok_or_else(|| {
            let reason = format!("too many requests to node {} are in flight: try again", self.node);
            CallError::new(reason, false)
        })?;
        let id = inner.next_id;
        inner.next_id = id.next();
        let (sender, receiver) = oneshot::channel();
        let call = Call {
            answer: sender,
            unsent: Some(CallRequest {
                id,
                partition,
                timeout_ms,
                body,
            }),
            _places: taken,
        };
        inner.calls.insert(id, call);
        Ok((id, receiver))
    }

    // --- the task that keeps the connection

    /// A connection is there: calls are taken from now on.
    fn up(&self, connection: Arc<dyn Connection>) {
        self.lock().connection = Ok(connection);
    }

    fn down(&self, why: &str) {
        let ended = {
            let mut inner = self.lock();
            inner.connection = Err(Arc::from(why));
            inner.next_unsent = inner.next_id;
            std::mem::take(&mut inner.calls)
        };
        for call in ended.into_values() {
            let reason = format!("the connection to node {} was lost: {why}", self.node);
            // Whoever has asked may be gone.
            let _ = call
                .answer
                .send(Err(CallError::new(reason, call.unsent.is_none())));
        }
    }

    /// Takes calls on a stream of a new connection, sends them and takes their answers, until it fails.
    async fn run(
        &self,
        connection: &Arc<dyn Connection>,
        stream: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let Stream {
            mut sender,
            mut receiver,
        } = stream;
        self.up(Arc::clone(connection));
        tokio::select! {
            biased;
            taken = self.take_answers(receiver.as_mut()) => taken,
            sent = self.send(sender.as_mut()) => sent,
        }
    }

    async fn send(&self, sender: &mut dyn FrameSender) -> Result<Infallible, ConnectionError> {
        loop {
            while let Some(frame) = self.take_frame() {
                sender.send(frame).await?;
            }
            self.wake.notified().await;
            if self.is_busy() {
                gather().await;
            }
        }
    }

    /// Whether something was sent that is not answered yet: then there is more to come.
    fn is_busy(&self) -> bool {
        let inner = self.lock();
        let oldest = inner.calls.first_key_value();
        // `<`: those from the mark on were not sent.
        oldest.is_some_and(|(id, _)| *id < inner.next_unsent)
    }

    async fn take_answers(&self, receiver: &mut dyn FrameReceiver) -> Result<Infallible, ConnectionError> {
        loop {
            match next(receiver, "responses").await? {
                Message::Answers(answers) => self.answered(answers)?,
                other => return Err(unexpected(&other, "responses")),
            }
        }
    }

    /// A frame of what waits, oldest first, as far as it has room; at least one request, whatever its size.
    fn take_frame(&self) -> Option<Bytes> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        {
            let mut inner = self.lock();
            let Inner {
                calls, next_unsent, ..
            } = &mut *inner;
            for call in calls.range_mut(*next_unsent..).map(|(_, call)| call) {
                let waiting = call.unsent.as_ref().map_or(0, |unsent| unsent.body.len());
                bytes += waiting + ENVELOPE_BYTES_MAX;
                // `>`: a frame may have exactly the limit.
                if bytes > limits::CALL_FRAME_BYTES && !requests.is_empty() {
                    break;
                }
                let unsent = call.unsent.take();
                requests.push(unsent.expect("calls from next_unsent onward are unsent"));
            }
            *next_unsent = requests.last()?.id.next();
        }
        Some(Message::Requests(requests).encode())
    }

    /// Answers have come. Those to calls that nobody waits for any more go nowhere.
    fn answered(&self, answers: Vec<CallAnswer>) -> Result<(), DecodeError> {
        for CallAnswer { id, result } in answers {
            let call = {
                let mut inner = self.lock();
                // `>=`: what was not sent cannot have been answered.
                if id >= inner.next_unsent {
                    let detail = format!("request {} was not sent", id.0);
                    return Err(DecodeError::new("a response", detail));
                }
                inner.calls.remove(&id)
            };
            if let Some(call) = call {
                let failed =
                    |why| CallError::new(format!("request to node {} failed: {why}", self.node), true);
                // Whoever has asked may be gone.
                let _ = call.answer.send(result.map_err(failed));
            }
        }
        Ok(())
    }
}

/// Refuses what does not fit into a frame.
pub(super) fn check_length(len: usize) -> Result<(), CallError> {
    let max = limits::CALL_BODY_BYTES_MAX;
    // `<=`: a body of exactly the limit fits.
    if len <= max {
        return Ok(());
    }
    let reason = format!("a request of {len} bytes exceeds the limit of {max}");
    Err(CallError::new(reason, false))
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
