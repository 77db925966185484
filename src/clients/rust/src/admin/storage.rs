//! A region's object storage: tiers, stripes and disks.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::quarantine::Quarantine;
use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

/// The object storage of one region, including its placements. The numbers come from the nodes'
/// latest background scans, and omit the share of unreachable nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionStorage {
    /// Region name.
    pub region: String,
    /// The scheme for new stripes, as `DATA+PARITY` shards, or null if too few nodes are available.
    /// With one data shard, data is replicated.
    pub scheme: Option<String>,
    /// Location of the cold store, or null if the region has none.
    pub cold_target: Option<String>,
    /// The reason why the cold store is unavailable, or null.
    pub cold_error: Option<String>,
    /// Usage of `replicated` data, and of the packs in the tiers `hot`, `warm` and `cold`.
    pub tiers: Vec<TierBytes>,
    /// Bytes that are waiting to be packed, or to be moved to another tier or pack.
    pub pending_bytes: u64,
    /// Space of deleted data that is waiting for the end of its grace period, including redundancy.
    #[serde(default)]
    pub reclaimable_bytes: u64,
    /// Estimated time until all of that data is removed.
    #[serde(default)]
    pub reclaimable_in_seconds: u64,
    /// Space of deleted data in files that are mostly live. It returns when a node is low on space.
    #[serde(default)]
    pub fragmented_bytes: u64,
    /// Numbers of stripes by remaining redundancy, in ascending order.
    pub stripes: Vec<StripeCount>,
    /// Number of stripes with a missing, corrupt or unreachable shard.
    pub degraded_stripes: u64,
    /// Number of stripes that are queued for repair or rebalancing.
    pub queued_stripes: u64,
    /// Number of unreadable packs with data that has not been recovered from another region.
    pub lost_packs: u64,
    /// Bytes of shards that the nodes have rebuilt or moved since they started.
    pub repaired_bytes: u64,
    /// Data that is kept because it is unknown.
    #[serde(default)]
    pub quarantine: Quarantine,
    /// The region's members.
    pub nodes: Vec<NodeDisks>,
}

/// The size of the data in one tier.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierBytes {
    /// `replicated`, `hot`, `warm` or `cold`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub tier: StorageTier,
    /// Size of the object data as clients wrote it.
    pub logical_bytes: u64,
    /// Size after deduplication.
    pub unique_bytes: u64,
    /// Size after deduplication and compression.
    pub compressed_bytes: u64,
    /// Space in use, including redundancy and garbage.
    pub physical_bytes: u64,
}

/// The stripes that have the same remaining redundancy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StripeCount {
    /// Number of further shards that each stripe can lose.
    pub redundancy: u8,
    /// Number of stripes.
    pub count: u64,
}

/// A node's disks for object data.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeDisks {
    /// Node name.
    pub node: String,
    /// The disks, or null if the node is unreachable.
    pub disks: Option<Vec<Disk>>,
    /// `complete`, `partial` if the sizes omit some of the node's packs, or `pending` if none of
    /// the node's numbers is reliable yet. Null if the node is unreachable or runs version 1.0.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub scan: Option<ScanStage>,
}

/// A disk for object data.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Disk {
    /// The directory on the node.
    pub path: String,
    /// `hot` or `warm`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub class: StorageTier,
    /// `healthy`, `full`, `draining`, `drained`, `read_only` or `failed`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: DiskCondition,
    /// Size of the file system.
    pub total_bytes: u64,
    /// Free space on the file system.
    pub available_bytes: u64,
    /// The cause of a failure with its remedy, or null.
    pub error: Option<String>,
}

open_enum! {
    /// The form or medium in which object data is stored.
    pub enum StorageTier {
        Replicated = "replicated",
        Hot = "hot",
        Warm = "warm",
        Cold = "cold",
    }
}

open_enum! {
    /// The state of a disk for object data.
    pub enum DiskCondition {
        Healthy = "healthy",
        Full = "full",
        Draining = "draining",
        Drained = "drained",
        ReadOnly = "read_only",
        Failed = "failed",
    }
}

open_enum! {
    /// The progress of the background scans that produce a node's share of the numbers.
    pub enum ScanStage {
        Pending = "pending",
        Partial = "partial",
        Complete = "complete",
    }
}

impl NodeClient {
    /// Returns the state of the region's object storage.
    pub async fn storage(&self) -> AdminResult<RegionStorage> {
        let path = RequestPath::new("/v1/cluster/storage");
        self.request_json(Method::GET, path, "get the storage status")
            .await
    }
}
