//! Locates a namespace's home region for the requests that must run there.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{HomeRequestGuard, Homes, NotHome};
use atoll_cluster::state::{GroupTable, NodeIdentity, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::Decider;
use atoll_core::model::objects::bucket::BucketChange;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::Version;
use atoll_core::model::request::{Action, Request};
use atoll_core::model::security::Principal;
use atoll_runtime::wait::ChangeWaiter;
use tokio::time::{Instant, timeout_at};

use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::routing::regions::RegionRoute;

/// Maximum wait for the region's latest namespace configuration before a request is forwarded to
/// the cached home region.
const CONFIG_REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The location of a namespace's home region.
pub(crate) enum Home {
    Local(HomeClaim),
    Remote(RegionId),
    /// The namespace has no home region, and the request may assign one.
    Unassigned,
}

/// Permission to act as a namespace's home region.
#[derive(Debug)]
pub(crate) enum HomeClaim {
    /// A claim backed by a guard, used in single-node regions. The claim stays valid while the
    /// guard is held, because a handover waits until all guards are dropped.
    Held { _guard: HomeRequestGuard },
    /// An optimistic claim, used in multi-node regions. Holds the cached version of the home region
    /// setting at the time of the claim.
    ///
    /// The cache can be stale, so the partition leader rechecks writes
    /// ([`WriteRequirement::Home`](atoll_replication::multiraft::WriteRequirement::Home)), and reads are rechecked
    /// after they run ([`HomeClaims::is_still_home`]).
    Versioned(Option<Version>),
}

/// Grants requests permission to act as the home region, or returns the region to forward them to.
pub(crate) struct HomeClaims {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) homes: Arc<Homes>,
    pub(crate) replicas: Arc<Replicas>,
}

impl HomeClaims {
    /// Returns whether the home region must execute a request. Data that belongs to one region is
    /// read where it is written.
    pub(crate) fn is_for_home(&self, execution: &Execution<'_>) -> bool {
        let request = execution.request;
        let follows_writes = (request.is_write() && !request.is_pin()) || request.region.is_some();
        execution.level == Some(Consistency::Strong)
            || (follows_writes
                && self
                    .namespaces
                    .read(&request.namespace, |config| config.writes_at_home))
            || self.is_counter_creation(request)
    }

    /// Returns whether the cached settings send a request to another region as its home. Such a
    /// request uses no replica of this region.
    pub(crate) fn has_remote_home(&self, execution: &Execution<'_>) -> bool {
        if !self.is_for_home(execution) {
            return false;
        }
        let namespace = &execution.request.namespace;
        let home = self.namespaces.read(namespace, |config| config.home_region);
        home.is_some_and(|home| home != self.identity.region)
    }

    /// Returns whether a request needs the home region to create a bounded counter only once
    /// (decision 0104). A full restore excludes clients, and does not need the home region.
    fn is_counter_creation(&self, request: &Request) -> bool {
        inject_bug!(CreateCounterAnywhere, return false);
        request.creates_bounded_counter()
            && request.principal != Principal::Store
            // A node of version 1.0 would keep forwarding the request to the same place.
            && (request.origin.is_client() || self.peers.levels.active() >= FeatureLevel::V3)
    }

