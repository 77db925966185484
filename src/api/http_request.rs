//! A request as handlers see it.

use std::sync::OnceLock;

use axum::http::HeaderMap;
use bytes::Bytes;

use crate::api::Api;
use crate::api::access::Caller;
use crate::api::endpoints::{Endpoint, Verb};
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::v1::data::errors;
use crate::context::admissions::Admission;
use crate::context::policies::PolicyBudget;
use crate::model::ids::Namespace;
use crate::model::policy::RequestContext;
use crate::model::request::{Action, Request};
use crate::model::session::Consistency;
use crate::model::trace::TraceContext;

/// A request.
#[derive(Clone, Copy)]
pub(crate) struct HttpRequest<'a> {
    pub(crate) endpoint: &'static Endpoint,
    /// That of the endpoint, or HEAD.
    pub(crate) verb: Verb,
    /// Path and query, raw.
    pub(crate) target: &'a str,
    /// The path, raw.
    pub(crate) path: &'a str,
    pub(crate) query: &'a Query,
    /// The names in the path, raw, in its order.
    pub(crate) names: [&'a str; 3],
    /// The namespace that whoever asks means by the first one, if it names one.
    pub(crate) namespace: Option<&'a Namespace>,
    pub(crate) headers: &'a HeaderMap,
    /// The consistency level, once it is known: what requests are counted by.
    pub(crate) level: &'a OnceLock<Consistency>,
    /// The span of the request, if it is followed.
    pub(crate) trace: Option<&'a TraceContext>,
    /// Who asks. They may, but see only what they may read.
    pub(crate) caller: &'a Caller,
    /// What the policies of their key look at; none where it has none.
    pub(crate) context: Option<&'a RequestContext>,
    /// The body of a write of data; of all else it is not read.
    pub(crate) body: &'a Bytes,
    /// The right to have it worked on; none of what is answered however much there is to do.
    pub(crate) admission: Option<&'a Admission>,
}

/// What has no body.
pub(crate) static NO_BODY: Bytes = Bytes::new();

impl<'a> HttpRequest<'a> {
    /// A request for records or namespaces, on behalf of whoever asks.
    ///
    /// # Errors
    /// 403 where a policy of their key forbids it.
    pub(crate) fn request(
        &self,
        api: &Api,
        namespace: Namespace,
        action: Action,
    ) -> Result<Request, Problem> {
        let request = Request {
            principal: self.caller.principal,
            context: self.context.cloned().map(Box::new),
            ..Request::new(namespace, action)
        };
        // What their role forbids was refused before anything was read.
        if self.context.is_some() {
            let authorized = api.region.context().authorize(&request, &PolicyBudget::default());
            authorized.map_err(errors::problem)?;
        }
        Ok(request)
    }

    /// The namespace in the path.
    ///
    /// # Errors
    /// 500 where it has none, which the table of endpoints rules out.
    pub(crate) fn namespace(&self) -> Result<&'a Namespace, Problem> {
        self.namespace.ok_or_else(Problem::internal)
    }

    /// A part in the request's admission, for who goes on working when the client has gone.
    pub(crate) fn admission(&self) -> Admission {
        let admission = self.admission;
        admission
            .expect("data requests are admitted before they are handled")
            .clone()
    }
}
