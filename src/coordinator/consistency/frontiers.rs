//! Captures and awaits this region's progress in all partitions, whichever nodes lead them
//! (decision 0102).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast, calls};
use atoll_cluster::state::{
    FrontierStatus, FrontierWaiter, GroupTable, NodeIdentity, PartitionTable, PeerRegions,
};
use atoll_core::format::keys::meta;
use atoll_core::format::{BarrierRequest, values};
use atoll_core::model::causality::{Dot, Frontier, VersionVector};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId, ReplicaId};
use atoll_core::model::partitions::{PartitionScope, PartitionSet};
use atoll_core::model::replication::Blocked;
use atoll_core::model::{RequestError, limits};
use atoll_replication::multiraft::{CallKind, Router};
use atoll_replication::partition::{PartitionHandle, PartitionMessage};
use atoll_runtime::env::store::Family;
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::consistency::global_quorum::query_region_vectors;
use crate::request::Replicas;

/// Time after which a leader returns the changes that are still missing, so that the caller can
/// follow a leader change.
const WAIT_ROUND: Duration = Duration::from_millis(500);
/// Timeout for a request to a leader.
const CALL_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
/// Time for log shipping to deliver a change over a working link before the change is fetched.
const FETCH_DELAY: Duration = Duration::from_millis(limits::GAP_TIMEOUT_MS);
/// Minimum interval between fetches of one replica's changes to a partition. In a backlog, every
/// partition waits for all other partitions.
const FETCH_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks for whether the dependencies of a blocked commit still exist. Exceeds
/// the time to detect a failed link.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The time of the last fetch for each partition and origin.
type FetchTimes = BTreeMap<(PartitionId, ReplicaId), Instant>;

/// Sends and serves [`BarrierRequest`]s.
pub struct Frontiers {
    pub identity: NodeIdentity,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub router: Option<Arc<Router>>,
    pub replicas: Arc<Replicas>,
    pub(crate) recent_fetches: Arc<Mutex<FetchTimes>>,
}

impl Frontiers {
    /// Returns the changes that this region acknowledged or returned to a reader before the call.
    /// The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if a partition has no reachable quorum.
    pub(crate) async fn capture(&self) -> Result<Frontier, RequestError> {
        self.capture_in(PartitionScope::All).await
    }

    /// Like [`Self::capture`], but only for the partitions in `scope`.
    pub(crate) async fn capture_in(&self, scope: PartitionScope) -> Result<Frontier, RequestError> {
        let resynced: PartitionSet = self
            .partitions
            .ids()
            .filter(|id| scope.includes(*id) && self.groups.is_resynced(*id))
            .collect();
        self.collect(resynced, BarrierRequest::Capture).await
    }

    /// Returns the changes in `frontier` that this region has not applied. Blocks and fails like
    /// [`Self::capture`].
    pub async fn missing(&self, frontier: &Frontier) -> Result<Frontier, RequestError> {
        let unapplied = self.partitions.unapplied(frontier);
        let request = |led: PartitionSet| BarrierRequest::Missing(unapplied.filter(|id, _| led.contains(id)));
        self.collect(unapplied.partitions(), request).await
    }

    /// Returns the frontiers of all releases in a partition. Blocks and fails like [`Self::capture`].
    pub(crate) async fn of_releases(&self, partition: PartitionId) -> Result<Frontier, RequestError> {
        self.collect(PartitionSet::from_iter([partition]), BarrierRequest::Releases)
            .await
    }

