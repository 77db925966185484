//! The endpoints that rebuild the pack catalog and purge quarantined data.

use atoll_core::model::errors::RequestError;
use atoll_core::model::objects::quarantine::{QuarantineAction, QuarantineReport};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

/// A region's unknown object data, which is kept for at least a week.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Quarantine {
    /// One entry for each kind of data that is in quarantine.
    pub held: Vec<QuarantinedData>,
    /// Number of adoptions since the nodes started. Several nodes can count the same pack.
    pub adopted: u64,
    /// Whether a requested scan is still running.
    pub is_scanning: bool,
    /// The reason why the latest scan was incomplete, or null.
    pub error: Option<String>,
}

/// The quarantined data of one kind.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedData {
    /// `shards`, `cold_objects`, `foreign_objects`, `packs` or `chunks`.
    pub kind: String,
    /// Number of items.
    pub count: u64,
    /// Size of the items. Always 0 for `foreign_objects`.
    pub bytes: u64,
}

impl From<QuarantineReport> for Quarantine {
    fn from(report: QuarantineReport) -> Self {
        let held = report
            .held
            .into_iter()
            .filter(|(_, amount)| amount.count > 0)
            .map(|(kind, amount)| QuarantinedData {
                kind: kind.to_string(),
                count: amount.count,
                bytes: amount.bytes,
            });
        Self {
            held: held.collect(),
            adopted: report.adopted,
            is_scanning: report.is_scanning,
            error: report.error,
        }
    }
}

pub(super) async fn rebuild(api: &ClusterApi) -> HttpResult {
    start(api, QuarantineAction::Scan).await
}

pub(super) async fn purge(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if !http.query.flag("force")? {
        let reason = "quarantined data may be the only copy of objects whose records are missing: \
                      pass --force (force=true) if no node, region or snapshot will bring records back";
        return Err(RequestError::Conflict(reason.to_owned()).into());
    }
    start(api, QuarantineAction::Expire).await
}

async fn start(api: &ClusterApi, action: QuarantineAction) -> HttpResult {
    let region = &api.node_admin.packs.region;
    let quarantine = Quarantine::from(region.quarantine(action).await);
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &quarantine))
}
