//! Handles requests that arrive on the port of the other API: MinIO's health probes on the S3 port,
//! and signed S3 requests on the HTTP port.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response, Uri, header};
use axum::response::IntoResponse as _;

use crate::body::RequestBody;
use crate::problem::{Code, Problem};
use crate::s3::S3Port;
use crate::s3::protocol::errors;
use crate::s3::request::hosts::Addressing;
use crate::s3::security::guard;
use crate::s3::security::signature::SignatureKind;
use crate::state::ApiSettings;
use crate::{EngineApi, ResponseFuture};

/// Responds to a request for the other API, and passes any other request to `next`.
pub(crate) fn intercept(
    api: &EngineApi,
    request: Request,
    next: impl FnOnce(Request) -> ResponseFuture,
) -> ResponseFuture {
    let (mut head, body) = request.into_parts();
    if head.extensions.get::<S3Port>().is_none() {
        if !head.uri.path().starts_with("/v1/") && SignatureKind::of(&head).is_some() {
            let settings = Arc::clone(&api.s3.settings);
            return Box::pin(async move { Ok(wrong_port(&settings, head, body).await) });
        }
    } else if let Some(probe) = equivalent_probe(&head)
        && matches!(
            Addressing::of(&api.s3, &head.headers),
            Addressing::PathStyle | Addressing::Unlisted(_)
        )
    {
        // In MinIO, success means that the node can be stopped safely, which no probe determines.
        if guard::parameter(&head, "maintenance").is_some_and(|value| value == "true") {
            let detail = "maintenance=true is not supported: run `atoll node check` \
                 before you stop a node";
            let response = Problem::new(Code::PreconditionFailed, detail).into_response();
            return Box::pin(std::future::ready(Ok(response)));
        }
        head.uri = Uri::from_static(probe);
        head.extensions.remove::<S3Port>();
        return api.handle(Request::from_parts(head, body));
    }
    next(Request::from_parts(head, body))
}

/// Returns the path of the probe that corresponds to a MinIO probe. Signed requests are not probes,
/// so a bucket named `minio` remains usable.
fn equivalent_probe(head: &Parts) -> Option<&'static str> {
    let probe = match head.uri.path().strip_prefix("/minio/health/")? {
        "live" => "/health/live",
        "ready" => "/health/ready",
        "cluster" | "cluster/read" => "/health/region",
        _ => return None,
    };
    (head.method.is_safe() && SignatureKind::of(head).is_none()).then_some(probe)
}

/// Rejects an S3 request on the HTTP port in XML, because S3 clients do not display other errors.
async fn wrong_port(settings: &ApiSettings, head: Parts, body: Body) -> Response<Body> {
    RequestBody::new(body, settings.body_timeout)
        .discard(&head.headers)
        .await;
    // The client is not authenticated, so the node's host name is not revealed.
    let advice = match settings.s3_url.as_deref().and_then(|url| url.rsplit_once(':')) {
        Some((_, port)) if port.parse::<u16>().is_err() => {
            "set the client's endpoint to the URL in public_url.s3".to_owned()
        }
        Some((_, port)) => format!("set the client's endpoint to the S3 port, which is {port} on this node"),
        None => "set this node's `s3` address in regions.toml, and use that as the endpoint".to_owned(),
    };
    let detail = format!("this port serves Atoll's HTTP API and console, not S3: {advice}");
    let mut response = errors::response(errors::invalid_request(detail));
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
