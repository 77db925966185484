//! Enforces a request's consistency guarantees before and after it runs on this node: consistency
//! level, session token, staleness bound and home region.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::{PartitionScope, PartitionSet};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError};
use atoll_replication::multiraft::WriteRequirement;
use atoll_runtime::admission::Queue;
use atoll_runtime::wait::{ChangeWaiter, RetryPolicy, Subscription, wait_until};
use tokio::time::{Instant, timeout_at};

use crate::consistency::global_quorum::GlobalQuorum;
use crate::consistency::sessions::Sessions;
use crate::consistency::staleness::Staleness;
use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::request::lost_writes::LostWrites;
use crate::request::replicas::ResyncPending;
use crate::request::response::QueryOutput;
use crate::routing::home_claims::{Home, HomeClaim, HomeClaims};
use crate::routing::regions::is_client_request;
use crate::routing::{ClusterRegions, RegionRoute};

/// Maximum wait for the changes covered by a session token. After this time, the request is
/// forwarded to another region if it allows remote execution.
const FALLBACK_TIMEOUT: Duration = Duration::from_millis(250);

/// Maximum wait for a region that can execute a write. Allows for a leader election.
const WRITABLE_REGION_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that a `global_quorum` write reserves for its local commit if no majority responds.
const LOCAL_COMMIT_TIME: Duration = Duration::from_millis(500);

/// The routing decision for a request.
pub enum RoutingDecision<'a> {
    /// Execute on this node.
    Local(Guard<'a>),
    /// Forward to another node or region.
    Forward(ForwardTarget),
    /// Give the namespace a home region, then route the request again.
    AssignHome,
}

/// The destination of a forwarded request.
pub enum ForwardTarget {
    /// Another region.
    Region(RegionRoute),
    /// A region that executes the request in order with this region's other requests, such as the
    /// namespace's home region or the region that owns a multipart upload.
    Authority(RegionRoute),
    /// A primary, for a write that a client sent to this secondary.
    Primary(RegionId),
    /// The node in this region that leads the write's partition. The forwarding node has already
    /// waited for the changes covered by the session token.
    Leader,
    /// The nodes in this region that lead or hold the requested partitions.
    Nodes,
}

/// Decides where a request runs, and delays it until its consistency requirements are met.
pub struct Guarantees {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub local_replica: Arc<LocalReplica>,
    pub groups: Arc<GroupTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub regions: Arc<ClusterRegions>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub(crate) staleness: Arc<Staleness>,
    pub(crate) home_claims: Arc<HomeClaims>,
    pub(crate) lost_writes: Arc<LostWrites>,
}

