//! Builds a node's status and health reports from its state tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::cluster::ExposureReport;
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::replication::ResyncProgress;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::store::DiskSpace;
use atoll_runtime::env::{Clock as _, ClusterClock, TlsCredentialStatus};
use atoll_runtime::supervision::{ActivityStatus, Registry};
use atoll_storage::{Database, NodeChunks};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::health::checker::HealthChecker;
use crate::health::monitor::HealthMonitor;
use crate::health::overview::{Leaderless, RegionNodeStatus};
use crate::state::partition_table::PurgeBacklog;
use crate::state::peer_region::PeerRegion;
use crate::state::{
    GroupTable, LinkState, LocalReplica, NodeIdentity, PartitionTable, PeerRegions, PeerView,
};

/// The state of a node and its links.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatusView {
    pub cluster: ClusterName,
    pub region: RegionId,
    /// The region's incarnation.
    pub incarnation: u32,
    pub node: NodeId,
    /// The node's software version.
    pub version: String,
    /// The region's health state.
    pub state: RegionState,
    /// Time spent in the current state.
    pub state_for_ms: u64,
    /// Reasons why the region is not healthy.
    pub reasons: Vec<String>,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// Total size of the partition logs.
    pub log_bytes: u64,
    /// Estimated number of referenced chunks that are missing on this node.
    pub missing_chunks: u64,
    /// Estimated total size of the missing chunks.
    pub missing_bytes: u64,
    /// The tombstones on this node that are waiting to be purged.
    pub purge: PurgeBacklog,
    /// This node's certificate and trusted CAs.
    pub credentials: TlsCredentialStatus,
    /// The nodes of this region, as observed by this node.
    pub nodes: Vec<RegionNodeStatus>,
    /// Partitions without a leader in this region.
    pub leaderless: Vec<Leaderless>,
    /// The other regions.
    pub peers: Vec<PeerView>,
    pub disk: Option<DiskSpace>,
    pub resync: Option<ResyncStatus>,
    pub requests: RequestTotals,
    pub placements: Vec<PlacementStatus>,
}

/// The health of a placement's engine on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementStatus {
    pub name: String,
    /// `healthy`, `degraded`, `unhealthy`, `recovering` or `stopped`.
    pub state: String,
    /// Reasons why the state is not `healthy`.
    pub reasons: Vec<String>,
}

/// The progress of a node's resync, in partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncStatus {
    pub done: u64,
    pub total: u64,
}

/// Totals over the data and S3 requests that a node has served since it started.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct RequestTotals {
    pub count: u64,
    /// Number of responses with a 5xx status.
    pub errors: u64,
    /// Sum of the request latencies.
    pub seconds: f64,
}

/// Callback that reads the request totals, which belong to the `node` layer.
pub type RequestTotalsFn = Arc<dyn Fn() -> RequestTotals + Send + Sync>;

/// Health report for probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthView {
    /// Whether this node is serving requests.
    pub ready: bool,
    /// Whether this region should receive traffic.
    pub region_serves: bool,
    /// Whether this node is about to shut down. It completes in-flight requests but should receive
    /// no new ones.
    pub is_leaving: bool,
    /// The region's state.
    pub state: RegionState,
    /// Reasons why service is unavailable or degraded.
    pub reasons: Vec<String>,
}

/// Builds the reports for `status`, health probes and metrics.
pub struct StatusReporter {
    pub checker: Arc<HealthChecker>,
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub monitor: Arc<HealthMonitor>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub workers: Registry,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    pub admissions: Arc<Admissions>,
    pub chunks: Arc<NodeChunks>,
    pub local_replica: Arc<LocalReplica>,
}

impl StatusReporter {
    /// Returns the status of this node and its links.
    pub fn status(&self, credentials: TlsCredentialStatus, requests: RequestTotals) -> StatusView {
        let report = self.checker.check();
        let region = self.checker.overview();
        let health = self.monitor.region_health(&report, self.clock.tick());
        let resync = self.resync_progress.lock().counts();
        // Operators wait for this count to reach zero before they stop a removed node.
        let mut missing_chunks = self.chunks.backlog().estimated_count();
        for (_, engine) in self.checker.placements.running() {
            missing_chunks += engine.chunks.backlog().estimated_count();
        }
        let stored = self.chunks.stored().usage();
        // Assume that missing chunks have the same average size as stored ones.
        let chunk_bytes = stored
            .bytes
            .checked_div(stored.chunks)
            .unwrap_or(limits::CHUNK_BYTES_MAX as u64);
        StatusView {
            cluster: self.identity.cluster,
            region: self.identity.region,
            incarnation: self.local_replica.replica_for(SYSTEM_PARTITION).incarnation.0,
            node: self.identity.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state: health.state,
            state_for_ms: report.state_for_ms,
            reasons: health.reasons,
            partitions: self.identity.partitions.get(),
            log_bytes: self.partitions.log_bytes(),
            missing_chunks,
            missing_bytes: missing_chunks.saturating_mul(chunk_bytes),
            purge: self.partitions.purge_backlog(),
            credentials,
            nodes: region.nodes,
            leaderless: region.leaderless,
            peers: self.peers(),
            placements: self.placements(),
            disk: self.database.store.disk_space(),
            resync: resync.map(|(done, total)| ResyncStatus { done, total }),
            requests,
        }
    }

