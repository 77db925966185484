//! Gives another node the digest or the rows of a partition, as of one moment and with the vector of that moment.

use std::sync::Arc;
use std::time::Duration;

use crate::context::NodeContext;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::repair::WantedRows;
use crate::ports::blocking::EndedEarly;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::{LinkError, Stream};
use crate::storage::partition::{ReadError, Scrub, SnapshotSource, SourceError};
use crate::wire::messages::Message;
use crate::wire::snapshot::SnapshotId;

/// As long as clients wait for something, a source rests for as long as it has worked, so that the disk is theirs, too. Of the processors they
/// have most anyway: reading has a lower priority. It rests no longer than this: where processors are busy, it has worked for a small part of
/// that time.
const REST_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("reading the partition failed")]
    Read(#[from] ReadError),
    #[error("reading the partition failed")]
    Chunk(#[from] SourceError),
    #[error(transparent)]
    Ended(#[from] EndedEarly),
    #[error("the partition's rows are being installed on this node")]
    Closed,
    #[error("this node in region {0} does not lead partition {1}")]
    NotLed(RegionId, PartitionId),
    #[error("this node has no replica of partition {0}")]
    NotHeld(PartitionId),
}

/// Answers [`Message::AskRows`] or [`Message::AskDigest`] of a node of the region `asker`, or says why there is nothing. Whoever asked
/// may be gone: that ends the stream and nothing else.
pub(crate) async fn serve(context: &NodeContext, asker: RegionId, asked: Message, stream: &mut Stream) {
    let sent = async {
        match asked {
            Message::AskRows {
                partition,
                snapshot,
                wanted,
            } => {
                check_source(context, asker, partition)?;
                send_rows(context, stream, partition, snapshot, wanted).await
            }
            Message::AskDigest {
                partition,
                sums,
                has_differed,
            } => {
                check_source(context, asker, partition)?;
                if has_differed {
                    context.scrub().doubted.insert(partition);
                }
                send_digest(context, stream, partition, sums).await
            }
            _ => Ok(()),
        }
    };
    let Err(error) = sent.await else { return };
    let is_failure = !matches!(error, ServeError::NotLed(..) | ServeError::NotHeld(_));
    let (own, error) = (context.identity.region, error_chain(&error));
    if is_failure {
        tracing::warn!(%own, %asker, %error, "failed to send partition rows to a peer");
    }
    let _ = stream.sender.send(Message::AnswerEnd(Err(error)).encode()).await;
}

/// The leader speaks for its region: other nodes may be behind it. Inside the region each copy speaks for itself.
fn check_source(context: &NodeContext, asker: RegionId, partition: PartitionId) -> Result<(), ServeError> {
    let own = context.identity.region;
    // `<`: partitions count from 0.
    let exists = partition.0 < context.identity.partitions.get();
    match asker == own {
        true if !exists || !context.groups.holds(partition) => Err(ServeError::NotHeld(partition)),
        false if !exists || !context.groups.leads(partition) => Err(ServeError::NotLed(own, partition)),
        _ => Ok(()),
    }
}

/// Sends the leaves of the digest under those of its sums that are others than these.
async fn send_digest(
    context: &NodeContext,
    stream: &mut Stream,
    partition: PartitionId,
    sums: Vec<Option<u64>>,
) -> Result<(), ServeError> {
    let store = Arc::clone(&context.store);
    let read = move || -> Result<Message, ReadError> {
        let own = Scrub::open(store.as_ref(), partition)?;
        let leaves = own.digest.leaves_beside(&sums);
        let vector = own.vector;
        Ok(Message::Digest { vector, leaves })
    };
    let digest = context.blocking.run(read).await??;
    Ok(stream.sender.send(digest.encode()).await?)
}

async fn send_rows(
    context: &NodeContext,
    stream: &mut Stream,
    partition: PartitionId,
    snapshot: SnapshotId,
    wanted: WantedRows,
) -> Result<(), ServeError> {
    let store = Arc::clone(&context.store);
    let open = move || SnapshotSource::open(store.as_ref(), partition, snapshot);
    let held = context.groups.holding_since(partition);
    let mut source = context.blocking.run(open).await??.for_another_region(wanted);
    // Between two steps of joining, rows are ahead of their vector.
    if held.is_none() || context.groups.holding_since(partition) != held {
        return Err(ServeError::Closed);
    }
    loop {
        let begun = context.clock.tick();
        let read = move || {
            let chunk = source.advance();
            let frame = chunk
                .map(|chunk| chunk.map(|chunk| (Message::AnswerPart(chunk.bytes).encode(), chunk.is_last)));
            (source, frame)
        };
        let frame;
        (source, frame) = context.blocking.run_behind(read).await?;
        // Without the time that the link takes.
        let took = context.clock.tick().after(begun);
        if let Some((frame, is_last)) = frame? {
            stream.sender.send(frame).await?;
            if is_last {
                return Ok(());
            }
        }
        if context.admissions.under_way() > 0 {
            tokio::time::sleep(took.min(REST_MAX)).await;
        }
    }
}