impl Guarantees {
    /// Like [`Self::route`], but a read does not wait for a replica that has stopped or lags.
    /// It fails with [`RequestError::NotHeld`] instead, so that another node is used.
    pub async fn enter<'a>(
        &'a self,
        execution: &'a Execution<'a>,
    ) -> Result<RoutingDecision<'a>, RequestError> {
        let unusable = async {
            if !execution.request.is_read() || self.groups.is_single_node() {
                return std::future::pending().await;
            }
            Box::pin(self.wait_for_unusable_replicas(execution)).await
        };
        tokio::select! {
            biased;
            entered = self.route(execution) => entered,
            partitions = unusable => Err(RequestError::NotHeld(partitions)),
        }
    }

    /// Waits until a read needs a local replica that has stopped or lags. A read for a remote home
    /// region needs none, and other nodes could not forward the parts of a listing to that region.
    async fn wait_for_unusable_replicas(&self, execution: &Execution<'_>) -> Box<PartitionSet> {
        let runs_in_this_region = || !self.home_claims.has_remote_home(execution);
        wait_until(|| self.namespaces.subscribe(), runs_in_this_region).await;
        self.replicas.wait_for_unusable_replicas(execution).await
    }

    /// Routes a request. If it runs on this node, waits until its consistency requirements are met.
    async fn route<'a>(&'a self, execution: &'a Execution<'a>) -> Result<RoutingDecision<'a>, RequestError> {
        let request = execution.request;
        let scope = execution.scope;
        let to_region = |route| Ok(RoutingDecision::Forward(ForwardTarget::Region(route)));
        let to_authority = |route| Ok(RoutingDecision::Forward(ForwardTarget::Authority(route)));
        let mut waiter = ChangeWaiter::default();
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            self.regions.check_has_not_left(request)?;
            let owner = request.region.map(|id| self.peers.list().heir(id));
            let other = owner.filter(|other| *other != self.identity.region);
            // Check for a resync first, because the namespace configuration itself may still be
            // missing.
            if let Some(fallback) = self.wait_for_resync(execution).await? {
                let description = "the fallback region during this region's resync";
                return to_region(RegionRoute::new(other.unwrap_or(fallback), description));
            }
            if let Some(route) = self.home_claims.configuration_route(request) {
                return to_region(route);
            }
            let mut home = None;
            if request.moves_rights() {
                if let Some(route) = self.regions.reclaim_route(request)? {
                    return to_authority(route);
                }
            } else if self.home_claims.is_for_home(execution) {
                match Box::pin(self.home_claims.enter_home(execution)).await? {
                    Home::Local(at_home) => home = Some(at_home),
                    Home::Unassigned => return Ok(RoutingDecision::AssignHome),
                    Home::Remote(region) => {
                        return to_authority(RegionRoute::new(region, "the home region of the namespace"));
                    }
                }
            } else if let Some(other) = other {
                let route = RegionRoute::new(other, "which owns the multipart upload");
                return to_authority(route.with_advice("try again, or restart the upload in another region"));
            } else if self.needs_primary(request) {
                match Box::pin(self.select_primary(execution, &mut waiter)).await? {
                    Some(primary) => return Ok(RoutingDecision::Forward(ForwardTarget::Primary(primary))),
                    None => continue,
                }
            }
            let Some(replica_generation) = self.replicas.replica_generation(scope) else {
                if self.replicas.pending_resync(scope).is_some() {
                    continue;
                }
                return match request.origin.node {
                    Some(_) => Err(RequestError::NotHeld(Box::new(self.replicas.not_held(scope)))),
                    None => Ok(RoutingDecision::Forward(ForwardTarget::Nodes)),
                };
            };
            let mut guard = Guard::new(self, execution, home, replica_generation);
            match guard.wait().await {
                Ok(None) if !request.is_write() => return Ok(RoutingDecision::Local(guard)),
                Ok(None) => return guard.route_to_leader().await,
                Ok(Some(region)) => return Ok(RoutingDecision::Forward(session_fallback(request, region))),
                Err(_) if guard.has_lost_replica()? => retrier.pause().await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Subscribes to the region list, the namespace settings, the leaders and the local replicas.
    fn subscribe_to_routing(&self) -> Subscription {
        self.peers
            .subscribe()
            .or(self.namespaces.subscribe())
            .or(self.groups.subscribe())
    }

    /// Waits for the next change that can give a request another route.
    pub(crate) async fn routing_changed(&self) {
        self.subscribe_to_routing().changed().await;
    }

    /// Returns whether this node must forward the request because its region is a secondary. Only
    /// the node that received a write from a client decides this, so outdated roles cannot cause a
    /// forwarding loop.
    fn needs_primary(&self, request: &Request) -> bool {
        request.is_write()
            && self.peers.forwards_writes()
            && request.region.is_none()
            && request.origin.is_client()
            && is_client_request(request)
    }

    /// Returns the primary for a write, or `None` when routing should be repeated.
    async fn select_primary(
        &self,
        execution: &Execution<'_>,
        waiter: &mut ChangeWaiter,
    ) -> Result<Option<RegionId>, RequestError> {
        let local = self.identity.region;
        let peers = &self.peers;
        let primary = peers.available_primary(local, execution.scope.single_partition());
        if primary.is_some() {
            return Ok(primary);
        }
        let deadline = primary_deadline(execution);
        if Instant::now() >= deadline {
            return Err(RequestError::unavailable(format!(
                "{local} is a secondary and no primary is available: nothing was changed; try again, \
                 or run `atoll region promote {local}` if the primaries are lost"
            )));
        }
        let changes = || {
            self.subscribe_to_routing()
                .or(peers.subscribe_to_primaries())
                .or_at(deadline)
        };
        waiter.wait(changes).await;
        Ok(None)
    }

    /// Extends the initial resync until a new node has the cluster's feature level. A write at the
    /// initial level would replicate without its outcome, so another region could apply it again.
    fn pending_activation(&self) -> Option<ResyncPending> {
        self.peers.levels.expects_activation().then(|| ResyncPending {
            fallback: None,
            reason: "this node is new and is activating the cluster's feature level".to_owned(),
        })
    }

    /// Waits for the resync of the request's partitions, or returns a region that can serve the
    /// request instead.
    ///
    /// Until the resync completes, this region may be missing existing records. It could wrongly
    /// report a record as absent, or treat an overwrite as the record's first write.
    ///
    /// Only reads without an ordering guarantee are forwarded. The resync can deliver an older state
    /// than a forwarded request has written or observed, and a later delete would miss that data.
    async fn wait_for_resync(&self, execution: &Execution<'_>) -> Result<Option<RegionId>, RequestError> {
        let scope = match execution.request.action {
            // Moving the home region involves the data in all partitions.
            Action::Configure(..) => PartitionScope::All,
            _ => execution.scope,
        };
        let mut waiter = ChangeWaiter::default();
        loop {
            // Check on every iteration, because a new node may learn that its region is not a
            // member while the request is waiting.
            self.regions.check_has_joined(execution.request)?;
            let pending = self
                .replicas
                .pending_resync(scope)
                .or_else(|| self.pending_activation());
            let Some(ResyncPending { fallback, reason }) = pending else {
                return Ok(None);
            };
            let request = execution.request;
            let may_forward = request.is_read()
                && (execution.level == Some(Consistency::Eventual) || !request.accesses_records());
            if may_forward && fallback.is_some() && request.origin.region.is_none() {
                return Ok(fallback);
            }
            // If another region has the data, leave the client time to use that region.
            let redirect_at = execution.deadline - request.timeout / 2;
            let should_redirect = fallback.is_some() && (may_forward || Instant::now() >= redirect_at);
            if execution.remaining().is_zero() || should_redirect {
                let region = self.identity.region;
                return Err(RequestError::unavailable(format!(
                    "{region} cannot serve requests yet and nothing was changed: {reason}; try \
                     another region"
                )));
            }
            let peers = &self.peers;
            let changes = || {
                self.groups
                    .subscribe()
                    .or(peers.subscribe())
                    .or(peers.levels.subscribe())
                    .or_at(redirect_at)
                    .or_at(execution.deadline)
            };
            waiter.wait(changes).await;
        }
    }
}

