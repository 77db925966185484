//! What load balancers, DNS answers and process supervisors probe. 503 is an answer here, not a problem.
//!
//! A node that is about to stop can say so by another status than one that has failed: HAProxy lets requests under way finish at 404
//! only (`http-check disable-on-404`), and cuts them off at any other.

use axum::body::Body;
use axum::http::{Response, StatusCode};
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::{Api, answer, redact};
use crate::context::views::HealthView;

/// What a probe says that wants to be told apart.
const LEAVING_BY_404: &str = "leaving=404";

/// Health, and why it is not full.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Health {
    /// `healthy`, `degraded`, `unhealthy` or `recovering`; of the process: `live`.
    state: &'static str,
    /// Why not, or why only in part.
    reasons: Vec<String>,
}

pub(super) async fn live() -> Result<Response<Body>, Problem> {
    Ok(answer::json(&Health {
        state: "live",
        reasons: Vec::new(),
    }))
}

/// Answers 200 while the node is as it should be.
pub(super) async fn probe(
    api: &Api,
    http: &HttpRequest<'_>,
    passes: fn(&HealthView) -> bool,
) -> Result<Response<Body>, Problem> {
    let health = api.region.health();
    let mut asked = http.target.split(['?', '&']);
    let status = if passes(&health) {
        StatusCode::OK
    } else if health.is_leaving && asked.any(|asked| asked == LEAVING_BY_404) {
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
    Ok(answer::json_with_status(status, &body))
}
