//! Serves the short requests multiplexed on one stream.
//!
//! A request holds its permits until its response is sent. This applies backpressure to a peer that
//! does not read its responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::{CallId, CallRequest, CallResponse, ENVELOPE_BYTES_MAX, Message};
use atoll_core::model::ids::{NodeId, PartitionCount};
use atoll_core::model::limits;
use atoll_runtime::env::{FrameReceiver, FrameSender, Stream};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::rpc::connection::{permits_for, yield_for_batching};
use crate::rpc::error::{ConnectionError, HandlerError};
use crate::rpc::service::PeerService;
use crate::rpc::streams::{check_partitions_exist, unexpected};

/// Dispatches one peer's requests to a service.
#[derive(Clone)]
pub(super) struct Responder {
    pub(super) service: Arc<dyn PeerService>,
    pub(super) from: NodeId,
    /// Number of partitions in the cluster.
    pub(super) partitions: PartitionCount,
    /// Permits shared by all requests on the connection.
    pub(super) permits: Arc<Semaphore>,
}

impl Responder {
    /// Serves `first` and all later requests on the stream, until the peer closes it.
    pub(super) async fn serve(self, first: Vec<CallRequest>, stream: Stream) -> Result<(), ConnectionError> {
        let Stream {
            mut sender,
            mut receiver,
        } = stream;
        let responses = Arc::new(ResponseQueue::default());
        tokio::select! {
            biased;
            received = self.receive_requests(first, receiver.as_mut(), &responses) => received,
            sent = responses.send(sender.as_mut()) => sent,
        }
    }

    /// Reads and dispatches requests. Stops reading while too many are in flight, which applies
    /// backpressure to the peer.
    async fn receive_requests(
        &self,
        first: Vec<CallRequest>,
        receiver: &mut dyn FrameReceiver,
        responses: &Arc<ResponseQueue>,
    ) -> Result<(), ConnectionError> {
        // Dropping the set aborts the handlers, whose responses cannot be delivered once the stream
        // closes.
        let mut handlers = JoinSet::new();
        let mut requests = first;
        loop {
            let partitions = requests.iter().map(|request| request.partition);
            check_partitions_exist("a request", partitions, self.partitions)?;
            for request in requests {
                let acquired = Arc::clone(&self.permits).acquire_many_owned(permits_for(request.body.len()));
                // The semaphore is never closed.
                let Ok(acquired) = acquired.await else {
                    return Ok(());
                };
                // Reap finished handlers. A handler that panicked has already reported the failure
                // by dropping its `PendingResponse`.
                while handlers.try_join_next().is_some() {}
                let pending = PendingResponse {
                    responses: Arc::clone(responses),
                    id: request.id,
                    permits: Some(acquired),
                };
                handlers.spawn(self.clone().handle_request(request, pending));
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

    async fn handle_request(self, request: CallRequest, mut pending: PendingResponse) {
        let timeout_ms = u64::from(request.timeout_ms).min(limits::CALL_TIMEOUT_MS_MAX);
        let response = self
            .service
            .handle_call(self.from, request.partition, request.body);
        match timeout(Duration::from_millis(timeout_ms), response).await {
            Ok(result) => pending.respond(result),
            // The caller has also timed out.
            Err(_) => pending.permits = None,
        }
    }
}

/// Guard for a request that still needs a response. Sends an error to the caller if dropped without
/// one, for example when the service panics.
struct PendingResponse {
    responses: Arc<ResponseQueue>,
    id: CallId,
    permits: Option<OwnedSemaphorePermit>,
}

impl PendingResponse {
    fn respond(&mut self, result: Result<Bytes, HandlerError>) {
        if let Some(permits) = self.permits.take() {
            let id = self.id;
            let result = limit_response_size(result);
            self.responses
                .lock()
                .push_back((CallResponse { id, result }, permits));
            self.responses.wake.notify_one();
        }
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if self.permits.is_some() {
            let reason = "the request handler failed or the node is shutting down".to_owned();
            self.respond(Err(HandlerError(reason)));
        }
    }
}

/// Replaces an oversized response with an error, so that other requests on the same stream are
/// unaffected.
fn limit_response_size(result: Result<Bytes, HandlerError>) -> Result<Bytes, String> {
    let body = result.map_err(HandlerError::into_message)?;
    let max = limits::CALL_RESPONSE_BYTES_MAX;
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
struct ResponseQueue {
    ready: Mutex<VecDeque<(CallResponse, OwnedSemaphorePermit)>>,
    /// Wakes the sender when a response is queued.
    wake: Notify,
}

impl ResponseQueue {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(CallResponse, OwnedSemaphorePermit)>> {
        self.ready.lock()
    }

    /// Sends queued responses until the stream fails.
    async fn send(self: &Arc<Self>, sender: &mut dyn FrameSender) -> Result<(), ConnectionError> {
        loop {
            while let Some((frame, permits)) = self.take_frame() {
                sender.send(frame).await?;
                drop(permits);
            }
            self.wake.notified().await;
            // Each in-flight request holds a reference to the queue. Yield so that responses about
            // to complete can share the frame.
            if Arc::strong_count(self) > 1 {
                yield_for_batching().await;
            }
        }
    }

    /// Encodes as many queued responses as fit in one frame. Also returns the permits to release
    /// after sending it.
    fn take_frame(&self) -> Option<(Bytes, Vec<OwnedSemaphorePermit>)> {
        let mut responses = Vec::new();
        let mut permits = Vec::new();
        let mut bytes = 0;
        {
            let mut ready = self.lock();
            while let Some((next, _)) = ready.front() {
                bytes += next.result.as_ref().map_or_else(String::len, Bytes::len) + ENVELOPE_BYTES_MAX;
                // The limit is inclusive, and a single response always fits.
                if bytes > limits::CALL_FRAME_BYTES {
                    break;
                }
                let (response, acquired) = ready.pop_front().expect("the queue is not empty");
                responses.push(response);
                permits.push(acquired);
            }
        }
        (!responses.is_empty()).then(|| (Message::Responses(responses).encode(), permits))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use atoll_runtime::env::link_conformance::memory_stream;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn sender_yields_only_while_other_requests_are_in_flight() {
        let responses = Arc::new(ResponseQueue::default());
        let semaphore = Arc::new(Semaphore::new(2));
        let pending = |id| PendingResponse {
            responses: Arc::clone(&responses),
            id: CallId(id),
            permits: Some(Arc::clone(&semaphore).try_acquire_owned().unwrap()),
        };
        let (mut near, mut far) = memory_stream();
        let mut sending = pin!(responses.send(near.sender.as_mut()));
        // Polls the sender once and returns whether it sent a frame.
        let mut sends = || {
            assert!(sending.as_mut().now_or_never().is_none());
            far.receiver.receive().now_or_never().is_some()
        };
        assert!(!sends(), "nothing is ready");
        let mut first = pending(0);
        let second = pending(1);
        first.respond(Ok(Bytes::new()));
        drop(first);
        assert!(!sends(), "the sender should yield for the second response");
        assert!(sends());
        // Dropping the guard queues an error response.
        drop(second);
        assert!(sends());
    }
}
