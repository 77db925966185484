//! Enforces a request's consistency guarantees before and after it runs on this node: consistency
//! level, session token, staleness bound and home region.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::pools::Queue;
use crate::catalog::homes::NotHome;
use crate::coordinator::forward::{RegionRoute, Target};
use crate::coordinator::local_guarantees::{HomeClaim, ResyncPending};
use crate::coordinator::{Execution, POLL_INTERVAL, QueryOutput};
use crate::model::errors::{Committed, RegionError};
use crate::model::ids::RegionId;
use crate::model::partition_set::PartitionScope;
use crate::model::request::{Action, Query};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::region::WriteRequirement;

/// Maximum wait for the changes covered by a session token. After this time, the request is
/// forwarded to another region if it allows remote execution.
const FALLBACK_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum wait for the region's latest namespace configuration before a request is forwarded to
/// the cached home region.
const CONFIG_REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// Polling interval while a read waits for the local data to become fresh enough for its staleness
/// bound.
const STALENESS_POLL: Duration = Duration::from_millis(5);

/// The routing decision for a request.
pub(super) enum RoutingDecision<'a> {
    /// Execute on this node.
    Local(Guard<'a>),
    /// Forward to another node or region.
    Forward(Target),
}

/// The location of a namespace's home region.
enum Home {
    Local(HomeClaim),
    Remote(RegionId),
}

/// Tracks a request's consistency guarantees while the request runs on this node.
pub(super) struct Guard<'a> {
    execution: &'a Execution<'a>,
    /// Permission to act as the namespace's home region, if the request needs it.
    home: Option<HomeClaim>,
    /// Value of [`replica_generation`](crate::coordinator::LocalRegion::replica_generation) when
    /// the guard was created. A later change in the value means that the local replica was dropped.
    replica_generation: u64,
    /// Upper bound on the staleness of the read, and the time at which it was measured.
    staleness: Option<(Duration, Instant)>,
}

