//! Receives commits from other regions on lanes (replication streams) and routes them to their
//! partitions. Responds with acknowledgments or retransmission requests.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::ConnectionError;
use atoll_cluster::rpc::streams::unexpected;
use atoll_cluster::state::link::Link;
use atoll_cluster::state::{GroupTable, PartitionTable, PeerRegions};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Message, ReplicationBatch, RewindReason, batch};
use atoll_core::model::causality::Dot;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::replication::VectorStream;
use atoll_runtime::env::{ClusterClock, Stream};
use atoll_runtime::telemetry::{Tracer, Violation, Violations};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::geo::lane::{BULK_LANE, EXPRESS_LANE, LaneReceipts};
use crate::geo::shipper::Shippers;
use crate::partition::apply_window::ApplyWindow;
use crate::partition::{CommitOrigin, PartitionHandle, PartitionMessage, Receipts};

/// Maximum delay of one bulk batch, which may contain dependencies of the express lane's commits.
const BULK_DELAY_MAX: Duration = Duration::from_millis(250);

/// Serves the lanes of inbound connections.
pub struct CommitReceiver {
    pub region: RegionId,
    pub peers: Arc<PeerRegions>,
    pub clock: Arc<ClusterClock>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
    pub tracer: Arc<Tracer>,
    pub violations: Arc<Violations>,
    pub shippers: Arc<Shippers>,
    /// The last change that arrived on an express lane, unless it has stalled.
    pub(crate) express_offer: Mutex<Option<(PartitionId, Dot)>>,
}

impl CommitReceiver {
    /// Processes a lane's batches in order until the peer closes it.
    pub(super) async fn serve_lane(
        &self,
        link: Arc<Link>,
        lane: u8,
        stream: Stream,
    ) -> Result<(), ConnectionError> {
        let peer = link.peer();
        let clock = Arc::clone(&self.clock);
        let tracer = Arc::clone(&self.tracer);
        let receipts = Arc::new(LaneReceipts::new(self.region, clock, tracer, link));
        let Stream {
            mut sender,
            mut receiver,
        } = stream;
        let queue = Arc::new(Semaphore::new(limits::REMOTE_COMMITS_QUEUED_MAX));
        let vectors = if self.peers.hub_layout().is_mesh() {
            VectorStream::default()
        } else {
            VectorStream::incremental()
        };
        let receive = async {
            let mut window = ApplyWindow::new(&self.partitions, &self.peers);
            while let Some(frame) = receiver.receive().await? {
                match Message::decode(&frame)? {
                    Message::Batch(packed) => {
                        if lane == BULK_LANE {
                            self.yield_to_express().await;
                        }
                        self.handle_batch(peer, lane, packed, &receipts, &queue, &mut window)
                            .await?;
                    }
                    Message::Traced(commits) => receipts.register_traced(commits),
                    Message::Expedite { partition, origin } => {
                        if usize::from(partition.0) < self.handles.len() && origin != self.region {
                            self.shippers.expedite_relayed(partition, origin);
                        }
                    }
                    other => return Err(unexpected(&other, "a batch")),
                }
            }
            Ok(())
        };
        tokio::select! {
            biased;
            received = receive => received,
            sent = receipts.run(sender.as_mut(), vectors) => sent.map_err(ConnectionError::from),
        }
    }

    /// Waits until the commits from express lanes are applied. Stream priorities have no effect when
    /// this node is slower than the link, because the bulk data has already arrived.
    async fn yield_to_express(&self) {
        let offer = *self.express_offer.lock();
        let Some((partition, last)) = offer else {
            return;
        };
        let applied = self
            .partitions
            .wait_until(partition, |view| view.vector.covers(&last));
        if timeout(BULK_DELAY_MAX, applied).await.is_err() {
            self.express_offer
                .lock()
                .take_if(|newest| *newest == (partition, last));
        }
    }

