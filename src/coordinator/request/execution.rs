//! The state of an in-flight request, and the subrequests that its steps issue.

use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::namespaces::usage::Usage;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::{Committed, RequestError};
use atoll_runtime::admission::{Admission, Permit, Queue};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::request::response::{QueryOutput, Response};

/// Part of the client's timeout that is reserved for the forwarding round trip.
const ROUND_TRIP_MARGIN: Duration = Duration::from_millis(5);

/// Executes a request from within another request.
///
/// Execution is recursive: a settings change writes system records, forwarding passes barriers, and
/// a listing runs its local part. The executor owns the components that perform these steps, so it
/// lends itself to them through this trait.
pub trait Execute: Send + Sync + 'static {
    /// Executes an internal request without ever forwarding it to another region.
    fn execute_internal<'a>(
        &'a self,
        request: Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<QueryOutput, RequestError>>;

    /// Executes this node's part of a query that spans several nodes.
    fn execute_part<'a>(&'a self, part: Execution<'a>) -> BoxFuture<'a, Response>;
}

/// The state of an in-flight request.
#[derive(Clone, Copy)]
pub struct Execution<'a> {
    pub executor: &'a dyn Execute,
    pub request: &'a Request,
    pub admission: &'a Admission,
    /// The effective consistency level, as in [`Response::level`].
    pub level: Option<Consistency>,
    pub scope: PartitionScope,
    pub started_at: Instant,
    pub deadline: Instant,
}

impl Execution<'_> {
    /// Waits for `count` permits from `queue`. Fails if the request's deadline passes first.
    pub async fn acquire(&self, queue: Queue, count: usize) -> Result<Permit, RequestError> {
        let permit = timeout_at(self.deadline, self.admission.acquire_many(queue, count)).await;
        permit.map_err(|_| queue.exhausted())
    }

    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the namespace's conflict policy.
    ///
    /// A write forwarded within the region uses the forwarding node's policy. A client that changes
    /// the policy can therefore rely on the new policy for its next write through the same node.
    pub fn policy(&self, namespaces: &NamespaceCatalog) -> ConflictPolicy {
        if let Action::Write(transaction) = &self.request.action
            && self.request.origin.node.is_some()
        {
            return transaction.writes[0].policy;
        }
        namespaces.read(&self.request.namespace, |namespace| namespace.conflict_policy)
    }

    /// Builds the error for a request that timed out without writing anything. The message starts
    /// with `cause`, followed by "within N ms".
    pub(crate) fn timeout_error(&self, cause: &str) -> RequestError {
        RequestError::TimedOut {
            reason: format!(
                "{cause} within {} ms: nothing was changed; allow more time with \
                 Atoll-Timeout-Ms, or try another node or region",
                self.request.timeout.as_millis()
            ),
            committed: Committed::No,
        }
    }

    /// Builds the error for a write that timed out and may still commit.
    pub(crate) fn unknown_outcome_error(&self) -> RequestError {
        RequestError::TimedOut {
            reason: format!(
                "the outcome of the write was not known after {} ms: it may still be applied; \
                 retry if it has an Idempotency-Key or is safe to repeat, otherwise read the data \
                 to check",
                self.request.timeout.as_millis()
            ),
            committed: Committed::Unknown,
        }
    }

    /// Returns the request to forward, with its timeout shortened so that the response arrives
    /// before the client's deadline.
    pub(crate) fn forwarded_request(&self) -> Request {
        let mut request = self.request.after(self.started_at.elapsed());
        request.timeout = request
            .timeout
            .saturating_sub(ROUND_TRIP_MARGIN)
            .max(Duration::from_millis(1));
        request
    }

    pub(crate) fn is_object_write(&self) -> bool {
        matches!(&self.request.action, Action::Write(transaction) if transaction.is_for_objects())
    }

    pub fn subrequests(&self) -> Subrequests<'_> {
        Subrequests {
            executor: self.executor,
            admission: self.admission,
        }
    }
}

/// Issues internal requests in this region and charges them to one admitted request.
#[derive(Clone, Copy)]
pub struct Subrequests<'a> {
    pub executor: &'a dyn Execute,
    pub admission: &'a Admission,
}

impl Subrequests<'_> {
    pub fn execute(self, request: Request) -> impl Future<Output = Result<QueryResult, RequestError>> {
        let executing = self.executor.execute_internal(request, self.admission);
        async move { Ok(executing.await?.value) }
    }

    /// Executes a [`barrier`] and returns a session token for the barrier's partitions. The token
    /// covers every write that any node of the region had already acknowledged or returned to a
    /// reader.
    pub(crate) fn pass_barrier(
        self,
        barrier: Request,
    ) -> impl Future<Output = Result<SessionToken, RequestError>> {
        let executing = self.executor.execute_internal(barrier, self.admission);
        async move { Ok(executing.await?.session) }
    }

    /// Returns a namespace's storage usage in this region.
    pub async fn usage(self, namespace: &Namespace) -> Result<Usage, RequestError> {
        let query = Query::Namespaces(Some(namespace.clone()));
        let found = self.execute(system_query(query)).await?.into_namespaces()?;
        Ok(found.get(namespace).copied().unwrap_or_default())
    }
}

/// Builds the request for a query that is not tied to a client's namespace.
pub fn system_query(query: Query) -> Request {
    Request::new(Namespace::system(), Action::Read(query))
}

/// Builds a barrier for the partition of `key`, or for all partitions if there is no key.
///
/// A barrier is a read that returns a session token but no data. It either captures the writes that
/// a region has acknowledged, or waits until a region has applied the writes covered by a given
/// token (decision 0053).
pub(crate) fn barrier(namespace: &Namespace, key: Option<&Key>, timeout: Duration) -> Request {
    let query = Query::Barrier {
        namespace: namespace.clone(),
        key: key.cloned(),
    };
    Request {
        consistency: Some(Consistency::LocalQuorum),
        timeout,
        // The client may have no permission to read, and other regions reject `Principal::Store`.
        principal: Principal::Operator,
        ..Request::new(namespace.clone(), Action::Read(query))
    }
}

/// Returns a [`barrier`] that fails while the region may be missing writes from before a restart.
///
/// The barrier is identified by `may_serve_remotely`, which has no other effect without a session
/// token. Version 1.0.0 therefore executes a plain barrier.
pub(crate) fn verified_barrier(namespace: &Namespace, timeout: Duration) -> Request {
    Request {
        may_serve_remotely: true,
        ..barrier(namespace, None, timeout)
    }
}

pub(crate) fn is_verified_barrier(request: &Request) -> bool {
    request.may_serve_remotely && matches!(request.action, Action::Read(Query::Barrier { .. }))
}
