//! Serves another region's requests for missing commits. Commits are sent exactly as stored in the
//! log, regardless of their origin (design rule 5).

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::context::NodeContext;
use crate::model::ids::{PartitionId, ReplicaId, Seq};
use crate::model::limits;
use crate::model::vector::Dot;
use crate::ports::link::{LinkError, Stream};
use crate::ports::store::Store;
use crate::storage::partition::{ReadError, commits_from};
use crate::wire::batch::Packer;
use crate::wire::codec::DecodeError;
use crate::wire::messages::{Commits, Message};

/// Error from serving a fetch.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeFetchError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("protocol violation: {0}")]
    Decode(#[from] DecodeError),
    #[error("reading the log failed")]
    Read(#[from] ReadError),
}

/// Inclusive range of one replica's changes requested by a fetch.
#[derive(Clone, Copy)]
pub(super) struct FetchSpan {
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
    pub(super) first_seq: Seq,
    pub(super) last_seq: Seq,
}

/// Sends the commits in `span` from the log, stopping at the first gap. A final message reports
/// whether the whole span was sent.
pub(super) async fn serve(
    context: &NodeContext,
    stream: &mut Stream,
    span: &FetchSpan,
) -> Result<(), ServeFetchError> {
    if span.partition.0 >= context.identity.partitions.get() {
        return Err(DecodeError::new("a fetch", "it refers to a partition that does not exist").into());
    }
    let mut packer = Packer::new(context.replication.compression_level);
    let mut next = span.first_seq;
    while next <= span.last_seq {
        let (store, span) = (Arc::clone(&context.database.store), *span);
        // Offload the work, since reading may block and compressing a large batch is slow.
        let read = move || -> Result<Option<(Packer, Bytes, Seq)>, ReadError> {
            let commits = read_batch(store.as_ref(), span, next)?;
            let Some(last) = commits.last().map(|(_, last)| *last) else {
                return Ok(None);
            };
            let encoded = commits.into_iter().map(|(bytes, _)| bytes).collect();
            let packed = packer.pack(Commits {
                parts: vec![(span.partition, encoded)],
            });
            Ok(Some((packer, Message::Fetched(packed).encode(), last)))
        };
        let read = match context.database.blocking.run_background(read).await {
            Ok(read) => read?,
            Err(_) => break, // The runtime is shutting down.
        };
        let Some((returned_packer, frame, last)) = read else {
            break;
        };
        packer = returned_packer;
        stream.sender.send(frame).await?;
        next = last + 1;
    }
    let complete = next > span.last_seq;
    stream
        .sender
        .send(Message::FetchEnd { complete }.encode())
        .await?;
    Ok(())
}

/// Reads one batch of commits from `span`, starting at `next`. Returns each commit with its last
/// sequence number.
fn read_batch(store: &dyn Store, span: FetchSpan, next: Seq) -> Result<Vec<(Bytes, Seq)>, ReadError> {
    let first = Dot {
        replica: span.replica,
        seq: next,
    };
    let (mut found, mut bytes, mut expected_seq) = (Vec::new(), 0, next);
    commits_from(store, span.partition, first, |entry| {
        // Stop at a gap, because the requester cannot apply anything after it.
        if entry.header.first_seq != expected_seq {
            return ControlFlow::Break(());
        }
        let last = entry.header.last().seq;
        expected_seq = last.saturating_add(1);
        bytes += entry.commit.len();
        found.push((entry.commit, last));
        // Stop when the span is complete or the batch is full.
        if last >= span.last_seq || bytes >= limits::BATCH_BYTES_MAX {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;
    Ok(found)
}
