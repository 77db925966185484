//! Serves a consistent snapshot of a partition's digest or rows to a peer, together with its
//! version vector.

use std::sync::Arc;
use std::time::Duration;

use crate::context::NodeContext;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::repair::RowSelection;
use crate::ports::blocking::BlockingTaskError;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::{LinkError, Stream};
use crate::storage::partition::{ReadError, Scrub, SnapshotSource, SourceError};
use crate::wire::messages::Message;
use crate::wire::snapshot::SnapshotId;

/// Maximum throttling delay between two chunks of a row transfer.
///
/// While client requests are in flight, the sender sleeps for as long as the last read took, which
/// leaves disk bandwidth for clients. Clients already get most of the CPU because the read runs at
/// low priority. The delay is capped because, under CPU contention, a read spends most of its time
/// waiting for the CPU instead of using the disk.
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("reading the partition failed")]
    Read(#[from] ReadError),
    #[error("reading the partition failed")]
    Chunk(#[from] SourceError),
    #[error(transparent)]
    Ended(#[from] BlockingTaskError),
    #[error("the partition's rows are being installed on this node")]
    Closed,
    #[error("this node in region {0} does not lead partition {1}")]
    NotLeader(RegionId, PartitionId),
    #[error("this node has no replica of partition {0}")]
    NoReplica(PartitionId),
}

/// Handles [`Message::GetRows`] or [`Message::GetDigest`] from a node in region `requester`,
/// responding with the data or an error. If the requester goes away, only this stream is affected.
pub(crate) async fn serve(context: &NodeContext, requester: RegionId, request: Message, stream: &mut Stream) {
    let sent = async {
        match request {
            Message::GetRows {
                partition,
                snapshot,
                wanted,
            } => {
                check_source(context, requester, partition)?;
                send_rows(context, stream, partition, snapshot, wanted).await
            }
            Message::GetDigest {
                partition,
                sums,
                has_differed,
            } => {
                check_source(context, requester, partition)?;
                if has_differed {
                    context.scrub.progress().suspect.insert(partition);
                }
                send_digest(context, stream, partition, sums).await
            }
            _ => Ok(()),
        }
    };
    let Err(error) = sent.await else { return };
    let is_failure = !matches!(error, ServeError::NotLeader(..) | ServeError::NoReplica(_));
    let (local, error) = (context.identity.region, error_chain(&error));
    if is_failure {
        tracing::warn!(%local, %requester, %error, "failed to send partition rows to a peer");
    }
    let _ = stream
        .sender
        .send(Message::ResponseEnd(Err(error)).encode())
        .await;
}

/// Checks that this node may send the partition's data to a node in region `requester`. Requests
/// from other regions must go to the leader, because followers may lag. Any replica may serve
/// requests from the local region.
fn check_source(
    context: &NodeContext,
    requester: RegionId,
    partition: PartitionId,
) -> Result<(), ServeError> {
    let local = context.identity.region;
    let exists = partition.0 < context.identity.partitions.get();
    match requester == local {
        true if !exists || !context.groups.holds(partition) => Err(ServeError::NoReplica(partition)),
        false if !exists || !context.groups.leads(partition) => Err(ServeError::NotLeader(local, partition)),
        _ => Ok(()),
    }
}

/// Compares `sums`, the requester's checksum for each group of digest leaves, with the local
/// checksums. Sends the local leaves of every group that differs.
async fn send_digest(
    context: &NodeContext,
    stream: &mut Stream,
    partition: PartitionId,
    sums: Vec<Option<u64>>,
) -> Result<(), ServeError> {
    let store = Arc::clone(&context.database.store);
    let read = move || -> Result<Message, ReadError> {
        let local = Scrub::open(store.as_ref(), partition)?;
        let leaves = local.digest.leaves_in_differing_groups(&sums);
        let vector = local.vector;
        Ok(Message::Digest { vector, leaves })
    };
    let digest = context.database.blocking.run(read).await??;
    Ok(stream.sender.send(digest.encode()).await?)
}

async fn send_rows(
    context: &NodeContext,
    stream: &mut Stream,
    partition: PartitionId,
    snapshot: SnapshotId,
    wanted: RowSelection,
) -> Result<(), ServeError> {
    let store = Arc::clone(&context.database.store);
    let open = move || SnapshotSource::open(store.as_ref(), partition, snapshot);
    let held = context.groups.replica_generation(partition);
    let mut source = context
        .database
        .blocking
        .run(open)
        .await??
        .for_remote_region(wanted);
    // Between the steps of a merge, the rows are ahead of their version vector.
    if held.is_none() || context.groups.replica_generation(partition) != held {
        return Err(ServeError::Closed);
    }
    loop {
        let started = context.clock.tick();
        let read = move || {
            let chunk = source.advance();
            let frame = chunk
                .map(|chunk| chunk.map(|chunk| (Message::ResponsePart(chunk.bytes).encode(), chunk.is_last)));
            (source, frame)
        };
        let frame;
        (source, frame) = context.database.blocking.run_background(read).await?;
        // Exclude the time spent sending.
        let elapsed = context.clock.tick().duration_since(started);
        if let Some((frame, is_last)) = frame? {
            stream.sender.send(frame).await?;
            if is_last {
                return Ok(());
            }
        }
        if context.admissions.in_flight() > 0 {
            tokio::time::sleep(elapsed.min(THROTTLE_DELAY_MAX)).await;
        }
    }
}
