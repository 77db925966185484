//! Waits until other nodes and regions enforce a settings change (decision 0054).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast, calls, query};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::model::causality::SessionToken;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::{Clock as _, ClusterClock, Connection};
use atoll_runtime::wait::{RetryPolicy, retry};
use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use crate::consistency::Sessions;
use crate::request::Replicas;
use crate::routing::ClusterRegions;

const SYSTEM: PartitionScope = PartitionScope::Partition(SYSTEM_PARTITION);
/// Timeout for one node of this region to confirm a settings change. It is short so that a retry
/// can skip a failed node soon after the failure detector suspects that node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests confirmations of settings changes, and handles such requests from peers.
pub struct Confirmations {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub regions: Arc<ClusterRegions>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
}

impl Confirmations {
    /// Returns a token that covers all settings changes made in this region.
    fn settings_token(&self) -> SessionToken {
        let local = self.identity.region;
        let timestamp = self
            .partitions
            .read(SYSTEM_PARTITION, |view| view.timestamps.get(&local).copied());
        timestamp
            .map(|timestamp| (local, timestamp))
            .into_iter()
            .collect()
    }

    /// Waits until every region enforces the settings changes made in this region.
    ///
    /// # Errors
    /// Returns the names of the regions that did not confirm before `deadline`.
    pub async fn confirm_settings(&self, deadline: Instant, admission: &Admission) -> Result<(), String> {
        self.confirm_in_regions(self.regions.all(), deadline, admission)
            .await
    }

    /// Like [`Self::confirm_settings`], but waits only for `regions`.
    pub async fn confirm_in_regions(
        &self,
        regions: Vec<RegionId>,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<(), String> {
        let _permit = timeout_at(deadline, admission.acquire(Queue::ForwardedRequests)).await;
        let change = &self.settings_token();
        let confirming = broadcast(regions, |region| async move {
            let confirming = retry(RetryPolicy::REQUEST, || self.confirm_in(region, change, deadline));
            let confirmed = timeout_at(deadline, confirming).await;
            confirmed.is_err().then(|| region.to_string())
        });
        let missing: Vec<String> = confirming.responses().await.into_iter().flatten().collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(missing.join(", "))
        }
    }

    /// Like [`Self::confirm_settings`], but skips unreachable regions and ignores a timeout.
    pub async fn confirm_where_reachable(&self, deadline: Instant, admission: &Admission) {
        let _permit = timeout_at(deadline, admission.acquire(Queue::ForwardedRequests)).await;
        let change = &self.settings_token();
        let confirming = broadcast(self.regions.all(), |region| async move {
            let mut retrier = RetryPolicy::REQUEST.start();
            while self.is_reachable(region) && self.confirm_in(region, change, deadline).await.is_err() {
                retrier.pause().await;
            }
        });
        let _ = timeout_at(deadline, confirming.all()).await;
    }

    /// Returns the reachable regions in which a live node may not have applied the system records
    /// that the token `change` covers.
    pub async fn lagging_regions(&self, change: &SessionToken, deadline: Instant) -> Vec<RegionId> {
        let mut regions = self.regions.all();
        regions.retain(|region| self.is_reachable(*region));
        let confirming = broadcast(regions, |region| async move {
            let confirmed = timeout_at(deadline, self.confirm_in(region, change, deadline)).await;
            (confirmed != Ok(Ok(()))).then_some(region)
        });
        confirming.responses().await.into_iter().flatten().collect()
    }

    fn is_reachable(&self, region: RegionId) -> bool {
        self.peers.region(&region).is_none_or(|peer| {
            peer.is_reachable(self.clock.tick(), self.peers.timeout_ms())
                && !self.peers.connections(&region).is_empty()
        })
    }

    async fn confirm_in(&self, region: RegionId, change: &SessionToken, deadline: Instant) -> Result<(), ()> {
        if region == self.identity.region {
            return self.enforce_in_region(change, deadline).await;
        }
        let connections = self.peers.connections(&region);
        // Any node can confirm for its region, so an unresponsive node causes no delay.
        let mut requests = broadcast(connections, |connection| async move {
            request_confirmation(connection.as_ref(), change, deadline).await
        });
        while let Some((_, confirmed)) = requests.next().await {
            if confirmed.is_ok() {
                return Ok(());
            }
        }
        Err(())
    }

    /// Handles [`calls::ConfirmSettings`].
    pub async fn on_confirm_settings(
        &self,
        from: &PeerNode,
        change: &SessionToken,
        timeout: Duration,
    ) -> Result<(), ()> {
        let deadline = Instant::now() + timeout.min(Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX));
        let enforcing = async {
            if from.region == self.identity.region {
                self.enforce_on_node(change).await
            } else {
                self.enforce_in_region(change, deadline).await
            }
        };
        timeout_at(deadline, enforcing).await.map_err(drop)?
    }

    /// Waits until every live node of this region enforces the settings covered by the token
    /// `change`.
    async fn enforce_in_region(&self, change: &SessionToken, deadline: Instant) -> Result<(), ()> {
        self.enforce_on_node(change).await?;
        let Some(raft) = &self.raft else {
            return Ok(());
        };
        // A node that is partitioned from the majority must not confirm for its region.
        self.replicas.catch_up_with_region(SYSTEM).await.map_err(drop)?;
        let confirming = broadcast(raft.router.reachable_peers(), |node| async move {
            let until = deadline.min(Instant::now() + NODE_TIMEOUT);
            request_confirmation(
                raft.client.connection(node).map_err(drop)?.as_ref(),
                change,
                until,
            )
            .await
        });
        confirming.try_all().await.map(drop)
    }

    /// Waits until this node has applied the settings covered by the token `change`. Then waits for
    /// writes that were accepted under the previous settings to finish.
    async fn enforce_on_node(&self, change: &SessionToken) -> Result<(), ()> {
        self.sessions.wait_for_session(SYSTEM, change, None).await;
        let led = self
            .handles
            .iter()
            .filter(|handle| self.groups.leads(handle.partition()));
        try_join_all(led.map(|handle| handle.drain()))
            .await
            .map(drop)
            .map_err(drop)
    }
}

/// Returns `Ok` if the node at the other end confirms `change` before `deadline`.
async fn request_confirmation(
    connection: &dyn Connection,
    change: &SessionToken,
    deadline: Instant,
) -> Result<(), ()> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let rpc = calls::ConfirmSettings(change.clone(), timeout).encode();
    query::call(connection, rpc, timeout).await.map_err(drop)?
}