impl<'a> Guard<'a> {
    /// Routes a request. If it runs on this node, waits until its consistency requirements are met.
    pub(super) async fn enter(execution: &'a Execution<'a>) -> Result<RoutingDecision<'a>, RegionError> {
        let (region, request, scope) = (execution.region, execution.request, execution.scope);
        let namespaces = &region.context().namespaces;
        let to_region = |route| Ok(RoutingDecision::Forward(Target::Region(route)));
        let to_authority = |route| Ok(RoutingDecision::Forward(Target::Authority(route)));
        let other = request.region.filter(|other| *other != region.region());
        loop {
            // Check for a resync first, because the namespace configuration itself may still be
            // missing.
            if let Some(fallback) = execution.wait_for_resync().await? {
                return to_region(RegionRoute::new(
                    other.unwrap_or(fallback),
                    "the fallback region during this region's resync",
                ));
            }
            if let Some(route) = region.configuration_route(request) {
                return to_region(route);
            }
            // Strong requests go to the home region, as do writes to namespaces in home-write mode.
            // Data that belongs to one region is read where it is written.
            let follows_writes = request.is_write() || request.region.is_some();
            let is_for_home = execution.level == Some(Consistency::Strong)
                || (follows_writes && namespaces.read(&request.namespace, |config| config.writes_at_home));
            let mut home = None;
            if is_for_home {
                match Box::pin(execution.enter_home()).await? {
                    Home::Local(at_home) => home = Some(at_home),
                    Home::Remote(region) => {
                        return to_authority(RegionRoute::new(region, "the home region of the namespace"));
                    }
                }
            } else if let Some(other) = other {
                let route = RegionRoute::new(other, "which owns the multipart upload");
                return to_authority(route.with_advice("try again, or restart the upload in another region"));
            }
            let Some(replica_generation) = region.replica_generation(scope) else {
                if region.pending_resync(scope).is_some() {
                    continue;
                }
                return match request.origin.node {
                    Some(_) => Err(RegionError::NotHeld(Box::new(region.not_held(scope)))),
                    None => Ok(RoutingDecision::Forward(Target::Nodes)),
                };
            };
            let mut guard = Self {
                execution,
                home,
                replica_generation,
                staleness: None,
            };
            match guard.wait().await {
                Ok(None) if !request.is_write() => return Ok(RoutingDecision::Local(guard)),
                Ok(None) => return guard.route_to_leader(),
                Ok(Some(region)) => {
                    return to_region(RegionRoute::new(
                        region,
                        "a region that has the session's changes",
                    ));
                }
                Err(_) if guard.has_lost_replica()? => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Routes a write to its partition leader. This node has already waited for the write's
    /// consistency requirements, so the leader can execute the write immediately.
    fn route_to_leader(self) -> Result<RoutingDecision<'a>, RegionError> {
        let context = self.execution.region.context();
        let leader = context.groups.leader(self.execution.scope.single_partition());
        if leader == Some(context.identity.node) {
            Ok(RoutingDecision::Local(self))
        } else if self.execution.request.origin.node.is_some() {
            Err(RegionError::NotLeader { leader })
        } else {
            Ok(RoutingDecision::Forward(Target::Leader))
        }
    }

    /// Returns the condition for committing the request's writes. Either partition leadership is
    /// sufficient, or this region must also be the namespace's home region.
    pub(super) fn reliance(&self) -> WriteRequirement {
        match self.home {
            Some(_) => WriteRequirement::Home,
            None => WriteRequirement::Partition,
        }
    }

    /// Waits until the session token, consistency level and staleness bound are satisfied. Returns
    /// `Some(region)` if the request should be forwarded to another region instead.
    async fn wait(&mut self) -> Result<Option<RegionId>, RegionError> {
        let (execution, request) = (self.execution, self.execution.request);
        let (region, scope, deadline) = (execution.region, execution.scope, execution.deadline);
        if !request.accesses_records() {
            return Ok(None);
        }
        if !request.session.is_empty() {
            // Rarely needed waits are boxed to keep this future small.
            if let Some(fallback) = Box::pin(self.wait_or_fall_back()).await? {
                return Ok(Some(fallback));
            }
            if request.is_write() {
                region.observe(&request.session);
            }
        }
        if let Action::Write(transaction) = &request.action {
            if region
                .context()
                .local_replica
                .delays_writes(scope.single_partition())
            {
                Box::pin(self.wait_for_recovery()).await?;
            }
            // The condition must see every write that was acknowledged at `global_quorum`.
            if transaction.is_conditional() && region.needs_majority(request, execution.level) {
                self.catch_up_with_majority().await?;
            }
            return Ok(None);
        }
        if execution.level != Some(Consistency::Eventual) && !region.context().groups.is_single_node() {
            let catching_up = Box::pin(region.catch_up_for_client(scope, Some(execution.admission)));
            let caught_up = timeout_at(deadline, catching_up).await;
            let timed_out =
                |_| execution.timeout_error("this node did not catch up with the rest of its region");
            caught_up.map_err(timed_out)??;
        }
        if execution.level == Some(Consistency::GlobalQuorum) {
            self.catch_up_with_majority().await?;
        }
        let staleness = self.wait_for_staleness().await?;
        self.staleness = staleness.map(|staleness| (staleness, Instant::now()));
        Ok(None)
    }

    async fn wait_for_recovery(&self) -> Result<(), RegionError> {
        let execution = self.execution;
        let recovered = async {
            while execution
                .region
                .context()
                .local_replica
                .delays_writes(execution.scope.single_partition())
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        let reason = "this node has just started and did not catch up with other regions";
        let recovered = timeout_at(execution.deadline, recovered).await;
        recovered.map_err(|_| execution.timeout_error(reason))
    }

    async fn catch_up_with_majority(&self) -> Result<(), RegionError> {
        let execution = self.execution;
        // The request occupies a stream to each node of the other regions.
        let _permit = Box::pin(execution.acquire(Queue::ForwardedRequests, 1)).await?;
        let catching_up = Box::pin(execution.region.catch_up_with_majority(execution.scope));
        let reason = "this region did not catch up with a majority of regions";
        let caught_up = timeout_at(execution.deadline, catching_up).await;
        caught_up.map_err(|_| execution.timeout_error(reason))
    }

    /// Waits until the session's changes are applied locally, or returns a region that can serve
    /// the request instead.
    async fn wait_or_fall_back(&self) -> Result<Option<RegionId>, RegionError> {
        let (execution, request) = (self.execution, self.execution.request);
        let (region, scope, deadline) = (execution.region, execution.scope, execution.deadline);
        // A request that requires the home region cannot fall back.
        let may_fall_back =
            request.may_serve_remotely && request.origin.region.is_none() && self.home.is_none();
        let mut until = if may_fall_back {
            deadline.min(execution.started_at + FALLBACK_TIMEOUT)
        } else {
            deadline
        };
        let mut waiting =
            std::pin::pin!(region.wait_for_session(scope, &request.session, Some(execution.admission)));
        let missing = loop {
            if timeout_at(until, waiting.as_mut()).await.is_ok() {
                // The wait also ends if the replica is dropped. Reads are revalidated afterward,
                // but a write would run without its causal dependencies.
                if request.is_write() && region.replica_generation(scope) != Some(self.replica_generation) {
                    return Err(RegionError::unavailable(
                        "this node dropped its replica while waiting for the session's changes: try again",
                    ));
                }
                return Ok(None);
            }
            let missing = region.missing_session_regions(scope, &request.session);
            if until == deadline {
                break missing;
            }
            let fallback = missing.iter().find(|other| **other != region.region());
            if fallback.is_some() {
                return Ok(fallback.copied());
            }
            // Only local changes are missing, and no other region would have them sooner.
            until = deadline;
        };
        let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
        Err(execution.timeout_error(&format!(
            "the session's changes from {} were not confirmed on this node",
            names.join(", ")
        )))
    }

    /// Waits until the staleness bound, if any, is met. Returns the current staleness, or `None` if
    /// it is unknown.
    async fn wait_for_staleness(&self) -> Result<Option<Duration>, RegionError> {
        let execution = self.execution;
        loop {
            let staleness = execution.region.staleness(execution.scope);
            // Re-read the bound on each iteration, because the region may become degraded during
            // the wait.
            let Some((bound, setting)) = self.staleness_bound() else {
                return Ok(staleness);
            };
            // The comparison is strict because the response rounds staleness up to whole
            // milliseconds.
            if staleness.is_some_and(|staleness| staleness < bound) {
                return Ok(staleness);
            }
            let remaining = execution.remaining();
            if remaining.is_zero() {
                let current = staleness.map_or("unknown since this node started".to_owned(), |staleness| {
                    format!("up to {} ms", staleness.as_millis())
                });
                return Err(RegionError::unavailable(format!(
                    "data in this region may be staler than the {} ms allowed by {setting}: \
                     staleness is {current}; try another region, or allow more with \
                     Atoll-Max-Staleness-Ms",
                    bound.as_millis()
                )));
            }
            sleep(STALENESS_POLL.min(remaining)).await;
            execution.admission.throttle().await;
        }
    }

    /// Returns the staleness bound and the name of the setting that imposes it. The region's
    /// default bound does not apply to `global_quorum` and `strong` reads, which consult other
    /// regions.
    fn staleness_bound(&self) -> Option<(Duration, &'static str)> {
        let request = self.execution.request;
        if let Action::Read(Query::Barrier { .. }) = request.action {
            return None;
        }
        if let Some(bound) = request.staleness_max {
            return Some((bound, "Atoll-Max-Staleness-Ms"));
        }
        match self.execution.level {
            Some(Consistency::Eventual | Consistency::LocalQuorum) => {
                let allowance = self.execution.region.staleness_allowance();
                allowance.map(|bound| (bound, "this region's max_staleness_ms"))
            }
            _ => None,
        }
    }

    /// Returns whether a read must be retried because the local replica was dropped while it ran.
    ///
    /// # Errors
    /// Fails if this node cannot retry: another node forwarded the request, or the deadline has
    /// passed.
    fn has_lost_replica(&self) -> Result<bool, RegionError> {
        let execution = self.execution;
        let (region, scope) = (execution.region, execution.scope);
        // Writes need no check, because they succeed only on the leader.
        if !execution.request.is_read() || region.replica_generation(scope) == Some(self.replica_generation) {
            return Ok(false);
        }
        if execution.request.origin.node.is_some() {
            return Err(RegionError::NotHeld(Box::new(region.not_held(scope))));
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
    pub(super) async fn finish(
        self,
        result: Result<QueryResult, RegionError>,
    ) -> Result<Option<QueryOutput>, RegionError> {
        let finished = self.confirm(result).await;
        if self.has_lost_replica()? {
            return Ok(None);
        }
        finished
    }

    async fn confirm(
        &self,
        result: Result<QueryResult, RegionError>,
    ) -> Result<Option<QueryOutput>, RegionError> {
        let execution = self.execution;
        let (region, request, scope) = (execution.region, execution.request, execution.scope);
        let has_time = !execution.remaining().is_zero();
        let result = match result {
            Err(RegionError::NotHome(_)) if has_time => return Ok(None),
            // For a forwarded request, the forwarding node finds the new leader.
            Err(RegionError::NotLeader { .. }) if has_time && request.origin.node.is_none() => {
                return Ok(None);
            }
            result => result?,
        };
        let mut session = region.current_session(scope, request.is_write())?;
        session.merge(&request.session);
        if let QueryResult::Written(written) = &result {
            if written.outcome.is_ok() && region.needs_majority(request, execution.level) {
                let replicating = Box::pin(region.wait_for_majority(scope));
                if timeout_at(execution.deadline, replicating).await.is_err() {
                    return Err(RegionError::TimedOut {
                        reason: format!(
                            "the write is durable in this region and will be replicated to all \
                             others, but a majority has not confirmed it within {} ms",
                            request.timeout.as_millis()
                        ),
                        committed: Committed::Locally {
                            version: written.version(),
                            session: region.encode_session(&session),
                        },
                    });
                }
            }
        } else if let Some(home @ HomeClaim::Versioned(_)) = &self.home {
            let confirming = Box::pin(region.is_still_home(&request.namespace, home));
            let confirmed = timeout_at(execution.deadline, confirming).await;
            let timed_out =
                |_| execution.timeout_error("this region could not confirm that it is still the home region");
            if !confirmed.map_err(timed_out)?? {
                if !execution.remaining().is_zero() {
                    return Ok(None);
                }
                let detail = "the home region of the namespace moved during the read";
                return Err(RegionError::NotHome(detail.to_owned()));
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
            policy: execution.policy(),
        }))
    }
}

impl Execution<'_> {
    /// Waits for the resync of the request's partitions, or returns a region that can serve the
    /// request instead.
    ///
    /// Until the resync completes, this region may be missing existing records. It could wrongly
    /// report a record as absent, or treat an overwrite as the record's first write.
    async fn wait_for_resync(&self) -> Result<Option<RegionId>, RegionError> {
        let scope = match self.request.action {
            // Moving the home region involves the data in all partitions.
            Action::Configure(..) => PartitionScope::All,
            _ => self.scope,
        };
        while let Some(ResyncPending { fallback, reason }) = self.region.pending_resync(scope) {
            let remaining = self.remaining();
            if remaining.is_zero() || (self.request.origin.region.is_some() && fallback.is_some()) {
                let region = self.region.region();
                return Err(RegionError::unavailable(format!(
                    "{region} cannot serve requests yet and nothing was changed: {reason}; try \
                     another region"
                )));
            }
            if fallback.is_some() {
                return Ok(fallback);
            }
            sleep(POLL_INTERVAL.min(remaining)).await;
        }
        Ok(None)
    }

    /// Acquires permission to act as the namespace's home region, or returns the region that is the
    /// home.
    async fn enter_home(&self) -> Result<Home, RegionError> {
        let (region, request) = (self.region, self.request);
        let moved = |error: &NotHome| RegionError::NotHome(error.to_string());
        let mut may_refresh = true;
        loop {
            let error = match region.claim_home(&request.namespace, self.scope) {
                Ok(at_home) => return Ok(Home::Local(at_home)),
                Err(error) => error,
            };
            match &error {
                // Either the home moved while the request was in flight, or this region has not yet
                // learned that it is the home. The forwarding region routes the request again.
                NotHome::Elsewhere(_) | NotHome::None if request.origin.region.is_some() => {
                    return Err(moved(&error));
                }
                // The cached home region may have failed and been replaced by a forced takeover
                // that only this region has seen, so refresh the configuration. If the refresh
                // fails, try the cached home, which may still be reachable.
                NotHome::Elsewhere(home) => {
                    if !(may_refresh && self.try_refresh_configuration().await) {
                        // Part of a listing cannot be forwarded on its own. A write from another
                        // node cannot be forwarded either, because that node removed the session
                        // token that the home region needs.
                        let is_forwarded_write = request.is_write() && request.origin.node.is_some();
                        if is_forwarded_write || request.origin.partitions.is_some() {
                            return Err(moved(&error));
                        }
                        return Ok(Home::Remote(*home));
                    }
                    may_refresh = false;
                }
                NotHome::TakingOver { .. } | NotHome::Recovering(_) if !self.remaining().is_zero() => {
                    sleep(POLL_INTERVAL).await;
                }
                NotHome::TakingOver { .. } | NotHome::Recovering(_) => {
                    return Err(RegionError::unavailable(error.to_string()));
                }
                // Another node in this region may already have the home region setting.
                NotHome::None if may_refresh => {
                    may_refresh = false;
                    let catching_up = region.catch_up_with_configuration(&request.namespace);
                    let caught_up = timeout_at(self.deadline, catching_up).await;
                    let timed_out =
                        |_| self.timeout_error("this node did not receive the namespace configuration");
                    caught_up.map_err(timed_out)??;
                }
                NotHome::None => return Err(RegionError::Invalid(error.to_string())),
            }
        }
    }

    /// Tries briefly to catch up with the region's latest namespace configuration. Returns whether
    /// that succeeded.
    async fn try_refresh_configuration(&self) -> bool {
        let catching_up = self.region.catch_up_with_configuration(&self.request.namespace);
        let until = self.deadline.min(Instant::now() + CONFIG_REFRESH_TIMEOUT);
        matches!(timeout_at(until, catching_up).await, Ok(Ok(())))
    }
}
