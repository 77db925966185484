//! Derives the configuration of a placement's engine from the node's configuration.

use std::collections::BTreeMap;

use super::{ClusterConfig, StorageOptions};
use crate::model::cluster::HubLayout;
use crate::model::cluster::placement::PlacementRecord;

/// An engine receives a quarter of each memory budget. With the defaults, the maximum number of
/// placements then adds 768 MiB.
const MEMORY_DIVISOR: u64 = 4;
/// The smallest memory budget that `regions.toml` accepts.
const MEMORY_BYTES_MIN: u64 = 1024 * 1024;

impl ClusterConfig {
    /// Returns the configuration for the engine of `placement`. Hubs and roles are left to the
    /// global engine.
    ///
    /// All regions are kept for their addresses, because any region can join while the engine runs.
    /// Only the engine's region list determines the members.
    #[must_use]
    pub fn for_placement(&self, placement: &PlacementRecord) -> Self {
        let share = |bytes: u64| (bytes / MEMORY_DIVISOR).max(MEMORY_BYTES_MIN);
        Self {
            storage: StorageOptions {
                block_cache_bytes: share(self.storage.block_cache_bytes),
                memtable_bytes: share(self.storage.memtable_bytes),
                read_cache_bytes: self.storage.read_cache_bytes / MEMORY_DIVISOR,
                ..self.storage.clone()
            },
            partitions: placement.partitions,
            hubs: HubLayout::default(),
            secondaries: BTreeMap::new(),
            ..self.clone()
        }
    }
}
