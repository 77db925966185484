//! The entry point for all requests for records and namespaces.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::namespace::{Setting, record_of};
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::RecordType;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use crate::consistency::barriers::Barriers;
use crate::consistency::guarantees::{ForwardTarget, Guarantees, RoutingDecision};
use crate::consistency::release_gate::ReleaseGate;
use crate::consistency::{Frontiers, GlobalQuorum, Sessions};
use crate::namespaces::missed_bindings::MissedBindings;
use crate::namespaces::settings::{Configured, Settings};
use crate::namespaces::{Confirmations, SettingsStore, UnprotectedPlacement};
use crate::request::admitter::Admitter;
use crate::request::escrow::Escrow;
use crate::request::execution::{Execute, Execution, Subrequests};
use crate::request::reader::Reader;
use crate::request::replicas::Replicas;
use crate::request::response::{QueryOutput, Response};
use crate::request::writer::Writer;
use crate::routing::failover::Failover;
use crate::routing::forward::Forwarder;
use crate::routing::{ClusterRegions, PlacementRouter};

/// Routes and executes requests, and retries them when a leader, replica or home region moves.
pub struct Executor {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub groups: Arc<GroupTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub scope: EngineScope,
    pub placements: Arc<PlacementRouter>,
    pub admitter: Arc<Admitter>,
    pub replicas: Arc<Replicas>,
    pub regions: Arc<ClusterRegions>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub frontiers: Arc<Frontiers>,
    pub barriers: Arc<Barriers>,
    pub(crate) gate: Arc<ReleaseGate>,
    pub guarantees: Arc<Guarantees>,
    pub reader: Arc<Reader>,
    pub writer: Arc<Writer>,
    pub escrow: Arc<Escrow>,
    pub forwarder: Arc<Forwarder>,
    pub(crate) failover: Arc<Failover>,
    pub settings: Arc<Settings>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub(crate) missed_bindings: Arc<MissedBindings>,
}

