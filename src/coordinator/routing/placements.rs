//! Runs metadata requests in any engine, on this node or in a region of the engine's placement.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_cluster::metadata::AccessCatalog;
use atoll_cluster::metadata::namespaces::{NamespaceCatalog, object_lock_error};
use atoll_cluster::rpc::{Rpc, broadcast, calls};
use atoll_cluster::state::PeerRegions;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::cluster::placement::{PlacementName, PlacementRecord};
use atoll_core::model::ids::{Namespace, RegionId, Tenant};
use atoll_core::model::namespaces::{
    Assignment, BindingChange, BindingState, Location, NamespaceChange, location_name,
};
use atoll_core::model::objects::bucket::BucketChange;
use atoll_core::model::request::{Action, Origin, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{BackReference, Clock as _, ClusterClock};
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use tokio::time::{Instant, timeout};

use crate::cluster::RegionListManager;
use crate::request::{Executor, system_query};
use crate::routing::regions::RegionRoute;

/// Maximum wait for a placement's part of a listing. Allows for intercontinental round trips.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects the engines of one node. The catalogs and peers are those of the global engine.
pub struct PlacementRouter {
    pub region: RegionId,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    /// Weak, because every executor refers to the router.
    pub engines: RwLock<BTreeMap<Location, BackReference<Executor>>>,
    pub membership: OnceLock<BackReference<RegionListManager>>,
}

impl PlacementRouter {
    /// Makes an engine of this node available.
    pub fn register(&self, location: impl Into<Location>, executor: &Arc<Executor>) {
        self.engines
            .write()
            .insert(location.into(), BackReference::new(executor));
    }

    pub fn unregister(&self, placement: PlacementName) {
        self.engines.write().remove(&Some(placement));
    }

    /// Returns whether the cluster has, or recently had, placements or bindings.
    pub fn is_used(&self) -> bool {
        self.peers.has_placements() || self.namespaces.bindings.is_used()
    }

    /// Returns `false` if a placement was deleted or has lost all of its regions.
    pub(crate) fn may_have_data(&self, placement: PlacementName) -> bool {
        let found = self.peers.list().placement(&placement);
        found.is_some_and(|placement| placement.linked().next().is_some())
    }

    /// Fetches the latest definitions of the placements from a majority of regions.
    pub async fn refresh(&self, deadline: Instant) -> Result<(), RequestError> {
        let membership = self
            .membership
            .get()
            .and_then(BackReference::upgrade)
            .ok_or_else(|| unreachable_error(None))?;
        membership.latest_list(deadline).await.map(drop)
    }

    pub fn exists(&self, placement: PlacementName) -> bool {
        self.peers.list().placement(&placement).is_some()
    }

    /// Returns the regions that serve a placement, or none if the placement does not exist.
    pub fn regions(&self, placement: PlacementName) -> Vec<RegionId> {
        self.peers
            .list()
            .placement(&placement)
            .into_iter()
            .flat_map(PlacementRecord::serving_regions)
            .collect()
    }

    /// Returns the executor of an engine, if this node serves the engine's requests.
    pub fn local(&self, location: Location) -> Option<Arc<Executor>> {
        let executor = self.engines.read().get(&location)?.upgrade();
        executor.filter(|_| location.is_none_or(|name| self.regions(name).contains(&self.region)))
    }

    /// Waits until this node has the bindings that changed while it was down.
    pub async fn catch_up(&self) -> Result<(), RequestError> {
        let global = self.local(None).ok_or_else(|| unreachable_error(None))?;
        if global.groups.has_current_configurations() {
            return Ok(());
        }
        let limit = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let caught_up = timeout(limit, Box::pin(global.settings_store.catch_up())).await;
        caught_up.map_err(|_| {
            RequestError::unavailable(
                "this node has just started and did not receive the placements of namespaces: \
                 nothing was changed; try again",
            )
        })?
    }

    /// Executes an authorized request in an engine. Only requests for settings and usage can run
    /// in another region. The session token is ignored, because it belongs to one engine.
    pub fn execute<'a>(
        &'a self,
        location: Location,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<QueryResult, RequestError>> {
        Box::pin(async move {
            let request = Request {
                session: SessionToken::default(),
                origin: Origin::default(),
                ..request.clone()
            };
            match (self.local(location), location) {
                (Some(executor), _) => self.execute_locally(&executor, request).await,
                (None, Some(placement)) => self.execute_remotely(placement, request).await,
                (None, None) => Err(unreachable_error(None)),
            }
        })
    }

    pub async fn execute_locally(
        &self,
        executor: &Executor,
        mut request: Request,
    ) -> Result<QueryResult, RequestError> {
        let admission = match request.principal {
            Principal::Store => executor.admitter.admit_unlimited()?,
            principal => executor
                .admitter
                .admit(0, self.access.usage(principal).as_ref())?,
        };
        // A resyncing engine forwards the request to another region.
        request.principal = forwardable(request.principal);
        Ok(Box::pin(executor.execute(&request, &admission))
            .await
            .result?
            .value)
    }

    async fn execute_remotely(
        &self,
        placement: PlacementName,
        mut request: Request,
    ) -> Result<QueryResult, RequestError> {
        if !self.exists(placement) {
            return Err(unknown_placement(placement));
        }
        request.principal = forwardable(request.principal);
        let started_at = Instant::now();
        let mut last_error = unreachable_error(Some(placement));
        let mut regions = self.regions(placement);
        regions.sort_by_cached_key(|region| {
            let peer = self.peers.region(region);
            !peer.is_some_and(|peer| peer.is_reachable(self.clock.tick(), self.peers.timeout_ms()))
        });
        for region in regions {
            let route = RegionRoute::new(region, format!("which serves placement {placement}"));
            for connection in self.peers.connections(&region) {
                let attempt = Box::new(request.after(started_at.elapsed()));
                let remaining = attempt.timeout;
                let call = calls::ExecuteIn(placement, attempt).encode();
                let response = route.call(connection.as_ref(), call, remaining).await;
                match response.and_then(Option::transpose) {
                    Ok(Some(result)) => return Ok(result),
                    Ok(None) => {}
                    Err(
                        error @ RequestError::Unavailable {
                            outcome_unknown: false,
                            ..
                        },
                    ) => last_error = error,
                    Err(error) => return Err(error),
                }
            }
        }
        Err(last_error)
    }

    /// Runs a query in every placement that has namespaces of `tenant`, or any namespaces. The
    /// result for an unavailable placement is `None`.
    pub async fn survey(
        &self,
        tenant: Option<Tenant>,
        query: Query,
    ) -> Vec<(PlacementName, Option<QueryResult>)> {
        let request = &Request {
            timeout: SURVEY_TIMEOUT,
            ..system_query(query)
        };
        let placements = self.namespaces.bindings.placements(tenant);
        let queries = broadcast(placements, |name| async move {
            self.execute(Some(name), request).await.ok()
        });
        queries.all().await
    }

    /// Checks that no engine has a bucket of `tenant` with Object Lock.
    ///
    /// # Errors
    /// Returns a conflict that names such a bucket. Otherwise fails if a placement cannot respond.
    pub async fn check_no_object_lock(&self, tenant: Option<Tenant>) -> Result<(), RequestError> {
        if self.is_used() {
            self.catch_up().await?;
        }
        let mut summaries = Vec::from_iter(self.namespaces.summaries(tenant));
        let mut result = Ok(());
        for (placement, found) in self.survey(tenant, Query::Summaries(tenant)).await {
            match found {
                Some(QueryResult::Summaries(found)) => summaries.extend(found),
                _ if !self.exists(placement) => {}
                _ if !self.may_have_data(placement) => {
                    result = Err(RequestError::unavailable(format!(
                        "placement {placement} was evicted with its last region, whose disks may hold \
                         locked versions: to abandon them, run `atoll placement delete {placement}`"
                    )));
                }
                _ => {
                    result = Err(RequestError::unavailable(format!(
                        "placement {placement} is unreachable and may have a bucket with Object Lock: \
                         try again when one of its regions is reachable"
                    )));
                }
            }
        }
        let locked = summaries
            .iter()
            .find(|(name, summary)| name.tenant() == tenant && summary.has_object_lock());
        locked.map_or(result, |(bucket, _)| Err(object_lock_error(bucket)))
    }

    /// Checks that a region may be removed from a placement without shipping its writes. The region
    /// then deletes its copy, which can hold the only replica of a locked version.
    ///
    /// # Errors
    /// Fails if the placement has a bucket with Object Lock, or does not respond.
    pub async fn check_forced_removal(&self, placement: PlacementName) -> Result<(), RequestError> {
        let advice = "use `atoll region evict`, which does not delete the region's files";
        match self.locked_bucket(placement).await {
            Ok(None) => Ok(()),
            Ok(Some(bucket)) => Err(RequestError::Conflict(format!(
                "a forced removal from placement {placement} could delete locked versions, because the \
                 bucket {bucket} has Object Lock enabled: {advice}"
            ))),
            Err(_) => Err(RequestError::unavailable(format!(
                "placement {placement} did not respond and may have a bucket with Object Lock: try \
                 again, or {advice}"
            ))),
        }
    }

    /// Checks that `region` does not serve the last copy of a bucket with Object Lock. A region
    /// that does not respond passes, because a lost region must remain evictable.
    pub async fn check_eviction(&self, region: RegionId) -> Result<(), RequestError> {
        for placement in self.peers.list().placements() {
            let name = placement.id.name;
            if placement.has_last_copy_in(region)
                && let Ok(Some(bucket)) = self.locked_bucket(name).await
            {
                return Err(RequestError::Conflict(format!(
                    "region {region} has the last copy of the bucket {bucket}, which has Object Lock \
                     enabled: first run `atoll placement add-region {name} REGION`"
                )));
            }
        }
        Ok(())
    }

    /// Returns any bucket of a placement that has Object Lock.
    async fn locked_bucket(&self, placement: PlacementName) -> Result<Option<Namespace>, RequestError> {
        self.catch_up().await?;
        if self.namespaces.bindings.bound_to(placement).is_empty() || !self.may_have_data(placement) {
            return Ok(None);
        }
        let query = Request {
            timeout: SURVEY_TIMEOUT,
            ..system_query(Query::Summaries(None))
        };
        let found = self.execute(Some(placement), &query).await?.into_summaries()?;
        let locked = found.into_iter().find(|(_, summary)| summary.has_object_lock());
        Ok(locked.map(|(bucket, _)| bucket))
    }

    /// Returns the location for a namespace that is configured without naming a placement: the
    /// tenant's default if the namespace is new, and otherwise its current location.
    pub async fn default_location(&self, namespace: &Namespace) -> Result<Location, RequestError> {
        let current = self.namespaces.binding(namespace).location();
        let allowed = self.namespaces.bindings.allowed(namespace);
        let default = allowed.first().copied().unwrap_or(current);
        if default == current || !allowed.contains(&current) {
            return Ok(default);
        }
        if current.is_some() || self.namespaces.is_configured(namespace) {
            return Ok(current);
        }
        let request = system_query(Query::Namespaces(Some(namespace.clone())));
        let found = self.execute(None, &request).await?.into_namespaces()?;
        Ok(default.filter(|_| !found.get(namespace).is_some_and(|usage| usage.has_data())))
    }

    /// Returns this node's view of the binding of a namespace or tenant.
    pub async fn state(&self, namespace: &Namespace) -> Result<BindingState, RequestError> {
        self.catch_up().await?;
        Ok(self.namespaces.bindings.read(namespace, BindingState::clone))
    }

    /// Binds the namespace of an authorized request to `location`, without executing the request.
    /// A caller that uses [`Self::default_location`] must read `state` first.
    ///
    /// # Errors
    /// Fails with `Conflict` if the namespace has data or a bucket in another location, or if
    /// another request has bound it elsewhere since `state` was read.
    pub async fn bind(
        &self,
        state: BindingState,
        location: Location,
        request: &Request,
    ) -> Result<(), RequestError> {
        let current = &state.current;
        let mut bucket = current.bucket.filter(|_| current.location() == location);
        if let Action::Configure(change, _) = &request.action
            && current.location() != location
        {
            let global = self.local(None).ok_or_else(|| unreachable_error(None))?;
            global
                .settings
                .validate_before_binding(&request.namespace, change)?;
        }
        if let (Action::Configure(change, _), Some(placement)) = (&request.action, location) {
            if let Some(BucketChange::Create(created)) = change.bucket.as_deref() {
                bucket = Some(created.created);
            }
            if let Some(Some(home)) = change.home_region
                && self.exists(placement)
                && !self.regions(placement).contains(&home)
            {
                return Err(RequestError::Invalid(format!(
                    "home_region {home} is not a region of placement {placement}; use one of the \
                     placement's regions, or null"
                )));
            }
        }
        let locations = location.into_iter().map(Some).collect();
        self.replace(
            &request.namespace,
            state,
            Assignment { locations, bucket },
            request,
        )
        .await
    }

    /// Changes the assignment of a namespace or tenant, with the principal and timeout of an
    /// authorized request. Needs no other region if nothing changes.
    pub async fn assign(
        &self,
        namespace: &Namespace,
        to: Assignment,
        template: &Request,
    ) -> Result<(), RequestError> {
        self.replace(namespace, self.state(namespace).await?, to, template)
            .await
    }

    async fn replace(
        &self,
        namespace: &Namespace,
        state: BindingState,
        to: Assignment,
        template: &Request,
    ) -> Result<(), RequestError> {
        // A resyncing region may be missing the state. For a namespace, `EngineScope::check_request`
        // later detects an outdated binding, but a tenant has no such check.
        let is_synced = !namespace.is_whole_tenant()
            || self
                .local(None)
                .is_some_and(|global| !global.replicas.is_resyncing());
        if is_synced && state.pending.is_none() && state.current.is_equivalent(&to) {
            return Ok(());
        }
        let from = state.current.locations;
        let change = NamespaceChange {
            binding: Some(Box::new(BindingChange::Assign { from, to })),
            claims_global_name: matches!(&template.action, Action::Configure(change, _) if change.claims_global_name),
            ..NamespaceChange::default()
        };
        let request = Request {
            timeout: template.timeout,
            principal: forwardable(template.principal),
            context: template.context.clone(),
            ..Request::new(namespace.clone(), Action::Configure(change, None))
        };
        self.execute(None, &request).await.map(drop)
    }

    /// Releases the claim of a placed namespace to its bucket name. Returns `false` if the
    /// namespace has no such claim, or still has a bucket or data.
    pub async fn release_name(&self, holder: &Namespace) -> Result<bool, RequestError> {
        let state = self.namespaces.bindings.read(holder, BindingState::clone);
        let mut to = state.current.clone();
        if to.bucket.take().is_none() {
            return Ok(false);
        }
        let template = system_query(Query::Configuration(holder.clone()));
        match self.replace(holder, state, to, &template).await {
            Err(RequestError::Conflict(_)) => Ok(false),
            released => released.map(|()| true),
        }
    }

    /// Executes the authorized drop of a tenant in all of its placements. Must succeed before the
    /// drop in the global engine, which discards the bindings.
    pub async fn drop_tenant(&self, request: &Request) -> Result<(), RequestError> {
        if self.is_used() {
            self.catch_up().await?;
        }
        for placement in self.namespaces.bindings.placements(request.namespace.tenant()) {
            if self.may_have_data(placement) {
                self.execute(Some(placement), request).await?;
            }
        }
        Ok(())
    }
}

/// Replaces `Principal::Store`, which other regions reject.
fn forwardable(principal: Principal) -> Principal {
    match principal {
        Principal::Store => Principal::Operator,
        client => client,
    }
}

pub(crate) fn unknown_placement(placement: PlacementName) -> RequestError {
    RequestError::Invalid(format!(
        "placement {placement} does not exist or is being deleted: use \"global\" or \
         a name from `atoll placement list`"
    ))
}

fn unreachable_error(location: Location) -> RequestError {
    RequestError::unavailable(format!(
        "no node that serves placement {} can be reached from here: try again, or use one of the \
         placement's regions",
        location_name(&location)
    ))
}
