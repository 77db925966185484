//! `/v1/s3`: the path-style S3 API on the HTTP port, with `/v1` credentials instead of signatures.
//!
//! Responses share the console's origin, so browsers must never render them or expose them to other
//! origins.

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Uri, header};

use crate::credentials;
use crate::s3::S3Port;
use crate::s3::protocol::errors::{S3Error, S3Result, invalid_request};
use crate::s3::protocol::forms;
use crate::s3::request::call::Call;
use crate::s3::security::signature::SignatureKind;
use crate::s3::security::sts;

/// Request extension with the original headers of a gateway request.
#[derive(Clone)]
pub(in crate::s3) struct Gateway(HeaderMap);

/// Converts a request for `/v1/s3/…` to an unsigned S3 request. Returns other requests unchanged.
pub(crate) fn route(mut request: Request) -> Request {
    let target = request
        .uri()
        .path_and_query()
        .and_then(|target| target.as_str().strip_prefix("/v1/s3"))
        .filter(|rest| rest.starts_with('/') && request.extensions().get::<S3Port>().is_none());
    if let Some(uri) = target.and_then(|target| target.parse::<Uri>().ok()) {
        let original = Gateway(request.headers().clone());
        *request.uri_mut() = uri;
        request.headers_mut().remove(header::AUTHORIZATION);
        request.extensions_mut().insert(original);
        request.extensions_mut().insert(S3Port);
    }
    request
}

/// Reverses [`route`], so that the request can be sent to another node.
pub(in crate::s3) fn original(head: &Parts) -> Parts {
    let mut head = head.clone();
    if let Some(Gateway(headers)) = head.extensions.remove() {
        head.uri = format!("/v1/s3{}", head.uri)
            .parse()
            .expect("the client sent this URI");
        head.headers = headers;
        head.extensions.remove::<S3Port>();
    }
    head
}

impl Gateway {
    /// Authenticates the request, and rejects requests that carry other credentials.
    pub(in crate::s3) async fn authenticate(&self, call: &Call) -> S3Result<()> {
        let head = &call.head;
        if head.method == Method::OPTIONS
            || forms::is_form(head)
            || sts::is_sts_request(call)
            || SignatureKind::in_query(head).is_some()
        {
            let detail = "/v1/s3 does not support CORS, forms, STS or presigned URLs: use the S3 port";
            return Err(invalid_request(detail));
        }
        let verified = credentials::authenticate(&call.api.security, &self.0, !head.method.is_safe()).await;
        call.signer.lock().holder = Some(verified.map_err(|problem| {
            let status = problem.code().status();
            let mut error = S3Error::from(problem);
            error.set_status_code(status);
            error
        })?);
        Ok(())
    }
}

/// Overrides the response headers that an uploader could use to have content rendered or cached.
pub(in crate::s3) fn force_download(headers: &mut HeaderMap) {
    for (name, value) in [
        ("cache-control", "no-store"),
        ("content-disposition", "attachment"),
        ("content-security-policy", "sandbox; default-src 'none'"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
