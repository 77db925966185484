//! Client side of the connection to one node. Calls fail immediately while the node is
//! disconnected.
//!
//! Small and large requests use separate streams to avoid head-of-line blocking, such as a vote
//! waiting behind megabytes of entries. Queued requests are batched into one frame, up to a size
//! limit. While other calls are in flight, the sender first yields so that runnable tasks can join
//! the batch. A lone request is sent immediately.
//!
//! A request is stored only in the call table, where it stays until it completes, is canceled,
//! times out or loses its connection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{CallId, CallRequest, CallResponse, ENVELOPE_BYTES_MAX, Message};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::limits;
use atoll_runtime::env::{Connection, FrameReceiver, FrameSender, Stream};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::rpc::error::{CallError, ConnectionError};
use crate::rpc::streams::{next, unexpected};

/// Returns the number of permits needed for a request body of this size.
pub(super) fn permits_for(body_bytes: usize) -> u32 {
    let permits = 1 + body_bytes / limits::CALL_SLOT_BYTES;
    // Acquiring more than the semaphore's capacity would never succeed.
    u32::try_from(permits.min(limits::CALL_SLOTS_MAX)).expect("clamped to a small limit")
}

/// Yields so that runnable tasks can add their messages to the next frame. Under load, this halves
/// the number of frames, and therefore also the number of packets, wakeups and acknowledgments.
///
/// Do not call this when no other messages are expected. The worker thread would go idle and then
/// resume, which needlessly wakes another worker.
pub(super) async fn yield_for_batching() {
    tokio::task::yield_now().await;
}

type CallResult = Result<Bytes, CallError>;

/// Connection to a node in the local region or a remote region.
pub(crate) struct PeerConnection {
    /// Queue for small requests, which take only one permit from the in-flight request limit.
    small: CallQueue,
    large: CallQueue,
}

impl PeerConnection {
    /// Creates a handle in the disconnected state.
    pub(super) fn new(node: NodeId) -> Self {
        let permits = Arc::new(Semaphore::new(limits::CALL_SLOTS_MAX));
        Self {
            small: CallQueue::new(node, Arc::clone(&permits), 0),
            large: CallQueue::new(node, permits, limits::SMALL_CALL_RESERVED_SLOTS),
        }
    }

    /// Sends a short request for a partition and waits up to `timeout` for the response, capped at
    /// [`CALL_TIMEOUT_MS_MAX`](limits::CALL_TIMEOUT_MS_MAX).
    ///
    /// Requests may be delivered and completed in any order. Dropping the future releases all local
    /// state, but the peer may still execute the request.
    ///
    /// # Errors
    /// Returns [`CallError`] as soon as the request cannot be sent, the connection is lost or the
    /// timeout expires.
    pub(crate) async fn call(&self, partition: PartitionId, body: Bytes, timeout: Duration) -> CallResult {
        let queue = if permits_for(body.len()) == 1 {
            &self.small
        } else {
            &self.large
        };
        queue.call(partition, body, timeout).await
    }

    /// Returns the underlying connection, for opening streams.
    pub(super) fn connection(&self) -> Result<Arc<dyn Connection>, CallError> {
        self.small.connection()
    }

    /// Fails pending calls and rejects new ones after a disconnect or a failed connection attempt.
    pub(super) fn set_disconnected(&self, cause: &str) {
        self.small.set_disconnected(cause);
        self.large.set_disconnected(cause);
    }

    /// Sends requests and receives responses on a new connection until it fails.
    pub(super) async fn run(&self, connection: &Arc<dyn Connection>) -> Result<Infallible, ConnectionError> {
        // Open both streams before publishing the connection, because queries could exhaust its
        // stream limit.
        let small = connection.open_stream().await?;
        let large = connection.open_stream().await?;
        tokio::select! {
            biased;
            result = self.small.run(connection, small) => result,
            result = self.large.run(connection, large) => result,
        }
    }

    /// Returns the number of pending calls and the number of available permits.
    #[cfg(test)]
    pub(super) fn load(&self) -> (usize, usize) {
        let calls = self.small.lock().calls.len() + self.large.lock().calls.len();
        (calls, self.small.permits.available_permits())
    }
}

