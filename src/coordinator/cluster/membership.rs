//! Changes the cluster's region list by agreement among a majority of regions (decision 0064).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, region_lists};
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{GroupTable, NodeIdentity, NodeTable, PeerRegions, RegionTable};
use atoll_core::format::agreement::{REGIONS, REGIONS_FORCED};
use atoll_core::format::{decode_region_list, encode_region_list};
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::{Epoch, PeerNode, RegionList, RegionListError};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::env::{Clock as _, ClusterClock, Connection};
use atoll_runtime::wait::{RetryPolicy, wait_until, wait_until_before};
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::agreement::{Agreement, AgreementOutcome, Decision};
use crate::cluster::digest::region_digest;
use crate::consistency::global_quorum::query_region_vectors;
use crate::request::{Executor, Replicas};

/// Maximum wait for one node to persist the list. Allows for a round trip and a slow fsync.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a forced change waits for a majority. Allows for a handshake and a first heartbeat.
const FORCE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The version vector of every partition.
pub(crate) type Vectors = BTreeMap<PartitionId, VersionVector>;

/// A node's response to a new region list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Receipt {
    Persisted,
    /// The node is connected, but did not persist the list in time.
    Failed,
    Unreachable,
}

/// The voters that decide a change if a majority is not available.
#[derive(Debug, Clone, Copy)]
enum Fallback<'a> {
    None,
    Reachable,
    /// The voters among these regions.
    Among(&'a [RegionId]),
}

/// Proposes and publishes changes to the region list.
pub struct RegionListManager {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub region_table: Arc<RegionTable>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub replicas: Arc<Replicas>,
    pub agreement: Arc<Agreement>,
    pub executor: Arc<Executor>,
}

impl RegionListManager {
    /// Applies `transition` to the latest list, and returns the new list once a majority of the
    /// voters has chosen it. If another change is chosen first, `transition` is applied again to
    /// the result of that change.
    ///
    /// # Errors
    /// Fails if the transition is not valid, the local region is not a voter, or no majority has
    /// responded by `deadline`.
    pub async fn change(
        &self,
        deadline: Instant,
        transition: impl Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync,
    ) -> Result<Arc<RegionList>, RequestError> {
        Box::pin(self.decide(deadline, Fallback::None, &transition)).await
    }

    /// Like [`Self::change`], but if no majority of the voters is reachable, the reachable voters
    /// decide alone. This splits the cluster if the other regions are still running.
    pub async fn force_change(
        &self,
        deadline: Instant,
        transition: impl Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync,
    ) -> Result<Arc<RegionList>, RequestError> {
        Box::pin(self.decide(deadline, Fallback::Reachable, &transition)).await
    }

    /// Like [`Self::change`], but if the voters among `remaining` are not a majority, they decide
    /// alone. All other regions must be permanently unable to connect.
    pub async fn change_among(
        &self,
        remaining: &[RegionId],
        deadline: Instant,
        transition: impl Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync,
    ) -> Result<Arc<RegionList>, RequestError> {
        Box::pin(self.decide(deadline, Fallback::Among(remaining), &transition)).await
    }

    /// Returns the minority that decides in place of the voters of `list`, if any.
    async fn minority(
        &self,
        list: &RegionList,
        fallback: Fallback<'_>,
        deadline: Instant,
    ) -> Option<Vec<RegionId>> {
        match fallback {
            Fallback::None => None,
            Fallback::Reachable => self.lasting_minority(list, deadline).await,
            Fallback::Among(regions) => {
                let voters: Vec<RegionId> = list.voters().filter(|id| regions.contains(id)).collect();
                (voters.len() < list.majority()).then_some(voters)
            }
        }
    }

    async fn decide(
        &self,
        deadline: Instant,
        fallback: Fallback<'_>,
        transition: &(dyn Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync),
    ) -> Result<Arc<RegionList>, RequestError> {
        let mut unresolved = None;
        let result = self
            .propose(deadline, fallback, transition, &mut unresolved)
            .await;
        result.map_err(|error| match unresolved {
            // The proposal itself may be the reason why the transition is no longer valid.
            Some(_) => outcome_unknown(&RequestError::unavailable(
                "another request changed the region list concurrently",
            )),
            None => error,
        })
    }

