//! Health probes for load balancers, DNS failover and process supervisors. A 503 carries a regular
//! health body, not a problem document.
//!
//! With `leaving=404`, a draining node returns 404 instead of 503. HAProxy lets in-flight requests
//! finish only on 404 (`http-check disable-on-404`), and aborts them on any other failure status.

use axum::http::StatusCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::problem::HttpResult;
use crate::api::state::HealthApi;
use crate::api::{redact, responses};
use crate::health::status::HealthView;

/// Query parameter that makes a draining node return 404 instead of 503.
const LEAVING_BY_404: &str = "leaving=404";

/// The health state and the reasons for any degradation.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Health {
    /// `healthy`, `degraded`, `unhealthy` or `recovering`. The liveness probe returns `live`.
    state: &'static str,
    /// Reasons why the node is not fully healthy.
    reasons: Vec<String>,
}

pub(super) async fn live() -> HttpResult {
    Ok(responses::json(&Health {
        state: "live",
        reasons: Vec::new(),
    }))
}

/// Responds with the node's health. The status is 200 only if `passes` returns `true`.
pub(super) async fn probe(
    api: &HealthApi,
    http: &HttpRequest<'_>,
    passes: fn(&HealthView) -> bool,
) -> HttpResult {
    let health = api.status.health();
    let mut param = http.target.split(['?', '&']);
    let status = if passes(&health) {
        StatusCode::OK
    } else if health.is_leaving && param.any(|param| param == LEAVING_BY_404) {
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
    };
    Ok(responses::json_with_status(status, &body))
}