    /// Sends a request to the leaders of the `pending` partitions, and merges the responses.
    async fn collect(
        &self,
        mut pending: PartitionSet,
        request_for: impl Fn(PartitionSet) -> BarrierRequest + Send,
    ) -> Result<Frontier, RequestError> {
        let mut frontier = Frontier::default();
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let leaders = self.leaders(pending).await?;
            let calls = broadcast(leaders, |(leader, led)| self.call(leader, request_for(led)));
            for ((_, led), response) in calls.all().await {
                let Ok(applied) = response else { continue };
                frontier.merge(&applied);
                pending = pending.difference(&led);
            }
            if pending.is_empty() {
                return Ok(frontier);
            }
            retrier.pause().await;
        }
    }

    /// Waits until `local_quorum` reads in this region reflect `frontier`, which the region `holder`
    /// has applied. The caller must apply a timeout.
    pub async fn wait(&self, frontier: &Frontier, holder: RegionId) {
        let mut missing = self.partitions.unapplied(frontier);
        let mut retrier = RetryPolicy::REQUEST.start();
        while !missing.is_empty() {
            let leaders = self.leaders(missing.partitions()).await;
            let calls = broadcast(leaders.unwrap_or_default(), |(leader, led)| {
                let wanted = missing.filter(|partition, _| led.contains(partition));
                self.call(leader, BarrierRequest::Wait(wanted, holder))
            });
            for ((_, led), response) in calls.all().await {
                let Ok(remaining) = response else { continue };
                missing = missing.filter(|partition, _| !led.contains(partition));
                missing.merge(&remaining);
            }
            missing = self.partitions.unapplied(&missing);
            if !missing.is_empty() {
                retrier
                    .pause_or(self.partitions.wait_until_applied(&missing))
                    .await;
            }
        }
    }

    /// Groups partitions by their leader.
    async fn leaders(
        &self,
        partitions: PartitionSet,
    ) -> Result<BTreeMap<NodeId, PartitionSet>, RequestError> {
        let mut leaders: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
        for partition in partitions.iter() {
            let leader = match &self.router {
                Some(router) => router.leader_of(partition).await?,
                None => self.identity.node,
            };
            leaders.entry(leader).or_default().insert(partition);
        }
        Ok(leaders)
    }

    /// Sends a request to a leader. Uses the local replicas if the leader may not support requests
    /// of this type yet.
    async fn call(&self, leader: NodeId, request: BarrierRequest) -> Result<Frontier, RequestError> {
        let is_remote = leader != self.identity.node && self.peers.levels.active() >= FeatureLevel::V3;
        let Some(router) = self.router.as_ref().filter(|_| is_remote) else {
            return self.serve(request).await;
        };
        let rpc = calls::ServeBarrier(request).encode();
        router
            .call(leader, CallKind::AnyReplica, rpc, CALL_TIMEOUT)
            .await?
    }

    pub async fn serve(&self, request: BarrierRequest) -> Result<Frontier, RequestError> {
        let partitions = match &request {
            BarrierRequest::Wait(frontier, holder) => return Ok(self.wait_locally(frontier, *holder).await),
            BarrierRequest::Capture(partitions) | BarrierRequest::Releases(partitions) => *partitions,
            BarrierRequest::Missing(frontier) => self.partitions.unapplied(frontier).partitions(),
        };
        let scope = PartitionScope::Subset(partitions);
        let generation = self.replicas.replica_generation(scope);
        let caught_up = timeout(CALL_TIMEOUT, self.replicas.catch_up_with_region(scope)).await;
        caught_up.map_err(|_| RequestError::NotLeader { leader: None })??;
        if let BarrierRequest::Missing(frontier) = &request {
            return Ok(self.partitions.unapplied(frontier));
        }
        let mut frontier = Frontier::default();
        for partition in scope.partitions(self.identity.partitions) {
            if matches!(request, BarrierRequest::Capture(_)) {
                frontier.insert_vector(partition, &self.readable_changes(partition)?);
            } else {
                let releases = self.partitions.read(partition, |view| Arc::clone(&view.releases));
                frontier.merge(&releases.frontier);
            }
        }
        if generation.is_none() || generation != self.replicas.replica_generation(scope) {
            return Err(RequestError::NotLeader { leader: None });
        }
        Ok(frontier)
    }

    /// Returns a version vector that implies every change that a local read may have returned.
    fn readable_changes(&self, partition: PartitionId) -> Result<VersionVector, RequestError> {
        let (mut vector, is_writing) = self.partitions.read(partition, |view| {
            (view.lineage.prune(&view.vector), view.is_writing)
        });
        // An entry is readable in the store slightly before it appears in the partition table.
        if is_writing
            && let Some(stored) = self
                .database
                .store
                .get(Family::Meta, &meta::partition_state(partition))?
        {
            vector.merge(&values::decode_partition_state(&stored)?.vector);
        }
        Ok(vector)
    }

    /// Waits up to [`WAIT_ROUND`] for the local replicas, and returns the missing changes.
    async fn wait_locally(&self, frontier: &Frontier, holder: RegionId) -> Frontier {
        let started_at = Instant::now();
        let mut missing = self.partitions.unapplied(frontier);
        while !missing.is_empty() && started_at.elapsed() < WAIT_ROUND {
            self.fetch(&missing, holder, started_at.elapsed());
            let _ = timeout(FETCH_INTERVAL, self.partitions.wait_until_applied(&missing)).await;
            missing = self.partitions.unapplied(&missing);
        }
        missing
    }

    /// Starts fetching the changes that are overdue or whose origin cannot ship them.
    fn fetch(&self, missing: &Frontier, holder: RegionId, waited: Duration) {
        let mut wanted: BTreeMap<PartitionId, VersionVector> = BTreeMap::new();
        let now = Instant::now();
        let mut recent = self.recent_fetches.lock();
        recent.retain(|_, fetched_at| now < *fetched_at + FETCH_INTERVAL);
        for (partition, change) in missing.iter() {
            if recent.contains_key(&(partition, change.replica)) {
                continue;
            }
            let origin = change.replica.region;
            let is_due = waited >= FETCH_DELAY || !self.peers.is_shipping(origin);
            // Heartbeats start the recovery of this region's own changes.
            if !is_due || origin == self.identity.region {
                continue;
            }
            let reachable = self.peers.reachable_changes(partition).get(&change.replica);
            if reachable >= change.seq || self.peers.is_shipping(holder) {
                recent.insert((partition, change.replica), now);
                // Read ahead, so that a backlog does not cost one round trip per barrier.
                wanted
                    .entry(partition)
                    .or_default()
                    .advance(change.replica, change.seq.max(reachable));
            }
        }
        drop(recent);
        for (partition, vector) in wanted {
            self.handles[usize::from(partition.0)].send(PartitionMessage::CatchUp { holder, vector });
        }
    }

    /// Returns the part of a commit's frontier that its sender or a reachable region still has, or
    /// `None` if the commit itself is lost. The caller must apply a timeout.
    async fn surviving(&self, partition: PartitionId, commit: Blocked<'_>) -> Option<Frontier> {
        let sender = self.peers.region(&commit.source)?;
        let ids = Vec::from_iter(self.partitions.ids());
        let applied = query_region_vectors(sender, ids.clone(), ids).await;
        let exists = |partition: PartitionId, change: &Dot| {
            !self.partitions.is_missing(partition, change)
                || applied
                    .get(&partition)
                    .is_some_and(|vector| vector.covers(change))
                || self.peers.reachable_changes(partition).covers(change)
        };
        exists(partition, &commit.first).then(|| commit.frontier.filter(exists))
    }
}

impl FrontierWaiter for Frontiers {
    fn wait_for_frontier<'a>(
        &'a self,
        partition: PartitionId,
        commit: Blocked<'a>,
    ) -> BoxFuture<'a, FrontierStatus> {
        Box::pin(async move {
            // A rollback or a lost quorum can destroy a dependency. The partition must not wait forever.
            let without_lost_changes = Box::pin(async {
                sleep(LOSS_CHECK_INTERVAL).await;
                let Some(surviving) = self.surviving(partition, commit).await else {
                    return FrontierStatus::Lost;
                };
                if surviving == *commit.frontier {
                    return FrontierStatus::Pending;
                }
                self.wait(&surviving, commit.source).await;
                tracing::warn!(%partition, commit = %commit.first, sender = %commit.source,
                    "applying a conditional write without some earlier writes, which its sender has lost");
                FrontierStatus::Applied
            });
            tokio::select! {
                biased;
                () = self.wait(commit.frontier, commit.source) => FrontierStatus::Applied,
                status = timeout(2 * LOSS_CHECK_INTERVAL, without_lost_changes) => status.unwrap_or(FrontierStatus::Pending),
            }
        })
    }
}
