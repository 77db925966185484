//! Decides whether this region may record the keys of a namespace.

use std::sync::Arc;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::state::GroupTable;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::Transit;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::{Binding, Location};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::wait::Subscription;

/// This region's relation to the placements.
#[derive(Clone)]
pub(crate) struct Residency {
    pub(crate) region: RegionId,
    pub(crate) scope: EngineScope,
    /// The global engine's replicas.
    pub(crate) groups: Arc<GroupTable>,
}

impl Residency {
    /// Returns the cluster's active feature level.
    pub(crate) fn active_level(&self) -> FeatureLevel {
        self.scope.active_level()
    }

    /// Returns the binding of a namespace, or `None` until this node has resynced the bindings.
    pub(super) fn binding(&self, namespace: &Namespace) -> Option<Binding> {
        let is_synced = self.groups.holds(SYSTEM_PARTITION);
        is_synced.then(|| self.scope.binding(namespace))
    }

    /// Subscribes to the inputs of [`Self::binding`].
    pub(super) fn subscribe_to_bindings(&self) -> Subscription {
        let namespaces = &self.scope.global_namespaces;
        self.groups.subscribe().or(namespaces.subscribe())
    }

    /// Returns whether the keys of every namespace may be relayed to `region`.
    pub(crate) fn may_relay_keys_to(&self, region: RegionId) -> bool {
        if region == self.region {
            return true;
        }
        let peers = &self.scope.global_peers;
        let mut route = peers.region(&region).map(|peer| peer.via()).unwrap_or_default();
        route.push(region);
        self.groups.holds(SYSTEM_PARTITION)
            && peers.list().placements().iter().all(|placement| {
                placement.transit == Transit::Proxy || route.iter().all(|hop| placement.is_serving(hop))
            })
    }

    /// Returns whether the keys of `namespace` may appear in this region's logs. Pass `None` if the
    /// keys could belong to any namespace.
    pub(crate) fn may_log(&self, namespace: Option<&Namespace>) -> bool {
        // A node with an empty disk may not even have the placement definitions.
        if !self.groups.holds(SYSTEM_PARTITION) {
            return false;
        }
        let list = self.scope.cluster_list();
        let namespaces = &self.scope.global_namespaces;
        let serves = |location: Location| {
            location.is_none_or(|name| {
                list.placement(&name)
                    .is_some_and(|found| found.is_serving(&self.region))
            })
        };
        // A node that has just started may have missed a binding.
        let namespace = namespace.filter(|_| self.groups.has_current_configurations());
        let Some(namespace) = namespace.filter(|namespace| !namespace.is_whole_tenant()) else {
            return list
                .placements()
                .iter()
                .all(|placement| placement.is_serving(&self.region));
        };
        match namespaces.binding(namespace) {
            Binding::Placed(name) => serves(Some(name)),
            Binding::Changing { from, to } => serves(from) && serves(to),
            // An unused name may later be bound to any placement of its tenant.
            Binding::Global => {
                let allowed = namespaces.bindings.allowed(namespace);
                (allowed.contains(&None) && namespaces.is_configured(namespace))
                    || allowed.into_iter().all(serves)
            }
        }
    }
}
