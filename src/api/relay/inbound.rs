//! Executes relayed requests in the target's request pipeline.

use std::sync::Arc;

use atoll_core::format::{ProxiedRequest, RelayedRequest};
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::Stream;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Response;
use axum::response::IntoResponse as _;
use bytes::Bytes;

use crate::peer_http::channel::Permits;
use crate::peer_http::server::{self, ArrivalPath};
use crate::problem::Problem;
use crate::relay::{BODY_BYTES_MAX, check_path};
use crate::{NativeApi, dispatch};

/// Serves the stream of one relayed request. Only the pipeline applies admission control, so that
/// administrators can reach a node that is overloaded, unhealthy or resyncing.
pub(crate) async fn serve(api: &Arc<NativeApi>, from: PeerNode, proxied: ProxiedRequest, stream: Stream) {
    if from.region != api.region {
        api.engines.count_cross_region_request();
    }
    let Ok(permits) = Permits::exempt() else {
        return;
    };
    // The body is part of the head, so the sender receives no credit.
    let Some((outgoing, _)) = server::accept(stream, &proxied, permits).await else {
        return;
    };
    let responding = async {
        let response = execute(Arc::clone(api), from, proxied.request, ArrivalPath::Link).await;
        server::respond(&outgoing, response.map(Body::from), Vec::new()).await
    };
    outgoing.run_until_closed(Box::pin(responding)).await;
}

/// Executes a request as if the client had sent it to this node.
pub async fn execute(
    api: Arc<NativeApi>,
    from: PeerNode,
    relayed: RelayedRequest,
    arrival: ArrivalPath,
) -> Response<Bytes> {
    let response = match validate(&api, from, relayed, arrival) {
        Ok(request) => {
            let Ok(response) = Box::pin(dispatch::dispatch(api, request)).await;
            response
        }
        Err(problem) => problem.into_response(),
    };
    if let Some(response) = buffer(response).await {
        return response;
    }
    let problem = Problem::too_large("the relayed response", BODY_BYTES_MAX)
        .append_detail("send the request directly to the target");
    buffer(problem.into_response())
        .await
        .expect("a problem response is small")
}

fn validate(
    api: &NativeApi,
    from: PeerNode,
    relayed: RelayedRequest,
    arrival: ArrivalPath,
) -> Result<Request, Problem> {
    let Some(request) = server::into_http(from, relayed) else {
        return Err(Problem::invalid("the relayed request is malformed"));
    };
    check_path(request.uri().path())?;
    server::check_trust(api, from, &request, arrival)?;
    Ok(request)
}

/// Collects a response. Returns `None` if its body is too large.
async fn buffer(response: Response<Body>) -> Option<Response<Bytes>> {
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.ok()?;
    Some(Response::from_parts(parts, body))
}
