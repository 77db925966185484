//! Writes on a partition's leader, and the handover of a home region (decision 0018, "Homes").
//!
//! Leaders check the writes that require this region to be the namespace's home. During a handover,
//! they drain those writes and report the version vectors that the new home region must reach.
//!
//! Both procedures depend on the order of their steps. See
//! [`HomeWrites`](atoll_core::model::consensus::HomeWrites).

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Homes;
use atoll_cluster::rpc::HandlerError;
use atoll_cluster::state::{GroupTable, PartitionTable};
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::consensus::{LeaderEpoch, Term};
use atoll_core::model::ids::{Namespace, NodeId, PartitionId};
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::request::Transaction;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::wait::RetryPolicy;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::read_index::ReadIndex;
use crate::multiraft::router::Router;
use crate::partition::PartitionHandle;

/// Timeout for checking that this region is a namespace's home region. After a timeout, the caller
/// must retry the write. This limits how long a blocked write counts as in flight and can delay a
/// handover. Without a lease, the check takes two round trips of about a second each.
const HOME_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one request to drain a partition's in-flight home region writes. After a timeout the
/// request is retried, since the contacted leader may have been deposed without noticing.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Total time spent retrying to drain one partition's writes before an error with the cause is
/// returned. Long enough for a leader election to complete.
const DRAIN_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Precondition for executing a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRequirement {
    /// This node only needs to lead the partition.
    Partition,
    /// This region must also be the namespace's home region.
    Home,
}

/// Executes and drains writes on partition leaders.
pub struct LeaderWrites {
    pub(super) consensus: Arc<Consensus>,
    pub(super) router: Arc<Router>,
    pub(super) client: Arc<NodeClient>,
    pub(super) reads: Arc<ReadIndex>,
    pub(super) handles: Arc<[PartitionHandle]>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) homes: Arc<Homes>,
}

impl LeaderWrites {
    /// Executes a write to a partition that this node leads.
    pub async fn write(
        &self,
        requirement: WriteRequirement,
        partition: PartitionId,
        transaction: Transaction,
        admission: Admission,
    ) -> Result<WriteResult, RequestError> {
        if self.router.leader_of(partition).await? != self.consensus.local_node() {
            return Err(self.not_leader(partition));
        }
        match requirement {
            WriteRequirement::Partition => {
                let handle = &self.handles[usize::from(partition.0)];
                handle.write(None, transaction, admission).await
            }
            WriteRequirement::Home => {
                self.write_if(requirement, partition, transaction, admission, ready(Ok(())))
                    .await
            }
        }
    }

    /// Returns the current epoch if this node leads the partition and accepts writes. Such a leader
    /// has applied every entry that was committed before it started serving.
    fn serving_epoch(&self, partition: PartitionId) -> Option<LeaderEpoch> {
        let epoch = self.consensus.lock().group_of(partition).led_epoch()?;
        let view = self.groups.view(partition);
        let is_serving =
            view.is_serving && view.leader == Some((self.consensus.local_node(), Term(epoch.term)));
        is_serving.then_some(epoch)
    }

