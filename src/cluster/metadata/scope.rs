//! The relation of an engine to the node's global engine (decision 0085).

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::cluster::placement::{PlacementId, PlacementName};
use atoll_core::model::cluster::{FeatureLevel, RegionList};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::namespaces::Binding;

use crate::metadata::namespaces::NamespaceCatalog;
use crate::state::PeerRegions;

/// Identifies an engine and gives it access to the cluster-wide metadata.
#[derive(Clone)]
pub struct EngineScope {
    /// `None` in the global engine.
    pub placement: Option<PlacementId>,
    /// The global engine's catalog, which binds namespaces to placements.
    pub global_namespaces: Arc<NamespaceCatalog>,
    /// The global engine's peers, whose region list defines the placements.
    pub global_peers: Arc<PeerRegions>,
}

impl EngineScope {
    /// Returns the public form of a job or conflict ID. In a placement, it is `PLACEMENT.ID`, so
    /// that any node can route requests for it.
    #[must_use]
    pub fn qualify(&self, id: impl std::fmt::Display) -> String {
        match self.name() {
            Some(name) => format!("{name}.{id}"),
            None => id.to_string(),
        }
    }

    /// Reverses [`Self::qualify`]. The ID of another engine is returned unchanged.
    #[must_use]
    pub fn unqualify<'a>(&self, id: &'a str) -> &'a str {
        let own = self
            .name()
            .and_then(|name| id.strip_prefix(name.as_str())?.strip_prefix('.'));
        own.unwrap_or(id)
    }

    /// Returns the name of the engine's placement, or `None` in the global engine.
    #[must_use]
    pub fn name(&self) -> Option<PlacementName> {
        self.placement.map(|id| id.name)
    }

    /// Returns any namespace of the engine's placement, or `None` in the global engine.
    #[must_use]
    pub fn any_placed_namespace(&self) -> Option<Namespace> {
        let bound = self.global_namespaces.bindings.bound_to(self.name()?);
        bound.into_iter().find(|name| !name.is_whole_tenant())
    }

    /// Returns the location of a namespace.
    #[must_use]
    pub fn binding(&self, namespace: &Namespace) -> Binding {
        self.global_namespaces.binding(namespace)
    }

    /// Returns whether any tenant has a binding for `name`, which has no tenant prefix.
    #[must_use]
    pub fn is_bound_in_any_tenant(&self, name: &str) -> bool {
        self.global_namespaces.bindings.is_bound_in_any_tenant(name)
    }

    /// Resolves a bucket name that is unique across tenants. The caller's own bucket takes precedence.
    #[must_use]
    pub fn resolve_bucket(&self, own: Namespace) -> Namespace {
        self.global_namespaces.resolve_bucket(own)
    }

    /// Returns whether a bucket exists in any engine of the cluster.
    #[must_use]
    pub fn has_bucket(&self, bucket: &Namespace) -> bool {
        self.global_namespaces.has_bucket(bucket)
    }

    /// Returns the placed namespaces of a tenant, or of the whole cluster.
    #[must_use]
    pub fn placed_namespaces(&self, tenant: Option<Tenant>) -> Vec<(Namespace, PlacementName)> {
        self.global_namespaces.bindings.placed(tenant)
    }

    /// Returns the placements that have at least one namespace.
    #[must_use]
    pub fn used_placements(&self) -> BTreeSet<PlacementName> {
        self.global_namespaces.bindings.placements(None)
    }

    /// Returns the ID of the cluster's restore, or 0 if there was none.
    #[must_use]
    pub fn restore_id(&self) -> u64 {
        self.global_namespaces.restore.id()
    }

    /// Returns the cluster's region list, which defines the placements.
    #[must_use]
    pub fn cluster_list(&self) -> &Arc<RegionList> {
        self.global_peers.list()
    }

    /// Returns the feature level whose formats may be stored and sent.
    #[must_use]
    pub fn active_level(&self) -> FeatureLevel {
        self.global_peers.levels.active()
    }

    /// Returns whether this node is new and is about to activate its highest feature level.
    #[must_use]
    pub fn expects_activation(&self) -> bool {
        self.global_peers.levels.expects_activation()
    }
}
