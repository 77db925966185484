//! Endpoint that reports the status of a node and its replication links.

use atoll_client::admin::status::{
    CaStatus, DataVolume, LeaderlessStatus, NeighborStatus, NodeStatus, PeerStatus, PlacementHealth,
    PurgeStatus, ResyncedPartitions, ServedRequests,
};
use atoll_cluster::health::overview::{self, RegionNodeStatus};
use atoll_cluster::health::problems::problems;
use atoll_cluster::health::{DurabilityReport, PlacementStatus, StatusView};
use atoll_cluster::rpc::calls;
use atoll_cluster::state::PeerView;
use atoll_core::model::cluster::ExposureReport;
use atoll_runtime::env::{TrustedCa, format_time};

use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::{durability, exposure, remote_region};

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/status",
    "Returns the status of this node and its links, or of a node in another region.",
    Handler::Operators("cluster.status", |api, http| Box::pin(get(api, http))),
    Reveals::Nothing,
    EngineChoice::Monitoring,
)
.query(remote_region::REGION)
.responses(200, "The node status", json::<NodeStatus>())];

/// Adds the report, and extends the lag to the object data of the whole region.
fn add_exposure(status: &mut NodeStatus, report: &ExposureReport) {
    for peer in &mut status.peers {
        let data_lag_ms = peer.region.parse().map_or(0, |region| report.lag_behind(region));
        peer.lag_ms = peer.lag_ms.max(data_lag_ms);
    }
    status.exposure = Some(exposure::describe(report));
}

/// Adds the report, whose problems replace the health reasons that repeat them.
fn add_durability(status: &mut NodeStatus, report: DurabilityReport) {
    let is_repeated = |reason: &str| {
        report
            .problems
            .iter()
            .any(|problem| reason.ends_with(&problem.summary))
    };
    status.problems.retain(|problem| !is_repeated(&problem.summary));
    status.problems.extend_from_slice(&report.problems);
    status.durability = Some(durability::describe(report));
}

/// Converts the status that nodes exchange to its API representation.
pub fn describe(view: StatusView) -> NodeStatus {
    NodeStatus {
        problems: problems(&view),
        durability: None,
        exposure: None,
        disk: view.disk.map(|disk| DataVolume {
            total_bytes: disk.total_bytes,
            available_bytes: disk.available_bytes,
        }),
        resync: view.resync.map(|resync| ResyncedPartitions {
            done: resync.done,
            total: resync.total,
        }),
        requests: ServedRequests {
            count: view.requests.count,
            errors: view.requests.errors,
            seconds: view.requests.seconds,
        },
        placements: view.placements.into_iter().map(describe_placement).collect(),
        cluster: view.cluster.to_string(),
        region: view.region.to_string(),
        incarnation: view.incarnation,
        node: view.node.to_string(),
        version: view.version,
        state: view.state.name().into(),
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
            .map(describe_authority)
            .collect(),
        nodes: view.nodes.into_iter().map(describe_node).collect(),
        leaderless: view.leaderless.into_iter().map(describe_leaderless).collect(),
        peers: view.peers.into_iter().map(describe_peer).collect(),
    }
}

fn describe_placement(status: PlacementStatus) -> PlacementHealth {
    PlacementHealth {
        name: status.name,
        state: status.state.as_str().into(),
        reasons: status.reasons,
    }
}

fn describe_authority(trusted: TrustedCa) -> CaStatus {
    CaStatus {
        authority: trusted.fingerprint,
        expires: format_time(trusted.expires),
        issued_local_certificate: trusted.issued_local_certificate,
        connections: trusted.connections,
    }
}

fn describe_node(status: RegionNodeStatus) -> NeighborStatus {
    NeighborStatus {
        node: status.node.to_string(),
        state: status.reach.name().into(),
        silent_ms: status.silent_ms,
        partitions_led: status.partitions_led,
        rtt_ms: status.rtt_ms,
        last_error: status.last_error,
    }
}

fn describe_leaderless(leaderless: overview::Leaderless) -> LeaderlessStatus {
    let partitions = leaderless.partitions.into_iter();
    LeaderlessStatus {
        reason: leaderless.reason,
        partitions: partitions.map(|partition| partition.0).collect(),
    }
}

fn describe_peer(view: PeerView) -> PeerStatus {
    PeerStatus {
        region: view.region.to_string(),
        state: view.state.name().into(),
        link: view.link.name().into(),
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

/// Returns the status of this node, or of a node in the region selected by `?region=`.
async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (region, status) = match remote_region::forward(api, http, calls::GetStatus).await? {
        Some(remote) => remote,
        None => (api.identity.region, api.inspector.status()),
    };
    let mut status = describe(status);
    if let Some(report) = exposure::fetch(api, http, region).await {
        add_exposure(&mut status, &report);
    }
    for peer in &mut status.peers {
        let id = peer.region.parse().ok();
        peer.cap_mbit = id.and_then(|id| api.namespaces.link_caps.mbit(region, id));
    }
    if region == api.identity.region {
        add_durability(&mut status, api.health_checker.durability_report());
    }
    Ok(responses::with_region(
        api.identity.region,
        region,
        responses::json(&status),
    ))
}
