//! Serves a consistent snapshot of a partition's digest or rows to a peer, together with its
//! version vector.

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

/// Maximum delay between chunks.
///
/// While client requests are in flight, the sender sleeps for as long as the last read took, to
/// share disk bandwidth. Clients already get most of the CPU because the read runs at low priority.
/// The delay is capped because, under CPU contention, little of the elapsed time was spent reading.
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

/// Handles [`Message::AskRows`] or [`Message::AskDigest`] from a node in region `asker`, responding
/// with the data or an error. If the requester goes away, only this stream is affected.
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

/// Checks that this node may serve the partition. Only the leader serves remote regions, because
/// followers may lag. Any replica serves the local region.
fn check_source(context: &NodeContext, asker: RegionId, partition: PartitionId) -> Result<(), ServeError> {
    let own = context.identity.region;
    let exists = partition.0 < context.identity.partitions.get();
    match asker == own {
        true if !exists || !context.groups.holds(partition) => Err(ServeError::NotHeld(partition)),
        false if !exists || !context.groups.leads(partition) => Err(ServeError::NotLed(own, partition)),
        _ => Ok(()),
    }
}

/// Sends the digest leaves under each local sum that differs from `sums`.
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
    // Between the steps of a merge, the rows are ahead of their version vector.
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
        // Exclude the time spent sending.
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