/// A request awaiting its response.
struct Call {
    response_tx: oneshot::Sender<CallResult>,
    /// The request, until it is moved into a frame.
    unsent: Option<CallRequest>,
    /// Released when the call is removed from the table.
    _permits: OwnedSemaphorePermit,
}

struct Inner {
    /// The current connection, or the reason for being disconnected.
    connection: Result<Arc<dyn Connection>, Arc<str>>,
    calls: BTreeMap<CallId, Call>,
    next_id: CallId,
    /// ID of the first unsent call. Calls with lower IDs have been sent or removed.
    next_unsent: CallId,
}

/// The requests that share one stream.
struct CallQueue {
    node: NodeId,
    inner: Mutex<Inner>,
    /// Limits the requests in flight to the peer. All queues to the same peer share this semaphore.
    permits: Arc<Semaphore>,
    /// Number of permits reserved for other queues.
    reserved_permits: usize,
    /// Wakes the sender when a request is queued.
    wake: Notify,
}

/// Removes a call from the table when its caller stops waiting.
struct CallGuard<'a> {
    queue: &'a CallQueue,
    id: CallId,
}

impl CallGuard<'_> {
    /// Removes the call from the table of pending calls. Returns `None` if it was already removed.
    fn cancel(&self) -> Option<Call> {
        self.queue.lock().calls.remove(&self.id)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let _ = self.cancel();
    }
}