/// Returns the target for a request whose session has changes from `region` that are missing here.
fn session_fallback(request: &Request, region: RegionId) -> ForwardTarget {
    let route = RegionRoute::new(region, "which has the session's changes");
    if request.is_write() {
        ForwardTarget::Authority(route)
    } else {
        ForwardTarget::Region(route)
    }
}

/// Returns whether a request reads the usage of its namespace and must observe every write that
/// the region has applied.
fn is_emptiness_check(request: &Request) -> bool {
    matches!(request.action, Action::Read(Query::Namespaces(_)))
        && request.consistency == Some(Consistency::LocalQuorum)
        && !request.namespace.is_system()
}

/// Returns the time until which a write waits for a primary. Leaves the client time to try another
/// region.
fn primary_deadline(execution: &Execution<'_>) -> Instant {
    execution.started_at + WRITABLE_REGION_TIMEOUT.min(execution.request.timeout / 2)
}

/// Tracks a request's consistency guarantees while the request runs on this node.
pub struct Guard<'a> {
    guarantees: &'a Guarantees,
    execution: &'a Execution<'a>,
    /// Permission to act as the namespace's home region, if the request needs it.
    home: Option<HomeClaim>,
    /// Value of [`Replicas::replica_generation`] when the guard was created. A later change in
    /// the value means that the local replica was dropped.
    replica_generation: u64,
    /// Upper bound on the staleness of the read, and the time at which it was measured.
    staleness: Option<(Duration, Instant)>,
    /// Whether the write may be concurrent with earlier writes, and must not be acknowledged.
    has_missed_majority: bool,
}