    /// Acquires permission to act as the namespace's home region, or returns the region that is the
    /// home.
    pub(crate) async fn enter_home(&self, execution: &Execution<'_>) -> Result<Home, RequestError> {
        let request = execution.request;
        let moved = |error: &NotHome| RequestError::NotHome(error.to_string());
        let mut may_refresh = true;
        let verified_by = execution.deadline - request.timeout / 4;
        let changes = || {
            self.homes
                .subscribe(&request.namespace, execution.scope)
                .or(self.peers.subscribe())
                .or_at(verified_by)
                .or_at(execution.deadline)
        };
        let mut waiter = ChangeWaiter::default();
        loop {
            let claimed = self.claim_home(&request.namespace, execution.scope);
            let error =
                match claimed.and_then(|claim| self.homes.check_verified(execution.scope).map(|()| claim)) {
                    Ok(at_home) => return Ok(Home::Local(at_home)),
                    Err(error) => error,
                };
            match &error {
                NotHome::None
                    if execution.level != Some(Consistency::Strong) && self.is_counter_creation(request) =>
                {
                    return Ok(Home::Unassigned);
                }
                // Either the home moved while the request was in flight, or this region has not yet
                // learned that it is the home. The forwarding region routes the request again.
                NotHome::Elsewhere(_) | NotHome::None if request.origin.region.is_some() => {
                    return Err(moved(&error));
                }
                // The home was evicted or has left, and its successor is about to take over.
                NotHome::Elsewhere(home) if self.peers.list().is_fenced(home) => {
                    if execution.remaining().is_zero() {
                        return Err(RequestError::unavailable(format!(
                            "{home}, the home region of the namespace, has left the cluster and \
                             its successor has not taken over yet: try again"
                        )));
                    }
                    waiter.wait(changes).await;
                    execution.admission.throttle().await;
                }
                // The cached home region may have failed and been replaced by a forced takeover
                // that only this region has seen, so refresh the configuration. If the refresh
                // fails, try the cached home, which may still be reachable.
                NotHome::Elsewhere(home) => {
                    if !(may_refresh && self.try_refresh_configuration(execution).await) {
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
                NotHome::TakingOver { .. } | NotHome::Recovering(_) if !execution.remaining().is_zero() => {
                    waiter.wait(changes).await;
                    execution.admission.throttle().await;
                }
                // Fail early, so that a forwarding region receives a definite rejection.
                NotHome::Unverified(_) if Instant::now() < verified_by => {
                    waiter.wait(changes).await;
                    execution.admission.throttle().await;
                }
                NotHome::TakingOver { .. } | NotHome::Recovering(_) | NotHome::Unverified(_) => {
                    return Err(RequestError::unavailable(error.to_string()));
                }
                // Another node in this region may already have the home region setting.
                NotHome::None if may_refresh => {
                    may_refresh = false;
                    let catching_up = self.replicas.catch_up_with_configuration(&request.namespace);
                    let caught_up = timeout_at(execution.deadline, catching_up).await;
                    let timed_out =
                        |_| execution.timeout_error("this node did not receive the namespace configuration");
                    caught_up.map_err(timed_out)??;
                }
                NotHome::None => return Err(RequestError::Invalid(error.to_string())),
            }
        }
    }

    /// Tries briefly to catch up with the region's latest namespace configuration. Returns whether
    /// that succeeded.
    async fn try_refresh_configuration(&self, execution: &Execution<'_>) -> bool {
        let catching_up = self
            .replicas
            .catch_up_with_configuration(&execution.request.namespace);
        let until = execution.deadline.min(Instant::now() + CONFIG_REFRESH_TIMEOUT);
        matches!(timeout_at(until, catching_up).await, Ok(Ok(())))
    }

    /// Acquires permission to act as a namespace's home region. Fails if this region is not the
    /// active home.
    fn claim_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<HomeClaim, NotHome> {
        if !self.groups.is_single_node() {
            // Read the version first, so that the later recheck detects a concurrent change.
            let version = self.namespaces.home_version(namespace);
            self.homes.check(namespace, scope)?;
            return Ok(HomeClaim::Versioned(version));
        }
        self.homes.check(namespace, scope)?;
        let guard = self.homes.enter(namespace);
        // Check again while holding the guard. Any handover that starts after this check waits for
        // the guard.
        self.homes.check(namespace, scope)?;
        Ok(HomeClaim::Held { _guard: guard })
    }

    /// Returns whether this region has been the namespace's home without interruption since `claim`
    /// was acquired. If so, reads made in that period are valid. Returns `false` if the home moved
    /// away, even if it has since moved back.
    pub(crate) async fn is_still_home(
        &self,
        execution: &Execution<'_>,
        claim: &HomeClaim,
    ) -> Result<bool, RequestError> {
        let HomeClaim::Versioned(version) = claim else {
            return Ok(true);
        };
        let namespace = &execution.request.namespace;
        // Checked first, because a verification during the wait would not cover the read.
        let was_verified = self.homes.check_verified(execution.scope).is_ok();
        self.replicas.catch_up_with_configuration(namespace).await?;
        if !was_verified || self.homes.check_verified(execution.scope).is_err() {
            return Ok(false);
        }
        // Compare versions rather than regions. The home may have moved away and back, with writes
        // elsewhere in between.
        Ok(self.namespaces.home_version(namespace) == *version)
    }

    /// Returns the route to the home region for a configuration change, if that is not this region.
    ///
    /// Returns `None` for other requests, for forced changes, for bindings, and for changes that
    /// another region has already forwarded.
    pub(crate) fn configuration_route(&self, request: &Request) -> Option<RegionRoute> {
        let Action::Configure(change, _) = &request.action else {
            return None;
        };
        if change.is_forced || change.binding.is_some() || request.origin.region.is_some() {
            return None;
        }
        let current = self.namespaces.get(&request.namespace);
        let home = current.home_region?;
        // Tools such as rclone create their bucket before every upload. Reporting locally that the
        // bucket exists lets them upload during a partition.
        if matches!(change.bucket.as_deref(), Some(BucketChange::Create(_)))
            && current.bucket.is_some()
            && self
                .peers
                .region(&home)
                .is_some_and(|peer| self.peers.is_down(peer))
        {
            return None;
        }
        (home != self.identity.region).then(|| Decider::Home(home).into())
    }
}
