//! Helpers for sending and receiving messages on streams.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{ChunkRequest, Message};
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_runtime::env::{Connection, FrameReceiver, Priority, Stream};

use crate::rpc::error::ConnectionError;

/// Returns the initial priority of the responses on a stream that starts with `first`.
pub fn priority(first: &Message) -> Priority {
    match first {
        Message::Hello(_) => Priority::Control,
        // Clients wait for a resync, but not for a comparison of digest leaves.
        Message::GetRows { wanted, .. } if !wanted.leaves.is_empty() => Priority::Background,
        Message::GetRows { .. } | Message::Fetch { .. } => Priority::Foreground,
        Message::StreamRequest(request) => match ChunkRequest::peek(request) {
            Some(ChunkRequest::Pull(_)) => Priority::Background,
            Some(ChunkRequest::Read(_) | ChunkRequest::Get(_)) => Priority::Foreground,
            _ => Priority::Normal,
        },
        _ => Priority::Normal,
    }
}

/// Opens a stream and sends the first message, which determines the stream's purpose.
pub async fn open(connection: &dyn Connection, first: &Message) -> Result<Stream, ConnectionError> {
    let mut stream = connection.open_stream().await?;
    // A request for bulk data is small, and must not wait behind bulk data in its own direction.
    stream.sender.set_priority(priority(first).max(Priority::Normal));
    stream.sender.send(first.encode()).await?;
    Ok(stream)
}

/// Receives the next message, treating the end of the stream as an error.
pub async fn next(
    receiver: &mut dyn FrameReceiver,
    expected: &'static str,
) -> Result<Message, ConnectionError> {
    match receiver.receive().await? {
        Some(frame) => Ok(Message::decode_shared(&frame)?),
        None => Err(ConnectionError::Ended(expected)),
    }
}

/// Creates the error for a message of the wrong type.
pub fn unexpected(got: &Message, expected: &'static str) -> ConnectionError {
    let got = got.name();
    ConnectionError::Unexpected { got, expected }
}

/// Rejects out-of-range partition IDs.
pub fn check_partitions_exist(
    subject: &'static str,
    mut partitions: impl Iterator<Item = PartitionId>,
    count: PartitionCount,
) -> Result<(), DecodeError> {
    if partitions.any(|partition| partition.0 >= count.get()) {
        return Err(DecodeError::new(
            subject,
            "it refers to a partition that does not exist",
        ));
    }
    Ok(())
}
