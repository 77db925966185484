//! Health probes for load balancers, DNS failover and process supervisors. A 503 carries a regular
//! health body, not a problem document.
//!
//! With `leaving=404`, a draining node returns 404 instead of 503. HAProxy lets in-flight requests
//! finish only on 404 (`http-check disable-on-404`), and aborts them on any other failure status.

use std::collections::BTreeMap;

use atoll_cluster::health::status::HealthView;
use atoll_cluster::metadata::dns_drains::DnsDrain;
use atoll_core::model::durability::DurabilityState;
use axum::http::StatusCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::state::HealthApi;
use crate::{redact, responses};

/// Query parameter that makes a draining node return 404 instead of 503.
const LEAVING_BY_404: &str = "leaving=404";
/// Query parameter that makes a region fail the probe after `atoll dns drain`.
const DRAINED_BY_503: &str = "drained=503";
/// Query parameter that makes a restarted node fail the probe until missing copies are rebuilt.
const REBUILDING_BY_503: &str = "rebuilding=503";
/// Query parameter that makes a node fail the probe if it can serve only some requests.
const PARTIAL_BY_503: &str = "partial=503";

/// The health state and the reasons for any degradation.
#[derive(Debug, Serialize, ToSchema)]
pub struct Health {
    /// `healthy`, `degraded`, `unhealthy` or `recovering`. The liveness probe returns `live`.
    state: &'static str,
    /// Reasons why the node is not fully healthy.
    reasons: Vec<String>,
    /// The DNS state of each region that has ever been drained.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    dns_drains: BTreeMap<String, DnsDrain>,
}

/// The redundancy of the region's data as of the latest survey.
#[derive(Debug, Serialize, ToSchema)]
pub struct DurabilityHealth {
    /// `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or `lost`.
    state: String,
    /// Number of further nodes that the region can lose without losing data; null if unknown.
    failure_tolerance: Option<usize>,
    /// The problems that the region's nodes report.
    reasons: Vec<String>,
}

pub(super) async fn durability(api: &HealthApi) -> HttpResult {
    let report = api.status.checker.durability_report();
    let status = if report.state <= DurabilityState::Reduced {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = DurabilityHealth {
        state: report.state.to_string(),
        failure_tolerance: report.failure_tolerance,
        reasons: report
            .problems
            .iter()
            .map(|problem| redact::health_reason(&problem.summary))
            .collect(),
    };
    Ok(responses::json_with_status(status, &body))
}

pub(super) async fn live() -> HttpResult {
    Ok(responses::json(&Health {
        state: "live",
        reasons: Vec::new(),
        dns_drains: BTreeMap::new(),
    }))
}

/// Responds with the node's health. The status is 200 only if `passes` returns `true`.
pub(super) async fn probe(
    api: &HealthApi,
    http: &HttpRequest<'_>,
    passes: fn(&HealthView) -> bool,
) -> HttpResult {
    let mut health = api.status.health();
    let has_param = |wanted: &str| http.target.split(['?', '&']).any(|param| param == wanted);
    let drains = &api.namespaces.dns_drains;
    if has_param(DRAINED_BY_503) && drains.is_drained(api.identity.region) {
        health.region_serves = false;
        health
            .reasons
            .push("an operator has drained this region from DNS".to_owned());
    }
    if has_param(REBUILDING_BY_503) && !api.status.checker.is_rebuilt() {
        health.region_serves = false;
        health
            .reasons
            .push("the region has not confirmed that its missing copies are rebuilt".to_owned());
    }
    if has_param(PARTIAL_BY_503) && api.status.checker.is_partly_unavailable() {
        health.region_serves = false;
    }
    let status = if passes(&health) {
        StatusCode::OK
    } else if health.is_leaving && has_param(LEAVING_BY_404) {
        StatusCode::NOT_FOUND
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = Health {
        state: health.state.name(),
        reasons: health
            .reasons
            .iter()
            .map(|reason| redact::health_reason(reason))
            .collect(),
        dns_drains: drains.all(),
    };
    Ok(responses::json_with_status(status, &body))
}
