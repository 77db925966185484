//! Routes requests to the engine that stores their namespace (docs/internals/placement-routing.md).
//!
//! The global engine authenticates a request and selects its engine. The request then runs on this
//! node, is proxied to a member region, or is redirected. A request is routed at most once.

mod inbound;
pub(super) mod native;
mod outbound;
mod redirect;
mod residency;
mod selection;
mod switching;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_cluster::metadata::Authorizer;
use atoll_cluster::state::PeerRegions;
use atoll_coordinator::consistency::BucketAccess;
use atoll_coordinator::consistency::proxied::record::Recorder;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::{PlacementName, PlacementRecord, Transit};
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::{Binding, Location};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::BackReference;
use atoll_runtime::telemetry::NodeCounters;
use atoll_runtime::wait::{ChangeNotifier, Subscription, wait_until_before};
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::EngineApi;
use crate::problem::Problem;

pub(super) use inbound::serve;
pub(super) use outbound::proxy;
pub(crate) use residency::Residency;

/// Maximum wait for a binding to settle or for an engine to start. Covers the round trips of a
/// binding change, and leaves clients time to use another node.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Marks a request that has been routed, and the response to that request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Routed {
    /// Passed between two engines of this node.
    Locally,
    /// Proxied between two regions.
    Remotely,
}

/// The engines that a request uses.
#[derive(Clone, Copy)]
pub(super) struct RequiredEngines {
    /// The engine that executes the request.
    pub(super) engine: Location,
    /// The engine that stores the source of a copy.
    pub(super) source: Location,
}

impl RequiredEngines {
    pub(super) fn only(engine: Location) -> Self {
        Self { engine, source: None }
    }
}

/// The handling of a request for a namespace whose binding keeps changing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhileChanging {
    Reject,
    /// Lets a settings request finish an interrupted change.
    Accept,
}

/// The destination of a request that the current engine does not execute.
pub(super) enum EngineRoute {
    Local(Arc<EngineApi>),
    Remote(Remote),
}

/// The regions that can execute a request instead of this region.
pub(crate) struct Remote {
    engine: Location,
    /// The placement that prevents local execution. Differs from `engine` for the source of a copy.
    pub(super) placement: PlacementName,
    regions: Vec<RegionId>,
    pub(super) transit: Transit,
    /// Set for an S3 request. The proxy adds the dependencies.
    pub(super) access: Option<Box<BucketAccess>>,
}

/// The node's map of running engines, and its routes to the engines in other regions.
pub struct EngineRouter {
    residency: Residency,
    global_peers: Arc<PeerRegions>,
    pub(super) counters: Arc<NodeCounters>,
    latencies: selection::Latencies,
    last_members: switching::LastMembers,
    recorder: Recorder,
    rejections: Arc<selection::Rejections>,
    /// Weak, because the handlers of every engine use this router.
    running: RwLock<BTreeMap<Location, BackReference<EngineApi>>>,
    attached: ChangeNotifier,
}

impl EngineRouter {
    /// Creates a router without engines. The global engine's state defines the placements.
    pub fn new(global: &EngineState) -> Self {
        Self {
            residency: Residency {
                region: global.identity.region,
                scope: global.scope.clone(),
                groups: Arc::clone(&global.groups),
            },
            global_peers: Arc::clone(&global.scope.global_peers),
            counters: Arc::clone(&global.counters),
            latencies: selection::Latencies::default(),
            last_members: switching::LastMembers::default(),
            recorder: Recorder::default(),
            rejections: Arc::default(),
            running: RwLock::default(),
            attached: ChangeNotifier::default(),
        }
    }

    /// Starts to pass requests to an engine. The caller must keep `engine` alive.
    pub fn attach(&self, engine: &Arc<EngineApi>) {
        self.running
            .write()
            .insert(engine.location(), BackReference::new(engine));
        self.attached.notify();
    }

    /// Stops passing new requests to a placement's engine.
    pub fn detach(&self, name: PlacementName) {
        self.running.write().remove(&Some(name));
    }

    pub(crate) fn residency(&self) -> &Residency {
        &self.residency
    }

    pub(super) fn count_cross_region_request(&self) {
        self.counters.cross_region_requests.increment();
    }

    /// Returns whether the cluster has placements.
    pub(super) fn is_active(&self) -> bool {
        self.global_peers.has_placements()
    }

    /// Returns whether the global engine stores `name` regardless of the caller's tenant. Such a
    /// request needs no routing, and is therefore authenticated only once. `name` is the text from
    /// the request, and may be invalid.
    pub(super) fn is_global_for_all_tenants(&self, name: &str) -> bool {
        let Residency { scope, groups, .. } = &self.residency;
        // Any other character could be part of an escape sequence or a tenant prefix.
        let is_plain = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        is_plain && groups.holds(SYSTEM_PARTITION) && !scope.is_bound_in_any_tenant(name)
    }

