//! The relation of an engine to the node's global engine (decision 0085).

use std::sync::Arc;

use atoll_core::model::cluster::placement::{PlacementId, PlacementName};
use atoll_core::model::ids::Namespace;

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
}
