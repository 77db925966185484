//! The `global_quorum` consistency level. A write waits until a majority of regions has applied it,
//! and reads and overwrites first catch up with a majority (decisions 0015 and 0106).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::rpc::query::fetch_vectors;
use atoll_cluster::state::link::Link;
use atoll_cluster::state::peer_region::{self, PeerRegion};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerEpoch, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::causality::{Consistency, Dot, VersionVector};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::replication::leadership::RegionResponses;
use atoll_core::model::request::{Action, Request};
use atoll_replication::geo::Shippers;
use atoll_replication::partition::{PartitionHandle, PartitionMessage};
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::request::replicas::{SHIPMENT_RETRY, SHIPMENT_TIMEOUT};

/// Interval at which a waiting write renews the precedence of its partition.
const EXPEDITE_INTERVAL: Duration = Duration::from_millis(limits::EXPEDITE_MS / 4);

/// Waits for a majority of regions on behalf of reads and writes.
pub struct GlobalQuorum {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    pub shippers: Arc<Shippers>,
}

impl GlobalQuorum {
    /// Returns whether a write at `level` must reach a majority of regions before it is
    /// acknowledged.
    ///
    /// This applies to `global_quorum` writes, and to lock changes and removals in a bucket with
    /// Object Lock. In a namespace that defaults to `global_quorum`, it also applies to `strong`
    /// record writes and to conditional object writes, which always run at `strong`.
    pub fn needs_majority(&self, request: &Request, level: Option<Consistency>) -> bool {
        let Action::Write(transaction) = &request.action else {
            return false;
        };
        let inherits_durability = if transaction.is_for_objects() {
            transaction.is_conditional()
        } else {
            level == Some(Consistency::Strong)
        };
        let defaults_to_majority = || {
            self.namespaces.read(&request.namespace, |config| {
                config.default_consistency == Consistency::GlobalQuorum.name()
            })
        };
        level == Some(Consistency::GlobalQuorum)
            || (inherits_durability && defaults_to_majority())
            || self.namespaces.is_lock_decision(request)
    }

    /// Ships the pending commits of `scope` at once, ahead of the backlogs of other partitions.
    pub(crate) fn expedite(&self, scope: PartitionScope) {
        for partition in scope.partitions(self.identity.partitions) {
            self.shippers.expedite(partition);
        }
    }

    /// Waits until a majority of regions has durably applied every change that this region
    /// committed before the call. A write that changed nothing relies on the changes of other
    /// regions, such as an earlier delete, so it waits for those changes too.
    pub(crate) async fn wait_for_majority(&self, scope: PartitionScope, written: &WriteResult) {
        let mut acknowledged = std::pin::pin!(self.wait_for_acknowledgments(scope, written));
        loop {
            self.expedite(scope);
            if tokio::time::timeout(EXPEDITE_INTERVAL, acknowledged.as_mut())
                .await
                .is_ok()
            {
                return;
            }
        }
    }

    async fn wait_for_acknowledgments(&self, scope: PartitionScope, written: &WriteResult) {
        let is_local_commit = written
            .version()
            .is_some_and(|version| version.region == self.identity.region);
        inject_bug!(RespondBeforeMajority, return);
        for partition in scope.partitions(self.identity.partitions) {
            // Include all incarnations, because an earlier one may have committed a retried write.
            let last: Vec<Dot> = self.partitions.read(partition, |view| {
                let is_needed =
                    |change: &Dot| !is_local_commit || change.replica.region == self.identity.region;
                view.vector.iter().filter(is_needed).collect()
            });
            let has_majority = || {
                let forked = self.partitions.read(partition, |view| view.forked_from.clone());
                let epoch = self.peers.current();
                let peers = || {
                    epoch
                        .voters()
                        .iter()
                        .filter(|peer| !forked.contains(&peer.region()))
                };
                let count = |change| peer_region::count_regions_with(peers(), partition, change);
                last.iter().all(|change| count(change) >= epoch.remote_quorum())
            };
            self.peers.acknowledged.wait_until(has_majority).await;
        }
    }

    /// Waits until this node has applied every change that a majority of regions acknowledged
    /// before the call.
    pub async fn catch_up_with_majority(&self, scope: PartitionScope) {
        inject_bug!(SkipReadQuorum, return);
        let mut holders: BTreeMap<PartitionId, BTreeMap<RegionId, VersionVector>> = BTreeMap::new();
        let responses = loop {
            let epoch = self.peers.current();
            tokio::select! {
                biased;
                () = self.peers.wait_for_epoch_after(epoch.list.epoch()) => {}
                responses = self.query_majority(epoch, scope) => break responses,
            }
        };
        for (peer, vectors) in responses {
            for (partition, vector) in vectors {
                // Ignore partitions that were not requested, which may not even exist.
                if scope
                    .partitions(self.identity.partitions)
                    .any(|requested| requested == partition)
                {
                    holders.entry(partition).or_default().insert(peer, vector);
                }
            }
        }
        let mut waits = Vec::new();
        for (partition, holders) in &holders {
            waits.push(self.catch_up(*partition, holders));
        }
        join_all(waits).await;
    }