    fn definition(&self, name: PlacementName) -> Option<&PlacementRecord> {
        self.global_peers.list().placement(&name)
    }

    /// Returns an engine of this node, if the engine is running.
    fn running(&self, engine: Location) -> Option<Arc<EngineApi>> {
        self.running.read().get(&engine)?.upgrade()
    }

    /// Returns the authorizer that has a bucket's policy, or `None` if the policy is not local.
    pub(super) fn authorizer_of(&self, bucket: &Namespace) -> Option<Arc<Authorizer>> {
        let location = match self.residency.binding(bucket)? {
            Binding::Global => None,
            Binding::Placed(name) => Some(name),
            Binding::Changing { .. } => return None,
        };
        let engine = self.running(location)?;
        let authorizer = Arc::clone(engine.authorizer());
        authorizer.groups.holds(SYSTEM_PARTITION).then_some(authorizer)
    }

    /// Returns the engine of a namespace. `resolve` is called repeatedly, because the owner of a
    /// global bucket name depends on the bindings.
    ///
    /// # Errors
    /// 503 if the binding remains unknown or keeps changing.
    pub(super) async fn locate(
        &self,
        resolve: impl Fn() -> Namespace,
        while_changing: WhileChanging,
    ) -> Result<Location, Problem> {
        let lookup = || self.residency.binding(&resolve());
        let settled = settle(
            || self.residency.subscribe_to_bindings(),
            || lookup().filter(|binding| !matches!(binding, Binding::Changing { .. })),
        )
        .await;
        let binding = settled
            .or_else(|| lookup().filter(|_| while_changing == WhileChanging::Accept))
            .ok_or_else(|| {
                RequestError::unavailable(format!(
                    "the placement of {} is being changed, or this node has not synced it yet: \
                     nothing was changed; try again",
                    resolve().unqualified_name()
                ))
            })?;
        // The global engine handles the names that are bound to a deleted placement.
        Ok(binding.location().filter(|name| self.definition(*name).is_some()))
    }

    /// Routes a request. Returns `None` if the `current` engine executes the request.
    pub(super) async fn route(
        &self,
        current: Location,
        required: RequiredEngines,
        routed: Option<Routed>,
    ) -> Result<Option<EngineRoute>, Problem> {
        let RequiredEngines { engine, source } = required;
        let remote = self.remote(engine, source)?;
        if remote.is_none() && engine == current {
            return Ok(None);
        }
        let unavailable = |cause| {
            let region = self.residency.region;
            RequestError::unavailable(format!("{cause} in {region}: nothing was changed; try again"))
        };
        if routed.is_some() {
            return Err(unavailable("the namespace has another placement").into());
        }
        if let Some(remote) = remote {
            return Ok(Some(EngineRoute::Remote(remote)));
        }
        let running = settle(|| self.attached.subscribe(), || self.running(engine)).await;
        let running = running.ok_or_else(|| unavailable("the placement is not running on this node"))?;
        self.last_members.switch_to_local(engine, &running).await;
        Ok(Some(EngineRoute::Local(running)))
    }

    /// Returns whether this region serves the data of `engine`.
    pub(super) fn is_served_locally(&self, engine: Location) -> bool {
        matches!(self.remote(engine, None), Ok(None))
    }

    /// Returns the regions that serve both engines, or `None` if this region does.
    fn remote(&self, engine: Location, source: Location) -> Result<Option<Remote>, Problem> {
        let names = [engine, source].into_iter().flatten();
        let needed = names.filter_map(|name| self.definition(name));
        let outside = needed
            .clone()
            .filter(|placement| !placement.is_serving(&self.residency.region));
        let Some(strictest) = outside.max_by_key(|placement| placement.transit == Transit::Redirect) else {
            return Ok(None);
        };
        if let Some(empty) = needed
            .clone()
            .find(|placement| placement.serving_regions().next().is_none())
        {
            let name = empty.id.name;
            let reason = format!("placement {name} has no regions: run `atoll placement add-region`");
            return Err(RequestError::unavailable(reason).into());
        }
        let serves_all = |region: &RegionId| needed.clone().all(|placement| placement.is_serving(region));
        let regions: Vec<_> = strictest.serving_regions().filter(serves_all).collect();
        if regions.is_empty() {
            return Err(Problem::invalid(
                "the placements of the source and destination buckets have no region in common, so \
                 no node can copy the object: download the object and upload it again",
            ));
        }
        Ok(Some(Remote {
            access: None,
            engine,
            placement: strictest.id.name,
            regions,
            transit: strictest.transit,
        }))
    }
}

/// Waits until `lookup` succeeds, for at most [`SETTLE_TIMEOUT`].
async fn settle<T>(subscribe: impl Fn() -> Subscription, lookup: impl Fn() -> Option<T>) -> Option<T> {
    let mut found = None;
    let is_found = || {
        found = lookup();
        found.is_some()
    };
    wait_until_before(Instant::now() + SETTLE_TIMEOUT, subscribe, is_found).await;
    found
}
