//! The endpoint for the region's object storage: tiers, stripes and disks.

use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::quarantine::QuarantineAction;
use atoll_core::model::objects::storage_class::Tier;
use atoll_core::model::objects::storage_report::{StorageReport, StorageTally};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;
use crate::v1::cluster::quarantine::Quarantine;

/// The object storage of one region, including its placements. The numbers come from the nodes'
/// latest background scans, and omit the share of unreachable nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TierBytes {
    /// `replicated`, `hot`, `warm` or `cold`.
    pub tier: String,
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StripeCount {
    /// Number of further shards that each stripe can lose.
    pub redundancy: u8,
    /// Number of stripes.
    pub count: u64,
}

/// A node's disks for object data.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeDisks {
    /// Node name.
    pub node: String,
    /// The disks, or null if the node is unreachable.
    pub disks: Option<Vec<Disk>>,
}

/// A disk for object data.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// The directory on the node.
    pub path: String,
    /// `hot` or `warm`.
    pub class: String,
    /// `healthy`, `full`, `draining`, `drained`, `read_only` or `failed`.
    pub state: String,
    /// Size of the file system.
    pub total_bytes: u64,
    /// Free space on the file system.
    pub available_bytes: u64,
    /// The cause of a failure with its remedy, or null.
    pub error: Option<String>,
}

impl NodeDisks {
    fn new(node: NodeId, report: Option<StorageReport>) -> Self {
        let disks = report.map(|report| {
            let disks = report.disks.into_iter().map(|disk| Disk {
                path: disk.path,
                class: disk.class.to_string(),
                state: disk.state.to_string(),
                total_bytes: disk.total_bytes,
                available_bytes: disk.available_bytes,
                error: disk.error,
            });
            disks.collect()
        });
        let node = node.to_string();
        Self { node, disks }
    }
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    let region = &api.node_admin.packs.region;
    let (reports, reclaimable, quarantine) = tokio::join!(
        region.reports(),
        region.reclaimable(),
        region.quarantine(QuarantineAction::Report)
    );
    let mut tally = StorageTally::default();
    for report in reports.iter().flat_map(|(_, report)| report) {
        tally.merge(report.tally.clone());
    }
    let tiers = tally.usage().map(|(tier, usage)| TierBytes {
        tier,
        logical_bytes: usage.logical,
        unique_bytes: usage.unique,
        compressed_bytes: usage.compressed,
        physical_bytes: usage.physical,
    });
    let stripes = tally.health.by_redundancy.iter();
    Ok(responses::json(&RegionStorage {
        region: api.identity.region.to_string(),
        scheme: region
            .layout(&reports)
            .scheme(Tier::Hot)
            .map(|scheme| scheme.to_string()),
        cold_target: region
            .config
            .cold
            .as_ref()
            .map(|cold| cold.target.location.to_string()),
        cold_error: tally.cold_error.clone(),
        tiers: tiers.collect(),
        pending_bytes: tally.pending_bytes(),
        reclaimable_bytes: reclaimable.bytes,
        reclaimable_in_seconds: reclaimable.wait_seconds,
        fragmented_bytes: reclaimable.fragmented_bytes,
        stripes: stripes
            .map(|(&redundancy, &count)| StripeCount { redundancy, count })
            .collect(),
        degraded_stripes: tally.health.degraded,
        queued_stripes: tally.health.queued,
        lost_packs: tally.health.lost,
        repaired_bytes: tally.repaired_bytes,
        quarantine: quarantine.into(),
        nodes: reports
            .into_iter()
            .map(|(node, report)| NodeDisks::new(node, report))
            .collect(),
    }))
}
