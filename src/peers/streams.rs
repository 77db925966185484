//! Helpers for sending and receiving messages on streams.

use crate::model::ids::{PartitionCount, PartitionId};
use crate::peers::error::ConnectionError;
use crate::ports::link::{Connection, FrameReceiver, Stream};
use crate::wire::codec::DecodeError;
use crate::wire::messages::Message;

/// Opens a stream and sends the first message, which determines the stream's purpose.
pub(crate) async fn open(connection: &dyn Connection, first: &Message) -> Result<Stream, ConnectionError> {
    let mut stream = connection.open_stream().await?;
    stream.sender.send(first.encode()).await?;
    Ok(stream)
}

/// Receives the next message, treating the end of the stream as an error.
pub(crate) async fn next(
    receiver: &mut dyn FrameReceiver,
    expected: &'static str,
) -> Result<Message, ConnectionError> {
    match receiver.receive().await? {
        Some(frame) => Ok(Message::decode_shared(&frame)?),
        None => Err(ConnectionError::Ended(expected)),
    }
}

/// Creates the error for a message of the wrong type.
pub(crate) fn unexpected(got: &Message, expected: &'static str) -> ConnectionError {
    let got = got.name();
    ConnectionError::Unexpected { got, expected }
}

/// Rejects out-of-range partition IDs.
pub(crate) fn check_partitions_exist(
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
