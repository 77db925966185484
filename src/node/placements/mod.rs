//! Runs one engine for each placement that includes this node's region (decision 0085).
//!
//! An engine is an [`Engine`](crate::node::Engine) with its own store, partitions and region
//! list. The global engine owns the [`PlacementHost`], which starts and stops the other engines as
//! the definitions in the cluster's region list change.

mod disk;
mod engine;
mod host;
#[cfg(test)]
mod host_test;
#[cfg(test)]
mod operations_test;
mod regions;
mod storage;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::backup::Sites;
use crate::model::ids::NodeId;
use crate::model::placement::PlacementId;
use crate::model::region_list::RegionList;
use crate::node::wiring::coordinator::Coordinator;
use crate::node::wiring::handles::Handles;

pub(super) use disk::DiskStorage;
pub(crate) use engine::PlacementEngine;
pub(crate) use host::{Engines, HostParts, PlacementHost};
pub use storage::{EngineStorage, PlacementStorage};

/// The components of the global engine, for the wiring of a placement's engine.
pub struct ParentEngine {
    /// The placement of the engine that is being wired.
    pub(crate) id: PlacementId,
    pub(crate) handles: Arc<Handles>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) sites: Arc<Sites>,
    /// The provisional region list of an engine without a recorded list. It contains all current
    /// members, so the engine starts empty only if none of them has data.
    pub(super) first_list: RegionList,
    /// The nodes that bootstrap the engine's Raft groups. `None` if no bootstrap is needed.
    pub(super) first_nodes: Option<BTreeSet<NodeId>>,
}
