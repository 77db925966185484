//! One question and its answer, whatever their size, on a stream of their own: neither a long answer nor a slow one stands in the way
//! of others.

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

/// Lets another node answer a [`PeerRequest`](crate::wire::requests::PeerRequest), of which these are the bytes: the whole answer, at most
/// [`FORWARDED_ANSWER_BYTES_MAX`](limits::FORWARDED_ANSWER_BYTES_MAX).
pub(crate) async fn ask(
    connection: &dyn Connection,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    ask_within(connection, request, timeout, None).await
}

/// The same for a large answer, which may stand still for `period`, and take up to [`DOWNLOAD_MS_MAX`](limits::DOWNLOAD_MS_MAX).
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
    // Waits while as many streams are open as may be: until then nothing is asked.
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

/// None from a node that starts.
async fn exchange(stream: &mut Stream, request: Bytes) -> Result<Option<Bytes>, ConnectionError> {
    stream.sender.send(Message::Question(request).encode()).await?;
    let mut answer = BytesMut::new();
    loop {
        match next(stream.receiver.as_mut(), "a response").await? {
            Message::AnswerPart(part) => {
                // `>`: the largest listing stays below.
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

/// Answers what another node has asked, as long as it waits for that.
pub(crate) async fn answer(answering: impl Future<Output = Result<Bytes, AnswerError>>, mut stream: Stream) {
    let asker_is_gone = stream.receiver.receive();
    let answered = tokio::select! {
        biased;
        answered = answering => answered,
        // It keeps its end open as long as it waits, and has nothing more to say.
        _ = asker_is_gone => return,
    };
    // An asker that has given up in between is no reason to give up the connection.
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

/// Answers a [`PeerRequest`](crate::wire::requests::PeerRequest) as this node answers clients, however it has come.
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

/// Asks a node of another region what that has durably applied of some partitions, or of all if none is named; it answers for those that
/// it leads. The caller bounds the time.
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
