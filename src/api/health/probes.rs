//! Health probes for load balancers, DNS failover and process supervisors. A 503 carries a regular
//! health body, not a problem document.
//!
//! With `leaving=404`, a draining node returns 404 instead of 503. HAProxy lets in-flight requests
//! finish only on 404 (`http-check disable-on-404`), and aborts them on any other failure status.

use std::collections::BTreeMap;

use atoll_client::admin::health::{DnsDrainStatus, DurabilityHealth, Health, HealthState};
use atoll_cluster::health::HealthView;
use atoll_cluster::metadata::DnsDrain;
use atoll_core::model::durability::DurabilityState;
use axum::http::StatusCode;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::state::HealthApi;
use crate::v1::cluster::durability::describe_state;
use crate::{redact, responses};

/// Query parameter that makes a draining node return 404 instead of 503.
const LEAVING_BY_404: &str = "leaving=404";
/// Query parameter that makes a region fail the probe after `atoll dns drain`.
const DRAINED_BY_503: &str = "drained=503";
/// Query parameter that makes a restarted node fail the probe until missing copies are rebuilt.
const REBUILDING_BY_503: &str = "rebuilding=503";
/// Query parameter that makes a node fail the probe if it can serve only some requests.
const PARTIAL_BY_503: &str = "partial=503";

pub(super) async fn durability(api: &HealthApi) -> HttpResult {
    let report = api.checker.durability_report();
    let status = if report.state <= DurabilityState::Reduced {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = DurabilityHealth {
        state: describe_state(report.state),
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
        state: HealthState::Live,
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
    if has_param(REBUILDING_BY_503) && !api.checker.is_rebuilt() {
        health.region_serves = false;
        health
            .reasons
            .push("the region has not confirmed that its missing copies are rebuilt".to_owned());
    }
    if has_param(PARTIAL_BY_503) && api.checker.is_partly_unavailable() {
        health.region_serves = false;
    }
    if http.is_provisioning {
        health.ready = false;
        health.region_serves = false;
        health
            .reasons
            .push("the initial access key or buckets have not been created".to_owned());
    }
    let status = if passes(&health) {
        StatusCode::OK
    } else if health.is_leaving && has_param(LEAVING_BY_404) {
        StatusCode::NOT_FOUND
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = Health {
        state: health.state.name().into(),
        reasons: health
            .reasons
            .iter()
            .map(|reason| redact::health_reason(reason))
            .collect(),
        dns_drains: drains
            .all()
            .into_iter()
            .map(|(region, DnsDrain { version, drained })| (region, DnsDrainStatus { version, drained }))
            .collect(),
    };
    Ok(responses::json_with_status(status, &body))
}
