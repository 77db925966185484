//! The part of the status that describes the data in only one region (decision 0111).

use std::collections::BTreeSet;

use atoll_client::admin::exposure::{Exposure, PendingData};
use atoll_cluster::rpc::calls;
use atoll_core::model::cluster::{ExposureReport, FeatureLevel, TransferBacklog};
use atoll_core::model::ids::RegionId;

use crate::http_request::HttpRequest;
use crate::state::ClusterApi;
use crate::v1::cluster::remote_region;

fn describe_backlog(backlog: TransferBacklog) -> PendingData {
    PendingData {
        bytes: backlog.bytes,
        oldest_ms: backlog.oldest_ms,
        bytes_per_second: backlog.bytes_per_second,
        catch_up_ms: backlog.catch_up_ms(),
    }
}

pub(super) fn describe(report: &ExposureReport) -> Exposure {
    let unmeasured_partitions: usize = report.unmeasured.values().map(BTreeSet::len).sum();
    Exposure {
        outgoing: describe_backlog(report.outgoing),
        incoming: describe_backlog(report.incoming),
        unmeasured_partitions,
        is_current: !report.is_outdated && unmeasured_partitions == 0,
        unavailable_regions: report.unavailable.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the report of the requested region, or `None` below feature level 3. The report covers
/// no partitions if the region does not respond.
pub(super) async fn fetch(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    region: RegionId,
) -> Option<ExposureReport> {
    if api.peers.levels.active() < FeatureLevel::V3 {
        return None;
    }
    if region == api.identity.region {
        return Some(api.inspector.exposure().await);
    }
    let response = remote_region::forward(api, http, calls::GetExposure).await;
    match response {
        Ok(Some((_, Ok(report)))) => Some(report),
        _ => Some(ExposureReport {
            unmeasured: [(String::new(), api.identity.partitions.ids().collect())].into(),
            ..ExposureReport::default()
        }),
    }
}
