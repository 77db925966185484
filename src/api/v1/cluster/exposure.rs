//! The part of the status that describes the data in only one region (decision 0111).

use std::collections::BTreeSet;

use atoll_core::format::requests::PeerRequest;
use atoll_core::model::cluster::exposure::{ExposureReport, TransferBacklog};
use atoll_core::model::cluster::feature_level::FeatureLevel;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::RegionId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::state::ClusterApi;
use crate::v1::cluster::remote_region;

/// The data that has yet to leave or reach a region, including the data of its placements.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Exposure {
    /// Records and object data that exist only in this region.
    pub outgoing: PendingData,
    /// Object data that this region has yet to fetch for the objects that it lists.
    pub incoming: PendingData,
    /// Number of partitions that are not fully included, because they have no leader or are being
    /// resynced or verified.
    pub unmeasured_partitions: usize,
    /// Whether the figures include every change that the region has applied.
    pub is_current: bool,
}

/// Data that is waiting to cross between regions.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PendingData {
    /// Size before compression and deduplication.
    pub bytes: u64,
    /// Time for which the oldest data has been waiting, in milliseconds.
    pub oldest_ms: u64,
    /// Transfer rate over the last 15 seconds.
    pub bytes_per_second: u64,
    /// Milliseconds to transfer this data at the current rate; null if the transfer is stalled.
    pub catch_up_ms: Option<u64>,
}

impl From<TransferBacklog> for PendingData {
    fn from(backlog: TransferBacklog) -> Self {
        Self {
            bytes: backlog.bytes,
            oldest_ms: backlog.oldest_ms,
            bytes_per_second: backlog.bytes_per_second,
            catch_up_ms: backlog.catch_up_ms(),
        }
    }
}

impl Exposure {
    pub(super) fn new(report: &ExposureReport) -> Self {
        let unmeasured_partitions: usize = report.unmeasured.values().map(BTreeSet::len).sum();
        Self {
            outgoing: report.outgoing.into(),
            incoming: report.incoming.into(),
            unmeasured_partitions,
            is_current: !report.is_outdated && unmeasured_partitions == 0,
        }
    }
}

/// Returns the report of the requested region, or `None` below feature level 3. The report covers
/// no partitions if the region does not respond.
pub(super) async fn fetch(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    region: RegionId,
) -> Option<ExposureReport> {
    if api.regions.peers.levels.active() < FeatureLevel::V3 {
        return None;
    }
    if region == api.identity.region {
        return Some(api.inspector.exposure().await);
    }
    let response =
        remote_region::forward::<Result<ExposureReport, RequestError>>(api, http, &PeerRequest::Exposure)
            .await;
    match response {
        Ok(Some((_, Ok(report)))) => Some(report),
        _ => Some(ExposureReport {
            unmeasured: [(String::new(), api.identity.partitions.ids().collect())].into(),
            ..ExposureReport::default()
        }),
    }
}
