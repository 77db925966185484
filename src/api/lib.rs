//! The HTTP API (contract v1). Translates requests into coordinator calls and their results into
//! responses.
//!
//! This crate builds on `atoll_coordinator`, `atoll_objects` and `atoll_services`. `atoll_node`
//! creates one [`EngineApi`] per engine, and serves them through one [`ApiService`].
//!
//! # Request flow
//!
//! 1. `server` accepts the connection. [`ApiService`] passes the request to the S3 or native pipeline
//!    of the global engine.
//! 2. `dispatch` finds the endpoint, and the [`EngineRouter`] selects the engine.
//! 3. `access` authenticates and authorizes the caller. An administrative change is written to the
//!    audit log before it runs.
//! 4. The handler runs, unless the request is relayed, proxied or redirected.
//! 5. `dispatch` converts errors and panics to problem responses, and logs the outcome.
//!
//! # Modules
//!
//! Each API has a directory: `v1` (with `data` and `cluster`), `health`, and `s3`, which uses a
//! separate protocol and port. The other modules are shared:
//!
//! - `endpoints` and `routes`: the endpoint table
//! - `state`, `engine` and `construction`: the components that each API uses in one engine
//! - `dispatch`: the request pipeline
//! - `credentials`, `cookies` and `access`: authentication and authorization
//! - `cors`: access to records from web pages of other origins
//! - `reveals`: the tenant data that each endpoint can reveal
//! - `audit`: audit logging
//! - `relay`: execution on another node (`Atoll-Target`)
//! - `placements`: routing to the engine that stores a namespace
//! - `peer_http`: HTTP between nodes, for `relay` and `placements`
//! - `public_url`: the client's URL behind a proxy
//! - `console`: the web console's files
//! - `path`, `query`, `headers` and `body`: request parsing
//! - `parsing`: memory accounting for parsed input
//! - `http_request` and `responses`: the input and output of handlers
//! - `observer` and `traces`: request metrics and trace context
//! - `redact`: removal of file paths and network addresses from messages
//! - `problem` and `errors`: RFC 9457 error responses
//! - `openapi`: the OpenAPI document
//! - `server`: listeners and connections
//!
//! # Invariants
//!
//! - This crate makes no decisions about data. A guarantee that cannot be met always produces an
//!   error, never a 2xx.
//! - A request is relayed at most once, and both nodes authorize it (decision 0076).
//! - A client cannot avoid the audit log by disconnecting.
//!
//! # Making changes
//!
//! - **Endpoint:** add an `Endpoint` to the `ENDPOINTS` next to its handler, and list any new table
//!   in `routes`. The entry determines routing, authorization and the OpenAPI document. List the
//!   endpoint's role in `docs/reference/permissions.md`, which a test checks. If the endpoint
//!   returns a new kind of tenant data, seed that data in `tests/in_process/api/canaries.rs`.
//! - **Bucket setting:** add a `Document` variant in `s3/buckets/documents.rs`, the operations in
//!   `s3/operations.rs`, and the subresource in `s3/access_log/record.rs`. `s3/mod.rs` explains how
//!   to store and apply the setting. Describe the setting in `docs/reference/s3.md`, and add it to
//!   `SEEDS` in `tests/in_process/api/canaries.rs`.
//! - **Record operation:** add a `Handler::Write` entry to the record type's file in `v1/data`. Its
//!   function builds the `Operation`. `v1/data/batch.rs` renders the effect. If the operation
//!   accepts no TTL, list it in `v1/data/operation_input.rs`. Add the operation to the client
//!   libraries in `src/clients/`. Describe the operation in `docs/concepts/data-model.md`.
//! - **Admin job:** implement it in `atoll_services`, define its bodies and calls in
//!   `atoll_client::admin`, and add its handlers to `v1/cluster`. Show its progress in
//!   `console/assets/jobs.js`.
//! - **Component for a handler:** add a field in `state`, and set it in `construction`.
//! - **Error:** add a `Code` in `problem`, and map the request error to it in `errors`.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

mod access;
mod audit;
mod body;
#[doc(hidden)]
pub mod console;
mod construction;
mod cookies;
mod cors;
mod credentials;
mod dispatch;
#[doc(hidden)]
pub mod endpoints;
mod engine;
mod errors;
mod headers;
mod health;
mod http_request;
#[doc(hidden)]
pub mod internals;
mod observer;
mod openapi;
mod parsing;
#[doc(hidden)]
pub mod path;
#[doc(hidden)]
pub mod peer_http;
mod placements;
mod problem;
mod public_url;
mod query;
mod redact;
#[doc(hidden)]
pub mod relay;
mod responses;
mod reveals;
#[doc(hidden)]
pub mod routes;
pub mod s3;
mod server;
mod state;
mod traces;
#[doc(hidden)]
pub mod v1;

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use atoll_cluster::rpc::PeerRequestHandler;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Response, header};
use axum::response::IntoResponse as _;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use tower::Service;

