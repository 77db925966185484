//! Collects per-partition version vectors from all other regions, as input for the decisions in
//! `resync`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::rpc::query::fetch_vectors;
use atoll_cluster::state::PeerRegions;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::replication::PeerReport;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::check_time;
use atoll_runtime::env::{Clock as _, ClusterClock, Connection};
use atoll_runtime::telemetry::{Violation, Violations};
use tokio::time::timeout;

/// Minimum timeout of a query, in round trips. A route through several hubs can take seconds.
const QUERY_ROUND_TRIPS: u32 = 3;

/// One node's report on the partitions it leads.
struct SurveyResponse {
    region: RegionId,
    connection: Arc<dyn Connection>,
    leads: LeadershipClaim,
    vectors: BTreeMap<PartitionId, VersionVector>,
    /// Partitions for which the responding region has no data yet and needs a resync itself.
    missing: PartitionSet,
}

/// Reports collected from all other regions.
pub(super) struct PeerSurvey {
    /// Responses in arrival order, which puts the lowest latency first.
    responses: Vec<SurveyResponse>,
    /// All other regions.
    regions: Vec<RegionId>,
}

impl PeerSurvey {
    fn responses_from(&self, region: RegionId) -> impl Iterator<Item = &SurveyResponse> {
        self.responses
            .iter()
            .filter(move |response| response.region == region)
    }

    /// Returns each region's report on `partition`, lowest latency first.
    pub(super) fn reports(&self, partition: PartitionId) -> Vec<(RegionId, PeerReport)> {
        let latency_rank = |region| {
            self.responses
                .iter()
                .position(|response| response.region == region)
        };
        let mut regions = self.regions.clone();
        regions.sort_by_key(|region| latency_rank(*region).unwrap_or(usize::MAX));
        let report = regions.into_iter().map(|region| {
            let leader = self
                .responses_from(region)
                .find(|response| response.leads.contains(partition));
            let report = match leader {
                Some(leader) => {
                    PeerReport::Vector(leader.vectors.get(&partition).cloned().unwrap_or_default())
                }
                None if self
                    .responses_from(region)
                    .any(|response| response.missing.contains(partition)) =>
                {
                    PeerReport::NeedsResync
                }
                // Another node in that region may lead the partition, or be about to.
                None => PeerReport::NoResponse,
            };
            (region, report)
        });
        report.collect()
    }

    /// Returns the connection to the leader of `partition` in `region`.
    pub(super) fn connection(&self, region: RegionId, partition: PartitionId) -> Option<Arc<dyn Connection>> {
        let leader = self
            .responses_from(region)
            .find(|response| response.leads.contains(partition))?;
        Some(Arc::clone(&leader.connection))
    }
}

/// Collects a [`PeerSurvey`].
pub struct PeerSurveyor {
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub violations: Arc<Violations>,
}

impl PeerSurveyor {
    /// Queries every connected node in the other regions for the partitions it leads and their
    /// version vectors.
    pub(super) async fn collect(&self) -> PeerSurvey {
        let mut requests = broadcast(self.peers.links(), |link| async move {
            let connection = link.outbound()?;
            let region = link.peer().region;
            let limit = Duration::from_millis(limits::RESYNC_QUERY_TIMEOUT_MS)
                .max(QUERY_ROUND_TRIPS * connection.round_trip());

            let result = timeout(limit, fetch_vectors(connection.as_ref(), Vec::new())).await;
            let report = result.ok()?.ok()?;
            Some(SurveyResponse {
                region,
                connection,
                leads: report.leads,
                vectors: report.vectors.into_iter().collect(),
                missing: report.missing,
            })
        });
        let mut responses = Vec::new();
        while let Some((_, response)) = requests.next().await {
            responses.extend(response.map(|response| self.without_future_incarnations(response)));
        }
        let regions = self.peers.iter().map(|peer| peer.region());
        PeerSurvey {
            responses,
            regions: regions.collect(),
        }
    }

    /// Removes incarnations whose start time is in the future from the reported version vectors.
    /// Otherwise this region might choose an even later incarnation, which all other regions would
    /// reject.
    fn without_future_incarnations(&self, mut response: SurveyResponse) -> SurveyResponse {
        let now = self.clock.now();
        let has_started = |dot: &Dot| check_time(now, dot.replica.incarnation.started_at()).is_ok();
        for vector in response.vectors.values_mut() {
            if let Err(drift) = check_time(now, vector.latest_incarnation_start()) {
                self.violations
                    .record(Violation::FarFuture, &response.region, &drift);
                *vector = vector.iter().filter(has_started).collect();
            }
        }
        response
    }
}
