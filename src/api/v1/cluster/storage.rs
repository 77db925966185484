//! The endpoint for the region's object storage: tiers, stripes and disks.

use std::collections::BTreeMap;

use atoll_client::admin::storage::{
    Disk, DiskCondition, NodeDisks, RegionStorage, ScanStage, StorageTier, StripeCount, TierBytes,
};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{QuarantineAction, ScanProgress, StorageReport, StorageTally, Tier};

use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::quarantine;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/storage",
    "Returns this region's object storage: usage by tier, the redundancy of stripes, and disks.",
    Handler::Operators("storage.get", |api, _| Box::pin(get(api))),
    Reveals::Nothing,
    EngineChoice::Header,
)
.responses(200, "The storage", json::<RegionStorage>())];

fn describe_disks(node: NodeId, report: Option<StorageReport>, scan: Option<&ScanProgress>) -> NodeDisks {
    let scan = scan
        .filter(|_| report.is_some())
        .map(|scan| ScanStage::from(scan.to_string().as_str()));
    let disks = report.map(|report| {
        let disks = report.disks.into_iter().map(|disk| Disk {
            path: disk.path,
            class: StorageTier::from(disk.class.to_string().as_str()),
            state: DiskCondition::from(disk.state.to_string().as_str()),
            total_bytes: disk.total_bytes,
            available_bytes: disk.available_bytes,
            error: disk.error,
        });
        disks.collect()
    });
    let node = node.to_string();
    NodeDisks { node, disks, scan }
}

async fn get(api: &ClusterApi) -> HttpResult {
    let region = &api.pack_region;
    let mut reports = Vec::new();
    let mut scans = BTreeMap::new();
    for (node, refreshed) in region.refreshed_reports().await {
        reports.push((node, refreshed.report));
        scans.extend(refreshed.scan.map(|scan| (node, scan)));
    }
    let (reclaimable, quarantine) =
        tokio::join!(region.reclaimable(), region.quarantine(QuarantineAction::Report));
    let mut tally = StorageTally::default();
    for report in reports.iter().flat_map(|(_, report)| report) {
        tally.merge(report.tally.clone());
    }
    let tiers = tally.usage().map(|(tier, usage)| TierBytes {
        tier: StorageTier::from(tier.as_str()),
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
        quarantine: quarantine::describe(quarantine),
        nodes: reports
            .into_iter()
            .map(|(node, report)| describe_disks(node, report, scans.get(&node)))
            .collect(),
    }))
}