use crate::console::stored_content::BrowserUse;
use crate::cors::Cors;
use crate::s3::request::hosts::Addressing;

// The parsers of the data API that the fuzzer calls.

pub use construction::EngineApiParts;
pub use dispatch::NativeApi;
pub use engine::EngineApi;
pub use health::Unprovisioned;
pub use observer::{IgnoreRequests, ObservedRequest, RequestKind, RequestObserver};
pub(crate) use openapi::DOCUMENT;
pub use placements::EngineRouter;
pub use problem::{Code, Problem};
pub use relay::DevCluster;
pub use server::{ConnectionLimits, Server};
pub use state::RenderMetrics;

/// The complete HTTP service of a node. It handles every path, so no other routes can be merged
/// into it.
#[derive(Clone)]
pub struct ApiService {
    /// Every request starts in the global engine. The [`EngineRouter`] finds the other engines.
    global: Arc<EngineApi>,
}

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

impl std::fmt::Debug for ApiService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiService({})", self.global.native.region)
    }
}

impl ApiService {
    /// Creates the service, and attaches the global engine to the node's [`EngineRouter`].
    pub fn new(global: Arc<EngineApi>) -> Self {
        global.native.engines.attach(&global);
        Self { global }
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn global(&self) -> &EngineApi {
        &self.global
    }

    /// Returns the handler for the HTTP requests that other nodes send to this node.
    pub fn relay_handler(&self) -> Weak<dyn PeerRequestHandler> {
        Arc::<EngineApi>::downgrade(&self.global)
    }

    /// Starts a request in the API of its port.
    fn call_port(&self, mut request: Request) -> ResponseFuture {
        if request.extensions().get::<s3::S3Port>().is_some() {
            return Box::pin(s3::handle(Arc::clone(&self.global.s3), request));
        }
        let settings = &self.global.native.settings;
        public_url::apply(&settings.public_http_urls, &mut request);
        let cors = Cors::check(&settings.cors_origins, &mut request);
        let pending = self
            .call_http_port(request, cors.as_ref())
            .unwrap_or_else(|problem| self.reject(problem));
        let Some(cors) = cors else {
            return pending;
        };
        Box::pin(pending.map_ok(move |mut response| {
            cors.apply(&mut response);
            response
        }))
    }

    /// Responds to a request that has not entered a pipeline.
    fn reject(&self, problem: Problem) -> ResponseFuture {
        // The body has not been read, so the connection cannot be reused.
        let problem = problem
            .with_header(header::CONNECTION, HeaderValue::from_static("close"))
            .with_header(headers::ATOLL_REGION.clone(), self.global.region_header());
        Box::pin(ready(Ok(problem.into_response())))
    }

    /// Starts a request that arrived on the HTTP port.
    fn call_http_port(&self, mut request: Request, cors: Option<&Cors>) -> Result<ResponseFuture, Problem> {
        // Cookies ignore ports, so the console must not be usable under the name of a website.
        let is_browser = !matches!(BrowserUse::of(request.headers()), Ok(None));
        if is_browser && Addressing::of(&self.global.s3, request.headers()).is_website() {
            let detail = "this host name belongs to a website, which is served on the S3 port: use \
                 another name for the console and the native API";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        if let Some(response) = console::serve(&request).transpose()? {
            return Ok(Box::pin(ready(Ok(response))));
        }
        if let Some(cors) = cors
            && let Some(response) = cors.preflight(&request)?
        {
            return Ok(Box::pin(ready(Ok(response))));
        }
        let browser = BrowserUse::of(request.headers())?;
        let relay = self.global.relay();
        if let Some(target) = relay.target(request.uri().path(), request.headers())? {
            request.extensions_mut().insert(target);
        }
        let pending = self.global.handle(s3::request::gateway::route(request));
        let Some(browser) = browser else {
            return Ok(pending);
        };
        Ok(Box::pin(pending.map_ok(move |mut response| {
            browser.restrict(response.headers_mut());
            response
        })))
    }
}

/// Routes requests without a router library, which would add a lookup to every request.
///
/// Paths are matched before percent-decoding, so `%2F` in a key is not treated as a separator. This
/// also distinguishes malformed percent-encoding from an unknown path.
impl Service<Request> for ApiService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        s3::request::ports::intercept(&self.global, request, |request| self.call_port(request))
    }
}