impl Executor {
    /// Executes a request, forwarding it if necessary. Dropping the future does not undo its
    /// writes.
    // Without the `Send` bound, the compiler analyzes the whole request path again for each caller.
    pub fn execute<'a>(
        &'a self,
        request: &'a Request,
        admission: &'a Admission,
    ) -> impl Future<Output = Response> + Send {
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
    pub async fn execute_direct(&self, request: &Request) -> Result<QueryResult, RequestError> {
        let admission = self.admitter.admit(0, None)?;
        let response = self.execute(request, &admission).await;
        response.result.map(|success| success.value)
    }

    /// Executes an internal request in this region, bypassing admission limits.
    pub async fn execute_unlimited(&self, request: Request) -> Result<QueryResult, RequestError> {
        let admission = self.admitter.admit_unlimited()?;
        self.subrequests(&admission).execute(request).await
    }

    /// Returns a handle for internal requests that are charged to `admission`.
    pub fn subrequests<'a>(&'a self, admission: &'a Admission) -> Subrequests<'a> {
        Subrequests {
            executor: self,
            admission,
        }
    }

    /// Returns the request's consistency level, falling back to the namespace's default.
    pub fn effective_level(&self, request: &Request) -> Option<Consistency> {
        if self.namespaces.is_lock_decision(request) {
            return Some(Consistency::Strong);
        }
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
        let mut result = self.run(execution).await;
        if let Some(region) = result
            .as_ref()
            .ok()
            .and_then(|response| self.pinned_region(execution, response))
        {
            result = Box::pin(self.forwarder.forward_retry(execution, region)).await;
        }
        let response = result.unwrap_or_else(|error| self.replicas.response(execution, Err(error)));
        if self.failover.needs_failover(execution, &response) {
            return self.failover.fail_over(execution, response).await;
        }
        response
    }

    /// Returns the region to which this region has forwarded an earlier attempt of a client's write.
    fn pinned_region(&self, execution: &Execution<'_>, response: &Response) -> Option<RegionId> {
        let QueryResult::Written(written) = &response.result.as_ref().ok()?.value else {
            return None;
        };
        let pinned = written.pinned_region()?;
        (response.region == self.identity.region && execution.request.origin.is_client()).then_some(pinned)
    }

    /// Catches up with the namespace configuration after startup, so that the request does not use
    /// an outdated consistency level, conflict policy or home region. `eventual` reads skip this
    /// because they must not depend on other nodes.
    async fn refresh_configuration(&self, execution: &mut Execution<'_>) -> Result<(), RequestError> {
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

    /// Runs the checks that do not depend on where the request is executed.
    async fn prepare(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        self.check_restore(execution).await?;
        self.check_consistency(execution)?;
        if self.scope.placement.is_some() && needs_current_bindings(execution) {
            Box::pin(self.placements.catch_up()).await?;
        }
        if let Some(frontier) = execution.request.frontier() {
            Box::pin(self.barriers.wait_for_dependencies(execution, frontier)).await?;
        }
        Ok(())
    }

    /// Rejects a write if its namespace changed to a global level while the write was waiting.
    fn check_level(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let request = execution.request;
        if !request.is_write() || request.consistency.is_some() {
            return Ok(());
        }
        let level = self.effective_level(request);
        if level == execution.level || !level.is_some_and(Consistency::is_global) {
            return Ok(());
        }
        Err(RequestError::unavailable(
            "the namespace's default_consistency changed during the request: nothing was changed; try again",
        ))
    }

    /// Runs the steps that only the executing node needs.
    async fn prepare_locally(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        self.check_level(execution)?;
        // The request may have waited for a resync that found no data in any region.
        if self.scope.placement.is_some() {
            self.check_restore(execution).await?;
        }
        if self.missed_bindings.may_affect(execution.request) {
            Box::pin(self.missed_bindings.catch_up(execution)).await?;
        }
        if !execution.request.is_read()
            && let Some(placement) = UnprotectedPlacement::find(self)
        {
            Box::pin(placement.protect_before(execution)).await?;
        }
        Ok(())
    }

    async fn run(&self, execution: &Execution<'_>) -> Result<Response, RequestError> {
        self.prepare(execution).await?;
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let stored = self.namespaces.stored_name(&execution.request.namespace);
            let decision = self.guarantees.enter(execution).await;
            if let Ok(RoutingDecision::Local(_) | RoutingDecision::AssignHome) = &decision {
                self.prepare_locally(execution).await?;
            }
            // Checked after the waits, during which a resync may have delivered the binding.
            self.scope.check_request(execution.request, execution.level)?;
            let target = match decision? {
                // The request was routed under the settings of a generation that has since been
                // dropped.
                RoutingDecision::Local(_) if self.namespaces.is_dropped(&stored) => None,
                RoutingDecision::Local(guard) => 'local: {
                    let result = match &execution.request.action {
                        Action::Write(transaction) if transaction.bounded_operations().next().is_some() => {
                            let requirement = guard.requirement();
                            Box::pin(self.escrow.write(execution, transaction, &stored, requirement)).await
                        }
                        Action::Write(transaction) => {
                            self.writer
                                .write(execution, transaction, &stored, guard.requirement())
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
                        Action::Read(query) => Box::pin(self.gate.read(&self.reader, execution, query)).await,
                        Action::Configure(change, idempotency) => {
                            match Box::pin(self.settings.configure(execution, change, idempotency.clone()))
                                .await
                            {
                                Ok(Configured::Stored(stored)) => Ok(QueryResult::Configuration(stored)),
                                Ok(Configured::Elsewhere(decider)) => {
                                    break 'local Some(ForwardTarget::Region(decider.into()));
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
                RoutingDecision::AssignHome => Box::pin(self.assign_home(execution)).await?,
            };
            if let Some(target) = target
                && let Some(response) = self.forwarder.forward(execution, target).await?
            {
                return Ok(response);
            }
            // Nothing was executed. Wait for the new home region or replica placement to reach this
            // node, then retry.
            retrier.pause_or(self.guarantees.routing_changed()).await;
        }
    }

    /// Gives a namespace the home region that its first bounded counter needs. Returns the target
    /// for the request if another region was elected to assign the home region.
    async fn assign_home(&self, execution: &Execution<'_>) -> Result<Option<ForwardTarget>, RequestError> {
        let request = execution.request;
        let lock = self
            .escrow
            .transfers
            .lock_for(&record_of(&request.namespace, Setting::Home));
        let assigning = async {
            // Concurrent proposals would preempt each other.
            let _guard = lock.lock().await;
            self.settings.assign_home(execution).await
        };
        let cause = "creating a bounded counter needs a home region, but the namespace was not assigned one";
        let assigned = timeout_at(execution.deadline, assigning).await;
        let home = self
            .namespaces
            .read(&request.namespace, |config| config.home_region);
        match assigned {
            Ok(Ok(None)) => Ok(None),
            // A concurrent assignment makes this request's election outdated.
            Ok(Err(_)) if home.is_some() => Ok(None),
            Ok(Ok(Some(arbiter))) if request.origin.is_client() => {
                Ok(Some(ForwardTarget::Authority(arbiter.into())))
            }
            Ok(Ok(Some(_))) => Err(RequestError::NotHome(format!("{cause}: try again"))),
            // Even if the outcome of the assignment is unknown, the client's write has not started.
            Ok(Err(RequestError::Unavailable { reason, .. })) => {
                Err(RequestError::unavailable(format!("{cause}: {reason}")))
            }
            Ok(Err(RequestError::TimedOut { .. })) | Err(_) => Err(execution.timeout_error(cause)),
            Ok(Err(error)) => Err(error),
        }
    }

    /// Fails while a restore is incomplete, or while this engine is waiting for a restore.
    pub fn check_restored(&self) -> Result<(), RequestError> {
        let restore = &self.namespaces.restore;
        let global = &self.scope.global_namespaces.restore;
        let Some(id) = self
            .scope
            .placement
            .filter(|id| !restore.has_data() && global.expects_data(*id))
        else {
            restore.check_started()?;
            return restore.check_complete();
        };
        let name = id.name;
        let has_other_regions = self.placements.regions(name) != [self.identity.region];
        // A resync may still deliver the confirmation. No request runs locally until then.
        let system = PartitionScope::Partition(SYSTEM_PARTITION);
        if has_other_regions && self.replicas.pending_resync(system).is_some() {
            return Ok(());
        }
        Err(RequestError::unavailable(format!(
            "placement {name} has lost its data and has not been restored: run `atoll backup restore --all`, \
             or abandon its data with `atoll placement open {name} --force`"
        )))
    }

    /// Like [`Self::check_restored`], but catches up with the leader before failing. This node may
    /// not have applied the placement's confirmation or the completion of a restore.
    pub async fn confirm_restored(&self) -> Result<(), RequestError> {
        if self.check_restored().is_ok() {
            return Ok(());
        }
        let system = PartitionScope::Partition(SYSTEM_PARTITION);
        let limit = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        // Without a leader, the local state is the best available evidence.
        let _ = Box::pin(timeout(limit, self.replicas.catch_up_with_region(system))).await;
        self.check_restored()
    }

    /// Rejects requests for records while the cluster is being restored from a backup.
    async fn check_restore(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let request = execution.request;
        // A barrier returns no data, and a restore needs barriers to set conflict policies.
        let is_barrier = matches!(request.action, Action::Read(Query::Barrier { .. }));
        let is_exempt = request.principal == Principal::Store || !request.accesses_records() || is_barrier;
        if is_exempt || self.check_restored().is_ok() {
            return Ok(());
        }
        let _ = Box::pin(timeout_at(execution.deadline, self.confirm_restored())).await;
        self.check_restored()
    }

    /// Rejects consistency requirements that cannot be met regardless of where the request runs.
    fn check_consistency(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let Some(level) = execution.level else {
            let name = self
                .namespaces
                .get(&execution.request.namespace)
                .default_consistency;
            return Err(RequestError::unavailable(format!(
                "the namespace's default_consistency is {name:?}, which this version does not \
                 support: nothing was changed; use one of {}",
                Consistency::names()
            )));
        };
        if level == Consistency::GlobalQuorum
            && let Action::Write(transaction) = &execution.request.action
            && transaction.is_conditional()
        {
            return Err(RequestError::Invalid(
                "a precondition cannot be linearizable at consistency global_quorum, because \
                 regions write without coordination: use strong, or local_quorum for a \
                 precondition within this region"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}

/// Returns whether a request must wait for the bindings that changed while this node was down.
fn needs_current_bindings(execution: &Execution<'_>) -> bool {
    let request = execution.request;
    !request.namespace.is_system() && (!request.is_read() || execution.level != Some(Consistency::Eventual))
}

impl Execute for Executor {
    fn execute_internal<'a>(
        &'a self,
        mut request: Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<QueryOutput, RequestError>> {
        request.origin.region = Some(self.identity.region);
        Box::pin(async move { self.execute(&request, admission).await.result })
    }

    fn execute_part<'a>(&'a self, part: Execution<'a>) -> BoxFuture<'a, Response> {
        Box::pin(self.respond(part))
    }
}
