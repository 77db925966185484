//! Request-response exchanges on dedicated streams, so that a large or slow response does not block
//! other requests.

use std::sync::Weak;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, timeout_at};

use crate::context::NodeContext;
use crate::context::peer_node::PeerNode;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::peers::connection::check_length;
use crate::peers::error::{CallError, ConnectionError};
use crate::peers::service::AnswerError;
use crate::peers::streams::{next, open, unexpected};
use crate::ports::error_chain;
use crate::ports::link::{Connection, FrameSender, LinkError, Stream};
use crate::ports::stall::detect_stall;
use crate::wire::codec::DecodeError;
use crate::wire::messages::{AppliedThere, Message};

/// Sends an encoded [`PeerRequest`](crate::wire::requests::PeerRequest) and returns the complete
/// response, which is limited to
/// [`FORWARDED_ANSWER_BYTES_MAX`](limits::FORWARDED_ANSWER_BYTES_MAX).
pub(crate) async fn ask(
    connection: &dyn Connection,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    ask_within(connection, request, timeout, None).await
}

/// Sends a request for a large response. The transfer may stall for up to `period` and take up to
/// [`DOWNLOAD_MS_MAX`](limits::DOWNLOAD_MS_MAX) in total.
pub(crate) async fn download(
    connection: &dyn Connection,
    request: Bytes,
    period: Duration,
) -> Result<Bytes, CallError> {
    let timeout = Duration::from_millis(limits::DOWNLOAD_MS_MAX);
    ask_within(connection, request, timeout, Some(period)).await
}

async fn ask_within(
    connection: &dyn Connection,
    request: Bytes,
    timeout: Duration,
    period: Option<Duration>,
) -> Result<Bytes, CallError> {
    check_length(request.len())?;
    let node = connection.peer().node;
    let no_answer = |why: &dyn std::error::Error, may_have_run| {
        let reason = format!("request to node {node} failed: {}", error_chain(why));
        CallError::new(reason, may_have_run)
    };
    let (begun, opening) = (Instant::now(), period.unwrap_or(timeout));
    // Waits while the connection is at its stream limit. The request has not been sent yet.
    let opened = timeout_at(begun + opening, connection.open_stream()).await;
    let opened = opened.map_err(|_| CallError::late(node, opening, false))?;
    let mut stream = opened.map_err(|error| no_answer(&error, false))?;
    if let Some(period) = period {
        stream = detect_stall(stream, period);
    }
    let answered = timeout_at(begun + timeout, exchange(&mut stream, request)).await;
    let answered = answered.map_err(|_| CallError::late(node, timeout, true))?;
    let answer = answered.map_err(|error| no_answer(&error, true))?;
    answer.ok_or_else(|| CallError::starting(node))
}

/// Sends the request and reads the response. Returns `None` if the peer is still starting.
async fn exchange(stream: &mut Stream, request: Bytes) -> Result<Option<Bytes>, ConnectionError> {
    stream.sender.send(Message::Question(request).encode()).await?;
    let mut answer = BytesMut::new();
    loop {
        match next(stream.receiver.as_mut(), "a response").await? {
            Message::AnswerPart(part) => {
                // The largest possible listing fits within the limit.
                if answer.len() + part.len() > limits::FORWARDED_ANSWER_BYTES_MAX {
                    return Err(DecodeError::new("a response", "it is too large").into());
                }
                answer.extend_from_slice(&part);
            }
            Message::AnswerEnd(end) => {
                end.map_err(AnswerError)?;
                return Ok(Some(answer.freeze()));
            }
            Message::Starting => return Ok(None),
            other => return Err(unexpected(&other, "a response")),
        }
    }
}

/// Runs a request handler and sends its response. Cancels the handler if the caller stops waiting.
pub(crate) async fn answer(answering: impl Future<Output = Result<Bytes, AnswerError>>, mut stream: Stream) {
    let asker_is_gone = stream.receiver.receive();
    let answered = tokio::select! {
        biased;
        answered = answering => answered,
        // The caller sends nothing more, but keeps its side of the stream open while it waits.
        _ = asker_is_gone => return,
    };
    // A canceled request is no reason to close the connection.
    let _ = send(answered, stream.sender.as_mut()).await;
}

async fn send(answered: Result<Bytes, AnswerError>, sender: &mut dyn FrameSender) -> Result<(), LinkError> {
    let end = match answered {
        Ok(mut answer) => {
            while !answer.is_empty() {
                let part = answer.split_to(answer.len().min(limits::ANSWER_PART_BYTES));
                sender.send(Message::AnswerPart(part).encode()).await?;
            }
            Ok(())
        }
        Err(why) => Err(why.words()),
    };
    sender.send(Message::AnswerEnd(end).encode()).await
}

/// Executes a [`PeerRequest`](crate::wire::requests::PeerRequest) like a client request, regardless
/// of how it arrived.
pub(crate) async fn execute(
    context: &NodeContext,
    from: PeerNode,
    request: &[u8],
) -> Result<Bytes, AnswerError> {
    let service = context.answering.get().and_then(Weak::upgrade);
    let service = service.ok_or_else(|| AnswerError("this node is starting or shutting down".to_owned()))?;
    let answered = service.answer(from, request).await;
    answered.map_err(|error| AnswerError(error_chain(&error)))
}

/// Fetches the durably applied version vectors of `partitions` from a node in another region. An
/// empty list selects all partitions. The peer reports only the partitions it leads. The caller
/// must apply a timeout.
pub(crate) async fn ask_vectors(
    connection: &dyn Connection,
    partitions: Vec<PartitionId>,
) -> Result<AppliedThere, ConnectionError> {
    let mut stream = open(connection, &Message::AskVectors { partitions }).await?;
    match next(stream.receiver.as_mut(), "vectors").await? {
        Message::Vectors(told) => Ok(told),
        other => Err(unexpected(&other, "vectors")),
    }
}
