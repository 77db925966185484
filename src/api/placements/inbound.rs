//! Executes proxied requests in a member region.

use std::sync::Arc;

use atoll_auth::relay::{RelayCipher, StreamCipher};
use atoll_coordinator::consistency::proxied::member::{BucketAccess, DependencyReadiness};
use atoll_coordinator::consistency::proxied::record::DependencyUpdate;
use atoll_core::format::codec;
use atoll_core::format::relay::{ProxiedRequest, ProxiedResponse, ProxyFrame, RelayOutcome};
use atoll_core::format::requests::encode_response;
use atoll_core::model::cluster::hubs::routes::PeerNode;
use atoll_core::model::errors::RequestError;
use atoll_runtime::admission::pools::Queue;
use atoll_runtime::env::clock::Clock as _;
use atoll_runtime::env::link::Stream;
use axum::body::{Body, HttpBody as _};
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use http_body_util::BodyExt as _;

use crate::placements::Routed;
use crate::placements::channel::{self, Outgoing, Permits, Side};
use crate::placements::outbound::request_context;
use crate::placements::switching::{CATCH_UP_HEADER, DEPENDENCIES_HEADER, catch_up, take_dependencies};
use crate::relay::{encode_headers, inbound};
use crate::server::OpenEndedResponse;
use crate::{EngineApi, NativeApi, s3};

/// Serves the stream of one proxied request. `api` belongs to the global engine.
pub async fn serve(api: &NativeApi, from: PeerNode, sealed: &[u8], mut stream: Stream) {
    let (mut proxied, engine, permits) = match accept(api, from, sealed) {
        Ok(accepted) => accepted,
        Err(outcome) => return drop(stream.sender.send(encode_response(&outcome)).await),
    };
    let Ok(access) = take_dependencies::<BucketAccess>(&mut proxied.request.headers) else {
        return;
    };
    let executor = Arc::clone(&engine.native.data.executor);
    let readiness = match &access {
        Some(access) => access.prepare(&executor).await,
        None => DependencyReadiness::Ready,
    };
    if readiness == DependencyReadiness::Behind {
        let rejection = encode_response(&RelayOutcome::NotServing);
        return drop(stream.sender.send(rejection).await);
    }
    let accepted = encode_response(&RelayOutcome::Response(Bytes::new()));
    if stream.sender.send(accepted).await.is_err() {
        return;
    }
    let Some(mut request) = inbound::into_http(from, proxied.request) else {
        return;
    };
    let cipher = StreamCipher::new(proxied.stream_key);
    let (outgoing, incoming) = channel::open(stream, cipher, Side::Member, Arc::new(permits));
    if proxied.is_streamed {
        *request.body_mut() = incoming.into_body(proxied.length);
    }
    if proxied.is_s3_port {
        request.extensions_mut().insert(s3::S3Port);
    }
    if let Some(access) = &access {
        request.extensions_mut().insert(access.clone());
    }
    let checked = inbound::check_trust(api, from, &request, true);
    let responding = async {
        let response = match checked {
            Ok(()) => execute(engine, request).await,
            Err(problem) => problem.into_response(),
        };
        let update = match &access {
            Some(access) if depends_on_objects(response.status()) => {
                Some(Box::pin(access.finish(&executor, readiness)).await?)
            }
            _ => None,
        };
        respond(&outgoing, response, update).await
    };
    tokio::select! {
        biased;
        _ = responding => {}
        // The client has disconnected, or the link has failed.
        () = outgoing.closed() => {}
    }
}

async fn execute(engine: Arc<EngineApi>, mut request: Request<Body>) -> Response<Body> {
    if request.headers_mut().remove(CATCH_UP_HEADER).is_some() {
        Box::pin(catch_up(&engine)).await;
    }
    engine
        .execute(s3::gateway::route(request), Routed::Remotely)
        .await
}

/// Returns whether an S3 response can acknowledge a write or reveal the state of an object.
fn depends_on_objects(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200..=299 | 304 | 404 | 405 | 409 | 412 | 416)
}

/// Decrypts and admits a request. After an error, the proxy may use another node.
fn accept(
    api: &NativeApi,
    from: PeerNode,
    sealed: &[u8],
) -> Result<(ProxiedRequest, Arc<EngineApi>, Permits), RelayOutcome> {
    let context = request_context(from, api.data.relay.local());
    let mut ciphers = RelayCipher::all(api.security.access.rules.auth_key.as_deref()).into_iter();
    let opened =
        ciphers.find_map(|cipher| codec::decode("a proxied request", &cipher.open(&context, sealed)?).ok());
    let proxied: ProxiedRequest = opened.ok_or(RelayOutcome::KeyMismatch)?;
    let is_serving = matches!(api.engines.remote(proxied.engine, None), Ok(None));
    let engine = api
        .engines
        .running(proxied.engine)
        .filter(|engine| is_serving && !engine.s3.replicas.is_resyncing())
        .ok_or(RelayOutcome::NotServing)?;
    // No load balancer keeps proxied requests away from an unhealthy node.
    let data = &engine.native.data;
    if data.feeds.health.has_healthier_peer(data.clock.tick()) {
        return Err(RelayOutcome::NotServing);
    }
    let usage = api.security.access.usage(proxied.principal);
    let admission = match engine.native.data.admitter.admit(0, usage.as_ref()) {
        Ok(admission) => admission,
        Err(RequestError::Overloaded(_)) => return Err(RelayOutcome::Overloaded),
        Err(_) => return Err(RelayOutcome::NotServing),
    };
    let permit = admission.try_acquire(Queue::ProxiedRequests);
    let permits = Permits {
        _queues: vec![permit.ok_or(RelayOutcome::Overloaded)?],
        admission,
    };
    Ok((proxied, engine, permits))
}

/// Sends a response. If its body fails, the missing end marker makes the proxy fail too.
async fn respond(
    outgoing: &Outgoing,
    response: Response<Body>,
    update: Option<DependencyUpdate>,
) -> Option<()> {
    let (parts, mut body) = response.into_parts();
    let mut headers = encode_headers(&parts.headers);
    if let Some(update) = update {
        headers.push((DEPENDENCIES_HEADER.to_owned(), codec::encode(&update).into()));
    }
    let head = ProxiedResponse {
        status: parts.status.as_u16(),
        headers,
        length: body.size_hint().exact(),
        is_open_ended: parts.extensions.get::<OpenEndedResponse>().is_some(),
    };
    outgoing.send(ProxyFrame::Response(head)).await?;
    while let Some(frame) = body.frame().await {
        let data = frame.ok()?.into_data().unwrap_or_default();
        outgoing.send_data(data).await?;
    }
    outgoing.send(ProxyFrame::End).await
}
