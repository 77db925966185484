//! Endpoints for the redundancy of the region's data, and for checking maintenance against it.

use std::collections::BTreeSet;

use atoll_cluster::health::durability::DurabilityReport;
use atoll_core::model::durability::{DurabilityState, Intent};
use atoll_core::model::ids::NodeId;
use atoll_core::model::records::record::{RecordType, RowId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::state::ClusterApi;

/// The redundancy of a region's data, and the objects that cannot be read.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RegionDurability {
    /// Region name.
    pub region: String,
    pub durability: DurabilityReport,
    /// Up to 100 lost and 100 unavailable object versions. The objects of a placement are listed
    /// only if `Atoll-Placement` names it.
    pub objects: Vec<UnreadableObject>,
}

/// An object version whose data no reachable node can supply.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UnreadableObject {
    /// The bucket, prefixed with its tenant if it has one.
    pub bucket: String,
    /// The object's key.
    pub key: String,
    /// The S3 version ID; null for a part of an incomplete multipart upload.
    pub version: Option<String>,
    /// `lost` if every node has responded, and otherwise `unavailable`.
    #[schema(value_type = String)]
    pub state: DurabilityState,
}

impl UnreadableObject {
    fn new(row: &RowId, state: DurabilityState) -> Self {
        let version = row
            .sub_key
            .as_ref()
            .filter(|_| row.record.record_type == RecordType::Object);
        Self {
            bucket: row.record.namespace.to_string(),
            key: row.record.key.to_string(),
            version: version.map(ToString::to_string),
            state,
        }
    }
}

/// The result of checking whether nodes or disks can be stopped or destroyed.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SafetyVerdict {
    /// Whether the operation is safe.
    pub safe: bool,
    /// The data that the operation would endanger.
    pub reasons: Vec<String>,
    pub durability: DurabilityReport,
}

pub(super) async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if http.query.flag("fresh")? {
        api.node_admin.surveyor.refresh().await?;
    } else {
        api.node_admin.surveyor.try_refresh().await;
    }
    let checker = &api.inspector.status.checker;
    let survey = checker
        .durability
        .survey()
        .map(|survey| survey.result)
        .unwrap_or_default();
    let lost = survey
        .lost
        .iter()
        .map(|row| UnreadableObject::new(row, DurabilityState::Lost));
    let unavailable = survey
        .unavailable
        .iter()
        .map(|row| UnreadableObject::new(row, DurabilityState::Unavailable));
    Ok(responses::json(&RegionDurability {
        region: api.identity.region.to_string(),
        durability: checker.durability_report(),
        objects: lost.chain(unavailable).collect(),
    }))
}

pub(super) async fn check(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if api.scope.placement.is_some() {
        return Err(Problem::invalid(
            "a check must cover all placements of a node: omit Atoll-Placement (--placement)",
        ));
    }
    let intent = match http.query.text("action") {
        Some("stop") => Intent::Stop,
        Some("destroy") => Intent::Destroy,
        _ => {
            return Err(Problem::invalid(
                "the query parameter \"action\" must be `stop` or `destroy`",
            ));
        }
    };
    let parse = |name: &str| {
        name.parse::<NodeId>().map_err(|error| {
            Problem::invalid(format!(
                "the query parameter \"targets\" must list NODE or NODE:DISK, separated by commas: {error}"
            ))
        })
    };
    let mut nodes = BTreeSet::new();
    let mut disks = Vec::new();
    for target in http.query.text("targets").unwrap_or_default().split(',') {
        if let Some((node, path)) = target.split_once(':') {
            disks.push((parse(node)?, path));
        } else {
            nodes.insert(parse(target)?);
        }
    }
    let reasons = api.node_admin.surveyor.check(intent, nodes, &disks).await?;
    Ok(responses::json(&SafetyVerdict {
        safe: reasons.is_empty(),
        reasons,
        durability: api.inspector.status.checker.durability_report(),
    }))
}
