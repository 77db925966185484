//! The name server's read-only HTTP port: liveness, status and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_client::admin::dns::ProbedRegion;
use atoll_client::admin::health::{Health, HealthState};
use atoll_node::metrics::page::{MetricsPage, label};
use atoll_runtime::supervision::Failure;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use tokio::net::TcpListener;

use crate::dns_server::server::Shared;

pub(super) async fn serve(listener: Arc<std::net::TcpListener>, shared: Arc<Shared>) -> Result<(), Failure> {
    let listener = TcpListener::from_std(listener.try_clone()?)?;
    let live = || async {
        Json(Health {
            state: HealthState::Live,
            reasons: Vec::new(),
            dns_drains: BTreeMap::new(),
        })
    };
    let routes = Router::new()
        .route("/health/live", get(live))
        .route("/status", get(status))
        .route("/metrics", get(metrics));
    Ok(axum::serve(listener, routes.with_state(shared)).await?)
}

async fn status(State(shared): State<Arc<Shared>>) -> Json<Vec<ProbedRegion>> {
    Json(shared.zone().router.status())
}

async fn metrics(State(shared): State<Arc<Shared>>) -> impl IntoResponse {
    let zone = shared.zone();
    let regions = zone.router.status();
    let by_region = |value: fn(&ProbedRegion) -> u64| {
        regions
            .iter()
            .map(move |region| (label("region", &region.region), value(region)))
    };
    let queries = shared.queries.lock().clone().into_iter();
    let queries = queries.map(|((transport, result), count)| {
        (label("transport", transport) + &label("result", result), count)
    });
    let mut page = MetricsPage::with_labels(format!("zone={:?}", zone.router.config.zone));
    page.help("Received DNS messages")
        .counters("dns_queries", queries);
    page.help("Responses with the addresses of a region")
        .counters("dns_responses", by_region(|region| region.responses));
    page.help("Addresses of a region that pass their probes").gauges(
        "dns_healthy_addresses",
        by_region(|region| region.healthy_addresses.len() as u64),
    );
    page.help("Whether a region is drained")
        .gauges("dns_drained", by_region(|region| region.drained.into()));
    (
        [(
            CONTENT_TYPE,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
        )],
        page.finish(),
    )
}
