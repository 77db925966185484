//! Health probes, metrics and the OpenAPI document. These endpoints bypass admission control and
//! query validation, so they respond even when all other requests are rejected.

mod metrics;
mod probes;

use atoll_client::admin::health::{DurabilityHealth, Health};
use axum::http::{HeaderValue, StatusCode};

use crate::endpoints::Handler::Probe;
use crate::endpoints::Verb::Get;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Parameter, json};
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::HealthApi;

/// Request extension that fails the readiness probes until the initial key and buckets exist.
#[derive(Debug, Clone, Copy)]
pub struct Unprovisioned;

const LEAVING: Parameter = Parameter::Text(
    "leaving",
    "If set to `404`, a node that is about to shut down returns 404 instead of 503",
);

const DRAINED: Parameter = Parameter::Text(
    "drained",
    "If set to `503`, the probe also fails while the region is drained from DNS",
);

const REBUILDING: Parameter = Parameter::Text(
    "rebuilding",
    "If set to `503`, the probe also fails on a restarted node while missing copies are being \
     rebuilt. Intended for pacing rolling restarts, not for load balancers",
);

const PARTIAL: Parameter = Parameter::Text(
    "partial",
    "If set to `503`, the probe also fails while a placement engine on this node has failed, or \
     while this secondary rejects writes because it has no primary",
);

const LEAVING_DESCRIPTION: &str = "With `leaving=404`: the node is about to shut down";

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/health/live",
        "Checks that the process is responsive.",
        Probe(|_, _| Box::pin(probes::live())),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(200, "The process is alive", json::<Health>()),
    Endpoint::new(
        Get,
        "/health/ready",
        "Checks whether this node can serve requests.",
        Probe(|api, http| Box::pin(probes::probe(api, http, |health| health.ready))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .query(&[LEAVING])
    .responses(200, "The node can serve requests", json::<Health>())
    .responses(
        503,
        "The node is not ready; the body lists the reasons",
        json::<Health>(),
    )
    .responses(404, LEAVING_DESCRIPTION, json::<Health>()),
    Endpoint::new(
        Get,
        "/health/region",
        "Checks whether this region should receive traffic.",
        Probe(|api, http| Box::pin(probes::probe(api, http, |health| health.region_serves))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .query(&[LEAVING, DRAINED, REBUILDING, PARTIAL])
    .responses(200, "The region should receive traffic", json::<Health>())
    .responses(
        503,
        "The region should not receive traffic; the body lists the reasons",
        json::<Health>(),
    )
    .responses(404, LEAVING_DESCRIPTION, json::<Health>()),
    Endpoint::new(
        Get,
        "/health/durability",
        "Checks the redundancy of this region's data. Intended for monitoring, not for load balancers.",
        Probe(|api, _| Box::pin(probes::durability(api))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(200, "No data is at risk", json::<DurabilityHealth>())
    .responses(
        503,
        "Data is at risk, unavailable or lost, or its state is unknown",
        json::<DurabilityHealth>(),
    ),
    Endpoint::new(
        Get,
        "/metrics",
        "Returns this node's Prometheus metrics.",
        Probe(|api, http| Box::pin(metrics::get(api, http.headers))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .headers(&[Parameter::Text(
        "Accept",
        "Prefer `application/openmetrics-text` over `text/plain` to get the OpenMetrics format",
    )])
    .responses(200, "The metrics", BodyContentType::Other("text/plain")),
    Endpoint::new(
        Get,
        "/openapi.json",
        "Returns this OpenAPI document.",
        Probe(|api, _| Box::pin(document(api))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(
        200,
        "The OpenAPI document",
        BodyContentType::Other("application/json"),
    ),
];

async fn document(api: &HealthApi) -> HttpResult {
    let json = HeaderValue::from_static("application/json");
    Ok(responses::raw(StatusCode::OK, json, (api.document)()))
}
