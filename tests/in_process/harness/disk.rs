//! The in-memory disk of a test node.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::cluster::placement::CopyId;
use atoll_node::NodePorts;
use atoll_node::test_kit::ports_on;
use atoll_runtime::env::Clock;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{ChunkMemory, MemoryChunks, MemoryShards, MemoryStore};
use parking_lot::Mutex;

use super::stall::Stall;

/// A node's stored data, which survives restarts. Clones share the data. All fields have methods
/// that inject faults, such as `mark_full`.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    /// Rows, logs and metadata.
    pub(crate) store: Arc<MemoryStore>,
    /// Object data.
    pub(crate) chunks: Arc<ChunkMemory>,
    pub(crate) shards: Arc<MemoryShards>,
    pub(crate) stall: Arc<Stall>,
    /// The data of the placement engines.
    pub(crate) copies: Arc<Mutex<BTreeMap<CopyId, Disk>>>,
}

impl Disk {
    /// Returns a disk with a point-in-time copy of the store. Both disks share the object data.
    pub(crate) fn snapshot(&self) -> Self {
        let view = self.store.view().unwrap();
        let mut image = WriteSet::new();
        for family in Family::ALL {
            // 64 bytes of 0xff sort after every key.
            for (key, value) in view.page(family, &[], &[0xff; 64], usize::MAX).unwrap().entries {
                image.put(family, &key, &value);
            }
        }
        let store = Arc::new(MemoryStore::new());
        store.write(&[image], Durability::Synced).unwrap();
        let copies = self
            .copies
            .lock()
            .iter()
            .map(|(copy, disk)| (*copy, disk.snapshot()))
            .collect();
        Self {
            store,
            copies: Arc::new(Mutex::new(copies)),
            chunks: Arc::clone(&self.chunks),
            shards: Arc::clone(&self.shards),
            stall: Arc::default(),
        }
    }

    /// Returns the ports of an isolated node on this disk. The default `clock` follows Tokio's
    /// time.
    pub(crate) fn ports(&self, clock: Option<Arc<dyn Clock>>) -> NodePorts {
        let mut ports = ports_on(&self.store);
        if let Some(clock) = clock {
            ports.clock = clock;
        }
        let chunks = MemoryChunks::open(Arc::clone(&self.chunks), Arc::clone(&ports.clock));
        ports.chunks = Arc::new(chunks);
        ports.shards = Arc::<MemoryShards>::clone(&self.shards);
        ports
    }
}
