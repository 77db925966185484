//! Reads the logs of all partitions in the region, on whichever nodes store them. Change feeds, sinks
//! and backups share this component (decision 0073).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast, calls, query};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PartitionView, PeerRegions};
use atoll_coordinator::request::Replicas;
use atoll_core::format::{LogEnd, LogFilter, LogPage, LogRequest};
use atoll_core::model::RequestError;
use atoll_core::model::causality::Dot;
use atoll_core::model::cluster::{FeatureLevel, MemberState};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::partitions::{PartitionScope, PartitionSet};
use atoll_core::model::services::Position;
use atoll_core::model::time::{Hlc, Tick};
use atoll_replication::multiraft::{CallKind, Router};
use atoll_replication::partition::events;
use atoll_replication::partition::reading::LiveRowReader;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use tokio::time::{Instant, timeout_at};

/// Time for which a read is retried, which allows for a leader election.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a read from another region.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// The ends of all logs in the region.
#[derive(Debug)]
pub struct RegionLogEnds {
    /// Covers every write that the region had acknowledged when the frontier was requested.
    pub position: Position,
    /// The position covers every change, from any region, up to this timestamp.
    pub resolved: Hlc,
    /// The highest timestamp that the position covers.
    pub latest: Hlc,
}

impl RegionLogEnds {
    pub(crate) fn is_covered_by(&self, position: &Position) -> bool {
        position
            .iter()
            .zip(&self.position)
            .all(|(read, end)| read.covers_all(end))
    }
}

/// Routes the reads of log consumers, and serves those of the other nodes.
pub struct RegionLog {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub replicas: Arc<Replicas>,
    /// `None` in a single-node region.
    pub router: Option<Arc<Router>>,
    pub max_clock_drift: Duration,
}

impl RegionLog {
    pub(crate) fn active_level(&self) -> FeatureLevel {
        self.peers.levels.active()
    }

    /// Waits until this node has the system records that the region has committed.
    pub(crate) async fn catch_up_with_system_records(&self) -> Result<(), RequestError> {
        self.replicas.catch_up_with_configuration(&Namespace::iam()).await
    }

