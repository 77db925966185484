//! Request-response exchanges that each use a dedicated stream, so that a large or slow response
//! does not block other requests.

use std::time::Duration;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{AppliedReport, Message};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_runtime::env::{Connection, FrameSender, LinkError, Stream, detect_stall, error_chain};
use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, timeout_at};

use crate::rpc::connection::check_length;
use crate::rpc::error::{CallError, ConnectionError, HandlerError};
use crate::rpc::streams::{next, open, unexpected};
use crate::rpc::{EncodedRpc, RpcError};

/// Sends a request, and waits up to `timeout` for its response.
pub async fn call<T>(
    connection: &dyn Connection,
    rpc: EncodedRpc<T>,
    timeout: Duration,
) -> Result<T, RpcError> {
    rpc.send(|request| send_request(connection, request, timeout))
        .await
}

/// Sends an encoded [`PeerRequest`](atoll_core::format::PeerRequest) and returns the complete
/// response, which is limited to
/// [`FORWARDED_RESPONSE_BYTES_MAX`](limits::FORWARDED_RESPONSE_BYTES_MAX).
pub async fn send_request(
    connection: &dyn Connection,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    request_with_timeout(connection, request, timeout, None).await
}

/// Sends a request that expects a large response. Fails if the transfer stalls for `stall_timeout`
/// or takes longer than [`DOWNLOAD_MS_MAX`](limits::DOWNLOAD_MS_MAX) in total.
pub async fn download<T>(
    connection: &dyn Connection,
    rpc: EncodedRpc<T>,
    stall_timeout: Duration,
) -> Result<T, RpcError> {
    let timeout = Duration::from_millis(limits::DOWNLOAD_MS_MAX);
    rpc.send(|request| request_with_timeout(connection, request, timeout, Some(stall_timeout)))
        .await
}

async fn request_with_timeout(
    connection: &dyn Connection,
    request: Bytes,
    timeout: Duration,
    stall_timeout: Option<Duration>,
) -> Result<Bytes, CallError> {
    check_length(request.len())?;
    let node = connection.peer().node;
    let describe =
        |cause: &dyn std::error::Error| format!("request to node {node} failed: {}", error_chain(cause));
    let started = Instant::now();
    let open_timeout = stall_timeout.unwrap_or(timeout);
    // Waits while the connection is at its stream limit. The request has not been sent yet.
    let opened = timeout_at(started + open_timeout, connection.open_stream()).await;
    let opened = opened.map_err(|_| CallError::timed_out_unsent(node, open_timeout))?;
    let mut stream = opened.map_err(|error| CallError::not_sent(describe(&error)))?;
    if let Some(stall_timeout) = stall_timeout {
        stream = detect_stall(stream, stall_timeout);
    }
    let result = timeout_at(started + timeout, exchange(&mut stream, request)).await;
    let result = result.map_err(|_| CallError::timed_out(node, timeout))?;
    let response = result.map_err(|error| CallError::after_send(describe(&error)))?;
    response.ok_or_else(|| CallError::starting(node))
}

/// Sends the request and reads the response. Returns `None` if the peer is still starting.
async fn exchange(stream: &mut Stream, request: Bytes) -> Result<Option<Bytes>, ConnectionError> {
    let prefix = Message::stream_request_prefix(&request);
    stream.sender.send_prefixed(&prefix, request).await?;
    let mut response = BytesMut::new();
    loop {
        match next(stream.receiver.as_mut(), "a response").await? {
            Message::ResponsePart(part) => {
                // The largest possible listing fits within the limit.
                if response.len() + part.len() > limits::FORWARDED_RESPONSE_BYTES_MAX {
                    return Err(DecodeError::new("a response", "it is too large").into());
                }
                response.extend_from_slice(&part);
            }
            Message::ResponseEnd(end) => {
                end.map_err(HandlerError)?;
                return Ok(Some(response.freeze()));
            }
            Message::Starting => return Ok(None),
            other => return Err(unexpected(&other, "a response")),
        }
    }
}

/// Runs a request handler and sends its response. Cancels the handler if the caller stops waiting.
pub async fn respond(handler: impl Future<Output = Result<Bytes, HandlerError>>, mut stream: Stream) {
    let canceled = stream.receiver.receive();
    let result = tokio::select! {
        biased;
        result = handler => result,
        // The caller sends nothing more, but keeps its side of the stream open while it waits.
        _ = canceled => return,
    };
    // A canceled request is no reason to close the connection.
    let _ = send_response(result, stream.sender.as_mut()).await;
}

async fn send_response(
    result: Result<Bytes, HandlerError>,
    sender: &mut dyn FrameSender,
) -> Result<(), LinkError> {
    let end = match result {
        Ok(mut response) => {
            while !response.is_empty() {
                let part = response.split_to(response.len().min(limits::RESPONSE_PART_BYTES));
                sender.send(Message::ResponsePart(part).encode()).await?;
            }
            Ok(())
        }
        Err(cause) => Err(cause.into_message()),
    };
    sender.send(Message::ResponseEnd(end).encode()).await
}

/// Fetches the durably applied version vectors of `partitions` from a node in another region. An
/// empty list selects all partitions. The peer reports only the partitions it leads. The caller
/// must apply a timeout.
pub async fn fetch_vectors(
    connection: &dyn Connection,
    partitions: Vec<PartitionId>,
) -> Result<AppliedReport, ConnectionError> {
    let mut stream = open(connection, &Message::GetVectors { partitions }).await?;
    match next(stream.receiver.as_mut(), "vectors").await? {
        Message::Vectors(report) => Ok(report),
        other => Err(unexpected(&other, "vectors")),
    }
}
