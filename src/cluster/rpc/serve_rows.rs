//! Serves a consistent snapshot of a partition's digest or rows to a peer, together with its
//! version vector.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::Message;
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::partitions::repair::RowSelection;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::blocking::BlockingTaskError;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{LinkError, ResponseWindow, ResponseWindows, Stream, error_chain};
use atoll_runtime::supervision::Throttle;
use atoll_storage::Database;
use atoll_storage::partition::{PartitionScrubber, ReadError, SnapshotSource, SourceError};
use tokio::time::Instant;

use crate::health::ScrubState;
use crate::state::{GroupTable, NodeIdentity, PeerRegions};

/// Delay between two chunks of a row transfer.
///
/// While client requests are in flight, the sender sleeps for as long as the last read took, which
/// leaves disk bandwidth for clients. Clients already get most of the CPU because the read runs at
/// low priority. The delay is capped because, under CPU contention, a read spends most of its time
/// waiting for the CPU instead of using the disk.
const THROTTLE: Throttle = Throttle::HALF.at_most(Duration::from_millis(50));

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

/// Serves requests for a partition's rows or digest.
#[derive(Clone)]
pub struct RowServer {
    pub identity: NodeIdentity,
    pub database: Database,
    pub groups: Arc<GroupTable>,
    pub peers: Arc<PeerRegions>,
    pub scrub: Arc<ScrubState>,
    pub admissions: Arc<Admissions>,
    pub windows: Arc<ResponseWindows>,
}

impl RowServer {
    pub fn open_window(&self) -> ResponseWindow {
        self.windows.open(self.peers.levels.active())
    }

    /// Handles [`Message::GetRows`] or [`Message::GetDigest`] from a node in region `requester`,
    /// responding with the data or an error. If the requester goes away, only this stream is
    /// affected.
    pub async fn serve(&self, requester: RegionId, request: Message, stream: &mut Stream) {
        let sent = async {
            match request {
                Message::GetRows {
                    partition,
                    snapshot,
                    wanted,
                } => {
                    self.check_source(requester, partition)?;
                    self.send_rows(stream, partition, snapshot, wanted).await
                }
                Message::GetDigest {
                    partition,
                    sums,
                    has_differed,
                } => {
                    self.check_source(requester, partition)?;
                    if has_differed {
                        self.scrub.progress().suspect.insert(partition);
                    }
                    self.send_digest(stream, partition, sums).await
                }
                _ => Ok(()),
            }
        };
        let Err(error) = sent.await else { return };
        let is_failure = !matches!(error, ServeError::NotLeader(..) | ServeError::NoReplica(_));
        let local = self.identity.region;
        let error = error_chain(&error);
        if is_failure {
            tracing::warn!(%local, %requester, %error, "failed to send partition rows to a peer");
        }
        let _ = stream
            .sender
            .send(Message::ResponseEnd(Err(error)).encode())
            .await;
    }

    /// Checks that this node may send the partition's data to a node in region `requester`.
    /// Requests from other regions must go to the leader, because followers may lag. Any replica
    /// may serve requests from the local region.
    fn check_source(&self, requester: RegionId, partition: PartitionId) -> Result<(), ServeError> {
        let local = self.identity.region;
        let exists = partition.0 < self.identity.partitions.get();
        let is_local = requester == local;
        if is_local && !(exists && self.groups.holds(partition)) {
            return Err(ServeError::NoReplica(partition));
        }
        if !is_local && (!exists || !self.groups.leads(partition)) {
            return Err(ServeError::NotLeader(local, partition));
        }
        Ok(())
    }

    /// Compares `sums`, the requester's checksum for each group of digest leaves, with the local
    /// checksums. Sends the local leaves of every group that differs.
    async fn send_digest(
        &self,
        stream: &mut Stream,
        partition: PartitionId,
        sums: Vec<Option<u64>>,
    ) -> Result<(), ServeError> {
        let read = move |store: &dyn Store| -> Result<Message, ReadError> {
            let local = PartitionScrubber::open(store, partition)?;
            let leaves = local.digest.leaves_in_differing_groups(&sums);
            let vector = local.vector;
            Ok(Message::Digest { vector, leaves })
        };
        let digest = self.database.run(read).await??;
        Ok(stream.sender.send(digest.encode()).await?)
    }

    async fn send_rows(
        &self,
        stream: &mut Stream,
        partition: PartitionId,
        snapshot: SnapshotId,
        wanted: RowSelection,
    ) -> Result<(), ServeError> {
        let open = move |store: &dyn Store| SnapshotSource::open(store, partition, snapshot);
        let held = self.groups.replica_generation(partition);
        let mut source = self
            .database
            .run(open)
            .await??
            .for_resync(wanted, self.peers.levels.active());
        // Between the steps of a merge, the rows are ahead of their version vector.
        if held.is_none() || self.groups.replica_generation(partition) != held {
            return Err(ServeError::Closed);
        }
        let mut window = self.open_window();
        loop {
            let started = Instant::now();
            let read = move || {
                let chunk = source.advance();
                let frame = chunk.map(|chunk| {
                    chunk.map(|chunk| (Message::ResponsePart(chunk.bytes).encode(), chunk.is_last))
                });
                (source, frame)
            };
            let frame;
            (source, frame) = self.database.blocking.run_background(read).await?;
            // Exclude the time spent sending.
            let delay = THROTTLE.delay(started);
            if let Some((frame, is_last)) = frame? {
                let is_open = window.send(stream, frame).await?;
                if !is_open || is_last {
                    return Ok(());
                }
            }
            if self.admissions.in_flight() > 0 {
                tokio::time::sleep(delay).await;
            }
        }
    }
}
