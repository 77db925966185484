//! Endpoint that reports the status of a node and its replication links.

use atoll_cluster::health::durability::DurabilityReport;
use atoll_cluster::health::overview::{self, RegionNodeStatus};
use atoll_cluster::health::problems::{HealthProblem, problems};
use atoll_cluster::health::status::{PlacementStatus, RequestTotals, ResyncStatus, StatusView};
use atoll_cluster::state::peer_view::PeerView;
use atoll_core::format::requests::PeerRequest;
use atoll_core::model::cluster::exposure::ExposureReport;
use atoll_runtime::env::clock::format_time;
use atoll_runtime::env::link::TrustedCa;
use atoll_runtime::env::store::DiskSpace;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;
use crate::v1::cluster::exposure::{self, Exposure};
use crate::v1::cluster::remote_region;

/// The status of a node and its links.
#[derive(Debug, Serialize, ToSchema)]
pub struct Status {
    /// Cluster name.
    cluster: String,
    /// Region name.
    region: String,
    /// Incarnation number, which increases when the region is created, restored or readmitted.
    incarnation: u32,
    /// Node name.
    node: String,
    /// Software version of the node.
    version: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`.
    state: &'static str,
    /// Time spent in the current state, in milliseconds.
    state_for_ms: u64,
    /// Reasons why the state is not `healthy`.
    reasons: Vec<String>,
    /// The reasons and other conditions that need attention, each with its remedy.
    problems: Vec<HealthProblem>,
    /// The redundancy of the region's data as of the latest survey; absent if `region` selects
    /// another region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    durability: Option<DurabilityReport>,
    /// The region's data that is waiting to be replicated; absent below feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exposure: Option<Exposure>,
    /// The node's data volume; null if it cannot be measured.
    disk: Option<DiskSpace>,
    /// Null unless the node is resyncing.
    resync: Option<ResyncStatus>,
    requests: RequestTotals,
    /// Number of partitions in the cluster.
    partitions: u16,
    /// Total size of the partition logs, in bytes.
    log_bytes: u64,
    /// Approximate number of object chunks that local rows reference but that have yet to be
    /// fetched from other nodes.
    missing_chunks: u64,
    /// Approximate size of the missing chunks, in bytes.
    missing_bytes: u64,
    /// Deleted and expired data on this node that is waiting to be purged.
    purge: PurgeStatus,
    /// Time at which peers stop accepting this node's certificate (RFC 3339).
    certificate_expires: String,
    /// The error that prevents use of the current certificate files; null if they are in use.
    certificate_error: Option<String>,
    /// Certificate authorities that this node trusts.
    authorities: Vec<CaStatus>,
    /// The nodes in this region, as seen by this node.
    nodes: Vec<Node>,
    /// Partitions that have no leader in this region; normally empty.
    leaderless: Vec<Leaderless>,
    /// The other regions.
    peers: Vec<Peer>,
    /// The placements that this node stores; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    placements: Vec<PlacementStatus>,
}

/// The tombstones on a node that are waiting to be purged.
#[derive(Debug, Serialize, ToSchema)]
struct PurgeStatus {
    /// Number of tombstones, including those that replaced expired values.
    waiting_rows: u64,
    /// Size of the tombstones, in bytes.
    waiting_bytes: u64,
    /// Regions that block purging because they are unreachable or replication with them has
    /// stalled; normally empty.
    blocked_by: Vec<String>,
}

/// A certificate authority (CA) that this node trusts.
#[derive(Debug, Serialize, ToSchema)]
struct CaStatus {
    /// The first 16 hex digits of the CA certificate's SHA-256 fingerprint.
    authority: String,
    /// Expiry time of the CA, which also invalidates every certificate it issued (RFC 3339).
    expires: String,
    /// Whether the CA issued this node's certificate.
    issued_local_certificate: bool,
    /// Number of connections whose peer presented a certificate from this CA. The CA can be removed
    /// once this is 0 on all nodes.
    connections: usize,
}

/// A node in this region, as seen by the responding node.
#[derive(Debug, Serialize, ToSchema)]
struct Node {
    /// Node name.
    node: String,
    /// `up`, `suspected` (unreachable long enough for its partitions to fail over) or `unknown` (no
    /// contact since the responding node started).
    state: &'static str,
    /// Milliseconds since the last contact; 0 for the responding node, null if there has been no
    /// contact.
    silent_ms: Option<u64>,
    /// Number of partitions the node leads.
    partitions_led: usize,
    /// Round-trip time in milliseconds; null for the responding node and for disconnected nodes.
    rtt_ms: Option<f64>,
    /// The reason the node is disconnected.
    last_error: Option<String>,
}

/// A group of partitions that have no leader in this region for the same reason.
#[derive(Debug, Serialize, ToSchema)]
struct Leaderless {
    /// The reason there is no leader.
    reason: String,
    /// Partition IDs.
    partitions: Vec<u16>,
}

/// A peer region, as seen by this node.
#[derive(Debug, Serialize, ToSchema)]
struct Peer {
    /// Region name.
    pub region: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`, as observed by this region.
    state: &'static str,
    /// `up`, `down`, `paused`, `quarantined` (the peer's clock is ahead) or `resync` (required log
    /// entries have been truncated).
    link: &'static str,
    /// The hubs on the route to the peer, nearest first; absent if the route is direct or missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    via: Vec<String>,
    /// The bandwidth cap of each direction, in Mbit/s; absent if the link has no cap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cap_mbit: Option<u32>,
    /// Round-trip time; null while there is no connection.
    rtt_ms: Option<f64>,
    /// Replication lag of records and object data behind the peer, in milliseconds; 0 when idle and
    /// caught up.
    lag_ms: u64,
    /// Number of changes the peer has announced that this region has not applied.
    behind_changes: u64,
    /// Estimated milliseconds to catch up at the recent rate; null if this region is caught up or
    /// the gap is not shrinking.
    catch_up_ms: Option<u64>,
    /// Number of local changes that the peer has not acknowledged.
    backlog_changes: u64,
    /// Failure detector suspicion level: the current gap between heartbeats has a probability of
    /// 10^-phi. Above `peer_phi`, the peer is considered unreachable. Null before the first
    /// contact.
    phi: Option<f64>,
    /// Expiry time of the peer's certificate (RFC 3339); null until the peer has presented one.
    certificate_expires: Option<String>,
    /// The most recent error on the link.
    last_error: Option<String>,
}