    /// Proposes lists until a proposal is chosen. Sets `unresolved` to a proposal whose outcome the
    /// voters no longer report, and which a concurrent proposer may have completed.
    async fn propose(
        &self,
        deadline: Instant,
        fallback: Fallback<'_>,
        transition: &(dyn Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync),
        unresolved: &mut Option<RegionList>,
    ) -> Result<Arc<RegionList>, RequestError> {
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let list = self.changeable_list(deadline).await?;
            if unresolved.as_ref() == Some(&*list) {
                return Ok(list);
            }
            let next = transition(&list)?;
            let mut voters: Vec<RegionId> = list.voters().collect();
            let mut subject = REGIONS;
            if let Some(minority) = self.minority(&list, fallback, deadline).await {
                voters = minority;
                subject = REGIONS_FORCED;
                self.publish(deadline).await;
            } else {
                tokio::select! {
                    biased;
                    () = self.peers.wait_for_epoch_after(list.epoch()) => continue,
                    () = self.wait_for_lost_majority(&list), if matches!(fallback, Fallback::Reachable) => continue,
                    settled = self.settle(&list, &next, deadline) => settled?,
                }
            }
            if self.peers.list().epoch() > list.epoch() {
                continue;
            }
            let decision = Decision {
                subject,
                instance: u64::from(next.epoch().0),
                voters: &voters,
            };
            let proposal = encode_region_list(&next).into();
            let outcome = self
                .agreement
                .decide(decision, proposal, self.executor.as_ref(), deadline)
                .await;
            let AgreementOutcome::Chosen(chosen) = outcome.map_err(|error| outcome_unknown(&error))? else {
                *unresolved = Some(next);
                // The next round fetches the newer list from the voters.
                if Instant::now() >= deadline {
                    return Err(RequestError::unavailable(
                        "this region has not received the latest region list",
                    ));
                }
                retrier.pause().await;
                continue;
            };
            let chosen = Arc::new(decode_region_list(&chosen)?);
            self.region_table.adopt(&chosen);
            self.publish(deadline).await;
            if *chosen == next {
                return Ok(chosen);
            }
            if self.peers.list().epoch() <= list.epoch() {
                return Err(RequestError::Internal(format!(
                    "the regions chose {chosen}, which does not follow {list}"
                )));
            }
        }
    }

    /// Exchanges lists with a majority of the voters. The result includes every change that any
    /// node had adopted before an earlier, successful call of this method on that node.
    pub async fn latest_list(&self, deadline: Instant) -> Result<Arc<RegionList>, RequestError> {
        loop {
            let list = Arc::clone(self.peers.list());
            Box::pin(self.publish_to_majority(&list, deadline)).await?;
            if self.peers.list().epoch() == list.epoch() {
                return Ok(list);
            }
        }
    }

    /// Records the provisional list as the cluster's first list once the initial resync has shown
    /// that no region has a recorded list.
    pub fn record_first_list(&self) {
        let list = self.peers.list();
        if list.is_provisional() && self.groups.is_resynced(SYSTEM_PARTITION) {
            self.region_table
                .adopt(&Arc::new(RegionList::clone(list).recorded()));
            self.region_table.on_first_list();
        }
    }

    /// Returns the list that a change would replace, after waiting for a recorded list.
    ///
    /// # Errors
    /// Fails if the list is still provisional at `deadline`, or if this region is not a voter.
    pub async fn changeable_list(&self, deadline: Instant) -> Result<Arc<RegionList>, RequestError> {
        // A new region has no recorded list until shortly after it has reached the other regions.
        let changes = || self.peers.subscribe().or(self.groups.subscribe());
        let is_recorded = || {
            self.record_first_list();
            !self.peers.list().is_provisional()
        };
        wait_until_before(deadline, changes, is_recorded).await;
        let list = Arc::clone(self.peers.list());
        let local = self.identity.region;
        if list.is_provisional() {
            return Err(RequestError::unavailable(format!(
                "{local} has not yet reached the other regions in its regions.toml: nothing was \
                 changed; send the request to an active region"
            )));
        }
        if !list.is_voter(&local) {
            return Err(RequestError::Conflict(format!(
                "{local} is not an active region of the cluster at {list}: nothing was changed; \
                 send the request to an active region"
            )));
        }
        Ok(list)
    }

    /// Returns whether `region` is the local region or a linked region that is responding.
    pub fn is_reachable(&self, region: &RegionId) -> bool {
        let is_up = |peer: &Arc<PeerRegion>| {
            peer.is_reachable(self.clock.tick(), self.peers.timeout_ms())
                && !self.peers.connections(region).is_empty()
        };
        *region == self.identity.region || self.peers.region(region).is_some_and(is_up)
    }

    /// Returns the reachable voters if they remain a minority throughout a grace period. A node that
    /// has just started must not mistake its missing links for failed regions.
    async fn lasting_minority(&self, list: &RegionList, deadline: Instant) -> Option<Vec<RegionId>> {
        let now = Instant::now();
        let until = now + FORCE_GRACE_PERIOD.min(deadline.saturating_duration_since(now) / 2);
        let mut reachable = Vec::new();
        let is_majority = || {
            reachable = list.voters().filter(|region| self.is_reachable(region)).collect();
            reachable.len() >= list.majority()
        };
        let has_majority = wait_until_before(until, || self.peers.subscribe_to_liveness(), is_majority).await;
        (!has_majority).then_some(reachable)
    }

    /// Waits until the reachable voters are a minority. A region that has just failed counts as
    /// reachable until its heartbeats are overdue.
    async fn wait_for_lost_majority(&self, list: &RegionList) {
        let is_minority =
            || list.voters().filter(|region| self.is_reachable(region)).count() < list.majority();
        wait_until(|| self.peers.subscribe_to_liveness(), is_minority).await;
    }

    /// Waits until it is safe to replace `list` with `next`.
    ///
    /// Only the majorities of consecutive lists intersect. A majority must therefore have stopped
    /// using earlier lists, and must have the writes that were acknowledged under them. A learner
    /// that becomes a voter must have those writes too.
    async fn settle(
        &self,
        list: &RegionList,
        next: &RegionList,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.publish_to_majority(list, deadline).await?;
        if list.voters().eq(next.voters()) {
            return Ok(());
        }
        let replicating = async {
            let wanted = self.acknowledged_writes(list, next).await;
            broadcast(list.voters(), |region| self.wait_until_applied(region, &wanted))
                .quorum(list.majority())
                .await;
            if let Some(promoted) = next.voters().find(|region| !list.is_voter(region)) {
                self.wait_until_applied(promoted, &wanted).await;
            }
        };
        timeout_at(deadline, Box::pin(replicating)).await.map_err(|_| {
            RequestError::unavailable(
                "the regions did not replicate their earlier writes in time: nothing was changed; \
                 check the lag in `atoll status` and try again",
            )
        })
    }

    /// Publishes the current list until a majority of its voters follows it on all reachable nodes.
    async fn publish_to_majority(&self, list: &RegionList, deadline: Instant) -> Result<(), RequestError> {
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let receipts = self.exchange_lists(deadline).await;
            let has = |region, receipt| {
                receipts
                    .iter()
                    .any(|(node, found)| node.region == region && *found == receipt)
            };
            let is_missing =
                |region: &RegionId| !has(*region, Receipt::Persisted) || has(*region, Receipt::Failed);
            let missing: Vec<String> = list
                .voters()
                .filter(is_missing)
                .map(|id| id.to_string())
                .collect();
            let count = list.voters().count();
            let majority = list.majority();
            if count - missing.len() >= majority {
                return Ok(());
            }
            if Instant::now() + retrier.next_delay() >= deadline {
                return Err(RequestError::unavailable(format!(
                    "a membership change needs a majority of regions ({majority} of {count}), but {} \
                     did not respond: nothing was changed",
                    missing.join(", ")
                )));
            }
            retrier.pause().await;
        }
    }

    /// Returns version vectors that cover every write acknowledged by a majority of `list`. Omits
    /// the writes of a region that leaves in `next`, because its departure transfers them.
    async fn acknowledged_writes(&self, list: &RegionList, next: &RegionList) -> Vectors {
        let reports = broadcast(list.voters(), |region| self.region_vectors(region));
        let mut wanted = Vectors::new();
        let departs = |region: RegionId| list.is_linked(&region) && !next.is_linked(&region);
        for (_, vectors) in reports.quorum(list.majority()).await {
            for (partition, vector) in vectors {
                let kept = vector.iter().filter(|dot| !departs(dot.replica.region));
                wanted.entry(partition).or_default().merge(&kept.collect());
            }
        }
        wanted
    }

    async fn wait_until_applied(&self, region: RegionId, wanted: &Vectors) {
        let empty = VersionVector::new();
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let applied = self.region_vectors(region).await;
            if wanted
                .iter()
                .all(|(id, vector)| applied.get(id).unwrap_or(&empty).covers_all(vector))
            {
                return;
            }
            retrier.pause().await;
        }
    }

    /// Returns the changes that the local region or a linked region has durably applied. Retries
    /// until every partition has been reported, so the caller must apply a timeout.
    pub(crate) async fn region_vectors(&self, region: RegionId) -> Vectors {
        let partitions = self.identity.partitions;
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            if let Some(peer) = self.peers.region(&region) {
                return query_region_vectors(peer, Vec::new(), partitions.ids().collect()).await;
            }
            let held = PartitionScope::Subset(partitions.ids().filter(|id| self.groups.holds(*id)).collect());
            if region == self.identity.region
                && self.replicas.catch_up_with_region(held).await.is_ok()
                && let Ok(digest) = Box::pin(region_digest(&self.executor, self.identity.partitions)).await
            {
                let digests = digest.partitions.into_iter();
                return digests.map(|digest| (digest.partition, digest.vector)).collect();
            }
            retrier.pause().await;
        }
    }

    /// Sends the current list to the nodes of all linked regions, including the local region.
    /// Returns the nodes that did not confirm that they have persisted it.
    pub async fn publish(&self, deadline: Instant) -> Vec<PeerNode> {
        self.exchange_lists(deadline)
            .await
            .into_iter()
            .filter(|(_, receipt)| *receipt != Receipt::Persisted)
            .map(|(node, _)| node)
            .collect()
    }

    /// Exchanges region lists with all nodes, and reports whether each has persisted the current list.
    async fn exchange_lists(&self, deadline: Instant) -> Vec<(PeerNode, Receipt)> {
        let epoch = self.peers.list().epoch();
        let deadline = deadline.min(Instant::now() + NODE_TIMEOUT);
        let requests = broadcast(self.other_nodes(), |(node, connection)| async move {
            let Some(connection) = connection else {
                return (node, Receipt::Unreachable);
            };
            let exchange = region_lists::exchange(&self.region_table, connection.as_ref());
            match timeout_at(deadline, exchange).await {
                Ok(Ok(persisted)) if persisted >= epoch => (node, Receipt::Persisted),
                _ => (node, Receipt::Failed),
            }
        });
        let mut receipts = requests.responses().await;
        let region = self.identity.region;
        let node = self.identity.node;
        let receipt = match timeout(NODE_TIMEOUT, self.region_table.durable_list()).await {
            Ok(Ok(_)) => Receipt::Persisted,
            _ => Receipt::Failed,
        };
        receipts.push((PeerNode { region, node }, receipt));
        receipts
    }

    /// Returns every other node of the linked regions, with a connection if the node is reachable.
    pub fn other_nodes(&self) -> Vec<(PeerNode, Option<Arc<dyn Connection>>)> {
        let now = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let mut nodes = Vec::new();
        for link in self.peers.links() {
            nodes.push((
                link.peer(),
                link.outbound().filter(|_| link.is_reachable(now, timeout_ms)),
            ));
        }
        if let Some(raft) = &self.raft {
            let region = self.identity.region;
            let reachable = raft.router.reachable_peers();
            for node in self.nodes.ids() {
                let connection = raft.client.connection(node).ok();
                nodes.push((
                    PeerNode { region, node },
                    connection.filter(|_| reachable.contains(&node)),
                ));
            }
        }
        nodes
    }

    /// Returns the epoch that `region` follows, or `None` if the region is unreachable.
    pub async fn epoch_of(&self, region: RegionId) -> Option<Epoch> {
        if region == self.identity.region {
            return Some(self.peers.list().epoch());
        }
        let connections = self.peers.connections(&region);
        let connection = connections.first().filter(|_| self.is_reachable(&region))?;
        let exchange = region_lists::exchange(&self.region_table, connection.as_ref());
        timeout(NODE_TIMEOUT, exchange).await.ok()?.ok()
    }
}

/// Adds that a proposal without a majority may still be chosen in a later round.
fn outcome_unknown(error: &RequestError) -> RequestError {
    RequestError::Unavailable {
        reason: format!("{error}: the change may still take effect; check `atoll region list`"),
        outcome_unknown: true,
    }
}
