//! Access to the pack catalog, the shards and the reference indexes of the region's nodes.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::rpc::{Rpc, RpcResult, broadcast, calls};
use atoll_cluster::state::{Counterparts, FeatureLevels, GroupTable, NodeIdentity};
use atoll_core::config::{ObjectsOptions, RegionConfig, StorageOptions};
use atoll_core::format::packs::PackRequest;
use atoll_core::inject_bug;
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::{
    ChunkId, Demand, Pack, PackChange, PackDescription, PackId, PackState, Reclaimable, StorageReport,
    StorageTally, Stripe, is_low_on_space,
};
use atoll_core::model::partitions::{PartitionSet, SYSTEM_PARTITION};
use atoll_core::model::{RequestError, limits};
use atoll_replication::multiraft::{CallKind, RaftHandles};
use atoll_replication::partition::{Maintenance, PartitionHandle, PartitionMessage};
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{Clock as _, ClusterClock, ShardStore, error_chain};
use atoll_runtime::supervision::Throttle;
use atoll_runtime::telemetry::{Histogram, exponential_bounds};
use atoll_storage::partition::ReadError;
use atoll_storage::{CatalogSlots, Database, DemandReader, NodeChunks, PackCatalog};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::erasure_coding::catalog_share::{self, ShareState};
use crate::erasure_coding::catalog_totals;
use crate::erasure_coding::completeness::{scan_references, scan_stripes};
use crate::erasure_coding::custody::Custody;
use crate::erasure_coding::hints::HintQueues;
use crate::erasure_coding::layout::Outages;
use crate::erasure_coding::reports::ReportCache;
use crate::erasure_coding::scan_state::{ScanState, Scanner};
use crate::erasure_coding::survey::{self, SurveyConsistency};
use crate::erasure_coding::sweep_state::{Sweep, SweepState};

/// Timeout for a request to another node, and for catching up with a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(limits::CHUNK_TIMEOUT_MS);

/// Converts a local storage error.
pub(crate) fn unavailable(error: impl std::error::Error + 'static) -> RequestError {
    RequestError::unavailable(error_chain(&error))
}

fn catalog_error(error: ReadError) -> RequestError {
    match error {
        ReadError::Store(StoreError::Remote(reason)) => RequestError::unavailable(reason),
        error => error.into(),
    }
}

/// Commits a change through the system partition, which this node must lead.
pub(super) async fn propose_to(system: &PartitionHandle, change: PackChange) -> Result<(), RequestError> {
    let (done, result) = oneshot::channel();
    system.send(PartitionMessage::Maintain(
        Maintenance::ChangePack(Box::new(change)),
        Some(done),
    ));
    let result = result
        .await
        .unwrap_or_else(|_| Err("the partition has stopped".to_owned()));
    result.map_err(|reason| RequestError::unavailable(format!("cannot change the pack catalog: {reason}")))
}

/// The reason for retiring a pack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetirementCause {
    /// The pack's chunks are garbage or have moved.
    Unneeded,
    /// The pack is unreadable.
    Lost,
}

/// The durations of the catalog changes that this node has committed as the leader, in microseconds.
pub struct CommitTimes(pub Histogram);

impl Default for CommitTimes {
    fn default() -> Self {
        const BOUNDS: [u64; 12] = exponential_bounds(500, 2);
        Self(Histogram::new(&BOUNDS))
    }
}

/// The results of one engine's latest scans.
#[derive(Default)]
pub struct StorageStats {
    pub tally: Mutex<StorageTally>,
    pub scans: ScanState,
    pub sweeps: SweepState,
    /// Number of rows of the pack catalog on this node.
    pub catalog_rows: Mutex<u64>,
    pub catalog_commits: CommitTimes,
    pub hints: HintQueues,
    /// Empty in a placement's engine.
    pub placements: Counterparts<Self>,
    /// Notified when a durability survey finds stripes that can be repaired.
    pub repair_needed: tokio::sync::Notify,
    pub reclaimable_replicas: Mutex<Reclaimable>,
    pub reclaimable_packs: Mutex<Reclaimable>,
}