impl<'a> Guard<'a> {
    fn new(
        guarantees: &'a Guarantees,
        execution: &'a Execution<'a>,
        home: Option<HomeClaim>,
        replica_generation: u64,
    ) -> Self {
        Self {
            guarantees,
            execution,
            home,
            replica_generation,
            staleness: None,
            has_missed_majority: false,
        }
    }

    /// Routes a write to its partition leader. This node has already waited for the session's
    /// changes, but only the leader queries other regions.
    async fn route_to_leader(mut self) -> Result<RoutingDecision<'a>, RequestError> {
        let partition = self.execution.scope.single_partition();
        let leader = self.guarantees.groups.leader(partition);
        if leader == Some(self.guarantees.identity.node) {
            let quorum = &self.guarantees.global_quorum;
            if quorum.needs_majority(self.execution.request, self.execution.level) {
                // Any backlog travels while the majority is queried.
                quorum.expedite(self.execution.scope);
                Box::pin(self.order_after_majority()).await?;
            }
            Ok(RoutingDecision::Local(self))
        } else if self.execution.request.origin.node.is_some() {
            Err(RequestError::NotLeader { leader })
        } else {
            Ok(RoutingDecision::Forward(ForwardTarget::Leader))
        }
    }

    /// Returns the condition for committing the request's writes. Either partition leadership is
    /// sufficient, or this region must also be the namespace's home region.
    pub fn requirement(&self) -> WriteRequirement {
        match self.home {
            Some(_) => WriteRequirement::Home,
            None => WriteRequirement::Partition,
        }
    }

    /// Waits until the session token, consistency level and staleness bound are satisfied. Returns
    /// `Some(region)` if the request should be forwarded to another region instead.
    async fn wait(&mut self) -> Result<Option<RegionId>, RequestError> {
        let execution = self.execution;
        let request = execution.request;
        let guarantees = self.guarantees;
        let scope = execution.scope;
        let deadline = execution.deadline;
        let skips_read_index = execution.level == Some(Consistency::Eventual) || !request.accesses_records();
        if request.is_read() && skips_read_index && !guarantees.groups.is_single_node() {
            Box::pin(guarantees.replicas.wait_for_forwarded_writes(execution)).await;
        }
        if !request.accesses_records() && !is_emptiness_check(request) {
            return Ok(None);
        }
        if !request.session.is_empty() {
            // Rarely needed waits are boxed to keep this future small.
            if let Some(fallback) = Box::pin(self.wait_or_fall_back()).await? {
                return Ok(Some(fallback));
            }
            if request.is_write() {
                guarantees.sessions.observe(&request.session);
            }
        }
        if request.is_write() {
            if guarantees.local_replica.delays_writes(scope.single_partition()) {
                Box::pin(self.wait_for_recovery()).await?;
            }
            return Ok(None);
        }
        if execution.level != Some(Consistency::Eventual) && !guarantees.groups.is_single_node() {
            let replicas = &guarantees.replicas;
            let catching_up = Box::pin(replicas.catch_up_for_client(scope, Some(execution.admission)));
            let caught_up = timeout_at(deadline, catching_up).await;
            let timed_out =
                |_| execution.timeout_error("this node did not catch up with the rest of its region");
            caught_up.map_err(timed_out)??;
        }
        if !skips_read_index && !request.namespace.is_system() && guarantees.lost_writes.is_unverified(scope)
        {
            Box::pin(guarantees.lost_writes.wait(execution)).await?;
        }
        if execution.level == Some(Consistency::GlobalQuorum) {
            self.catch_up_with_majority().await?;
        }
        let staleness = guarantees.staleness.wait_for_staleness(execution).await?;
        self.staleness = staleness.map(|staleness| (staleness, Instant::now()));
        Ok(None)
    }

    async fn wait_for_recovery(&self) -> Result<(), RequestError> {
        let execution = self.execution;
        let local_replica = &self.guarantees.local_replica;
        let recovered = local_replica.wait_until_writable(execution.scope.single_partition());
        let reason = "this node has just started and did not catch up with other regions";
        let recovered = timeout_at(execution.deadline, recovered).await;
        recovered.map_err(|_| execution.timeout_error(reason))
    }

    /// Applies the writes that a majority has acknowledged, so that this write replaces them and its
    /// precondition observes them (decision 0106).
    async fn order_after_majority(&mut self) -> Result<(), RequestError> {
        let execution = self.execution;
        let request = execution.request;
        let Action::Write(transaction) = &request.action else {
            return Ok(());
        };
        if transaction.is_conditional() || self.guarantees.namespaces.is_lock_decision(request) {
            return self.catch_up_with_majority().await;
        }
        inject_bug!(SkipWriteQuorum, return Ok(()));
        if request.is_pin() || !transaction.replaces_values() {
            return Ok(());
        }
        if transaction.idempotency.is_some() {
            // A retry would acknowledge the stored outcome, so the write must not run out of order.
            // An earlier attempt may have committed.
            let caught_up = self.catch_up_with_majority().await;
            return caught_up.map_err(|_| RequestError::TimedOut {
                reason: format!(
                    "a majority of regions did not respond within {} ms: retry with the same \
                     idempotency key",
                    request.timeout.as_millis()
                ),
                committed: Committed::Unknown,
            });
        }
        let until = execution.deadline - LOCAL_COMMIT_TIME.min(execution.remaining() / 3);
        let caught_up = timeout_at(until, self.catch_up_with_majority()).await;
        self.has_missed_majority = !matches!(caught_up, Ok(Ok(())));
        Ok(())
    }

    async fn catch_up_with_majority(&self) -> Result<(), RequestError> {
        let execution = self.execution;
        // The request occupies a stream to each node of the other regions.
        let _permit = Box::pin(execution.acquire(Queue::RegionQueries, 1)).await?;
        let quorum = &self.guarantees.global_quorum;
        let catching_up = Box::pin(quorum.catch_up_with_majority(execution.scope));
        let reason = "this region did not catch up with a majority of regions";
        let caught_up = timeout_at(execution.deadline, catching_up).await;
        caught_up.map_err(|_| execution.timeout_error(reason))
    }

    /// Waits until the session's changes are applied locally, or returns a region that can serve
    /// the request instead.
    async fn wait_or_fall_back(&self) -> Result<Option<RegionId>, RequestError> {
        let execution = self.execution;
        let request = execution.request;
        let scope = execution.scope;
        let deadline = execution.deadline;
        let sessions = &self.guarantees.sessions;
        let local = self.guarantees.identity.region;
        // A request that requires the home region cannot fall back.
        let may_fall_back =
            request.may_serve_remotely && request.origin.region.is_none() && self.home.is_none();
        let mut until = if may_fall_back {
            deadline.min(execution.started_at + FALLBACK_TIMEOUT)
        } else {
            deadline
        };
        let mut waiting =
            std::pin::pin!(sessions.wait_for_session(scope, &request.session, Some(execution.admission)));
        let missing = loop {
            if timeout_at(until, waiting.as_mut()).await.is_ok() {
                // The wait also ends if the replica is dropped. Reads are revalidated afterward,
                // but a write would run without its causal dependencies.
                if request.is_write()
                    && self.guarantees.replicas.replica_generation(scope) != Some(self.replica_generation)
                {
                    return Err(RequestError::unavailable(
                        "this node dropped its replica while waiting for the session's changes: try again",
                    ));
                }
                return Ok(None);
            }
            let missing = sessions.missing_session_regions(scope, &request.session);
            if until == deadline {
                break missing;
            }
            let fallback = missing.iter().find(|other| **other != local);
            if fallback.is_some() {
                return Ok(fallback.copied());
            }
            // Only local changes are missing, and no other region would have them sooner.
            until = deadline;
        };
        if missing.is_empty() {
            return Err(execution.timeout_error("the session's changes were not confirmed on this node"));
        }
        let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
        Err(execution.timeout_error(&format!(
            "the session's changes from {} were not confirmed on this node",
            names.join(", ")
        )))
    }

    /// Returns whether a read must be retried because the local replica was dropped while it ran.
    ///
    /// # Errors
    /// Fails if this node cannot retry: another node forwarded the request, or the deadline has
    /// passed.
    fn has_lost_replica(&self) -> Result<bool, RequestError> {
        let execution = self.execution;
        let replicas = &self.guarantees.replicas;
        let scope = execution.scope;
        // Writes need no check, because they succeed only on the leader.
        if !execution.request.is_read() || replicas.replica_generation(scope) == Some(self.replica_generation)
        {
            return Ok(false);
        }
        if execution.request.origin.node.is_some() {
            return Err(RequestError::NotHeld(Box::new(replicas.not_held(scope))));
        }
        if execution.remaining().is_zero() {
            return Err(execution.timeout_error(
                "this node dropped its replica during the read and could not retry on another node",
            ));
        }
        Ok(true)
    }

    /// Completes the consistency checks after execution and attaches the updated session token.
    ///
    /// Returns `None` if the request must be retried because the home region moved, the replica was
    /// dropped or the leader changed. Nothing was written in that case.
    pub async fn finish(
        self,
        result: Result<QueryResult, RequestError>,
    ) -> Result<Option<QueryOutput>, RequestError> {
        let finished = self.confirm(result).await;
        if self.has_lost_replica()? {
            return Ok(None);
        }
        finished
    }

    async fn confirm(
        &self,
        result: Result<QueryResult, RequestError>,
    ) -> Result<Option<QueryOutput>, RequestError> {
        let execution = self.execution;
        let sessions = &self.guarantees.sessions;
        let request = execution.request;
        let scope = execution.scope;
        let quorum = &self.guarantees.global_quorum;
        let has_time = !execution.remaining().is_zero();
        let result = match result {
            Err(RequestError::NotHome(_)) if has_time => return Ok(None),
            // For a forwarded request, the forwarding node finds the new leader.
            Err(RequestError::NotLeader { .. }) if has_time && request.origin.node.is_none() => {
                return Ok(None);
            }
            result => result?,
        };
        let mut session = if request.is_write() {
            sessions.session_after_write(scope)?
        } else {
            sessions.session_after_read(scope)?
        };
        session.merge(&request.session);
        if let QueryResult::Written(written) = &result {
            if written.outcome.is_ok() && quorum.needs_majority(request, execution.level) {
                let replicating = Box::pin(quorum.wait_for_majority(scope, written));
                if self.has_missed_majority || timeout_at(execution.deadline, replicating).await.is_err() {
                    return Err(RequestError::TimedOut {
                        reason: format!(
                            "the write is durable in this region and will be replicated to all \
                             others, but a majority has not confirmed it within {} ms",
                            request.timeout.as_millis()
                        ),
                        committed: Committed::Locally {
                            version: written.version(),
                            session: sessions.encode_session(&session),
                        },
                    });
                }
            }
        } else if let Some(home @ HomeClaim::Versioned(_)) = &self.home {
            let claims = &self.guarantees.home_claims;
            let confirming = Box::pin(claims.is_still_home(execution, home));
            let confirmed = timeout_at(execution.deadline, confirming).await;
            let timed_out =
                |_| execution.timeout_error("this region could not confirm that it is still the home region");
            if !confirmed.map_err(timed_out)?? {
                if !execution.remaining().is_zero() {
                    return Ok(None);
                }
                let detail = "the home region of the namespace moved during the read";
                return Err(RequestError::NotHome(detail.to_owned()));
            }
        }
        // The result is at least as fresh as the data at the time of measurement. Round up so that
        // freshness is never overstated.
        let staleness_ms = self.staleness.map(|(staleness, measured)| {
            let age = staleness + measured.elapsed();
            u64::try_from(age.as_millis())
                .unwrap_or(u64::MAX)
                .saturating_add(1)
        });
        Ok(Some(QueryOutput {
            value: result,
            session,
            staleness_ms,
            footprint: sessions.read_footprint(request, scope),
            policy: execution.policy(&self.guarantees.namespaces),
        }))
    }
}
