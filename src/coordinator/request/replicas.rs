//! The state of this node's replicas, as it affects requests.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Homes;
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable};
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::consensus::{REGION_GROUP, RaftIndex};
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::partitions::{PartitionScope, PartitionSet, SYSTEM_PARTITION};
use atoll_core::model::replication::ResyncProgress;
use atoll_core::model::request::{Action, Query, Request};
use atoll_replication::multiraft::ReadIndex;
use atoll_runtime::admission::{Admission, Permit, Queue};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::RetryPolicy;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::consistency::forwarded_writes::ForwardedWrites;
use crate::request::execution::{Execution, is_verified_barrier};
use crate::request::response::{QueryOutput, Response};

/// How long to wait for log shipping to deliver acknowledged changes before fetching them.
pub(crate) const SHIPMENT_TIMEOUT: Duration = Duration::from_millis(30);
/// Repeats a query whose result changes with the next shipment.
pub(crate) const SHIPMENT_RETRY: RetryPolicy = RetryPolicy::every(SHIPMENT_TIMEOUT);
/// Limit on catching up with the region for callers without a deadline. Allows for several elections.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// This region cannot serve a request until a resync completes.
#[derive(Debug)]
pub(crate) struct ResyncPending {
    /// A region that can serve the request instead. `None` if there is no known fallback or this
    /// region is almost ready.
    pub(crate) fallback: Option<RegionId>,
    /// Human-readable description of the resync progress.
    pub(crate) reason: String,
}

/// Reports which local replicas can serve a request, and waits for them to catch up.
pub struct Replicas {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub homes: Arc<Homes>,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    /// `None` in a single-node region.
    pub(crate) read_index: Option<Arc<ReadIndex>>,
    pub(crate) forwarded_writes: Arc<ForwardedWrites>,
}

impl Replicas {
    /// Returns the partitions in `scope` that have no replica on this node.
    pub fn not_held(&self, scope: PartitionScope) -> PartitionSet {
        scope
            .partitions(self.identity.partitions)
            .filter(|partition| !self.groups.holds(*partition))
            .collect()
    }

    /// Returns a generation number for the local replicas in `scope`, or `None` if any is missing.
    ///
    /// A read is valid only if the number is the same before and after it. Otherwise a replica may
    /// have been dropped in between.
    pub fn replica_generation(&self, scope: PartitionScope) -> Option<u64> {
        let groups = &self.groups;
        scope
            .partitions(self.identity.partitions)
            .map(|partition| groups.replica_generation(partition))
            .sum()
    }

    /// Returns `Some` if this region still needs a resync of the partitions in `scope` or of the
    /// namespace configurations.
    pub(crate) fn pending_resync(&self, scope: PartitionScope) -> Option<ResyncPending> {
        let groups = &self.groups;
        if self.replica_generation(scope).is_some() && groups.holds(REGION_GROUP.first) {
            return None;
        }
        // In a multi-node region, another node may hold the partition, unless the whole region is
        // missing it.
        let is_synced = |partition: PartitionId| groups.is_resynced(partition);
        let all_synced =
            is_synced(REGION_GROUP.first) && scope.partitions(self.identity.partitions).all(is_synced);
        if all_synced && !groups.is_single_node() {
            return None;
        }
        let progress = self.resync_progress.lock();
        let reason = progress.describe(self.clock.tick());
        Some(ResyncPending {
            fallback: progress.source.filter(|_| progress.is_new),
            reason: reason.unwrap_or_else(|| "rows from another region are being installed".to_owned()),
        })
    }

    /// Returns whether any partition of this region still needs a resync.
    pub fn is_resyncing(&self) -> bool {
        self.pending_resync(PartitionScope::All).is_some()
    }

    /// Returns the partitions in `scope` whose local replica has stopped.
    pub(crate) fn stopped_replicas(&self, scope: PartitionScope) -> PartitionSet {
        scope
            .partitions(self.identity.partitions)
            .filter(|id| self.partitions.read(*id, |view| view.stopped.is_some()))
            .collect()
    }

    /// Waits until a local replica in `scope` has stopped.
    pub(crate) async fn wait_for_stopped_replicas(&self, scope: PartitionScope) -> Box<PartitionSet> {
        let find = || {
            let stopped = self.stopped_replicas(scope);
            (!stopped.is_empty()).then(|| Box::new(stopped))
        };
        self.partitions.wait_for_stop(find).await
    }

    /// Waits until a read must use other nodes, because a local replica has stopped or is lagging.
    /// A lagging replica still serves `eventual` reads.
    pub(crate) async fn wait_for_unusable_replicas(&self, execution: &Execution<'_>) -> Box<PartitionSet> {
        let stopping = self.wait_for_stopped_replicas(execution.scope);
        let tolerates_lag =
            execution.level == Some(Consistency::Eventual) || !execution.request.accesses_records();
        let Some(read_index) = self.read_index.as_ref().filter(|_| !tolerates_lag) else {
            return stopping.await;
        };
        let needs_local_system = needs_local_system_partition(execution.request);
        let may_fail_over = |partition: PartitionId| {
            execution.scope.includes(partition) && !(needs_local_system && partition == SYSTEM_PARTITION)
        };
        tokio::select! {
            biased;
            stopped = stopping => stopped,
            lagging = read_index.wait_for_lagging_replicas(may_fail_over) => lagging,
        }
    }

