//! The request type passed to handlers.

use std::sync::OnceLock;

use axum::http::HeaderMap;
use bytes::Bytes;

use crate::admission::Admission;
use crate::api::access::Caller;
use crate::api::endpoints::{Endpoint, Verb};
use crate::api::problem::Problem;
use crate::api::query::QueryParams;
use crate::api::state::DataApi;
use crate::catalog::authorizer::PolicyBudget;
use crate::model::ids::{Namespace, RegionId};
use crate::model::policy::RequestContext;
use crate::model::request::{Action, Request};
use crate::model::session::Consistency;
use crate::model::trace::TraceContext;

/// A routed and authenticated request.
#[derive(Clone, Copy)]
pub(crate) struct HttpRequest<'a> {
    pub(crate) endpoint: &'static Endpoint,
    /// The request method. Matches the endpoint's method, except that GET endpoints also serve
    /// HEAD.
    pub(crate) verb: Verb,
    /// Raw path and query.
    pub(crate) target: &'a str,
    /// Raw path.
    pub(crate) path: &'a str,
    pub(crate) query: &'a QueryParams,
    /// Raw path parameters, in order.
    pub(crate) params: [&'a str; 3],
    /// The namespace in the path, if any, resolved for the caller's tenant.
    pub(crate) namespace: Option<&'a Namespace>,
    pub(crate) headers: &'a HeaderMap,
    /// The region of the node that relayed the request, if any.
    pub(crate) relayed_from: Option<RegionId>,
    /// The consistency level, once resolved. Used as a metric label.
    pub(crate) level: &'a OnceLock<Consistency>,
    /// The request's span, if it is traced.
    pub(crate) trace: Option<&'a TraceContext>,
    /// The caller, which has passed the role check. Handlers must still filter out data that the
    /// caller may not read.
    pub(crate) caller: &'a Caller,
    /// Policy evaluation context. `None` if the caller's access key has no policies.
    pub(crate) context: Option<&'a RequestContext>,
    /// The request body. Empty unless the endpoint declares a payload.
    pub(crate) body: &'a Bytes,
    /// The admission permit. `None` for endpoints that are exempt from load shedding.
    pub(crate) admission: Option<&'a Admission>,
}

/// Placeholder for requests without a body.
pub(crate) static NO_BODY: Bytes = Bytes::new();

impl<'a> HttpRequest<'a> {
    /// Builds a record or namespace request on behalf of the caller.
    ///
    /// # Errors
    /// 403 if a policy of the caller's access key denies the request.
    pub(crate) fn request(
        &self,
        api: &DataApi,
        namespace: Namespace,
        action: Action,
    ) -> Result<Request, Problem> {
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
    pub(crate) fn namespace(&self) -> Result<&'a Namespace, Problem> {
        self.namespace.ok_or_else(Problem::internal)
    }

    /// Clones the admission permit, for work that may continue after the client disconnects.
    pub(crate) fn admission(&self) -> Admission {
        let admission = self.admission;
        admission
            .expect("data requests are admitted before they are handled")
            .clone()
    }
}
