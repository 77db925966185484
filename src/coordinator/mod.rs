//! Routes and executes client and operator requests, and enforces their consistency guarantees.
//!
//! The coordinator is independent of client protocols. Nodes forward requests in the same form and
//! execute them in the same way.
//!
//! ```text
//! execute ──> Guard::enter ──> local read or write ──> Guard::finish ──> Response
//!                  ├─────────> another region or node (`forward`)
//!                  └─────────> several nodes that together hold the data (`gather`)
//! ```
//!
//! If a guarantee cannot be met in time, the request fails with an error that states whether the
//! write was applied. It never succeeds with a weaker guarantee.
//!
//! [`LocalRegion`] is a node's interface to its region: rows, namespaces and their home regions,
//! nodes, links and status.

mod access_keys;
mod audit_head;
mod barrier;
mod buckets;
mod chunks;
pub mod configuration;
mod consistency;
mod failover;
mod forward;
mod gather;
mod global_quorum;
mod homes;
mod local;
mod local_guarantees;
mod nodes;
mod peers;
mod sessions;
mod settings;
mod usage;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::Admission;
use crate::admission::pools::{Permit, Queue};
use crate::model::bucket::ObjectQuery;
use crate::model::change::ConflictPolicy;
use crate::model::errors::{Committed, RegionError};
use crate::model::idempotency::Idempotency;
use crate::model::ids::{NodeId, RegionId};
use crate::model::namespace::NamespaceChange;
use crate::model::partition_set::PartitionScope;
use crate::model::raft::RaftIndex;
use crate::model::record::RecordType;
use crate::model::request::{Action, Query, Request, Transaction};
use crate::model::results::QueryResult;
use crate::model::rows::Row;
use crate::model::session::{Consistency, SessionToken};
use crate::model::workspace::RowSource as _;
use crate::ports::clock::Clock as _;
use crate::region::WriteRequirement;
use crate::storage::partition::StoredRows;
use crate::telemetry::tracer::WriteTrace;

use consistency::RoutingDecision;

pub(crate) use access_keys::{AccessKeyView, ChangedAccessKey};
pub(crate) use chunks::ChunkSource;
pub(crate) use forward::RegionRoute;
pub use local::{LocalParts, LocalRegion, RenderMetrics};

/// Retry interval while waiting for a home region to move or a replica to become available.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The response to a request, produced by this node or received from another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    /// The region that served the request.
    pub(crate) region: RegionId,
    /// Leader of the request's partition. `None` for multi-partition requests and in single-node
    /// regions.
    pub(crate) leader: Option<NodeId>,
    /// The effective consistency level. `None` if this node does not recognize the namespace's
    /// default level.
    pub(crate) level: Option<Consistency>,
    /// Raft index that other nodes of the region must apply before the write is visible on them.
    applied: RaftIndex,
    pub(crate) result: Result<QueryOutput, RegionError>,
}

/// The result of a successful request, with its consistency metadata.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueryOutput {
    pub(crate) value: QueryResult,
    /// Token covering the client's previous session and everything that this request read or wrote.
    pub(crate) session: SessionToken,
    /// Upper bound on the staleness of a read, rounded up. `None` for writes, or if unknown.
    pub(crate) staleness_ms: Option<u64>,
    /// The namespace's conflict policy.
    pub(crate) policy: ConflictPolicy,
}

/// The state of an in-flight request.
#[derive(Clone, Copy)]
struct Execution<'a> {
    region: &'a LocalRegion,
    request: &'a Request,
    admission: &'a Admission,
    /// The effective consistency level, as in [`Response::level`].
    level: Option<Consistency>,
    scope: PartitionScope,
    started_at: Instant,
    deadline: Instant,
}

impl LocalRegion {
    /// Executes a request, forwarding it if necessary. Dropping the future does not undo its
    /// writes.
    pub(crate) fn execute<'a>(
        &'a self,
        request: &'a Request,
        admission: &'a Admission,
    ) -> impl Future<Output = Response> {
        let (context, started_at) = (self.context(), Instant::now());
        let execution = Execution {
            region: self,
            request,
            admission,
            level: self.effective_level(request),
            scope: request.scope(context.identity.partitions),
            started_at,
            deadline: started_at + request.timeout,
        };
        execution.respond()
    }

    /// Returns whether a write at `level` must reach a majority of regions before it is
    /// acknowledged.
    ///
    /// This applies to `global_quorum` writes. It also applies to conditional object writes in a
    /// bucket that defaults to `global_quorum`, even though those writes run at `strong`.
    pub(crate) fn needs_majority(&self, request: &Request, level: Option<Consistency>) -> bool {
        let Action::Write(transaction) = &request.action else {
            return false;
        };
        let keeps_bucket_level = || {
            let namespaces = &self.context().namespaces;
            transaction.is_for_objects()
                && transaction.is_conditional()
                && namespaces.read(&request.namespace, |config| {
                    config.default_consistency == Consistency::GlobalQuorum.name()
                })
        };
        level == Some(Consistency::GlobalQuorum) || keeps_bucket_level()
    }

    /// Returns the request's consistency level, falling back to the namespace's default.
    fn effective_level(&self, request: &Request) -> Option<Consistency> {
        let default = || {
            self.context().namespaces.read(&request.namespace, |namespace| {
                Consistency::parse(&namespace.default_consistency)
            })
        };
        request.consistency.or_else(default)
    }
}

