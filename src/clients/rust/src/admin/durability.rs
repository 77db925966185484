//! The redundancy of a region's data, and checks of planned maintenance against it.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::health::HealthProblem;
use super::{AdminResult, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The redundancy of a region's data, and the objects that cannot be read.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionDurability {
    /// Region name.
    pub region: String,
    pub durability: RedundancyReport,
    /// Up to 100 lost and 100 unavailable object versions. The objects of a placement are listed
    /// only if `Atoll-Placement` names it.
    pub objects: Vec<UnreadableObject>,
}

/// An object version whose data no reachable node can supply.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnreadableObject {
    /// The bucket, prefixed with its tenant if it has one.
    pub bucket: String,
    /// The object's key.
    pub key: String,
    /// The S3 version ID; null for a part of an incomplete multipart upload.
    pub version: Option<String>,
    /// `lost` if every node has responded, and otherwise `unavailable`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RedundancyState,
}

/// The result of checking whether nodes or disks can be stopped or destroyed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SafetyVerdict {
    /// Whether the operation is safe.
    pub safe: bool,
    /// The data that the operation would endanger.
    pub reasons: Vec<String>,
    pub durability: RedundancyReport,
}

/// The redundancy of a region's data, including its placements.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DurabilityReport))]
pub struct RedundancyReport {
    /// The worst state of any data: `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or
    /// `lost`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RedundancyState,
    /// Number of further nodes that the region can lose without losing data; null if unknown.
    pub failure_tolerance: Option<usize>,
    /// Age of the oldest evidence, in milliseconds.
    pub age_ms: u64,
    /// The members that did not respond to the survey, and whose copies are not counted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent_nodes: Vec<String>,
    /// One entry for each kind of data in each placement.
    pub data: Vec<DataRedundancy>,
    /// The problems that any node of the region reports, each with its remedy.
    pub problems: Vec<HealthProblem>,
}

/// The redundancy of one kind of data. Counts are partitions for `rows`, and otherwise chunks.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DataDurability))]
pub struct DataRedundancy {
    /// `rows`, `chunks`, `shards`, `cold` or `backups`, or `access` for an unreadable KMS key.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: DataKind,
    /// The placement; null for the data that the request addresses.
    pub placement: Option<String>,
    /// `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or `lost`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RedundancyState,
    /// Number of further nodes that can be lost; null if unknown. For `cold` and `backups`, the
    /// count is in whole stores, and equals the number of intact backups that the region writes.
    pub failure_tolerance: Option<usize>,
    /// Number of surveyed partitions or chunks.
    pub total: u64,
    /// Number that the region is copying, moving or fetching.
    pub rebuilding: u64,
    /// The part of `rebuilding` that only other regions have.
    pub remote: u64,
}

impl DataRedundancy {
    /// Returns whether the data is in an external store, which node failures do not affect.
    pub fn is_external(&self) -> bool {
        matches!(self.kind, DataKind::Cold | DataKind::Backups)
    }
}

open_enum! {
    /// The state of stored data, ordered from best to worst.
    pub enum RedundancyState {
        Complete = "complete",
        Reduced = "reduced",
        Unknown = "unknown",
        AtRisk = "at_risk",
        Unavailable = "unavailable",
        Lost = "lost",
    }
}

open_enum! {
    /// A kind of data whose redundancy is surveyed.
    pub enum DataKind {
        Rows = "rows",
        Chunks = "chunks",
        Shards = "shards",
        Cold = "cold",
        Backups = "backups",
        Access = "access",
    }
}

/// The operation to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum PlannedAction {
    /// The targets return with their data, as in a restart or an upgrade
    Stop,
    /// The targets lose their data permanently
    Destroy,
}

impl PlannedAction {
    /// Returns the name used in URLs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Destroy => "destroy",
        }
    }
}

impl NodeClient {
    /// Returns the region's redundancy. In a large region, the result is from an earlier survey.
    pub async fn durability(&self) -> Result<RegionDurability, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/durability"));
        self.send_json(request, "get the redundancy of the region").await
    }

    /// Returns the region's redundancy according to a new survey.
    pub async fn survey_durability(&self) -> Result<RegionDurability, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/durability").query("fresh", "true"));
        self.send_json(request, "survey the redundancy of the region")
            .await
    }

    /// Checks whether an operation is safe. Each target is `NODE` or `NODE:DISK`.
    pub async fn check_safety(
        &self,
        action: PlannedAction,
        targets: &[String],
    ) -> AdminResult<SafetyVerdict> {
        let path = RequestPath::new("/v1/cluster/durability/check")
            .query("action", action.as_str())
            .query("targets", &targets.join(","));
        self.request_json(Method::GET, path, "check the redundancy of the region")
            .await
    }
}