impl StorageStats {
    /// Waits until a repair or the storage status needs a scan of the catalog.
    pub(super) async fn scan_needed(&self, scanner: Scanner) {
        tokio::select! {
            biased;
            () = self.scans.requested(scanner) => {}
            () = self.repair_needed.notified() => {}
        }
    }

    /// Returns this node's share of the engine's reclaimable space.
    pub fn reclaimable(&self) -> Reclaimable {
        inject_bug!(HideReclaimableSpace, return Reclaimable::default());
        let mut total = *self.reclaimable_replicas.lock();
        total.merge(*self.reclaimable_packs.lock());
        total
    }
}

/// This node's client and server for [`PackRequest`]s.
pub struct PackRegion {
    pub identity: NodeIdentity,
    pub config: RegionConfig,
    pub options: StorageOptions,
    pub objects: ObjectsOptions,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub chunks: Arc<NodeChunks>,
    pub shards: Arc<dyn ShardStore>,
    pub consumers: Arc<ConsumerCatalog>,
    pub groups: Arc<GroupTable>,
    pub admissions: Arc<Admissions>,
    pub stats: Arc<StorageStats>,
    pub conditions: Arc<Conditions>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    /// The system partition. The lock is held for each change, because the partition's queue keeps
    /// only the latest change.
    pub(crate) system: tokio::sync::Mutex<PartitionHandle>,
    pub(crate) share: ShareState,
    pub(crate) outages: Mutex<Outages>,
    pub(crate) report_cache: ReportCache,
    pub levels: Arc<FeatureLevels>,
    /// Serializes the adoption and the deletion of local shards that the catalog does not list.
    pub(crate) unlisted_shards: tokio::sync::Mutex<()>,
}