    /// Executes a request on the local replica if there is a usable one, and otherwise on the leader.
    pub async fn request(
        &self,
        partition: PartitionId,
        request: LogRequest,
    ) -> Result<LogPage, RequestError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let attempt = async {
                match (self.serve(partition, request.clone()).await, &self.router) {
                    (Err(error), Some(router)) => match router.leader_of(partition).await? {
                        leader if leader == self.identity.node => Err(error),
                        leader => {
                            let rpc = calls::ReadLog(partition, request.clone()).encode();
                            router.call(leader, CallKind::AnyReplica, rpc, TIMEOUT).await?
                        }
                    },
                    (result, _) => result,
                }
            };
            match timeout_at(deadline, Box::pin(attempt)).await {
                Ok(Err(_)) if Instant::now() + 2 * retrier.next_delay() < deadline => retrier.pause().await,
                Ok(result) => return result,
                Err(_) => return Err(unavailable(partition)),
            }
        }
    }

    /// Reads a page for a sink from any other region whose log continues at the sink's position.
    /// A resync copies no log entries, but every region retains them for the sinks of all regions.
    pub(crate) async fn read_elsewhere(
        &self,
        partition: PartitionId,
        request: &LogRequest,
    ) -> Option<LogPage> {
        let LogRequest::Read(position, LogFilter::Sink { origin, .. }) = request else {
            return None;
        };
        // Earlier versions accept the request only from their own region.
        if self.active_level() < FeatureLevel::V3 {
            return None;
        }
        let is_new =
            |dot: Dot| !position.covers(&dot) && origin.is_none_or(|origin| origin == dot.replica.region);
        for peer in self.peers.voters() {
            for connection in self.peers.connections(&peer.region()) {
                let rpc = calls::ReadLog(partition, request.clone()).encode();
                let response = query::call(connection.as_ref(), rpc, REMOTE_TIMEOUT).await;
                if let Ok(Ok(page)) = response
                    && !page.has_gap
                    && page.position.iter().any(is_new)
                {
                    // The local log may have further entries.
                    return Some(LogPage {
                        is_last: false,
                        has_activity: true,
                        ..page
                    });
                }
            }
        }
        None
    }

    /// Executes a request on the local replica.
    pub async fn serve(&self, partition: PartitionId, request: LogRequest) -> Result<LogPage, RequestError> {
        let generation = self
            .usable_replica(partition)
            .ok_or_else(|| unavailable(partition))?;
        // A read of a lagging replica only returns less. The other requests would be wrong.
        if !matches!(request, LogRequest::Read(..)) {
            self.replicas
                .catch_up_with_region(PartitionScope::Partition(partition))
                .await?;
        }
        let now = self.clock.expiry_time();
        let reading = self.database.run(move |store| {
            events::serve(
                &LiveRowReader {
                    store,
                    partition,
                    now,
                },
                &request,
            )
        });
        let page = reading.await?;
        if self.usable_replica(partition) == Some(generation) {
            page
        } else {
            Err(unavailable(partition))
        }
    }

    /// Returns the generation of the local replica, or `None` if the replica cannot be read.
    pub(crate) fn usable_replica(&self, partition: PartitionId) -> Option<u64> {
        let is_running = partition.0 < self.identity.partitions.get()
            && self.partitions.read(partition, |view| view.stopped.is_none());
        is_running.then(|| self.groups.replica_generation(partition))?
    }

    /// Collects the end of every log from its leader.
    pub async fn frontier(&self) -> Result<RegionLogEnds, RequestError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut ends = BTreeMap::new();
        let missing = |ends: &BTreeMap<_, _>| {
            self.partitions
                .ids()
                .find(|partition| !ends.contains_key(partition))
        };
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            ends.extend(Box::pin(self.log_ends()).await);
            if let Some(router) = &self.router {
                let mut calls = broadcast(router.reachable_peers(), |node| {
                    router.call(node, CallKind::AnyReplica, calls::GetLogEnds.encode(), TIMEOUT)
                });
                while missing(&ends).is_some()
                    && let Some((_, reported)) = calls.next().await
                {
                    ends.extend(reported.unwrap_or_default());
                }
            }
            match missing(&ends) {
                None => break,
                Some(partition) if Instant::now() >= deadline => return Err(unavailable(partition)),
                Some(_) => retrier.pause().await,
            }
        }
        Ok(RegionLogEnds {
            resolved: ends.values().map(|end| end.resolved).min().unwrap_or_default(),
            latest: ends.values().map(|end| end.latest).max().unwrap_or_default(),
            position: ends
                .into_values()
                .take(self.partitions.ids().count())
                .map(|end| end.vector)
                .collect(),
        })
    }

    /// Returns the end of the log of each partition that this node leads.
    ///
    /// A closed timestamp advances only when its region writes. For an idle region, the resolved
    /// timestamp instead relies on the bound on clock drift.
    pub async fn log_ends(&self) -> Vec<(PartitionId, LogEnd)> {
        let now = self.clock.earlier_time();
        let tick = self.clock.tick();
        let list = self.peers.list();
        let led = self.confirm_led_partitions().await;
        let before =
            |idle_at: Tick| Hlc::from_wall(now.minus(tick.duration_since(idle_at) + self.max_clock_drift));
        let writers = list
            .entries()
            .iter()
            .filter(|entry| !matches!(entry.state, MemberState::Joining | MemberState::Removed));
        let end_of = |view: &PartitionView| {
            let resolved = writers.clone().map(|entry| {
                let idle_at = if entry.id == self.identity.region {
                    (!view.has_pending_timestamps).then_some(tick)
                } else {
                    view.coverage.idle_as_of(entry.id)
                };
                view.applied_through(entry.id)
                    .max(idle_at.map(before).unwrap_or_default())
            });
            LogEnd {
                vector: view.vector.clone(),
                resolved: resolved.min().unwrap_or_default(),
                latest: view.timestamps.values().copied().max().unwrap_or_default(),
            }
        };
        led.iter()
            .map(|partition| (partition, self.partitions.read(partition, end_of)))
            .collect()
    }

    /// Returns the partitions whose leadership a lease or a quorum confirms.
    async fn confirm_led_partitions(&self) -> PartitionSet {
        let led: PartitionSet = self
            .partitions
            .ids()
            .filter(|id| self.groups.leads(*id))
            .collect();
        let leased: PartitionSet = led.iter().filter(|id| self.groups.leads_by_lease(*id)).collect();
        let unleased = led.difference(&leased);
        if unleased.is_empty() {
            return leased;
        }
        let confirming = self
            .replicas
            .catch_up_with_region(PartitionScope::Subset(unleased));
        match timeout_at(Instant::now() + TIMEOUT / 2, confirming).await {
            Ok(Ok(())) => led.iter().filter(|id| self.groups.leads(*id)).collect(),
            Ok(Err(_)) | Err(_) => leased,
        }
    }

    pub(crate) fn local_store(&self) -> &dyn Store {
        self.database.store.as_ref()
    }
}

fn unavailable(partition: PartitionId) -> RequestError {
    RequestError::unavailable(format!(
        "partition {partition} is resyncing or has no leader in this region: try again, or use another region"
    ))
}
