//! Executes record reads and writes for object clients, which have no session token but expect
//! read-after-write consistency.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_coordinator::consistency::{GlobalQuorum, Sessions};
use atoll_coordinator::request::Executor;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectVersion};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::request::{Action, Operation, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::Connection;
use atoll_runtime::wait::RetryPolicy;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::chunks::{ChunkReplicator, ChunkSource};
use crate::replicas::ChunkReplicas;

/// Interval between checks for whether another region has received an object's chunks.
const PROBE_RETRY: RetryPolicy = RetryPolicy::every(Duration::from_millis(50));
/// Number of pages of chunk IDs that are checked concurrently in one region. They take 2 MiB and
/// cover 32 GiB of object data.
const PAGES_IN_FLIGHT: usize = 32;

/// Executes requests for object records, and extends their consistency level to the object data.
#[derive(Clone)]
pub struct RecordExecutor {
    pub identity: NodeIdentity,
    pub executor: Arc<Executor>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub peers: Arc<PeerRegions>,
    pub replicator: Arc<ChunkReplicator>,
    pub replicas: Arc<ChunkReplicas>,
}

impl RecordExecutor {
    pub(super) async fn execute(
        &self,
        mut request: Request,
        admission: &Admission,
    ) -> Result<QueryResult, RequestError> {
        if let Action::Write(transaction) = &request.action
            && transaction.is_conditional()
        {
            request.consistency = Some(Consistency::Strong);
        }
        let deadline = Instant::now() + request.timeout;
        let mut transfer = self.start_transfer(&request);
        let barriers = &self.executor.barriers;
        let response = barriers.execute(&self.executor, &mut request, admission).await?;
        let output = response.result?;
        let (Action::Write(transaction), QueryResult::Written(written)) = (&request.action, &output.value)
        else {
            return Ok(output.value);
        };
        if written.outcome.is_err() || !self.global_quorum.needs_majority(&request, response.level) {
            return Ok(output.value);
        }
        for write in &transaction.writes {
            let Operation::PutObject { version, .. } = &write.operation else {
                continue;
            };
            // The original attempt stored other chunks, for example under another data key.
            let mut results = written.outcome.iter().flatten();
            if written.is_repeat && !results.any(|result| result.tag.as_ref() == Some(&version.etag)) {
                continue;
            }
            let partition = partition_of(&write.namespace, &write.key, self.identity.partitions);
            // Boxed, because most requests do not need this large future.
            let polling = Box::pin(self.wait_for_replication(partition, version, deadline));
            let replicated = tokio::select! {
                biased;
                Some(Ok(Some(()))) = OptionFuture::from(transfer.take()) => Ok(()),
                polled = polling => polled,
            };
            replicated.map_err(|reason| RequestError::TimedOut {
                reason,
                committed: Committed::Locally {
                    version: written.version(),
                    session: self.sessions.encode_session(&output.session),
                },
            })?;
        }
        Ok(output.value)
    }

    /// Starts [`Self::transfer`] if `request` writes one object whose chunks need a majority of regions.
    fn start_transfer(&self, request: &Request) -> Option<AbortOnDropHandle<Option<()>>> {
        let Action::Write(transaction) = &request.action else {
            return None;
        };
        let mut puts = transaction
            .writes
            .iter()
            .filter_map(|write| match &write.operation {
                Operation::PutObject { version, .. } => Some((write, version)),
                _ => None,
            });
        let (write, version) = puts.next()?;
        if puts.next().is_some()
            || matches!(version.bytes, ObjectBytes::Inline(_))
            || !self
                .global_quorum
                .needs_majority(request, self.executor.effective_level(request))
            || self.peers.levels.active() < FeatureLevel::V3
        {
            return None;
        }
        let partition = partition_of(&write.namespace, &write.key, self.identity.partitions);
        let transferring = self.clone().transfer(partition, Arc::clone(version));
        Some(AbortOnDropHandle::new(tokio::spawn(transferring)))
    }

    /// Makes the nearest majority of regions fetch a version's chunks ahead of their backlogs. Returns
    /// `None` if any of those regions fails. The chunks then replicate in the background.
    async fn transfer(self, partition: PartitionId, version: Arc<ObjectVersion>) -> Option<()> {
        let chunks = self.replicas.all_chunks(partition, &version).await.ok()?;
        let epoch = self.peers.current();
        let mut leaders: Vec<Arc<dyn Connection>> = Vec::new();
        for peer in epoch.voters() {
            let mut links = peer.links().iter();
            let leader =
                links.find(|link| link.leads().contains(partition) && self.peers.is_responsive(link));
            leaders.extend(leader.and_then(|link| link.outbound()));
        }
        leaders.sort_by_cached_key(|connection| connection.round_trip());
        let nearest = leaders.get(..epoch.remote_quorum())?;
        let transfers = broadcast(nearest, |connection| {
            ChunkReplicator::replicate_to(connection.as_ref(), &chunks)
        });
        transfers.try_all().await.ok().map(drop)
    }

    /// Waits until a majority of regions has the chunks of an object version. The version's
    /// metadata record must already be replicated.
    pub(super) async fn wait_for_replication(
        &self,
        partition: PartitionId,
        version: &ObjectVersion,
        deadline: Instant,
    ) -> Result<(), String> {
        let chunks = self.replicas.all_chunks(partition, version).await;
        let chunks = chunks.map_err(|error| error.to_string())?;
        let waiting = self.wait_for_regions(partition, &chunks);
        timeout_at(deadline, waiting).await.map_err(|_| {
            "the object is durable in this region and will replicate to all other regions, but \
             its data did not reach a majority in time"
                .to_owned()
        })
    }

    async fn wait_for_regions(&self, partition: PartitionId, chunks: &[ChunkId]) {
        let epoch = self.peers.current();
        let waits = broadcast(epoch.voters(), |peer| {
            self.wait_for_region(peer, partition, chunks)
        });
        waits.quorum(epoch.remote_quorum()).await;
    }

    /// Waits until the partition's leader in a peer region has all of `chunks`.
    async fn wait_for_region(&self, peer: &Arc<PeerRegion>, partition: PartitionId, chunks: &[ChunkId]) {
        let mut waits = FuturesUnordered::new();
        for ids in chunks.chunks(limits::CHUNK_PAGE_MAX) {
            waits.push(self.wait_for_page(peer, partition, ids));
            if waits.len() == PAGES_IN_FLIGHT {
                waits.next().await;
            }
        }
        while waits.next().await.is_some() {}
    }

    async fn wait_for_page(&self, peer: &PeerRegion, partition: PartitionId, ids: &[ChunkId]) {
        let mut retrier = PROBE_RETRY.start();
        loop {
            let mut links = peer.links().iter();
            let leader = links.find(|link| link.leads().contains(partition));
            if let Some(connection) = leader.and_then(|link| link.outbound()) {
                let presence = self
                    .replicator
                    .probe_chunks(&ChunkSource::Link(connection), ids)
                    .await;
                // A response of the wrong length is invalid.
                if presence.is_ok_and(|presence| {
                    presence.len() == ids.len() && presence.iter().all(|presence| *presence)
                }) {
                    break;
                }
            }
            retrier.pause().await;
        }
    }
}
