//! Executes proxied requests in a member region.

use std::sync::Arc;

use atoll_cluster::rpc::reject_proxied;
use atoll_coordinator::consistency::{BucketAccess, DependencyReadiness};
use atoll_core::format::{ProxiedRequest, RelayOutcome, codec};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::admission::Queue;
use atoll_runtime::env::{Clock as _, Stream};
use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse as _;

use crate::peer_http::channel::Permits;
use crate::peer_http::server::{self, ArrivalPath};
use crate::placements::Routed;
use crate::placements::switching::{CATCH_UP_HEADER, DEPENDENCIES_HEADER, catch_up, take_dependencies};
use crate::{EngineApi, NativeApi, s3};

/// Serves the stream of one proxied request. `api` belongs to the global engine.
pub(crate) async fn serve(api: &NativeApi, from: PeerNode, mut proxied: ProxiedRequest, stream: Stream) {
    let (engine, permits) = match admit(api, &proxied) {
        Ok(admitted) => admitted,
        Err(outcome) => return reject_proxied(stream, outcome).await,
    };
    let Ok(access) = take_dependencies::<BucketAccess>(&mut proxied.request.headers) else {
        return;
    };
    let executor = Arc::clone(engine.executor());
    let readiness = match &access {
        Some(access) => access.prepare(&executor).await,
        None => DependencyReadiness::Ready,
    };
    if readiness == DependencyReadiness::Behind {
        return reject_proxied(stream, RelayOutcome::NotServing).await;
    }
    let Some((outgoing, incoming)) = server::accept(stream, &proxied, permits).await else {
        return;
    };
    let Some(mut request) = server::into_http(from, proxied.request) else {
        return;
    };
    if proxied.is_streamed {
        *request.body_mut() = incoming.into_body(proxied.length);
    }
    if proxied.is_s3_port {
        request.extensions_mut().insert(s3::S3Port);
    }
    if let Some(access) = &access {
        request.extensions_mut().insert(access.clone());
    }
    let checked = server::check_trust(api, from, &request, ArrivalPath::Link);
    let responding = async {
        let response = match checked {
            Ok(()) => execute(engine, request).await,
            Err(problem) => problem.into_response(),
        };
        let mut internal_headers = Vec::new();
        if let Some(access) = &access
            && depends_on_objects(response.status())
        {
            let update = Box::pin(access.finish(&executor, readiness)).await?;
            internal_headers.push((DEPENDENCIES_HEADER.to_owned(), codec::encode(&update).into()));
        }
        server::respond(&outgoing, response, internal_headers).await
    };
    outgoing.run_until_closed(Box::pin(responding)).await;
}

async fn execute(engine: Arc<EngineApi>, mut request: Request<Body>) -> Response<Body> {
    if request.headers_mut().remove(CATCH_UP_HEADER).is_some() {
        Box::pin(catch_up(&engine)).await;
    }
    engine
        .execute(s3::request::gateway::route(request), Routed::Remotely)
        .await
}

/// Returns whether an S3 response can acknowledge a write or reveal the state of an object.
fn depends_on_objects(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200..=299 | 304 | 404 | 405 | 409 | 412 | 416)
}

/// Admits a request. After an error, the proxy may use another node.
fn admit(api: &NativeApi, proxied: &ProxiedRequest) -> Result<(Arc<EngineApi>, Permits), RelayOutcome> {
    let is_serving = api.engines.is_served_locally(proxied.engine);
    let engine = api
        .engines
        .running(proxied.engine)
        .filter(|engine| is_serving && !engine.is_resyncing())
        .ok_or(RelayOutcome::NotServing)?;
    // No load balancer keeps proxied requests away from an unhealthy node.
    let data = &engine.native.data;
    if data.health.has_healthier_peer(data.clock.tick()) {
        return Err(RelayOutcome::NotServing);
    }
    let usage = api.security.access.usage(proxied.principal);
    let admission = match engine.admitter().admit_client(0, usage.as_ref()) {
        Ok(admission) => admission,
        Err(RequestError::Overloaded(_)) => return Err(RelayOutcome::Overloaded),
        Err(_) => return Err(RelayOutcome::NotServing),
    };
    let permit = admission.try_acquire(Queue::ProxiedRequests);
    let permits = Permits {
        _queues: vec![permit.ok_or(RelayOutcome::Overloaded)?],
        admission,
    };
    Ok((engine, permits))
}