impl PackRegion {
    pub(crate) fn slots(&self) -> CatalogSlots<'_> {
        CatalogSlots(self.database.store.as_ref())
    }

    /// Reads the catalog, which may be outdated. `read` is repeated if it needs rows of other nodes.
    pub(crate) async fn catalog<T: Send + 'static>(
        &self,
        read: impl FnOnce(PackCatalog<'_>) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Result<T, RequestError> {
        self.chunks.catalog.read(read).await.map_err(catalog_error)
    }

    /// Returns the page of the catalog that follows `after`, and advances the cursor.
    pub async fn next_page(&self, after: &mut Option<PackId>) -> Result<Option<Vec<Pack>>, RequestError> {
        let cursor = *after;
        let page = self.catalog(move |catalog| catalog.page(cursor)).await?;
        *after = page.last().map(|pack| pack.id);
        Ok(after.map(|_| page))
    }

    /// Like [`Self::next_page`], but skips the slots that this node does not own.
    pub(crate) async fn next_owned_page(
        &self,
        after: &mut Option<PackId>,
    ) -> Result<Option<Vec<Pack>>, RequestError> {
        let cursor = *after;
        let owned = catalog_share::assignment(self).map_err(catalog_error)?.owned;
        let page = self
            .catalog(move |catalog| catalog.page_in(owned, cursor))
            .await?;
        *after = page.last().map(|pack| pack.id);
        Ok(after.map(|_| page))
    }

    /// Waits until the local catalog has every change that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), RequestError> {
        self.catch_up_with(SYSTEM_PARTITION).await
    }

    pub(crate) async fn catch_up_with(&self, partition: PartitionId) -> Result<(), RequestError> {
        let Some(raft) = &self.raft else { return Ok(()) };
        let caught_up = timeout(TIMEOUT, Box::pin(raft.reads.catch_up_with_leader(partition))).await;
        caught_up.map_err(|_| {
            RequestError::unavailable(format!("partition {partition} has no responsive leader"))
        })?
    }

    /// Returns the reachable members of the region, starting with this node.
    pub fn reachable(&self) -> Vec<NodeId> {
        let others = self.raft.iter().flat_map(|raft| raft.router.reachable_peers());
        [self.identity.node].into_iter().chain(others).collect()
    }

    /// Returns whether this node is the custodian of a pack.
    pub(crate) fn is_custodian(&self, pack: PackId) -> bool {
        Custody::of(self).is_local(pack)
    }

    /// Returns whether the region has packs, and this node is a member.
    pub(crate) fn should_scan_catalog(&self) -> bool {
        self.chunks.has_packs() && self.is_member()
    }

    pub(crate) fn is_member(&self) -> bool {
        let is_member = |raft: &RaftHandles| raft.router.region_nodes().contains(&self.identity.node);
        self.groups.expelled().is_none() && self.raft.as_ref().is_none_or(is_member)
    }

    /// Returns whether the last request to the cold store failed.
    pub(crate) fn is_cold_store_failing(&self) -> bool {
        self.stats.tally.lock().cold_error.is_some()
    }

    pub(crate) fn set_cold_error(&self, error: Option<String>) {
        self.stats.tally.lock().cold_error = error;
    }

    /// Returns the number of times that this node has added unlisted data to the catalog.
    pub(crate) fn adoptions(&self) -> u64 {
        self.stats.sweeps.report().adopted
    }

    /// Pauses for as long as a step has taken, if client requests are in flight.
    pub async fn throttle(&self, started: Instant) {
        if self.admissions.in_flight() > 0 {
            Throttle::HALF.pause(started).await;
        }
    }

    /// Sends a request to a node of this region, which may be this node.
    pub async fn call<T, R>(&self, node: NodeId, rpc: R) -> RpcResult<T>
    where
        R: Rpc<Message = PackRequest, Response = RpcResult<T>>,
    {
        if node == self.identity.node {
            let handled = timeout(TIMEOUT, Box::pin(self.handle(rpc.into_message()))).await;
            let response = handled
                .map_err(|_| RequestError::unavailable(format!("the storage of {node} does not respond")))?;
            return R::decode(&response)?;
        }
        let Some(raft) = &self.raft else {
            return Err(RequestError::unavailable(format!(
                "{node} is not a node of this region"
            )));
        };
        Box::pin(
            raft.router
                .call(node, CallKind::AnyReplica, rpc.encode(), TIMEOUT),
        )
        .await?
    }

    /// Serves a request from a node of this region.
    pub async fn handle(&self, request: PackRequest) -> Bytes {
        match request {
            PackRequest::Commit(change) => calls::CommitPackChange::respond(&self.propose(change).await),
            PackRequest::PutShard(shard, tier, bytes) => {
                calls::PutShard::respond(&self.store_shard(shard, tier, bytes, None).await)
            }
            PackRequest::PutDescribedShard(shard, description, bytes) => calls::PutDescribedShard::respond(
                &self
                    .store_shard(shard, description.tier, bytes, Some(description))
                    .await,
            ),
            PackRequest::ReadSlots(version, queries) => {
                let read = self.catalog(move |catalog| catalog.slots().respond(version, &queries));
                calls::ReadSlots::respond(&read.await)
            }
            PackRequest::SyncSlots(revision) => {
                calls::SyncSlots::respond(&catalog_share::sync(self, revision).await)
            }
            PackRequest::ListShards(bucket) => {
                let listing = self.shards.list(bucket).await.map_err(unavailable);
                calls::ListShards::respond(&listing.map(|listing| listing.ids))
            }
            PackRequest::Evidence(ids) => {
                calls::GetEvidence::respond(&self.chunks.evidence(ids).await.map_err(unavailable))
            }
            PackRequest::ReleaseUpload { chunks, age_ms } => {
                let released = self.chunks.release_unknown(chunks, Duration::from_millis(age_ms));
                calls::ReleaseUpload::respond(&released.await.map_err(unavailable))
            }
            PackRequest::Quarantine(action) => {
                calls::ManageQuarantine::respond(&Ok(self.quarantine_locally(action)))
            }
            PackRequest::ReadShard(id, range) => {
                let read = self.shards.read(id, range).await;
                self.stats
                    .hints
                    .unreadable
                    .extend(read.is_err().then_some(id.pack));
                calls::ReadShard::respond(&read.map_err(unavailable))
            }
            PackRequest::Hint(hints) => {
                self.stats.hints.receive(hints);
                calls::SendPackHints::respond(&Ok(()))
            }
            PackRequest::ProbeShards(ids) => {
                calls::ProbeShards::respond(&self.shards.probe(ids).await.map_err(unavailable))
            }
            PackRequest::DeleteShard(id) => calls::DeleteShard::respond(&self.delete_discarded(id).await),
            PackRequest::Survey {
                chunks,
                is_linearizable,
            } => {
                let found = survey::respond(self, chunks, is_linearizable).await;
                calls::SurveyReferences::respond(&found.map(|found| found.survey))
            }
            PackRequest::SurveyReleases {
                chunks,
                is_linearizable,
            } => calls::SurveyReleases::respond(&survey::respond(self, chunks, is_linearizable).await),
            PackRequest::Reclaimable => {
                let mut total = self.stats.reclaimable();
                for (_, placement) in self.stats.placements.running() {
                    total.merge(placement.reclaimable());
                }
                calls::GetReclaimable::respond(&Ok(total))
            }
            PackRequest::HasMissingChunks(after) => {
                calls::HasMissingChunks::respond(&scan_references(self, after).await)
            }
            PackRequest::HasLostStripes(slots, after) => {
                calls::HasLostStripes::respond(&scan_stripes(self, slots, after).await)
            }
            PackRequest::CountPacks(slots, after) => {
                calls::CountPacks::respond(&catalog_totals::count_page(self, slots, after).await)
            }
            PackRequest::RefreshReport => {
                calls::RefreshStorageReport::respond(&Ok(self.refresh_local_report().await))
            }
            PackRequest::Report => calls::GetStorageReport::respond(&Ok(self.report())),
        }
    }

    async fn propose(&self, change: PackChange) -> Result<(), RequestError> {
        let system = self.system.lock().await;
        let started = Instant::now();
        let change = self.chunks.catalog.resolve(change).await.map_err(catalog_error)?;
        propose_to(&system, change).await?;
        let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.stats.catalog_commits.0.observe(micros);
        Ok(())
    }

    /// Commits a change. Returns `false` if another change has preceded or superseded it.
    pub async fn commit(&self, change: PackChange) -> Result<bool, RequestError> {
        let (id, expected) = match &change {
            PackChange::Put(pack, _) => (pack.id, Some(pack.clone())),
            PackChange::Delete { id, .. } | PackChange::Destroy { id, .. } => (*id, None),
            PackChange::Discard { .. } | PackChange::Resolved { .. } | PackChange::Shard { .. } => {
                return self.submit(change).await.map(|()| true);
            }
        };
        self.submit(change).await?;
        let stored = self
            .catalog(move |catalog| catalog.packs_if_complete(&[id]))
            .await?;
        Ok(stored == Some(vec![expected]))
    }

    /// Sends a change to the leader, and waits until this node has applied it.
    async fn submit(&self, change: PackChange) -> Result<(), RequestError> {
        let leader = match &self.raft {
            Some(raft) => timeout(TIMEOUT, raft.router.leader_of(SYSTEM_PARTITION)).await,
            None => Ok(Ok(self.identity.node)),
        };
        let leader = leader.map_err(|_| RequestError::NotLeader { leader: None })??;
        self.call(leader, calls::CommitPackChange(change)).await?;
        self.catch_up().await
    }

    /// Returns whether a node can decode the requests of feature level 3, even before finalization.
    pub(crate) fn is_upgraded(&self, node: NodeId) -> bool {
        let peer = PeerNode {
            region: self.identity.region,
            node,
        };
        let supported = if node == self.identity.node {
            Some(self.levels.supported)
        } else {
            self.levels.release_of(&peer).map(|release| release.supported)
        };
        self.describes_packs() || supported >= Some(FeatureLevel::V3)
    }

    /// Returns the reachable members that can decode the requests of feature level 3.
    pub(crate) fn upgraded_nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.reachable();
        nodes.retain(|node| self.is_upgraded(*node));
        nodes
    }

    /// Returns whether the catalog accepts the changes of feature level 3.
    pub(crate) fn describes_packs(&self) -> bool {
        self.levels.active() >= FeatureLevel::V3
    }

    /// Commits the deletion of a pack. Returns whether its data may be deleted.
    pub async fn destroy(
        &self,
        id: PackId,
        revision: u32,
        released: Vec<ChunkId>,
    ) -> Result<bool, RequestError> {
        if !self.describes_packs() {
            return self
                .commit(PackChange::Delete {
                    id,
                    revision,
                    released,
                })
                .await;
        }
        self.commit(PackChange::Destroy {
            id,
            revision,
            released,
        })
        .await?;
        self.catalog(move |catalog| catalog.is_deleted(id)).await
    }

    pub(crate) async fn catalog_id(&self) -> Result<PackId, RequestError> {
        let totals = self.catalog(|catalog| catalog.totals()).await?;
        let totals =
            totals.ok_or_else(|| RequestError::unavailable("the pack catalog is being installed"))?;
        Ok(totals.id)
    }

    /// Returns the description for the shards of a listed pack.
    pub(crate) async fn description_of(
        &self,
        pack: &Pack,
        stripe: &Stripe,
    ) -> Result<PackDescription, RequestError> {
        let id = pack.id;
        let contents = self.catalog(move |catalog| catalog.contents(id)).await?;
        if contents.is_empty() {
            return Err(RequestError::unavailable(format!(
                "pack {id} is no longer in the catalog"
            )));
        }
        Ok(PackDescription {
            catalog: self.catalog_id().await?,
            tier: pack.tier,
            stripe: stripe.clone(),
            contents,
        })
    }

    /// Retires a pack. Returns the new record, or `None` if the record has changed.
    pub(crate) async fn retire(
        &self,
        pack: &Pack,
        cause: RetirementCause,
    ) -> Result<Option<Pack>, RequestError> {
        let is_lost = cause == RetirementCause::Lost;
        let since = self.clock.latest_time();
        let retired = pack.with_state(PackState::Retired { since, is_lost });
        let is_retired = self.commit(PackChange::Put(retired.clone(), Vec::new())).await?;
        if is_retired && is_lost {
            self.conditions.losses.record();
        }
        Ok(is_retired.then_some(retired))
    }

    /// Returns the reclaimable space of all reachable nodes that have been upgraded from 1.0.
    pub async fn reclaimable(&self) -> Reclaimable {
        let calls = broadcast(self.upgraded_nodes(), |node| {
            self.call(node, calls::GetReclaimable)
        });
        let mut total = Reclaimable::default();
        for share in calls.responses().await.into_iter().flatten() {
            total.merge(share);
        }
        total
    }

    /// Returns the combined demand of the region's nodes for each chunk, as [`survey::run`] does.
    pub(crate) async fn linearizable_survey(&self, ids: &[ChunkId]) -> Result<Vec<Demand>, RequestError> {
        let findings = survey::run(self, ids, SurveyConsistency::Linearizable).await?;
        Ok(findings.into_iter().map(|finding| finding.demand).collect())
    }

    pub(crate) fn is_low_on_space(&self) -> bool {
        is_low_on_space(&self.shards.disks())
    }

    pub(crate) fn reaches_all_members(&self) -> bool {
        let reachable = self.reachable();
        let mut members = self.raft.iter().flat_map(|raft| raft.router.region_nodes());
        members.all(|node| reachable.contains(&node))
    }

    pub(super) fn led_partitions(&self) -> PartitionSet {
        let partitions = self.identity.partitions.ids();
        partitions.filter(|id| self.groups.leads_group(*id)).collect()
    }

    /// Returns the demand of this node's rows for each chunk.
    pub(crate) async fn demands(&self, ids: Vec<ChunkId>) -> Result<Vec<Demand>, RequestError> {
        let led = self.led_partitions();
        let now = self.clock.now();
        let read = self.database.run(move |store| {
            let reader = DemandReader { store, now };
            ids.iter()
                .map(|id| reader.demand(id, &led))
                .collect::<Result<Vec<_>, _>>()
        });
        Ok(read.await??)
    }

    fn report(&self) -> StorageReport {
        let mut tally = self.stats.tally.lock().clone();
        for (_, placement) in self.stats.placements.running() {
            tally.merge(placement.tally.lock().clone());
        }
        let disks = self.shards.disks();
        StorageReport { disks, tally }
    }

    /// Wakes the workers that repair and retire packs.
    pub fn request_repair(&self) {
        self.stats.hints.to_probe.mark_uncertain();
        self.stats.repair_needed.notify_waiters();
    }

    /// Waits until `sweep` is requested.
    pub(super) async fn sweep_requested(&self, sweep: Sweep) {
        self.stats.sweeps.requested(sweep).await;
    }
}