    /// Executes a write on the partition's leader, provided that `requirement` is met and `condition`
    /// succeeds. [`Self::drained_vectors`] covers every write whose checks started before the drain.
    ///
    /// # Errors
    /// After [`RequestError::NotLeader`] or [`RequestError::NotHome`], nothing was changed. Other
    /// errors come from `condition` or from the partition.
    pub async fn write_if(
        &self,
        requirement: WriteRequirement,
        partition: PartitionId,
        transaction: Transaction,
        admission: Admission,
        condition: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<WriteResult, RequestError> {
        let first = transaction.writes.first().expect("a transaction has a write");
        let namespace = first.namespace.clone();
        // Read the epoch first. An epoch that starts after a handover drained this partition also
        // starts after the region gave up the home role.
        let Some(epoch) = self.serving_epoch(partition) else {
            return Err(self.not_leader(partition));
        };
        // Register before the checks, so that any drain arriving after them waits for this write.
        let _in_flight = self.homes.start_write(partition, epoch);
        let check = async {
            if requirement == WriteRequirement::Home {
                self.confirm_home(&namespace, PartitionScope::Partition(partition))
                    .await?;
            }
            condition.await
        };
        match timeout(HOME_CHECK_TIMEOUT, check).await {
            Ok(result) => result?,
            Err(_) => return Err(RequestError::NotLeader { leader: None }),
        }
        self.handles[usize::from(partition.0)]
            .write(Some(epoch), transaction, admission)
            .await
    }

    /// Checks that this region is the namespace's home region. The check reflects every
    /// configuration change committed before the call.
    async fn confirm_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<(), RequestError> {
        inject_bug!(CheckHomeLocally, return self.check_home_locally(namespace, scope));
        let configuration = self.homes.setting_partition(namespace);
        self.reads.catch_up_with_leader(configuration).await?;
        self.check_home_locally(namespace, scope)
    }

    /// Checks that this region is the home region, according to this node's rows.
    fn check_home_locally(&self, namespace: &Namespace, scope: PartitionScope) -> Result<(), RequestError> {
        self.homes
            .check(namespace, scope)
            .and_then(|()| self.homes.check_verified(scope))
            .map_err(|error| RequestError::NotHome(error.to_string()))
    }

    fn not_leader(&self, partition: PartitionId) -> RequestError {
        let leader = self.groups.leader(partition);
        RequestError::NotLeader {
            leader: leader.filter(|leader| *leader != self.consensus.local_node()),
        }
    }

    /// Waits for the in-flight writes that this region accepted as a home region, and then returns
    /// each partition's version vector. The change that gives up the home role must already be
    /// committed.
    ///
    /// # Errors
    /// Fails immediately if a group has no reachable quorum, or after a few seconds if the drain is
    /// blocked for another reason. The error describes the cause.
    pub async fn drained_vectors(
        &self,
        partitions: Vec<PartitionId>,
    ) -> Result<Vec<(PartitionId, VersionVector)>, RequestError> {
        let mut vectors = Vec::new();
        for batch in partitions.chunks(limits::DRAINING_PARTITIONS_MAX) {
            let calls = batch.iter().map(|partition| self.drained_vector(*partition));
            let drained = try_join_all(calls).await?;
            vectors.extend(batch.iter().copied().zip(drained));
        }
        vectors.retain(|(_, vector)| !vector.is_empty());
        Ok(vectors)
    }

    async fn drained_vector(&self, partition: PartitionId) -> Result<VersionVector, RequestError> {
        let started = self.consensus.now();
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let leader = self.router.leader_of(partition).await?;
            let cause = match self.request_drain(leader, partition).await {
                Ok(vector) => return Ok(vector),
                Err(cause) => cause,
            };
            if self.consensus.now().duration_since(started) > DRAIN_RETRY_TIMEOUT {
                let reason = format!("partition {partition}, led by {leader}: {cause}");
                return Err(RequestError::unavailable(reason));
            }
            retrier.pause().await;
        }
    }

    async fn request_drain(&self, leader: NodeId, partition: PartitionId) -> Result<VersionVector, String> {
        if leader == self.consensus.local_node() {
            let drained = timeout(DRAIN_TIMEOUT, self.drain_home(partition)).await;
            let drained = drained.map_err(|_| {
                format!(
                    "in-flight writes did not finish within {} s",
                    DRAIN_TIMEOUT.as_secs()
                )
            })?;
            return drained.map_err(|error| error.to_string());
        }
        let call = self
            .client
            .call_group(leader, partition, &GroupRequest::DrainHome, DRAIN_TIMEOUT);
        match call.await.map_err(|error| error.reason)? {
            GroupResponse::HomeDrained(vector) => Ok(vector),
            GroupResponse::NotLeader(_) => Err("the node is no longer the leader".to_owned()),
            _ => Err("the node sent an unexpected response".to_owned()),
        }
    }

    pub(super) async fn handle_drain_home(
        &self,
        partition: PartitionId,
    ) -> Result<GroupResponse, HandlerError> {
        match self.drain_home(partition).await {
            Ok(vector) => Ok(GroupResponse::HomeDrained(vector)),
            Err(RequestError::NotLeader { leader }) => Ok(GroupResponse::NotLeader(leader)),
            Err(error) => Err(HandlerError(error.to_string())),
        }
    }

    /// Waits for a partition's in-flight home region writes to finish, across all namespaces, and
    /// then returns the partition's version vector. This node must lead the partition.
    async fn drain_home(&self, partition: PartitionId) -> Result<VersionVector, RequestError> {
        let epoch = self
            .serving_epoch(partition)
            .ok_or_else(|| self.not_leader(partition))?;
        let vector = || self.table.read(partition, |view| view.vector.clone());
        inject_bug!(HandOverWithoutDrain, return Ok(vector()));
        self.homes.wait_for_writes(partition, epoch).await;
        // Also wait for writes whose clients have disconnected, and for replicated writes that
        // failed on the local disk.
        self.handles[usize::from(partition.0)].drain().await?;
        // Confirm leadership, so that any later leader starts after the home role was given up.
        // Then apply everything that other members may have exposed to clients.
        let read_index = self.reads.read_index(partition).await;
        let read_index = read_index.map_err(|error| RequestError::unavailable(error.to_string()))?;
        self.reads.wait_applied(partition, read_index).await;
        // If this node still serves in the same epoch, it has applied all its earlier writes,
        // including those from before a node or partition restart.
        if self.serving_epoch(partition) != Some(epoch) {
            return Err(self.not_leader(partition));
        }
        Ok(vector())
    }
}
