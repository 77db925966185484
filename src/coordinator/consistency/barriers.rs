//! Makes conditional object writes release and acquire barriers over all partitions (decision 0102).
//!
//! A release carries the frontier of the client's region, and no region reveals the release before
//! that frontier. An acquire therefore only has to wait for the partition of its key.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Consistency, Frontier, SessionToken};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::{Action, Request};
use atoll_core::model::results::QueryResult;
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::wait::{wait_until, wait_until_before};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::consistency::frontiers::Frontiers;
use crate::consistency::global_quorum::query_region_vectors;
use crate::consistency::release_gate::ReleaseGate;
use crate::request::execution::{Execution, Subrequests, barrier};
use crate::request::replicas::SHIPMENT_RETRY;
use crate::request::response::Response;
use crate::request::{Executor, Replicas};

/// Maximum wait for a region's version vectors. Allows for retransmissions on a route through hubs.
const VECTORS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
struct CapturedFrontier {
    /// The number of captures that had started, including this capture.
    number: u64,
    frontier: Arc<Frontier>,
}

/// State that the barriers of one node share.
#[derive(Default)]
pub(crate) struct BarrierState {
    started_captures: AtomicU64,
    /// The last successful capture. Locked during a capture.
    last_capture: Mutex<CapturedFrontier>,
    /// Whether this node has caught up with another region since it started.
    has_recovered: AtomicBool,
}

/// Adds barriers to the requests of object clients.
pub struct Barriers {
    pub identity: NodeIdentity,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub replicas: Arc<Replicas>,
    pub frontiers: Arc<Frontiers>,
    pub(crate) gate: Arc<ReleaseGate>,
    pub(crate) barrier_state: Arc<BarrierState>,
}

impl Barriers {
    /// Executes an object request. A write becomes a release if it is conditional, or if it
    /// replaces a version that a release wrote.
    pub async fn execute(
        &self,
        executor: &Executor,
        request: &mut Request,
        admission: &Admission,
    ) -> Result<Response, RequestError> {
        let deadline = Instant::now() + request.timeout;
        if is_conditional(request) && Box::pin(self.is_enabled(request.timeout)).await {
            return Box::pin(self.release(executor, request, admission, deadline)).await;
        }
        let response = executor.execute(request, admission).await;
        let Ok(output) = &response.result else {
            return Ok(response);
        };
        let is_read_at_home =
            request.consistency == Some(Consistency::Strong) && response.region != self.identity.region;
        match &output.value {
            QueryResult::Written(written) if written.requires_release() => {
                return Box::pin(self.release(executor, request, admission, deadline)).await;
            }
            // Conditions on dates and sizes are evaluated with such a read.
            QueryResult::Object(Some(found)) if is_read_at_home && found.version.is_release() => {
                let subrequests = executor.subrequests(admission);
                let timeout = deadline.saturating_duration_since(Instant::now());
                Box::pin(self.acquire(subrequests, request, response.region, &output.session, timeout))
                    .await?;
                Box::pin(self.gate.check_key(request, deadline)).await?;
            }
            _ => {}
        }
        Ok(response)
    }

    /// Returns whether the feature level supports barriers. Waits if a new node is about to activate
    /// its level.
    pub async fn is_enabled(&self, timeout: Duration) -> bool {
        let levels = &self.peers.levels;
        let deadline = Instant::now() + timeout;
        wait_until_before(deadline, || levels.subscribe(), || !levels.expects_activation()).await;
        levels.active() >= FeatureLevel::V3
    }

    async fn release(
        &self,
        executor: &Executor,
        request: &mut Request,
        admission: &Admission,
        deadline: Instant,
    ) -> Result<Response, RequestError> {
        let is_acquire = is_conditional(request);
        if is_acquire && timeout_at(deadline, self.recover()).await.is_err() {
            return Err(RequestError::unavailable(
                "this region is catching up after a restart or resync, so nothing was changed: try \
                 again, or use another region",
            ));
        }
        if is_acquire {
            self.gate.check_key(request, deadline).await?;
        }
        let captured = timeout_at(deadline, self.capture()).await;
        let frontier = captured.map_err(|_| {
            RequestError::unavailable(
                "a partition of this region did not confirm its earlier writes, so nothing was \
                 changed: try again",
            )
        })??;
        if let Action::Write(transaction) = &mut request.action {
            transaction.add_release(frontier);
        }
        request.timeout = deadline.saturating_duration_since(Instant::now());
        let response = Box::pin(executor.execute(request, admission)).await;
        // A resync may have delivered the outcome.
        if is_acquire && response.result.is_ok() && self.gate.check_key(request, deadline).await.is_err() {
            let reason = "this region is catching up after a resync: the write may have been applied; \
                          read the data to check";
            return Err(RequestError::Unavailable {
                reason: reason.to_owned(),
                outcome_unknown: true,
            });
        }
        Ok(response)
    }

    /// Returns this region's frontier. Concurrent calls share a capture that started after them.
    async fn capture(&self) -> Result<Arc<Frontier>, RequestError> {
        inject_bug!(ReleaseWithoutDependencies, return Ok(Arc::default()));
        if self.peers.is_empty() {
            return Ok(Arc::default());
        }
        let state = &self.barrier_state;
        let outdated = state.started_captures.load(Ordering::SeqCst);
        let mut last = state.last_capture.lock().await;
        if last.number <= outdated {
            let number = state.started_captures.fetch_add(1, Ordering::SeqCst) + 1;
            let frontier = Box::pin(self.frontiers.capture()).await?;
            *last = CapturedFrontier {
                number,
                frontier: Arc::new(frontier),
            };
        }
        Ok(Arc::clone(&last.frontier))
    }