    /// Returns the exposure of the partitions that this node leads, including those of placements.
    pub fn exposure(&self) -> ExposureReport {
        let mut report = self.engine_exposure(String::new());
        for (name, engine) in self.checker.placements.running() {
            report.merge(&engine.engine_exposure(name.to_string()));
        }
        for (name, _) in (self.checker.pending_placements)() {
            report
                .unmeasured
                .insert(name.to_string(), self.partitions.ids().collect());
        }
        report
    }

    fn engine_exposure(&self, placement: String) -> ExposureReport {
        if self.peers.is_empty() {
            return ExposureReport::default();
        }
        let partitions = &self.partitions;
        let changes = partitions.applied_changes();
        let unavailable = self.peers.unavailable(self.identity.partitions);
        let state = self.chunks.exposure();
        let unmeasured = partitions
            .ids()
            .filter(|partition| !state.measured.contains(partition));
        let mut report = state.report.clone();
        report.is_outdated = state.measured_changes != Some(changes);
        report.unavailable = unavailable;
        report.unmeasured.insert(placement, unmeasured.collect());
        report
    }

    fn placements(&self) -> Vec<PlacementStatus> {
        let mut states = BTreeMap::new();
        for (name, engine) in self.checker.placements.running() {
            let report = engine.checker.check();
            states.insert(name, (report.state.name(), report.reasons));
        }
        for (name, reason) in (self.checker.pending_placements)() {
            states.insert(name, ("stopped", vec![reason]));
        }
        states
            .into_iter()
            .map(|(name, (state, reasons))| PlacementStatus {
                name: name.to_string(),
                state: state.to_owned(),
                reasons,
            })
            .collect()
    }

    /// Returns the supervised activities, including those of the node's placement engines.
    pub fn workers(&self) -> Vec<ActivityStatus> {
        let mut workers = self.workers.snapshot();
        for (name, engine) in self.checker.placements.running() {
            workers.extend(engine.workers().into_iter().map(|worker| ActivityStatus {
                path: format!("placement/{name}/{}", worker.path),
                name: format!("placement/{name}/{}", worker.name),
                ..worker
            }));
        }
        workers
    }

    /// Returns the state of the other regions as observed by this node.
    pub fn peers(&self) -> Vec<PeerView> {
        let now = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let epoch = self.peers.current();
        let local_region = self.identity.region;
        let view = |(index, peer): (usize, &Arc<PeerRegion>)| {
            let mut view = peer.view(local_region, &self.partitions, now, timeout_ms);
            let data_lag_ms = self.chunks.exposure().report.lag_behind(view.region);
            view.lag_ms = view.lag_ms.max(data_lag_ms);
            // A connection can stay open for a while after its peer has failed.
            if view.link == LinkState::Up
                && index < epoch.voters().len()
                && self.monitor.is_unresponsive(index)
            {
                view.state = RegionState::Unhealthy;
            }
            view
        };
        epoch.regions().iter().enumerate().map(view).collect()
    }

    /// Returns the health report for probes. A degraded region should still receive traffic. A
    /// recovering region should not, but serves any requests that arrive.
    pub fn health(&self) -> HealthView {
        let report = self.checker.check();
        let is_leaving = self.admissions.is_draining();
        let is_stopping = self.admissions.is_stopping();
        let region = self.monitor.region_health(&report, self.clock.tick());
        let mut reasons = region.reasons;
        if is_stopping {
            reasons.push("this node is shutting down".to_owned());
        } else if is_leaving {
            reasons.push("this node is about to shut down: stop sending requests to it".to_owned());
        }
        let exclusion = self.groups.exclusion();
        let is_fenced = self.peers.list().is_fenced(&self.identity.region);
        let is_serving = !is_leaving && !is_stopping && !is_fenced && exclusion.is_none();
        reasons.extend(exclusion);
        let is_initializing = self.checker.readiness_delay.lock().is_active();
        HealthView {
            ready: is_serving && !is_initializing,
            region_serves: is_serving && region.state.accepts_traffic(),
            is_leaving: is_leaving || is_stopping,
            state: region.state,
            reasons,
        }
    }
}
