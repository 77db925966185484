//! Runs one engine for each placement that includes this node's region (decision 0085).
//!
//! An engine is an [`Engine`](crate::Engine) with its own store, partitions and region
//! list. The global engine owns the [`PlacementHost`], which starts and stops the other engines as
//! the definitions in the cluster's region list change.

mod disk;
mod engine;
mod host;
mod regions;
mod storage;

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::cluster::region_list::RegionList;
use atoll_core::model::ids::NodeId;
use atoll_services::backup::Sites;

use crate::wiring::coordinator::Coordinator;
use crate::wiring::handles::Handles;

pub(super) use disk::DiskStorage;
pub use engine::PlacementEngine;
pub use host::{Engines, HostParts, PlacementHost};
pub use storage::{EngineStorage, PlacementStorage};

/// The components of the global engine, for the wiring of a placement's engine.
pub struct ParentEngine {
    pub router: Arc<atoll_api::EngineRouter>,
    /// The placement of the engine that is being wired.
    pub id: PlacementId,
    pub handles: Arc<Handles>,
    pub coordinator: Arc<Coordinator>,
    pub sites: Arc<Sites>,
    /// The provisional region list of an engine without a recorded list. It contains all current
    /// members, so the engine starts empty only if none of them has data.
    pub(super) first_list: RegionList,
    /// The nodes that bootstrap the engine's Raft groups. `None` if no bootstrap is needed.
    pub(super) first_nodes: Option<BTreeSet<NodeId>>,
}