    /// Catches up with the reachable regions once after startup. A restored or replaced disk can be
    /// missing writes that this region has acknowledged, and a release must depend on those writes.
    async fn recover(&self) {
        let has_recovered = &self.barrier_state.has_recovered;
        if has_recovered.load(Ordering::Acquire) {
            return;
        }
        let holders: Vec<RegionId> = self.peers.shipping().map(|peer| peer.region()).collect();
        let waits = broadcast(holders, |holder| async move {
            let is_synced = !self.local_replica.continuity.is_new() && self.sync_with(holder).await;
            is_synced || self.catch_up_with(holder, PartitionScope::All).await
        });
        if waits.responses().await.contains(&true) {
            has_recovered.store(true, Ordering::Release);
        }
    }

    /// Waits for all changes that `holder` had applied before the call. Returns `false` if `holder`
    /// does not respond, or if its link fails first.
    pub(crate) async fn sync_with(&self, holder: RegionId) -> bool {
        let Some(peer) = self
            .peers
            .region(&holder)
            .filter(|_| self.peers.is_shipping(holder))
        else {
            return false;
        };
        let ids = Vec::from_iter(self.partitions.ids());
        let query = Box::pin(query_region_vectors(peer, ids.clone(), ids));
        let Ok(vectors) = timeout_at(Instant::now() + VECTORS_TIMEOUT, query).await else {
            return false;
        };
        let mut applied = Frontier::default();
        for partition in self.partitions.ids() {
            let vector = vectors.get(&partition).cloned().unwrap_or_default();
            applied.insert_vector(
                partition,
                &vector.without(&self.local_replica.replica_for(partition)),
            );
        }
        self.wait_while_linked(&applied, holder).await
    }

    /// Waits for the changes that `holder` has reported. Returns `false` if its link fails first.
    async fn catch_up_with(&self, holder: RegionId, scope: PartitionScope) -> bool {
        let Some(peer) = self.peers.region(&holder) else {
            return false;
        };
        let mut reported = Frontier::default();
        for partition in scope.partitions(self.identity.partitions) {
            let mut vector = peer
                .watermark(partition)
                .without(&self.local_replica.replica_for(partition));
            vector.intersect(&self.peers.reachable_changes(partition));
            reported.insert_vector(partition, &vector);
        }
        self.wait_while_linked(&reported, holder).await
    }

    async fn wait_while_linked(&self, frontier: &Frontier, holder: RegionId) -> bool {
        let link_failure = wait_until(
            || self.peers.subscribe_to_liveness_of(holder),
            || !self.peers.is_shipping(holder),
        );
        tokio::select! {
            biased;
            () = self.frontiers.wait(frontier, holder) => true,
            () = link_failure => false,
        }
    }

    /// Waits for the frontier of a release that another region has forwarded to this node.
    pub(crate) async fn wait_for_dependencies(
        &self,
        execution: &Execution<'_>,
        frontier: &Frontier,
    ) -> Result<(), RequestError> {
        let origin = &execution.request.origin;
        let sender = origin
            .region
            .filter(|region| *region != self.identity.region && origin.node.is_none());
        let Some(sender) = sender else { return Ok(()) };
        // The wait occupies a stream to each leader.
        let _permit = execution.acquire(Queue::RegionQueries, 1).await?;
        let applied = timeout_at(execution.deadline, self.frontiers.wait(frontier, sender)).await;
        let local = self.identity.region;
        applied.map_err(|_| {
            execution.timeout_error(&format!("the earlier writes of {sender} did not reach {local}"))
        })
    }

    /// Waits until this region has applied the state on which `holder` executed a request for one
    /// key. `session` is the token in the response. Needs no link to any region but `holder`.
    pub async fn acquire(
        &self,
        subrequests: Subrequests<'_>,
        request: &Request,
        holder: RegionId,
        session: &SessionToken,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let key = request.partition_key().map(|(_, key)| key);
        let mut local = barrier(&request.namespace, key, timeout);
        local.session.merge(session);
        local.session.remove(self.identity.region);
        let scope = request.scope(self.identity.partitions);
        tokio::select! {
            biased;
            passed = subrequests.pass_barrier(local) => passed.map(drop),
            never = Box::pin(self.follow(holder, scope)) => match never {},
        }
    }

    /// Keeps the local replicas in `scope` up to date with `holder`, without batching delays.
    async fn follow(&self, holder: RegionId, scope: PartitionScope) -> Infallible {
        let mut retrier = SHIPMENT_RETRY.start();
        loop {
            retrier.pause().await;
            self.catch_up_with(holder, scope).await;
            // On failure, the changes still arrive through normal replication.
            let _ = self.replicas.catch_up_with_region(scope).await;
        }
    }
}

/// Returns a notice for operators if the cluster has buckets, but its feature level has no barriers.
pub(crate) fn inactive_condition(peers: &PeerRegions, namespaces: &NamespaceCatalog) -> Option<Condition> {
    if peers.levels.active() >= FeatureLevel::V3 || peers.levels.expects_activation() || peers.is_empty() {
        return None;
    }
    let names = namespaces.configured();
    let has_buckets = names
        .iter()
        .any(|name| namespaces.read(name, |config| config.bucket.is_some()));
    has_buckets.then(|| Condition {
        subject: Subject::Rows,
        severity: Severity::Notice,
        summary: "S3 locks do not protect other objects across regions below feature level 3".to_owned(),
        remedy: "Upgrade all nodes and run `atoll upgrade finalize`. Until then, use each lock from one \
                 region or in a `strong` bucket."
            .to_owned(),
    })
}

fn is_conditional(request: &Request) -> bool {
    matches!(&request.action, Action::Write(transaction) if transaction.is_conditional())
}