impl CallQueue {
    fn new(node: NodeId, permits: Arc<Semaphore>, reserved_permits: usize) -> Self {
        let inner = Inner {
            connection: Err(Arc::from("no connection has been established yet")),
            calls: BTreeMap::new(),
            next_id: CallId::default(),
            next_unsent: CallId::default(),
        };
        Self {
            node,
            inner: Mutex::new(inner),
            permits,
            reserved_permits,
            wake: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn not_connected(&self, cause: &str) -> CallError {
        CallError::not_sent(format!("node {} is not connected: {cause}", self.node))
    }

    async fn call(&self, partition: PartitionId, body: Bytes, timeout: Duration) -> CallResult {
        let timeout_ms = timeout.as_millis().min(u128::from(limits::CALL_TIMEOUT_MS_MAX));
        let timeout_ms = u32::try_from(timeout_ms).expect("the limit fits u32");
        let (id, mut response_rx) = self.enqueue(partition, body, timeout_ms)?;
        let guard = CallGuard { queue: self, id };
        self.wake.notify_one();
        let timeout = Duration::from_millis(u64::from(timeout_ms));
        let in_time = tokio::time::timeout(timeout, &mut response_rx).await;
        let result = match in_time {
            Ok(result) => result,
            Err(_) => {
                if let Some(call) = guard.cancel() {
                    return Err(if call.unsent.is_some() {
                        CallError::timed_out_unsent(self.node, timeout)
                    } else {
                        CallError::timed_out(self.node, timeout)
                    });
                }
                // Completion raced with the timeout. The task that removed the call is about to
                // send its result.
                response_rx.await
            }
        };
        result.expect("a removed call receives a result unless its caller canceled it")
    }

    fn connection(&self) -> Result<Arc<dyn Connection>, CallError> {
        let connection = self.lock().connection.clone();
        connection.map_err(|cause| self.not_connected(&cause))
    }

    fn enqueue(
        &self,
        partition: PartitionId,
        body: Bytes,
        timeout_ms: u32,
    ) -> Result<(CallId, oneshot::Receiver<CallResult>), CallError> {
        let len = body.len();
        check_length(len)?;
        let mut inner = self.lock();
        if let Err(cause) = &inner.connection {
            return Err(self.not_connected(cause));
        }
        let acquired = Arc::clone(&self.permits).try_acquire_many_owned(permits_for(len));
        // Leave the reserved permits available.
        let acquired = acquired
            .ok()
            .filter(|_| self.permits.available_permits() >= self.reserved_permits)
            .ok_or_else(|| {
                let reason = format!("too many requests to node {} are in flight: try again", self.node);
                CallError::not_sent(reason)
            })?;
        let id = inner.next_id;
        inner.next_id = id.next();
        let (sender, receiver) = oneshot::channel();
        let call = Call {
            response_tx: sender,
            unsent: Some(CallRequest {
                id,
                partition,
                timeout_ms,
                body,
            }),
            _permits: acquired,
        };
        inner.calls.insert(id, call);
        Ok((id, receiver))
    }

    // --- Connection task

    /// Starts accepting calls on `connection`.
    fn set_connected(&self, connection: Arc<dyn Connection>) {
        self.lock().connection = Ok(connection);
    }

    fn set_disconnected(&self, cause: &str) {
        let pending = {
            let mut inner = self.lock();
            inner.connection = Err(Arc::from(cause));
            inner.next_unsent = inner.next_id;
            std::mem::take(&mut inner.calls)
        };
        for call in pending.into_values() {
            let reason = format!("the connection to node {} was lost: {cause}", self.node);
            let error = if call.unsent.is_some() {
                CallError::not_sent(reason)
            } else {
                CallError::after_send(reason)
            };
            // The caller may have stopped waiting.
            let _ = call.response_tx.send(Err(error));
        }
    }

    /// Sends requests and receives responses on one stream of a new connection until it fails.
    async fn run(
        &self,
        connection: &Arc<dyn Connection>,
        stream: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let Stream {
            mut sender,
            mut receiver,
        } = stream;
        self.set_connected(Arc::clone(connection));
        tokio::select! {
            biased;
            received = self.receive_responses(receiver.as_mut()) => received,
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
                yield_for_batching().await;
            }
        }
    }

    /// Returns whether a sent request is awaiting its response, which suggests that more requests
    /// will follow.
    fn is_busy(&self) -> bool {
        let inner = self.lock();
        let oldest = inner.calls.first_key_value();
        // Only IDs below `next_unsent` have been sent.
        oldest.is_some_and(|(id, _)| *id < inner.next_unsent)
    }

    async fn receive_responses(
        &self,
        receiver: &mut dyn FrameReceiver,
    ) -> Result<Infallible, ConnectionError> {
        loop {
            match next(receiver, "responses").await? {
                Message::Responses(responses) => self.deliver_responses(responses)?,
                other => return Err(unexpected(&other, "responses")),
            }
        }
    }

    /// Encodes as many unsent requests as fit in one frame, oldest first. The first request is
    /// included regardless of its size.
    fn take_frame(&self) -> Option<Bytes> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        {
            let mut inner = self.lock();
            let Inner {
                calls, next_unsent, ..
            } = &mut *inner;
            for call in calls.range_mut(*next_unsent..).map(|(_, call)| call) {
                let body_len = call.unsent.as_ref().map_or(0, |unsent| unsent.body.len());
                bytes += body_len + ENVELOPE_BYTES_MAX;
                // The limit is inclusive.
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

    /// Delivers responses to their callers, discarding those for canceled calls.
    fn deliver_responses(&self, responses: Vec<CallResponse>) -> Result<(), DecodeError> {
        for CallResponse { id, result } in responses {
            let call = {
                let mut inner = self.lock();
                // A response to an unsent request is a protocol violation.
                if id >= inner.next_unsent {
                    let detail = format!("request {} was not sent", id.0);
                    return Err(DecodeError::new("a response", detail));
                }
                inner.calls.remove(&id)
            };
            if let Some(call) = call {
                let failed =
                    |cause| CallError::after_send(format!("request to node {} failed: {cause}", self.node));
                // The caller may have stopped waiting.
                let _ = call.response_tx.send(result.map_err(failed));
            }
        }
        Ok(())
    }
}

/// Rejects a request body that does not fit in a frame.
pub(super) fn check_length(len: usize) -> Result<(), CallError> {
    let max = limits::CALL_BODY_BYTES_MAX;
    // The limit is inclusive.
    if len <= max {
        return Ok(());
    }
    let reason = format!("a request of {len} bytes exceeds the limit of {max}");
    Err(CallError::not_sent(reason))
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