impl Execution<'_> {
    async fn respond(mut self) -> Response {
        // Boxed because this is only needed briefly after startup.
        if !self.region.context().groups.has_current_configurations()
            && let Err(error) = Box::pin(self.refresh_configuration()).await
        {
            return self.response(Err(error));
        }
        if self.prefers_other_nodes()
            && let Some(response) = self.read_from_other_nodes().await
        {
            return response;
        }
        let result = self.run().await;
        let response = result.unwrap_or_else(|error| self.response(Err(error)));
        if self.needs_failover(&response) {
            return self.fail_over(response).await;
        }
        response
    }

    /// Catches up with the namespace configuration after startup, so that the request does not use
    /// an outdated consistency level, conflict policy or home region. `eventual` reads skip this
    /// because they must not depend on other nodes.
    async fn refresh_configuration(&mut self) -> Result<(), RegionError> {
        let request = self.request;
        if request.is_read() && (!request.accesses_records() || self.level == Some(Consistency::Eventual)) {
            return Ok(());
        }
        let catching_up = self.region.catch_up_with_configuration(&request.namespace);
        let caught_up = timeout_at(self.deadline, catching_up).await;
        caught_up.map_err(|_| {
            self.timeout_error("this node has just started and did not receive the namespace configuration")
        })??;
        self.level = self.region.effective_level(request);
        Ok(())
    }

    /// Wraps a result in a response from this node.
    fn response(&self, result: Result<QueryOutput, RegionError>) -> Response {
        let context = self.region.context();
        let (mut leader, mut applied) = (None, RaftIndex::default());
        if let PartitionScope::Partition(partition) = self.scope
            && !context.groups.is_single_node()
        {
            leader = context.groups.leader(partition);
            applied = context.partitions.read(partition, |view| view.raft_applied);
            if let (Some(groups), Some(node)) = (&self.region.parts.groups, self.request.origin.node)
                && self.request.is_write()
            {
                groups.expedite(node, partition, applied);
            }
        }
        Response {
            region: context.identity.region,
            leader,
            level: self.level,
            applied,
            result,
        }
    }

    async fn run(&self) -> Result<Response, RegionError> {
        let context = self.region.context();
        self.check()?;
        loop {
            match self.enter().await? {
                RoutingDecision::Local(guard) => {
                    let result = match &self.request.action {
                        Action::Write(transaction) => self.write(transaction, guard.reliance()).await,
                        Action::Get(id) => {
                            // Throttle before reading, so that waiting requests do not keep sibling
                            // values in memory.
                            if id.record.record_type == RecordType::Register
                                && self.policy() != ConflictPolicy::Lww
                            {
                                self.admission.throttle().await;
                            }
                            let (store, partition) =
                                (context.database.store.as_ref(), self.scope.single_partition());
                            let row = StoredRows { store, partition }.row(id);
                            let row = row.map(|row| row.unwrap_or_else(|| Row::empty(id.record.record_type)));
                            row.map(QueryResult::Row).map_err(RegionError::from)
                        }
                        // Boxed to keep the future small for single-record requests.
                        Action::Read(query) => Box::pin(self.read(query)).await,
                        Action::Configure(change, idempotency) => {
                            Box::pin(self.configure(change, idempotency.clone())).await
                        }
                    };
                    if let Some(output) = guard.finish(result).await? {
                        return Ok(self.response(Ok(output)));
                    }
                }
                RoutingDecision::Forward(target) => {
                    if let Some(response) = self.forward(target).await? {
                        return Ok(response);
                    }
                }
            }
            // Nothing was executed. Wait for the new home region or replica placement to reach this
            // node, then retry.
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Rejects consistency requirements that cannot be met regardless of where the request runs.
    fn check(&self) -> Result<(), RegionError> {
        let Some(level) = self.level else {
            let name = self.region.namespace(&self.request.namespace).default_consistency;
            return Err(RegionError::unavailable(format!(
                "the namespace's default_consistency is {name:?}, which this version does not \
                 support: nothing was changed; use one of {}",
                Consistency::names()
            )));
        };
        if level == Consistency::GlobalQuorum
            && let Action::Write(transaction) = &self.request.action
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

    /// Waits for `count` permits from `queue`. Fails if the request's deadline passes first.
    async fn acquire(&self, queue: Queue, count: usize) -> Result<Permit, RegionError> {
        let permit = timeout_at(self.deadline, self.admission.acquire_many(queue, count)).await;
        permit.map_err(|_| queue.exhausted())
    }

    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the namespace's conflict policy.
    ///
    /// A write forwarded within the region uses the forwarding node's policy. A client that changes
    /// the policy can therefore rely on the new policy for its next write through the same node.
    fn policy(&self) -> ConflictPolicy {
        if let Action::Write(transaction) = &self.request.action
            && self.request.origin.node.is_some()
        {
            return transaction.writes[0].policy;
        }
        let namespaces = &self.region.context().namespaces;
        namespaces.read(&self.request.namespace, |namespace| namespace.conflict_policy)
    }

    /// Builds the error for a request that timed out without writing anything. The message starts
    /// with `cause`, followed by "within N ms".
    fn timeout_error(&self, cause: &str) -> RegionError {
        RegionError::TimedOut {
            reason: format!(
                "{cause} within {} ms: nothing was changed; allow more time with \
                 Atoll-Timeout-Ms, or try another region",
                self.request.timeout.as_millis()
            ),
            committed: Committed::No,
        }
    }

    /// Builds the error for a write that timed out and may still commit.
    fn unknown_outcome_error(&self) -> RegionError {
        RegionError::TimedOut {
            reason: format!(
                "the outcome of the write was not known after {} ms: it may still be applied; \
                 retry if it has an Idempotency-Key or is safe to repeat, otherwise read the data \
                 to check",
                self.request.timeout.as_millis()
            ),
            committed: Committed::Unknown,
        }
    }

    /// Atomically commits a transaction to a partition that this node leads. Returns once the
    /// writes are durable and visible in this region. The request keeps its admission permit until
    /// the writes complete.
    async fn write(
        &self,
        transaction: &Transaction,
        reliance: WriteRequirement,
    ) -> Result<QueryResult, RegionError> {
        let (parts, partition) = (&self.region.parts, self.scope.single_partition());
        let mut transaction = transaction.clone();
        transaction.postpone(self.started_at.elapsed());
        transaction.set_policy(self.policy());
        let mut admission = self.admission.clone();
        let trace = |trace| Box::new(WriteTrace::new(trace, parts.context.clock.now()));
        admission.trace = self.request.trace.map(trace);
        let written = match &parts.groups {
            // Boxed to keep the future small in single-node regions.
            Some(groups) => {
                let writing = Box::pin(groups.write(reliance, partition, transaction, admission));
                timeout_at(self.deadline, writing).await
            }
            // No home check is needed here, because the caller holds the home guard if the write
            // requires it.
            None => {
                let handle = &parts.partitions[usize::from(partition.0)];
                timeout_at(self.deadline, handle.write(None, transaction, admission)).await
            }
        };
        Ok(QueryResult::Written(
            written.map_err(|_| self.unknown_outcome_error())??,
        ))
    }

    /// Runs a query against the local replicas.
    async fn read(&self, query: &Query) -> Result<QueryResult, RegionError> {
        if let Query::Namespaces(None) = query {
            self.admission.throttle().await;
        }
        // These queries are cheap and need no scan permit.
        if let Query::Configuration(_)
        | Query::Namespaces(_)
        | Query::Digests
        | Query::Barrier { .. }
        | Query::Objects(ObjectQuery::Version { .. }) = query
        {
            return local::read(self.region.context(), query, self.scope);
        }
        let reading = self
            .region
            .scan(query.clone(), self.scope, self.admission.clone());
        let read = timeout_at(self.deadline, reading).await;
        read.map_err(|_| self.timeout_error("the read did not finish"))?
    }

    async fn configure(
        &self,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
    ) -> Result<QueryResult, RegionError> {
        let namespace = &self.request.namespace;
        let configuring =
            self.region
                .change_settings(namespace, change, idempotency, self.deadline, self.admission);
        let configured = timeout_at(self.deadline, configuring).await;
        let configured = configured.map_err(|_| self.unknown_outcome_error())?;
        configured.map(QueryResult::Configuration)
    }
}
