//! The endpoint that lists a node's supervised activities. Their errors can contain file paths and
//! tenant data, so the endpoint is restricted to operators.

use atoll_client::admin::workers::{
    WorkerKind, WorkerLastError, WorkerProgress, WorkerState, WorkerStatus, Workers,
};
use atoll_runtime::supervision::{ActivityState, ActivityStatus, Kind};

use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/workers",
    "Lists this node's background workers with their state, progress and last error.",
    Handler::Operators("worker.list", |api, http| Box::pin(list(api, http))),
    Reveals::Names,
    EngineChoice::Monitoring,
)
.responses(200, "The workers", json::<Workers>())];

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mut workers = api.status.workers();
    if http
        .relayed_from
        .is_some_and(|region| !api.security.residency.may_relay_keys_to(region))
    {
        for error in workers.iter_mut().filter_map(|worker| worker.last_error.as_mut()) {
            "withheld, because a placement forbids transit: query this node directly"
                .clone_into(&mut error.message);
        }
    }
    Ok(responses::json(&Workers {
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        workers: workers.into_iter().map(describe).collect(),
    }))
}

fn describe(status: ActivityStatus) -> WorkerStatus {
    let kind = match status.kind {
        Kind::Worker => WorkerKind::Worker,
        Kind::Task => WorkerKind::Task,
        Kind::Actor => WorkerKind::Actor,
        Kind::Thread => WorkerKind::Thread,
    };
    let state = match status.state {
        ActivityState::Starting => WorkerState::Starting,
        ActivityState::Running => WorkerState::Running,
        ActivityState::Idle => WorkerState::Idle,
        ActivityState::Restarting => WorkerState::Restarting,
        ActivityState::Finished => WorkerState::Finished,
        ActivityState::Failed => WorkerState::Failed,
    };
    WorkerStatus {
        kind,
        state,
        path: status.path,
        name: status.name,
        critical: status.critical,
        failing: status.failing,
        state_age_ms: status.state_age_ms,
        runs: status.runs,
        restarts: status.restarts,
        errors: status.errors,
        consecutive_failures: status.consecutive_failures,
        last_success_age_ms: status.last_success_age_ms,
        progress: status.progress.map(|progress| WorkerProgress {
            done: progress.done,
            total: progress.total,
        }),
        last_error: status.last_error.map(|error| WorkerLastError {
            message: error.message,
            age_ms: error.age_ms,
        }),
    }
}
