//! Health probes, which need no credentials.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::durability::RedundancyState;
use super::{WithRawJson, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The health state and the reasons for any degradation.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Health {
    /// `healthy`, `degraded`, `unhealthy` or `recovering`. The liveness probe returns `live`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: HealthState,
    /// Reasons why the node is not fully healthy.
    pub reasons: Vec<String>,
    /// The DNS state of each region that has ever been drained.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dns_drains: BTreeMap<String, DnsDrainStatus>,
}

/// The redundancy of the region's data as of the latest survey.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DurabilityHealth {
    /// `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or `lost`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RedundancyState,
    /// Number of further nodes that the region can lose without losing data; null if unknown.
    pub failure_tolerance: Option<usize>,
    /// The problems that the region's nodes report.
    pub reasons: Vec<String>,
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthProblem {
    pub summary: String,
    /// The action to take. Commands and options are enclosed in backticks.
    pub remedy: String,
}

/// Whether a region is drained from the global DNS name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DnsDrain))]
pub struct DnsDrainStatus {
    /// Increases with each change. If regions report different states, the highest version applies.
    pub version: u64,
    /// False if the region has been resumed.
    pub drained: bool,
}

open_enum! {
    /// The health of a region or engine. Only the liveness probe reports `Live`, and only the
    /// engine of a placement can be `Stopped`.
    pub enum HealthState {
        Healthy = "healthy",
        Degraded = "degraded",
        Unhealthy = "unhealthy",
        Recovering = "recovering",
        Live = "live",
        Stopped = "stopped",
    }
}

/// A health probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum HealthProbe {
    /// Check that the node can serve requests
    Ready,
    /// Check that the process responds; use this to trigger restarts
    Live,
    /// Check that the node's region should receive traffic
    Region,
    /// Check that no data of the node's region is at risk or lost
    Durability,
}

impl HealthProbe {
    /// Returns the name used in URLs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Live => "live",
            Self::Region => "region",
            Self::Durability => "durability",
        }
    }
}

impl NodeClient {
    /// Queries a health probe. Returns whether it passed, along with the response. `T` is
    /// [`DurabilityHealth`] for the durability probe, and [`Health`] for the others.
    pub async fn health<T: DeserializeOwned>(
        &self,
        probe: HealthProbe,
    ) -> Result<(bool, WithRawJson<T>), ClientError> {
        let operation = || format!("check whether the node is {}", probe.as_str());
        let path = RequestPath::new("/health").segment(probe.as_str())?;
        let response = self.exchange(Request::get(path), &operation).await?;
        let body = self.parse_with_raw(&response.body, &operation)?;
        Ok((response.status.is_success(), body))
    }
}
