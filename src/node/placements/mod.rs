//! Runs one engine for each placement that includes this node's region (decision 0085).
//!
//! The node owns the [`PlacementHost`], which starts and stops these engines as the definitions in
//! the cluster's region list change.

mod disk;
mod engine;
mod followers;
mod host;
mod regions;
mod storage;

pub(super) use disk::DiskStorage;
pub use engine::PlacementEngine;
pub use host::Engines;
pub(crate) use host::{HostParts, PlacementHost};
pub use storage::{EngineStorage, PlacementStorage};
