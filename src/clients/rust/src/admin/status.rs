//! The status of a node and its replication links.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::durability::RedundancyReport;
use super::exposure::Exposure;
use super::health::{HealthProblem, HealthState};
use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

/// The status of a node and its links.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Status))]
pub struct NodeStatus {
    /// Cluster name.
    pub cluster: String,
    /// Region name.
    pub region: String,
    /// Incarnation number, which increases when the region is created, restored or readmitted.
    pub incarnation: u32,
    /// Node name.
    pub node: String,
    /// Software version of the node.
    pub version: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: HealthState,
    /// Time spent in the current state, in milliseconds.
    pub state_for_ms: u64,
    /// Reasons why the state is not `healthy`.
    pub reasons: Vec<String>,
    /// The reasons and other conditions that need attention, each with its remedy.
    pub problems: Vec<HealthProblem>,
    /// The redundancy of the region's data as of the latest survey; absent if `region` selects
    /// another region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durability: Option<RedundancyReport>,
    /// The region's data that is waiting to be replicated; absent below feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposure: Option<Exposure>,
    /// The node's data volume; null if it cannot be measured.
    pub disk: Option<DataVolume>,
    /// Null unless the node is resyncing.
    pub resync: Option<ResyncedPartitions>,
    pub requests: ServedRequests,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// Total size of the partition logs, in bytes.
    pub log_bytes: u64,
    /// Approximate number of object chunks that local rows reference but that have yet to be
    /// fetched from other nodes.
    pub missing_chunks: u64,
    /// Approximate size of the missing chunks, in bytes.
    pub missing_bytes: u64,
    /// Deleted and expired data on this node that is waiting to be purged.
    pub purge: PurgeStatus,
    /// Time at which peers stop accepting this node's certificate (RFC 3339).
    pub certificate_expires: String,
    /// The error that prevents use of the current certificate files; null if they are in use.
    pub certificate_error: Option<String>,
    /// Certificate authorities that this node trusts.
    pub authorities: Vec<CaStatus>,
    /// The nodes in this region, as seen by this node.
    pub nodes: Vec<NeighborStatus>,
    /// Partitions that have no leader in this region; normally empty.
    pub leaderless: Vec<LeaderlessStatus>,
    /// The other regions.
    pub peers: Vec<PeerStatus>,
    /// The placements that this node stores; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placements: Vec<PlacementHealth>,
}

/// The tombstones on a node that are waiting to be purged.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PurgeStatus {
    /// Number of tombstones, including those that replaced expired values.
    pub waiting_rows: u64,
    /// Size of the tombstones, in bytes.
    pub waiting_bytes: u64,
    /// Regions that block purging because they are unreachable or replication with them has
    /// stalled; normally empty.
    pub blocked_by: Vec<String>,
}

/// A certificate authority (CA) that this node trusts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CaStatus {
    /// The first 16 hex digits of the CA certificate's SHA-256 fingerprint.
    pub authority: String,
    /// Expiry time of the CA, which also invalidates every certificate it issued (RFC 3339).
    pub expires: String,
    /// Whether the CA issued this node's certificate.
    pub issued_local_certificate: bool,
    /// Number of connections whose peer presented a certificate from this CA. The CA can be removed
    /// once this is 0 on all nodes.
    pub connections: usize,
}

/// A node in this region, as seen by the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Node))]
pub struct NeighborStatus {
    /// Node name.
    pub node: String,
    /// `up`, `suspected` (unreachable long enough for its partitions to fail over) or `unknown` (no
    /// contact since the responding node started).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: NeighborReachability,
    /// Milliseconds since the last contact; 0 for the responding node, null if there has been no
    /// contact.
    pub silent_ms: Option<u64>,
    /// Number of partitions the node leads.
    pub partitions_led: usize,
    /// Round-trip time in milliseconds; null for the responding node and for disconnected nodes.
    pub rtt_ms: Option<f64>,
    /// The reason the node is disconnected.
    pub last_error: Option<String>,
}

/// A group of partitions that have no leader in this region for the same reason.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Leaderless))]
pub struct LeaderlessStatus {
    /// The reason there is no leader.
    pub reason: String,
    /// Partition IDs.
    pub partitions: Vec<u16>,
}

/// A peer region, as seen by this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Peer))]
pub struct PeerStatus {
    /// Region name.
    pub region: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`, as observed by this region.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: HealthState,
    /// `up`, `down`, `paused`, `quarantined` (the peer's clock is ahead) or `resync` (required log
    /// entries have been truncated).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub link: PeerLinkState,
    /// The hubs on the route to the peer, nearest first; absent if the route is direct or missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub via: Vec<String>,
    /// The bandwidth cap of each direction, in Mbit/s; absent if the link has no cap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap_mbit: Option<u32>,
    /// Round-trip time; null while there is no connection.
    pub rtt_ms: Option<f64>,
    /// Replication lag of records and object data behind the peer, in milliseconds; 0 when idle and
    /// caught up.
    pub lag_ms: u64,
    /// Number of changes the peer has announced that this region has not applied.
    pub behind_changes: u64,
    /// Estimated milliseconds to catch up at the recent rate; null if this region is caught up or
    /// the gap is not shrinking.
    pub catch_up_ms: Option<u64>,
    /// Number of local changes that the peer has not acknowledged.
    pub backlog_changes: u64,
    /// Failure detector suspicion level: the current gap between heartbeats has a probability of
    /// 10^-phi. Above `peer_phi`, the peer is considered unreachable. Null before the first
    /// contact.
    pub phi: Option<f64>,
    /// Expiry time of the peer's certificate (RFC 3339); null until the peer has presented one.
    pub certificate_expires: Option<String>,
    /// The most recent error on the link.
    pub last_error: Option<String>,
}

/// The capacity of the volume that holds a node's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DiskSpace))]
pub struct DataVolume {
    pub total_bytes: u64,
    /// Bytes available to unprivileged users, including the node's disk reserve.
    pub available_bytes: u64,
}

/// The health of a placement's engine on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = PlacementStatus))]
pub struct PlacementHealth {
    pub name: String,
    /// `healthy`, `degraded`, `unhealthy`, `recovering` or `stopped`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: HealthState,
    /// Reasons why the state is not `healthy`.
    pub reasons: Vec<String>,
}

/// The progress of a node's resync, in partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ResyncStatus))]
pub struct ResyncedPartitions {
    pub done: u64,
    pub total: u64,
}

/// Totals over the data and S3 requests that a node has served since it started.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RequestTotals))]
pub struct ServedRequests {
    pub count: u64,
    /// Number of responses with a 5xx status.
    pub errors: u64,
    /// Sum of the request latencies.
    pub seconds: f64,
}

open_enum! {
    /// The state of the link to a peer region.
    pub enum PeerLinkState {
        Up = "up",
        Down = "down",
        Paused = "paused",
        Quarantined = "quarantined",
        Resync = "resync",
    }
}

open_enum! {
    /// Whether a node of the same region is reachable.
    pub enum NeighborReachability {
        Up = "up",
        Suspected = "suspected",
        Unknown = "unknown",
    }
}

impl NodeClient {
    /// Returns the status of the connected node, or of a node in `region`.
    pub async fn status(&self, region: Option<&str>) -> AdminResult<NodeStatus> {
        let path = RequestPath::new("/v1/cluster/status").query_optional("region", region);
        self.request_json(Method::GET, path, "get the status").await
    }
}