    /// Waits until this node has applied everything that any node of the region acknowledged or
    /// returned before the call. Subsequent local reads are linearizable within the region. Returns
    /// immediately in a single-node region.
    ///
    /// # Errors
    /// Fails immediately if too few nodes of the region are reachable, and otherwise after
    /// [`CATCH_UP_TIMEOUT`].
    pub async fn catch_up_with_region(&self, scope: PartitionScope) -> Result<(), RequestError> {
        let catching_up = tokio::time::timeout(CATCH_UP_TIMEOUT, self.catch_up_with_leaders(scope));
        Box::pin(catching_up).await.map_err(|_| {
            RequestError::unavailable(
                "this node cannot catch up with the rest of its region: use another node",
            )
        })?
    }

    async fn catch_up_with_leaders(&self, scope: PartitionScope) -> Result<(), RequestError> {
        let Some(read_index) = &self.read_index else {
            return Ok(());
        };
        let partitions: Vec<PartitionId> = scope.partitions(self.identity.partitions).collect();
        Box::pin(read_index.catch_up_with_leaders(&partitions)).await
    }

    /// Runs [`Self::catch_up_with_region`] on behalf of a client. If `scope` spans several
    /// partitions, first acquires a permit to limit how many such requests the client runs
    /// concurrently. The caller must apply the client's timeout.
    pub async fn catch_up_for_client(
        &self,
        scope: PartitionScope,
        admission: Option<&Admission>,
    ) -> Result<(), RequestError> {
        let _permit = catch_up_permit(scope, admission).await;
        self.catch_up_with_leaders(scope).await
    }

    /// Runs [`Self::catch_up_with_region`] for the partition that stores a namespace's
    /// configuration.
    pub async fn catch_up_with_configuration(&self, namespace: &Namespace) -> Result<(), RequestError> {
        let partition = self.homes.setting_partition(namespace);
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await
    }

    /// Waits briefly until the local replicas contain the writes that this node has forwarded and
    /// that the read could return. Gives up if no leader is reachable, and leaves the read at least
    /// half of its remaining time.
    pub(crate) async fn wait_for_forwarded_writes(&self, execution: &Execution<'_>) {
        let Some(reads) = &self.read_index else {
            return;
        };
        let mut pending = Vec::new();
        let mut deadline = Instant::now();
        for partition in execution.scope.partitions(self.identity.partitions) {
            if let Some((index, expires_at)) = self.forwarded_writes.latest(partition, execution.request)
                && index > self.partitions.read(partition, |view| view.raft_applied)
            {
                pending.push((partition, index));
                deadline = deadline.max(expires_at);
            }
        }
        if pending.is_empty() {
            return;
        }
        let applied = pending.iter().map(|(id, index)| reads.wait_applied(*id, *index));
        // A read index request makes the leader send the entries immediately.
        let caught_up = async {
            let _permit = catch_up_permit(execution.scope, Some(execution.admission)).await;
            join_all(pending.iter().map(|(id, _)| reads.catch_up_with_leader(*id))).await;
        };
        tokio::select! {
            biased;
            _ = join_all(applied) => {}
            () = caught_up => {}
            () = sleep_until(deadline.min(Instant::now() + execution.remaining() / 2)) => {}
        }
    }

    /// Wraps a result in a response that reports the local replica's leader and Raft index.
    pub fn response(&self, execution: &Execution<'_>, result: Result<QueryOutput, RequestError>) -> Response {
        let mut leader = None;
        let mut applied = RaftIndex::default();
        if let PartitionScope::Partition(partition) = execution.scope
            && !self.groups.is_single_node()
        {
            leader = self.groups.leader(partition);
            applied = self.partitions.read(partition, |view| view.raft_applied);
            if let (Some(read_index), Some(node)) = (&self.read_index, execution.request.origin.node)
                && execution.request.needs_local_apply()
            {
                read_index.expedite(node, partition, applied);
            }
        }
        Response {
            region: self.identity.region,
            leader,
            level: execution.level,
            applied,
            result,
        }
    }
}

/// Returns whether a read must wait for a lagging replica of the system partition, because its
/// caller goes on to use the settings that this node derives from that replica. This applies to
/// system reads, to barriers that wait for a session, and to verified barriers, which precede
/// settings changes. Other barriers only capture a session token.
fn needs_local_system_partition(request: &Request) -> bool {
    let is_barrier = matches!(request.action, Action::Read(Query::Barrier { .. }));
    let waits_for_changes = is_barrier && !request.session.is_empty();
    request.namespace.is_system() || waits_for_changes || is_verified_barrier(request)
}

/// Acquires the permit that a client needs to catch up with several partitions at once.
async fn catch_up_permit(scope: PartitionScope, admission: Option<&Admission>) -> Option<Permit> {
    match (admission, scope) {
        (None, _) | (_, PartitionScope::Partition(_)) => None,
        (Some(admission), _) => Some(admission.acquire(Queue::CatchUps).await),
    }
}
