//! The HTTP surface (contract v1): turns requests into calls of [`LocalRegion`] and what comes back into answers.
//!
//! One folder per surface: `v1` with `data` and `cluster`, `health`, and `s3`, which has a protocol and a port of its own. Beside them is what
//! all share: `endpoints` (the table of what there is), `dispatch` (the way of a request), `access` (who may ask what), `audit` (who has asked what),
//! `path`, `query`, `headers` and `body` (parsing at the edge), `problem` (errors as RFC 9457), `openapi` (the document), `server` (the sockets).
//!
//! Decides nothing about data: `node` serves the surface. A guarantee that cannot be given is an
//! error, never a silent 2xx.

mod access;
#[cfg(test)]
mod access_test;
mod answer;
mod audit;
#[cfg(test)]
mod audit_test;
mod body;
#[cfg(test)]
mod disclosure_test;
mod dispatch;
pub(crate) mod endpoints;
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

use crate::context::tracer::Tracer;
use crate::coordinator::LocalRegion;
use crate::model::limits;
use crate::objects::Objects;
use crate::ports::clock::Clock;

// The parsers of the data API that the fuzzer calls.
pub(crate) use v1::data::maps::parse_update;
pub(crate) use v1::data::siblings::{parse_context, text_of};

pub use observer::{IgnoreRequests, ObservedRequest, RequestKind, RequestObserver};

/// What the surface needs besides the region.
#[derive(Clone)]
pub struct ApiSettings {
    /// Tells what has expired and when something will.
    pub clock: Arc<dyn Clock>,
    /// How long a write waits for its outcome when the request names no time.
    pub write_timeout: Duration,
    /// How long the body of a request may take to arrive.
    pub body_timeout: Duration,
    /// Where clients find the S3 of this node; none where it serves none.
    pub s3_url: Option<String>,
    /// Under what domain buckets are hosts, over S3; none where paths alone name them.
    pub s3_domain: Option<String>,
    /// Whether the name of a bucket is given once in the whole cluster, and not once in each tenant.
    pub s3_global_names: bool,
    /// Over S3, new buckets take access control lists where nobody says anything of that.
    pub s3_acls: bool,
    /// Is told of every answered request.
    pub observer: Arc<dyn RequestObserver>,
    /// Follows requests; none follows none.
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
    /// The settings by the contract: writes wait 5 s, requests are not observed.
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

/// What handlers work with.
pub(crate) struct Api {
    region: Arc<LocalRegion>,
    objects: Objects,
    settings: ApiSettings,
    /// `Atoll-Region` of every answer.
    region_header: HeaderValue,
    /// The OpenAPI document.
    document: Bytes,
}

/// The whole surface over one region. It answers every path by itself, so nothing can be merged into it.
#[derive(Clone)]
pub struct Surface(Arc<Api>);

impl std::fmt::Debug for Surface {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiService({})", self.0.region.region())
    }
}

impl Surface {
    /// The surface over `region`.
    pub(crate) fn new(region: Arc<LocalRegion>, objects: Objects, settings: ApiSettings) -> Self {
        let region_header = answer::region_header(region.region());
        Self(Arc::new(Api {
            region,
            objects,
            settings,
            region_header,
            document: openapi::DOCUMENT.clone(),
        }))
    }
}

/// Without a router around it, which would be looked through for each request: paths are matched in raw form, since `%2F` in a
/// key is no separator and malformed percent-encoding must be told apart from an unknown path.
impl Service<Request> for Surface {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let api = Arc::clone(&self.0);
        let is_over_s3 = request.extensions().get::<s3::OverS3>().is_some();
        match is_over_s3 {
            true => Box::pin(s3::answer(api, request)),
            false => Box::pin(dispatch::dispatch(api, request)),
        }
    }
}
