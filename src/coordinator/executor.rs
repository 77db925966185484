//! The entry point for all requests for records and namespaces.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::Admission;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::coordinator::admitter::Admitter;
use crate::coordinator::consistency::{Guarantees, RoutingDecision, Target};
use crate::coordinator::execution::{Execute, Execution, POLL_INTERVAL, Subrequests};
use crate::coordinator::failover::Failover;
use crate::coordinator::forward::Forwarder;
use crate::coordinator::reader::Reader;
use crate::coordinator::replicas::Replicas;
use crate::coordinator::response::{QueryOutput, Response};
use crate::coordinator::settings::{Configured, Settings};
use crate::coordinator::writer::Writer;
use crate::model::access::Principal;
use crate::model::change::ConflictPolicy;
use crate::model::errors::RegionError;
use crate::model::record::RecordType;
use crate::model::request::{Action, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;

/// Routes and executes requests, and retries them when a leader, replica or home region moves.
pub struct Executor {
    pub(crate) identity: NodeIdentity,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) guarantees: Arc<Guarantees>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) failover: Arc<Failover>,
    pub(crate) settings: Arc<Settings>,
}

impl Executor {
    /// Executes a request, forwarding it if necessary. Dropping the future does not undo its
    /// writes.
    pub(crate) fn execute<'a>(
        &'a self,
        request: &'a Request,
        admission: &'a Admission,
    ) -> impl Future<Output = Response> {
        let started_at = Instant::now();
        let execution = Execution {
            executor: self,
            request,
            admission,
            level: self.effective_level(request),
            scope: request.scope(self.identity.partitions),
            started_at,
            deadline: started_at + request.timeout,
        };
        self.respond(execution)
    }

    /// Admits and executes a request without a protocol layer, for simulated clients and tests.
    #[cfg(any(test, feature = "testing"))]
    pub async fn execute_direct(&self, request: &Request) -> Result<QueryResult, RegionError> {
        let admission = self.admitter.admit(0, None)?;
        let response = self.execute(request, &admission).await;
        response.result.map(|success| success.value)
    }

    /// Executes an internal request in this region, bypassing admission limits.
    pub(super) async fn execute_unlimited(&self, request: Request) -> Result<QueryResult, RegionError> {
        let admission = self.admitter.admit_unlimited()?;
        self.subrequests(&admission).execute(request).await
    }

    /// Returns a handle for internal requests that are charged to `admission`.
    pub(crate) fn subrequests<'a>(&'a self, admission: &'a Admission) -> Subrequests<'a> {
        Subrequests {
            executor: self,
            admission,
        }
    }

    /// Returns the request's consistency level, falling back to the namespace's default.
    fn effective_level(&self, request: &Request) -> Option<Consistency> {
        let default = || {
            self.namespaces.read(&request.namespace, |namespace| {
                Consistency::parse(&namespace.default_consistency)
            })
        };
        request.consistency.or_else(default)
    }

    async fn respond(&self, mut execution: Execution<'_>) -> Response {
        // Boxed because this is only needed briefly after startup.
        if !self.groups.has_current_configurations()
            && let Err(error) = Box::pin(self.refresh_configuration(&mut execution)).await
        {
            return self.replicas.response(&execution, Err(error));
        }
        let execution = &execution;
        if self.failover.prefers_other_nodes(execution)
            && let Some(response) = self.failover.read_from_other_nodes(execution).await
        {
            return response;
        }
        let result = self.run(execution).await;
        let response = result.unwrap_or_else(|error| self.replicas.response(execution, Err(error)));
        if self.failover.needs_failover(execution, &response) {
            return self.failover.fail_over(execution, response).await;
        }
        response
    }

    /// Catches up with the namespace configuration after startup, so that the request does not use
    /// an outdated consistency level, conflict policy or home region. `eventual` reads skip this
    /// because they must not depend on other nodes.
    async fn refresh_configuration(&self, execution: &mut Execution<'_>) -> Result<(), RegionError> {
        let request = execution.request;
        if request.is_read()
            && (!request.accesses_records() || execution.level == Some(Consistency::Eventual))
        {
            return Ok(());
        }
        let catching_up = self.replicas.catch_up_with_configuration(&request.namespace);
        let caught_up = timeout_at(execution.deadline, catching_up).await;
        caught_up.map_err(|_| {
            execution
                .timeout_error("this node has just started and did not receive the namespace configuration")
        })??;
        execution.level = self.effective_level(request);
        Ok(())
    }

    async fn run(&self, execution: &Execution<'_>) -> Result<Response, RegionError> {
        self.check(execution)?;
        loop {
            let stored = self.namespaces.stored_name(&execution.request.namespace);
            let target = match self.guarantees.enter(execution).await? {
                // The request was routed under the settings of a generation that has since been
                // dropped.
                RoutingDecision::Local(_) if self.namespaces.is_dropped(&stored) => None,
                RoutingDecision::Local(guard) => 'local: {
                    let result = match &execution.request.action {
                        Action::Write(transaction) => {
                            self.writer
                                .write(execution, transaction, &stored, guard.reliance())
                                .await
                        }
                        Action::Get(id) => {
                            // Throttle before reading, so that waiting requests do not keep sibling
                            // values in memory.
                            if id.record.record_type == RecordType::Register
                                && execution.policy(&self.namespaces) != ConflictPolicy::Lww
                            {
                                execution.admission.throttle().await;
                            }
                            self.reader.get(execution.scope.single_partition(), id)
                        }
                        // Boxed to keep the future small for single-record requests.
                        Action::Read(query) => Box::pin(self.reader.read(execution, query)).await,
                        Action::Configure(change, idempotency) => {
                            match Box::pin(self.settings.configure(execution, change, idempotency.clone()))
                                .await
                            {
                                Ok(Configured::Stored(stored)) => Ok(QueryResult::Configuration(stored)),
                                Ok(Configured::Elsewhere(decider)) => {
                                    break 'local Some(Target::Region(decider.into()));
                                }
                                Err(error) => Err(error),
                            }
                        }
                    };
                    if let Some(output) = guard.finish(result).await? {
                        return Ok(self.replicas.response(execution, Ok(output)));
                    }
                    None
                }
                RoutingDecision::Forward(target) => Some(target),
            };
            if let Some(target) = target
                && let Some(response) = self.forwarder.forward(execution, target).await?
            {
                return Ok(response);
            }
            // Nothing was executed. Wait for the new home region or replica placement to reach this
            // node, then retry.
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Rejects consistency requirements that cannot be met regardless of where the request runs.
    fn check(&self, execution: &Execution<'_>) -> Result<(), RegionError> {
        // A barrier returns no data, and a restore needs barriers to set conflict policies.
        let is_barrier = matches!(execution.request.action, Action::Read(Query::Barrier { .. }));
        if execution.request.principal != Principal::Store
            && execution.request.accesses_records()
            && !is_barrier
        {
            self.namespaces.restore.check_complete()?;
        }
        let Some(level) = execution.level else {
            let name = self
                .namespaces
                .get(&execution.request.namespace)
                .default_consistency;
            return Err(RegionError::unavailable(format!(
                "the namespace's default_consistency is {name:?}, which this version does not \
                 support: nothing was changed; use one of {}",
                Consistency::names()
            )));
        };
        if level == Consistency::GlobalQuorum
            && let Action::Write(transaction) = &execution.request.action
            && transaction.is_conditional()
        {
            return Err(RegionError::Invalid(
                "a precondition cannot be linearizable at consistency global_quorum, because \
                 regions write without coordination: use strong, or local_quorum for a \
                 precondition within this region"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}

impl Execute for Executor {
    fn execute_internal<'a>(
        &'a self,
        mut request: Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<QueryOutput, RegionError>> {
        request.origin.region = Some(self.identity.region);
        Box::pin(async move { self.execute(&request, admission).await.result })
    }

    fn execute_part<'a>(&'a self, part: Execution<'a>) -> BoxFuture<'a, Response> {
        Box::pin(self.respond(part))
    }
}
