//! The handles that a node's components share, and the code that connects them.

use std::sync::{Arc, OnceLock};

use atoll_cluster::engine_state::{EngineState, EngineStateParts};
use atoll_coordinator::routing::placements::PlacementRouter;
use atoll_objects::erasure_coding::StorageStats;
use atoll_storage::partition::ReadError;
use parking_lot::RwLock;

use crate::placements::{Engines, ParentEngine};
use crate::wiring::operations::AdminComponents;

/// All shared handles of a node, for wiring, metrics, tests and the simulator. A component receives
/// only the fields that it uses (decision 0062). Dereferences to [`EngineState`].
pub struct Handles {
    pub state: EngineState,
    /// Shared by all engines of the node.
    pub placements: Arc<PlacementRouter>,
    /// The node's global engine. `None` in the global engine itself.
    pub parent: Option<Arc<ParentEngine>>,
    /// The placement engines that this engine hosts. Always empty in a placement's engine.
    pub engines: Arc<Engines>,
    pub storage_stats: Arc<StorageStats>,
    pub operations: Arc<AdminComponents>,
}

impl std::ops::Deref for Handles {
    type Target = EngineState;

    fn deref(&self) -> &EngineState {
        &self.state
    }
}

impl std::fmt::Debug for Handles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handles")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Handles {
    /// Returns the handles of the node's global engine.
    pub fn global(&self) -> &Self {
        self.parent.as_ref().map_or(self, |parent| &parent.handles)
    }

    /// Loads the catalogs and creates all handles. `parent` is `None` for the global engine.
    pub fn new(parts: EngineStateParts, parent: Option<Arc<ParentEngine>>) -> Result<Self, ReadError> {
        let engines = Arc::<Engines>::default();
        let hosted = Arc::clone(&engines);
        let global = parent.as_ref().map(|parent| (parent.id, &parent.handles.state));
        let state = EngineState::new(parts, global, Box::new(move || hosted.pending()))?;
        let placements = match &parent {
            Some(parent) => Arc::clone(&parent.handles.placements),
            None => Arc::new(PlacementRouter {
                region: state.identity.region,
                clock: Arc::clone(&state.clock),
                peers: Arc::clone(&state.peers),
                namespaces: Arc::clone(&state.namespaces),
                access: Arc::clone(&state.access),
                engines: RwLock::default(),
                membership: OnceLock::new(),
            }),
        };
        Ok(Self {
            state,
            placements,
            parent,
            engines,
            storage_stats: Arc::default(),
            operations: Arc::default(),
        })
    }
}
