//! Queries the contents of a node in this region. A node of release 1.0.0 receives equivalent older
//! requests, so that surveys work during a rolling upgrade.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::{Conditions, DurabilityCache, HealthChecker};
use atoll_cluster::rpc::calls::{self, ChunkIdPage, VerifyStored};
use atoll_cluster::rpc::{Rpc, RpcResult, broadcast};
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::keys::ChunkQueue;
use atoll_core::format::{DurabilityRequest, HeldPartitions, NodeDurabilityReport, PeerRequest};
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::{ChunkId, StorageReport};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::records::RowId;
use atoll_core::model::{RequestError, limits};
use atoll_objects::chunks::{ChunkReplicator, LocalChunks};
use atoll_objects::erasure_coding::{PackReader, PackRegion};
use atoll_replication::multiraft::{CallKind, RaftHandles};
use atoll_runtime::env::store::{Store, StoreError};
use atoll_runtime::env::{ChunkError, ShardError};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::{Database, NodeChunks, needed_after, rows_needing};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::admin::durability::{compression, shares, verifier};
use crate::admin::encryption::{EncryptionAdmin, RewrapMode};

const TIMEOUT: Duration = Duration::from_millis(limits::CHUNK_TIMEOUT_MS);
/// Time after which a replica that has not caught up counts as outdated. Covers an election.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of unreadable object versions that a survey names. `atoll verify` lists all of them.
pub(super) const NAMES_MAX: usize = 100;

/// Sends and serves [`DurabilityRequest`]s.
pub struct Inventory {
    pub chunks: Arc<NodeChunks>,
    pub partitions: Arc<PartitionTable>,
    pub conditions: Arc<Conditions>,
    pub packs: Arc<PackReader>,
    pub pack_region: Arc<PackRegion>,
    pub identity: NodeIdentity,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub local_replica: Arc<LocalReplica>,
    pub health_checker: Arc<HealthChecker>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub local_chunks: Arc<LocalChunks>,
    pub chunk_replicator: Arc<ChunkReplicator>,
    /// `None` if the node does not encrypt its data.
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
}

impl Inventory {
    /// Serves a request from a node of this region.
    pub async fn handle(&self, request: DurabilityRequest) -> Bytes {
        match request {
            DurabilityRequest::Report => calls::GetDurabilityReport::respond(&Ok(self.local_report())),
            DurabilityRequest::Partitions => {
                calls::GetHeldPartitions::respond(&Ok(self.local_partitions().await))
            }
            DurabilityRequest::References(after) => {
                let page = self.read(move |store| needed_after(store, after)).await;
                calls::ListReferences::respond(&page)
            }
            DurabilityRequest::Referrers(ids) => {
                let rows = self.read(move |store| rows_needing(store, &ids, NAMES_MAX)).await;
                calls::FindReferrers::respond(&rows)
            }
            DurabilityRequest::Step(step) => calls::RunSurveyStep::respond(&shares::serve(self, *step).await),
            DurabilityRequest::VerifyStripes(step) => {
                calls::VerifyStripes::respond(&verifier::serve(self, *step).await)
            }
            DurabilityRequest::QueueIncomplete(ids) => {
                let queued = self.queue_incomplete(ids).await;
                calls::QueueIncomplete::respond(
                    &queued.map_err(|error| RequestError::unavailable(error.to_string())),
                )
            }
            DurabilityRequest::VerifyChunk(id) => {
                let chunks = &self.chunks;
                let has_failed = chunks.stored().get(id).await.is_err();
                if has_failed {
                    chunks.backlog().corrupt += 1;
                    chunks.new_references.push(vec![id]);
                }
                VerifyStored::respond(&Ok(has_failed))
            }
            DurabilityRequest::VerifyShard(id, len) => {
                let read = self.pack_region.shards.read(id, 0..len).await;
                VerifyStored::respond(&Ok(!matches!(read, Ok(_) | Err(ShardError::Missing(_)))))
            }
            DurabilityRequest::VerifyRootKey => VerifyStored::respond(&Ok(self.is_root_key_failing().await)),
        }
    }

