//! The API state of one engine.

use std::sync::Arc;

use atoll_cluster::metadata::{Authorizer, EngineScope};
use atoll_coordinator::request::{Admitter, Executor};
use atoll_core::model::namespaces::Location;
use atoll_runtime::supervision::Supervisor;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Response};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::headers::ATOLL_PLACEMENT;
use crate::placements::Routed;
use crate::relay::Relay;
use crate::s3::access_log::delivery;
use crate::s3::state::S3Api;
use crate::{NativeApi, ResponseFuture, dispatch, s3};

/// The components that request handlers use in one engine.
pub struct EngineApi {
    pub native: Arc<NativeApi>,
    pub s3: Arc<S3Api>,
}

impl EngineApi {
    pub(crate) fn location(&self) -> Location {
        self.scope().name()
    }

    pub(crate) fn scope(&self) -> &EngineScope {
        &self.s3.scope
    }

    pub(crate) fn is_resyncing(&self) -> bool {
        self.s3.replicas.is_resyncing()
    }

    pub(crate) fn executor(&self) -> &Arc<Executor> {
        &self.native.data.executor
    }

    pub(crate) fn admitter(&self) -> &Admitter {
        &self.native.data.admitter
    }

    pub(crate) fn authorizer(&self) -> &Arc<Authorizer> {
        &self.native.security.authorizer
    }

    pub(crate) fn relay(&self) -> &Relay {
        &self.native.data.relay
    }

    pub(crate) fn region_header(&self) -> HeaderValue {
        self.native.region_header.clone()
    }

    /// Starts the workers that store and deliver S3 server access logs.
    pub fn start_access_logs(&self, supervisor: &Supervisor) {
        delivery::start(Arc::clone(&self.s3), supervisor);
    }

    /// Starts the worker that imports buckets from other S3 stores.
    pub fn start_imports(&self, supervisor: &Supervisor) {
        s3::import::start(Arc::clone(&self.s3), supervisor);
    }

    /// Delivers the buffered access log records. Must precede the draining of the partitions.
    pub fn flush_access_logs(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(delivery::flush(&self.s3, deadline))
    }

    /// Passes a request to the pipeline of its protocol.
    pub(crate) fn handle(&self, request: Request) -> ResponseFuture {
        if request.extensions().get::<s3::S3Port>().is_some() {
            Box::pin(s3::handle(Arc::clone(&self.s3), request))
        } else {
            Box::pin(dispatch::dispatch(Arc::clone(&self.native), request))
        }
    }

    /// Executes a request that has been routed to this engine. The future is boxed to keep the
    /// futures of other requests small.
    pub(crate) fn execute(
        self: Arc<Self>,
        mut request: Request,
        routed: Routed,
    ) -> BoxFuture<'static, Response<Body>> {
        request.extensions_mut().insert(routed);
        Box::pin(async move {
            let Ok(mut response) = self.handle(request).await;
            if let Some(name) = self.location() {
                let name = name.as_str().parse().expect("labels are valid header values");
                response.headers_mut().insert(&ATOLL_PLACEMENT, name);
            }
            response.extensions_mut().insert(routed);
            response
        })
    }
}