impl Status {
    /// Adds the report, and extends the lag to the object data of the whole region.
    fn add_exposure(&mut self, report: &ExposureReport) {
        for peer in &mut self.peers {
            let data_lag_ms = peer.region.parse().map_or(0, |region| report.lag_behind(region));
            peer.lag_ms = peer.lag_ms.max(data_lag_ms);
        }
        self.exposure = Some(Exposure::new(report));
    }

    /// Adds the report, whose problems replace the health reasons that repeat them.
    fn add_durability(&mut self, report: DurabilityReport) {
        let is_repeated = |reason: &str| {
            report
                .problems
                .iter()
                .any(|problem| reason.ends_with(&problem.summary))
        };
        self.problems.retain(|problem| !is_repeated(&problem.summary));
        self.problems.extend_from_slice(&report.problems);
        self.durability = Some(report);
    }
}

impl From<StatusView> for Status {
    fn from(view: StatusView) -> Self {
        Self {
            problems: problems(&view),
            durability: None,
            exposure: None,
            disk: view.disk,
            resync: view.resync,
            requests: view.requests,
            placements: view.placements,
            cluster: view.cluster.to_string(),
            region: view.region.to_string(),
            incarnation: view.incarnation,
            node: view.node.to_string(),
            version: view.version,
            state: view.state.name(),
            state_for_ms: view.state_for_ms,
            reasons: view.reasons,
            partitions: view.partitions,
            log_bytes: view.log_bytes,
            missing_chunks: view.missing_chunks,
            missing_bytes: view.missing_bytes,
            purge: PurgeStatus {
                waiting_rows: view.purge.tombstones.count,
                waiting_bytes: view.purge.tombstones.bytes,
                blocked_by: view.purge.blocked_by.iter().map(ToString::to_string).collect(),
            },
            certificate_expires: format_time(view.credentials.expires),
            certificate_error: view.credentials.error,
            authorities: view
                .credentials
                .authorities
                .into_iter()
                .map(CaStatus::from)
                .collect(),
            nodes: view.nodes.into_iter().map(Node::from).collect(),
            leaderless: view.leaderless.into_iter().map(Leaderless::from).collect(),
            peers: view.peers.into_iter().map(Peer::from).collect(),
        }
    }
}

impl From<TrustedCa> for CaStatus {
    fn from(trusted: TrustedCa) -> Self {
        Self {
            authority: trusted.fingerprint,
            expires: format_time(trusted.expires),
            issued_local_certificate: trusted.issued_local_certificate,
            connections: trusted.connections,
        }
    }
}

impl From<RegionNodeStatus> for Node {
    fn from(status: RegionNodeStatus) -> Self {
        Self {
            node: status.node.to_string(),
            state: status.reach.name(),
            silent_ms: status.silent_ms,
            partitions_led: status.partitions_led,
            rtt_ms: status.rtt_ms,
            last_error: status.last_error,
        }
    }
}

impl From<overview::Leaderless> for Leaderless {
    fn from(leaderless: overview::Leaderless) -> Self {
        let partitions = leaderless.partitions.into_iter();
        Self {
            reason: leaderless.reason,
            partitions: partitions.map(|partition| partition.0).collect(),
        }
    }
}

impl From<PeerView> for Peer {
    fn from(view: PeerView) -> Self {
        Self {
            region: view.region.to_string(),
            state: view.state.name(),
            link: view.link.name(),
            via: view.via.iter().map(ToString::to_string).collect(),
            cap_mbit: None,
            rtt_ms: view.rtt_ms,
            lag_ms: view.lag_ms,
            behind_changes: view.behind_changes,
            catch_up_ms: view.catch_up_ms,
            backlog_changes: view.backlog_changes,
            phi: view.phi.map(|phi| (phi * 100.0).round() / 100.0),
            certificate_expires: view.certificate_expires.map(format_time),
            last_error: view.last_error,
        }
    }
}

/// Returns the status of this node, or of a node in the region selected by `?region=`.
pub(super) async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (region, status) = match remote_region::forward(api, http, &PeerRequest::Status).await? {
        Some(remote) => remote,
        None => (api.identity.region, api.inspector.status()),
    };
    let mut status = Status::from(status);
    if let Some(report) = exposure::fetch(api, http, region).await {
        status.add_exposure(&report);
    }
    for peer in &mut status.peers {
        let id = peer.region.parse().ok();
        peer.cap_mbit = id.and_then(|id| api.namespaces.link_caps.mbit(region, id));
    }
    if region == api.identity.region {
        status.add_durability(api.inspector.status.checker.durability_report());
    }
    Ok(responses::with_region(
        api.identity.region,
        region,
        responses::json(&status),
    ))
}
