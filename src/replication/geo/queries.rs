//! Serves queries from other regions. Missing commits are sent exactly as stored in the log,
//! regardless of their origin.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_cluster::rpc::streams::unexpected;
use atoll_cluster::rpc::{ConnectionError, RequestHandlerSlot, RowServer, query};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable};
use atoll_core::format::batch::BatchEncoder;
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Commits, Message};
use atoll_core::model::causality::Dot;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{PartitionId, ReplicaId, Seq};
use atoll_core::model::limits;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{LinkError, Stream, error_chain};
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, commits_from};
use bytes::Bytes;

use crate::geo::leading;

/// Error from serving a fetch.
#[derive(Debug, thiserror::Error)]
enum ServeFetchError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("protocol violation: {0}")]
    Decode(#[from] DecodeError),
    #[error("reading the log failed")]
    Read(#[from] ReadError),
}

/// Inclusive range of one replica's changes requested by a fetch.
#[derive(Clone, Copy)]
struct FetchSpan {
    partition: PartitionId,
    replica: ReplicaId,
    first_seq: Seq,
    last_seq: Seq,
}

/// Serves every cross-region stream other than lanes and the control stream.
pub struct QueryServer {
    pub identity: NodeIdentity,
    pub database: Database,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub peer_handler: Arc<RequestHandlerSlot>,
    pub rows: RowServer,
    pub compression_level: i32,
}

impl QueryServer {
    /// Responds to a query. A failed or abandoned query ends only its stream, so the connection's
    /// lanes are unaffected.
    pub(super) async fn serve(
        &self,
        from: PeerNode,
        first: Message,
        mut stream: Stream,
    ) -> Result<(), ConnectionError> {
        match first {
            Message::Fetch {
                partition,
                replica,
                first_seq,
                last_seq,
            } => {
                let span = FetchSpan {
                    partition,
                    replica,
                    first_seq,
                    last_seq,
                };
                if let Err(error) = self.serve_fetch(&mut stream, &span).await {
                    let local = self.identity.region;
                    let error = error_chain(&error);
                    tracing::warn!(%local, peer = %from.region, %error, "failed to serve a request for missing commits");
                }
            }
            Message::GetVectors { partitions } => {
                let applied = Message::Vectors(leading::applied(&self.groups, &self.partitions, &partitions));
                let _ = stream.sender.send(applied.encode()).await;
            }
            Message::Proxy(sealed) => self.peer_handler.serve_proxied(from, &sealed, stream).await,
            Message::StreamRequest(request) => {
                query::respond(self.peer_handler.execute(from, &request), stream).await;
            }
            request @ (Message::GetRows { .. } | Message::GetDigest { .. }) => {
                self.rows.serve(from.region, request, &mut stream).await;
            }
            other => return Err(unexpected(&other, "a lane or a query")),
        }
        Ok(())
    }

    /// Sends the commits in `span` from the log, stopping at the first gap. A final message reports
    /// whether the whole span was sent.
    async fn serve_fetch(&self, stream: &mut Stream, span: &FetchSpan) -> Result<(), ServeFetchError> {
        if span.partition.0 >= self.identity.partitions.get() {
            return Err(DecodeError::new("a fetch", "it refers to a partition that does not exist").into());
        }
        let mut packer = BatchEncoder::new(self.compression_level);
        let mut window = self.rows.open_window();
        let mut next = span.first_seq;
        while next <= span.last_seq {
            let store = Arc::clone(&self.database.store);
            let span = *span;
            // Offload the work, since reading may block and compressing a large batch is slow.
            let read = move || -> Result<Option<(BatchEncoder, Bytes, Seq)>, ReadError> {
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
            let read = match self.database.blocking.run_background(read).await {
                Ok(read) => read?,
                Err(_) => break, // The runtime is shutting down.
            };
            let Some((returned_packer, frame, last)) = read else {
                break;
            };
            packer = returned_packer;
            if !window.send(stream, frame).await? {
                return Ok(());
            }
            next = last + 1;
        }
        let complete = next > span.last_seq;
        stream
            .sender
            .send(Message::FetchEnd { complete }.encode())
            .await?;
        Ok(())
    }
}

/// Reads one batch of commits from `span`, starting at `next`. Returns each commit with its last
/// sequence number.
fn read_batch(store: &dyn Store, span: FetchSpan, next: Seq) -> Result<Vec<(Bytes, Seq)>, ReadError> {
    let first = Dot {
        replica: span.replica,
        seq: next,
    };
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut expected_seq = next;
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