    async fn handle_batch(
        &self,
        peer: PeerNode,
        lane_number: u8,
        packed: ReplicationBatch,
        receipts: &Arc<LaneReceipts>,
        queue: &Arc<Semaphore>,
        window: &mut ApplyWindow<'_>,
    ) -> Result<(), ConnectionError> {
        for (partition, encoded) in batch::unpack(packed)?.parts {
            let Some(handle) = self.handles.get(usize::from(partition.0)) else {
                return Err(
                    DecodeError::new("a batch", "it refers to a partition that does not exist").into(),
                );
            };
            let reject = |reason, detail| {
                let vector = self.partitions.view(partition).vector;
                receipts.rewind(partition, vector, reason, detail);
            };
            // Only the leader accepts remote commits and replicates them. A follower would buffer
            // them forever.
            if !self.groups.leads(partition) {
                let detail = match self.groups.leader(partition) {
                    Some(leader) => format!("{leader} leads the partition"),
                    None => "the partition has no known leader".to_owned(),
                };
                reject(RewindReason::NotLeader, detail);
                continue;
            }
            let (mut commits, failure) = decode_commits(encoded);
            let failure = self
                .check_origins(peer, &mut commits)
                .or(failure.map(|error| error.to_string()));
            if lane_number == EXPRESS_LANE
                && let Some(newest) = commits.last()
            {
                let last = Dot {
                    replica: newest.commit.origin,
                    seq: newest.commit.last_seq(),
                };
                *self.express_offer.lock() = Some((partition, last));
            }
            window.reserve(partition, &commits).await;
            let permits = commits.len().clamp(1, limits::REMOTE_COMMITS_QUEUED_MAX);
            let permits = u32::try_from(permits).expect("clamped to a small limit");
            let permit = Arc::clone(queue).acquire_many_owned(permits).await.ok();
            let lane: Arc<dyn Receipts> = Arc::<LaneReceipts>::clone(receipts);
            let origin = CommitOrigin {
                region: peer.region,
                receipts: Some(lane),
            };
            let is_delivered = handle.send(PartitionMessage::Offer {
                origin,
                commits,
                permit,
            });
            if !is_delivered {
                let restarting = "the partition failed on this node and is restarting";
                match self.partitions.view(partition).stopped {
                    Some(cause) => reject(RewindReason::Poison, cause),
                    None => reject(RewindReason::Storage, restarting.to_owned()),
                }
            }
            if let Some(cause) = failure {
                reject(RewindReason::Poison, cause);
            }
        }
        Ok(())
    }

    /// Truncates `commits` at the first commit that the peer may not ship, and returns a
    /// description of the violation. Only hubs ship the changes of third regions. From other peers,
    /// such changes must be [fetched](crate::partition::fetch).
    fn check_origins(&self, peer: PeerNode, commits: &mut Vec<EncodedCommit>) -> Option<String> {
        let mut origins = commits.iter().map(|sent| sent.commit.origin);
        let is_hub = self.peers.hub_layout().is_hub(peer.region);
        let may_ship = |origin| origin == peer.region || (is_hub && origin != self.region);
        let first = origins.position(|origin| !may_ship(origin.region))?;
        let region = peer.region;
        let origin = commits[first].commit.origin;
        commits.truncate(first);
        let detail = format!("{region} sent unsolicited changes from {origin}");
        self.violations.record(Violation::ForeignChanges, &peer, &detail);
        Some(detail)
    }
}

/// Decodes commits up to the first failure and returns them with that error. The failure stops only
/// the affected partition.
fn decode_commits(encoded: Vec<Bytes>) -> (Vec<EncodedCommit>, Option<DecodeError>) {
    let mut commits = Vec::with_capacity(encoded.len());
    for bytes in encoded {
        match EncodedCommit::try_from(bytes) {
            Ok(commit) => commits.push(commit),
            Err(error) => return (commits, Some(error)),
        }
    }
    (commits, None)
}

#[cfg(test)]
#[path = "inbound_test.rs"]
mod tests;
