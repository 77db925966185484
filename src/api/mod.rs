//! The HTTP API (contract v1). Translates requests into [`LocalRegion`] calls and their results
//! into responses.
//!
//! Each API has a directory: `v1` (with `data` and `cluster`), `health`, and `s3`, which uses a
//! separate protocol and port. The other modules are shared:
//!
//! - `endpoints` and `routes`: the endpoint table
//! - `dispatch`: the request pipeline
//! - `access`: authentication and authorization
//! - `audit`: audit logging
//! - `path`, `query`, `headers` and `body`: request parsing
//! - `problem` and `errors`: RFC 9457 error responses
//! - `openapi`: the OpenAPI document
//! - `server`: listeners and connections
//!
//! This layer is served by `node` and makes no decisions about data. A guarantee that cannot be met
//! always produces an error, never a 2xx.

mod access;
#[cfg(test)]
mod access_test;
mod audit;
#[cfg(test)]
mod audit_test;
mod body;
#[cfg(test)]
mod disclosure_test;
mod dispatch;
pub(crate) mod endpoints;
mod errors;
mod headers;
#[cfg(test)]
mod headers_test;
mod health;
mod http_request;
#[cfg(test)]
mod keys_test;
#[cfg(test)]
mod limits_test;
mod observer;
mod openapi;
pub(crate) mod path;
#[cfg(test)]
mod policies_test;
pub(crate) mod problem;
pub(crate) mod query;
mod redact;
mod responses;
pub(crate) mod routes;
pub mod s3;
pub mod server;
#[cfg(test)]
mod socket_test;
#[cfg(test)]
mod surface_test;
#[cfg(test)]
mod tenants_test;
#[cfg(test)]
pub(crate) mod test_client;
mod traces;
mod v1;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tower::Service;

use crate::coordinator::LocalRegion;
use crate::model::limits;
use crate::objects::Objects;
use crate::ports::clock::Clock;
use crate::telemetry::tracer::Tracer;

// The parsers of the data API that the fuzzer calls.
#[cfg(feature = "testing")]
pub(crate) use v1::data::maps::parse_update;
#[cfg(feature = "testing")]
pub(crate) use v1::data::siblings::{encode_context, parse_context};

pub use observer::{IgnoreRequests, ObservedRequest, RequestKind, RequestObserver};

/// Settings and dependencies of the HTTP API.
#[derive(Clone)]
pub struct ApiSettings {
    /// Clock used to compute and check expiration times.
    pub clock: Arc<dyn Clock>,
    /// Default time to wait for the outcome of a write.
    pub write_timeout: Duration,
    /// Timeout for receiving a request body.
    pub body_timeout: Duration,
    /// URL of this node's S3 endpoint. `None` if S3 is disabled.
    pub s3_url: Option<String>,
    /// Base domain for virtual-hosted-style S3 requests. `None` allows only path-style requests.
    pub s3_domain: Option<String>,
    /// Whether bucket names are unique across the cluster rather than per tenant.
    pub s3_global_names: bool,
    /// Whether new S3 buckets have ACLs enabled by default.
    pub s3_acls: bool,
    /// Notified of every completed request.
    pub observer: Arc<dyn RequestObserver>,
    /// Request tracer. `None` disables tracing.
    pub tracer: Option<Arc<Tracer>>,
}

impl std::fmt::Debug for ApiSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiSettings")
            .field("write_timeout", &self.write_timeout)
            .field("body_timeout", &self.body_timeout)
            .finish_non_exhaustive()
    }
}

impl ApiSettings {
    /// Returns the default settings: a 5 s write timeout and no request observer.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            write_timeout: Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT),
            body_timeout: Duration::from_millis(limits::BODY_READ_MS_MAX),
            s3_url: None,
            s3_domain: None,
            s3_global_names: false,
            s3_acls: false,
            observer: Arc::new(IgnoreRequests),
            tracer: None,
        }
    }
}

/// State shared by all handlers.
pub(crate) struct Api {
    region: Arc<LocalRegion>,
    objects: Objects,
    settings: ApiSettings,
    /// Default value of the `Atoll-Region` response header.
    region_header: HeaderValue,
    /// The OpenAPI document.
    document: Bytes,
}

/// The complete HTTP service of one region. It handles every path, so no other routes can be merged
/// into it.
#[derive(Clone)]
pub struct ApiService(Arc<Api>);

impl std::fmt::Debug for ApiService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiService({})", self.0.region.region())
    }
}

impl ApiService {
    pub(crate) fn new(region: Arc<LocalRegion>, objects: Objects, settings: ApiSettings) -> Self {
        let region_header = responses::region_header(region.region());
        Self(Arc::new(Api {
            region,
            objects,
            settings,
            region_header,
            document: openapi::DOCUMENT.clone(),
        }))
    }
}

/// Routes requests without a router library, which would add a lookup to every request.
///
/// Paths are matched before percent-decoding, so `%2F` in a key is not treated as a separator. This
/// also distinguishes malformed percent-encoding from an unknown path.
impl Service<Request> for ApiService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let api = Arc::clone(&self.0);
        let is_s3 = request.extensions().get::<s3::S3Port>().is_some();
        match is_s3 {
            true => Box::pin(s3::handle(api, request)),
            false => Box::pin(dispatch::dispatch(api, request)),
        }
    }
}