    async fn queue_incomplete(&self, ids: Vec<ChunkId>) -> Result<(), ChunkError> {
        let ids = self.chunks.referenced(ids).await?;
        self.chunks.queues.push(ChunkQueue::Census, &ids).await
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> RpcResult<T> {
        let result = self.database.run(read).await?;
        result.map_err(|error| RequestError::unavailable(error.to_string()))
    }

    async fn is_root_key_failing(&self) -> bool {
        let Some(encryption) = &self.encryption else {
            return false;
        };
        encryption.rewrap(RewrapMode::IfOutdated).await;
        encryption.view().error.is_some()
    }

    pub(super) fn cache(&self) -> &DurabilityCache {
        &self.health_checker.durability
    }

    fn local_report(&self) -> NodeDurabilityReport {
        let cache = &self.health_checker.durability;
        NodeDurabilityReport {
            uptime: cache.created_at.elapsed(),
            since_loss: self.conditions.losses.poll_local().map(|at| at.elapsed()),
            conditions: self.conditions.all(),
            intact_backups: self.conditions.intact_backups(),
            survey: cache
                .survey()
                .map(|survey| ((*survey.result).clone(), survey.started_at.elapsed())),
        }
    }

    pub(crate) async fn local_partitions(&self) -> HeldPartitions {
        let ids: Vec<PartitionId> = self
            .identity
            .partitions
            .ids()
            .filter(|id| self.groups.holds(*id))
            .collect();
        let catch_ups: Vec<_> = ids.iter().map(|id| self.catch_up(*id)).collect();
        let mut partitions = HeldPartitions::default();
        for (is_current, id) in join_all(catch_ups).await.into_iter().zip(ids) {
            let is_running = self.partitions.read(id, |view| view.stopped.is_none());
            if is_running && self.groups.holds(id) {
                partitions.held.insert(id);
                if is_current {
                    partitions.current.insert(id);
                }
            }
        }
        partitions.unexpanded = match timeout(CATCH_UP_TIMEOUT, self.chunks.missing_manifests()).await {
            Ok(Ok(missing)) => missing.partitions,
            _ => partitions.held,
        };
        partitions
    }

    /// Tries to bring the local replica of a partition up to date, and returns whether it is.
    pub(super) async fn catch_up(&self, partition: PartitionId) -> bool {
        let Some(raft) = &self.raft else { return true };
        let caught_up = timeout(
            CATCH_UP_TIMEOUT,
            Box::pin(raft.reads.catch_up_with_leader(partition)),
        );
        matches!(caught_up.await, Ok(Ok(())))
    }

    /// Returns the members that the failure detector does not suspect, including this node.
    pub(super) fn reachable(&self) -> BTreeSet<NodeId> {
        let others = self.raft.iter().flat_map(|raft| raft.router.reachable_peers());
        others.chain([self.identity.node]).collect()
    }

    /// Returns the members that are not being removed.
    pub(super) fn staying(&self) -> BTreeSet<NodeId> {
        match &self.raft {
            Some(raft) => raft.router.staying_nodes().into_iter().collect(),
            None => [self.identity.node].into(),
        }
    }

    /// Returns whether a node can decode a [`DurabilityRequest`].
    pub(super) fn is_supported_by(&self, node: NodeId) -> bool {
        let release = self.peers.levels.release_of(&self.peer(node));
        node == self.identity.node || release.is_some_and(|release| release.supported >= FeatureLevel::V3)
    }

    fn peer(&self, node: NodeId) -> PeerNode {
        PeerNode {
            region: self.identity.region,
            node,
        }
    }

    /// Returns `None` if the node does not respond, or responds with an error.
    pub(super) async fn call<T, R: Rpc<Response = RpcResult<T>>>(&self, node: NodeId, rpc: R) -> Option<T> {
        self.call_within(node, rpc, TIMEOUT).await
    }

    /// Like [`Self::call`], with another timeout.
    pub(super) async fn call_within<T, R: Rpc<Response = RpcResult<T>>>(
        &self,
        node: NodeId,
        rpc: R,
        limit: Duration,
    ) -> Option<T> {
        let request: PeerRequest = rpc.into_message().into();
        let response = timeout(limit, Box::pin(self.deliver(node, request, limit)))
            .await
            .ok()??;
        R::decode(&response).ok()?.ok()
    }

    /// Passes a request to a local handler or to another node, and returns the encoded response.
    async fn deliver(&self, node: NodeId, request: PeerRequest, limit: Duration) -> Option<Bytes> {
        match request {
            PeerRequest::Durability(_) if !self.is_supported_by(node) => None,
            _ if node != self.identity.node => {
                let router = &self.raft.as_ref()?.router;
                let encoded = compression::encode_request(&request);
                router
                    .send_request(node, CallKind::AnyReplica, encoded, limit)
                    .await
                    .ok()
            }
            PeerRequest::Durability(request) => Some(self.handle(request).await),
            PeerRequest::Packs(request) => Some(self.pack_region.handle(*request).await),
            PeerRequest::Chunks(request) => Some(
                self.local_chunks
                    .handle_chunk_request(&self.peer(node), request)
                    .await,
            ),
            _ => None,
        }
    }

    /// Fetches the report of a node, and records its latest loss.
    pub(super) async fn report(&self, node: NodeId) -> Option<NodeDurabilityReport> {
        let sent_at = Instant::now();
        let report = self.call(node, calls::GetDurabilityReport).await?;
        // A node may have restarted with empty or restored disks.
        if let Some(at) = sent_at.checked_sub(report.since_loss.unwrap_or(report.uptime)) {
            self.conditions.losses.record_remote(node, at);
        }
        Some(report)
    }

    /// Records the latest losses and restarts of `nodes`. Returns whether all nodes have responded.
    pub(super) async fn fetch_losses(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let reports = broadcast(nodes.clone(), |node| self.report(node));
        reports.responses().await.iter().all(Option::is_some)
    }

    /// Returns whether a test on a node has failed. A node of release 1.0.0 has no tests.
    pub(super) async fn fails(&self, node: NodeId, test: VerifyStored) -> Option<bool> {
        if !self.is_supported_by(node) {
            return Some(false);
        }
        self.call(node, test).await
    }

    pub(super) async fn storage(&self, node: NodeId) -> Option<StorageReport> {
        self.call(node, calls::GetStorageReport).await
    }

    pub(super) async fn partitions(&self, node: NodeId) -> Option<HeldPartitions> {
        if self.is_supported_by(node) {
            return self.call(node, calls::GetHeldPartitions).await;
        }
        let is_linearizable = true;
        let survey = self
            .call(node, calls::SurveyReferences(Vec::new(), is_linearizable))
            .await?;
        Some(HeldPartitions {
            held: survey.complete,
            current: survey.complete,
            unexpanded: PartitionSet::default(),
        })
    }

    /// Waits until each partition has a replica with all its manifests, and returns `false` on a
    /// timeout. A survey omits the chunks of a missing manifest.
    pub(super) async fn wait_for_manifests(&self) -> bool {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let is_linearizable = true;
        let mut incomplete = PartitionSet::all(self.identity.partitions);
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            for node in self.reachable() {
                let request = calls::SurveyReferences(Vec::new(), is_linearizable);
                if let Some(survey) = self.call(node, request).await {
                    incomplete = incomplete.difference(&survey.complete);
                }
                if incomplete.is_empty() {
                    return true;
                }
            }
            if !retrier.pause_before(deadline).await {
                return false;
            }
        }
    }

    /// Lists the chunks that a node's rows reference. An old node omits its missing chunks.
    pub(super) async fn references(&self, node: NodeId, after: Option<ChunkId>) -> Option<ChunkIdPage> {
        if self.is_supported_by(node) {
            return self.call(node, calls::ListReferences(after)).await;
        }
        let (stored, next) = self.call(node, calls::ListChunks(after)).await?;
        Some((self.call(node, calls::FindReferenced(stored)).await?, next))
    }

    pub(super) async fn referrers(&self, node: NodeId, ids: Vec<ChunkId>) -> Option<BTreeSet<RowId>> {
        self.call(node, calls::FindReferrers(ids)).await
    }
}