    /// Waits until this node has applied every change to `partition` that any region applied before
    /// the call. In the node's other partitions, waits only for this region's own changes, because
    /// any partition can have the only evidence of a rollback.
    pub(crate) async fn catch_up_with_all(&self, partition: PartitionId) {
        let ids = &Vec::from_iter(self.partitions.ids());
        let queries = broadcast(self.peers.iter(), |peer| {
            query_region_vectors(peer, ids.clone(), ids.clone())
        });
        let reports = queries.all().await;
        let mut waits = Vec::new();
        for id in ids {
            let mut holders: BTreeMap<RegionId, VersionVector> = BTreeMap::new();
            for (peer, vectors) in &reports {
                let dots = vectors.get(id).into_iter().flat_map(VersionVector::iter);
                let wanted =
                    dots.filter(|dot| *id == partition || dot.replica.region == self.identity.region);
                holders.insert(peer.region(), wanted.collect());
            }
            waits.push(async move { self.catch_up(*id, &holders).await });
        }
        join_all(waits).await;
    }

    /// Waits until this node has applied every change to `partition` that `peer` applied before the
    /// call. The caller must apply a timeout.
    pub(crate) async fn catch_up_with_peer(&self, peer: &PeerRegion, partition: PartitionId) {
        let mut vectors = query_region_vectors(peer, vec![partition], vec![partition]).await;
        let vector = vectors.remove(&partition).unwrap_or_default();
        self.catch_up(partition, &BTreeMap::from([(peer.region(), vector)]))
            .await;
    }

    /// Collects version vectors from enough peers to form a majority together with this region.
    async fn query_majority(
        &self,
        epoch: &PeerEpoch,
        scope: PartitionScope,
    ) -> Vec<(RegionId, BTreeMap<PartitionId, VersionVector>)> {
        let requested = match scope {
            PartitionScope::Partition(partition) => vec![partition],
            PartitionScope::All => Vec::new(),
            PartitionScope::Subset(part) => part.iter().collect(),
        };
        let queries = broadcast(epoch.voters(), |peer| {
            let required = scope.partitions(self.identity.partitions).collect();
            query_region_vectors(peer, requested.clone(), required)
        });
        let responses = queries.quorum(epoch.remote_quorum()).await;
        responses
            .into_iter()
            .map(|(peer, vectors)| (peer.region(), vectors))
            .collect()
    }

    /// Waits until the local partition has applied all changes in the version vectors in `holders`.
    /// Fetches any changes that log shipping does not deliver in time. Returns early if this node has
    /// no replica of the partition.
    async fn catch_up(&self, partition: PartitionId, holders: &BTreeMap<RegionId, VersionVector>) {
        let mut wanted = VersionVector::new();
        for vector in holders.values() {
            wanted.merge(vector);
        }
        loop {
            let is_leader = self.groups.leads(partition);
            let waiting = self.partitions.wait_until(partition, |view| {
                // A replica is also unreadable while it installs a snapshot or a resync. It accepts
                // writes again afterward, so the wait must continue.
                let is_gone = view.is_elsewhere && !view.is_writing && !is_leader;
                is_gone || view.vector.covers_all(&wanted)
            });
            if tokio::time::timeout(SHIPMENT_TIMEOUT, waiting).await.is_ok() {
                return;
            }
            for (holder, vector) in holders {
                // Only the leader detects and fetches missing changes. Followers receive them from
                // the leader.
                if !self.groups.leads(partition) {
                    continue;
                }
                let message = PartitionMessage::CatchUp {
                    holder: *holder,
                    vector: vector.clone(),
                };
                self.handles[usize::from(partition.0)].send(message);
            }
        }
    }
}

/// Collects a region's version vectors by querying all its nodes until every requested partition
/// has been reported by its leader.
///
/// An unresponsive node causes no delay if other nodes cover the partitions. The caller must apply
/// a timeout.
pub(crate) async fn query_region_vectors(
    region: &PeerRegion,
    requested: Vec<PartitionId>,
    required: Vec<PartitionId>,
) -> BTreeMap<PartitionId, VersionVector> {
    let responses = Mutex::new(RegionResponses::new(required));
    let polls = broadcast(region.links().iter(), |link| {
        poll_vectors(link, &requested, &responses)
    });
    polls.quorum(1).await;
    responses.into_inner().into_vectors()
}

/// Queries one node until its report completes `responses`.
async fn poll_vectors(link: &Link, requested: &[PartitionId], responses: &Mutex<RegionResponses>) {
    let mut retrier = SHIPMENT_RETRY.start();
    loop {
        if let Some(connection) = link.outbound()
            && let Ok(report) = fetch_vectors(connection.as_ref(), requested.to_vec()).await
        {
            let mut responses = responses.lock();
            responses.record(&report.leads, report.vectors);
            if responses.is_complete() {
                return;
            }
        }
        // Retry, because the link may recover or the node may become leader while the client waits.
        retrier.pause().await;
    }
}

#[cfg(test)]
#[path = "global_quorum_test.rs"]
mod tests;
