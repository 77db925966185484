//! Messages on the streams of a connection.

use crate::model::ids::{PartitionCount, PartitionId};
use crate::peers::error::ConnectionError;
use crate::ports::link::{Connection, FrameReceiver, Stream};
use crate::wire::codec::DecodeError;
use crate::wire::messages::Message;

/// Opens a stream with its first message, which says what it is for.
pub(crate) async fn open(connection: &dyn Connection, first: &Message) -> Result<Stream, ConnectionError> {
    let mut stream = connection.open_stream().await?;
    stream.sender.send(first.encode()).await?;
    Ok(stream)
}

/// The next message of a stream that must not end.
pub(crate) async fn next(
    receiver: &mut dyn FrameReceiver,
    expected: &'static str,
) -> Result<Message, ConnectionError> {
    match receiver.receive().await? {
        Some(frame) => Ok(Message::decode(&frame)?),
        None => Err(ConnectionError::Ended(expected)),
    }
}

/// Another message than the one that was due.
pub(crate) fn unexpected(got: &Message, expected: &'static str) -> ConnectionError {
    let got = got.name();
    ConnectionError::Unexpected { got, expected }
}

/// Refuses partitions that do not exist.
pub(crate) fn exist(
    what: &'static str,
    mut partitions: impl Iterator<Item = PartitionId>,
    count: PartitionCount,
) -> Result<(), DecodeError> {
    // `>=`: partitions count from 0.
    if partitions.any(|partition| partition.0 >= count.get()) {
        return Err(DecodeError::new(
            what,
            "it refers to a partition that does not exist",
        ));
    }
    Ok(())
}
