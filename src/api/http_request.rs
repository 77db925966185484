//! The request type passed to handlers.

use std::sync::OnceLock;

use atoll_cluster::metadata::PolicyBudget;
use atoll_core::model::TraceContext;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Namespace, RegionId, Tenant};
use atoll_core::model::request::{Action, Request};
use atoll_core::model::security::policy::RequestContext;
use atoll_runtime::admission::Admission;
use axum::http::HeaderMap;
use bytes::Bytes;

use crate::access::Caller;
use crate::endpoints::{Endpoint, Verb};
use crate::problem::Problem;
use crate::query::QueryParams;
use crate::state::DataApi;

/// A routed and authenticated request.
#[derive(Clone, Copy)]
pub struct HttpRequest<'a> {
    pub endpoint: &'static Endpoint,
    /// The request method. Matches the endpoint's method, except that GET endpoints also serve
    /// HEAD.
    pub verb: Verb,
    /// Raw path and query.
    pub target: &'a str,
    /// Raw path.
    pub path: &'a str,
    pub query: &'a QueryParams,
    /// Raw path parameters, in order.
    pub params: [&'a str; 3],
    /// The namespace in the path, if any, resolved for the caller's tenant.
    pub namespace: Option<&'a Namespace>,
    pub headers: &'a HeaderMap,
    /// The region of the node that relayed the request, if any.
    pub relayed_from: Option<RegionId>,
    /// Whether the node has yet to create its initial access key or buckets.
    pub is_provisioning: bool,
    /// The consistency level, once resolved. Used as a metric label.
    pub level: &'a OnceLock<Consistency>,
    /// The request's span, if it is traced.
    pub trace: Option<&'a TraceContext>,
    /// The caller, which has passed the role check. Handlers must still filter out data that the
    /// caller may not read.
    pub caller: &'a Caller,
    /// Policy evaluation context. `None` if the caller's access key has no policies.
    pub context: Option<&'a RequestContext>,
    /// The request body. Empty unless the endpoint declares a payload.
    pub body: &'a Bytes,
    /// The admission permit. `None` for endpoints that are exempt from load shedding.
    pub admission: Option<&'a Admission>,
}

/// Placeholder for requests without a body.
pub(crate) static NO_BODY: Bytes = Bytes::new();

impl<'a> HttpRequest<'a> {
    /// Returns the caller's tenant.
    pub fn tenant(&self) -> Option<Tenant> {
        self.caller.grant.tenant
    }

    /// Builds a record or namespace request on behalf of the caller.
    ///
    /// # Errors
    /// 403 if a policy of the caller's access key denies the request.
    pub fn request(&self, api: &DataApi, namespace: Namespace, action: Action) -> Result<Request, Problem> {
        let request = Request {
            principal: self.caller.principal,
            context: self.context.cloned().map(Box::new),
            ..Request::new(namespace, action)
        };
        // The role was checked before the request was read, so only policies remain.
        if self.context.is_some() {
            api.authorizer.authorize(&request, &PolicyBudget::default())?;
        }
        Ok(request)
    }

    /// Returns the namespace in the path.
    ///
    /// # Errors
    /// 500 if the path has no namespace, which the endpoint table rules out.
    pub fn namespace(&self) -> Result<&'a Namespace, Problem> {
        self.namespace.ok_or_else(Problem::internal)
    }

    /// Clones the admission permit, for work that may continue after the client disconnects.
    pub fn admission(&self) -> Admission {
        let admission = self.admission;
        admission
            .expect("data requests are admitted before they are handled")
            .clone()
    }
}
