//! Storage for the engines of placements. Each copy is a [`SimDisk`] within the machine's disk, and
//! shares its power losses, stalls, free space and snapshots.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_node::{EngineStorage, NodeHooks, PlacementStorage, StartError};
use atoll_runtime::env::Clock;
use atoll_runtime::supervision::Supervisor;
use atoll_storage::{ExpectedIdentity, MemoryShards, check_or_create};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::boot::handle_torn_tail;
use super::chunks::SimChunks;
use super::committer::SimCommitter;
use super::disk::{CrashedWrite, SimDisk};

const PATH: &str = "simulated";

/// The `placements` directory of a disk.
#[derive(Default)]
pub(super) struct PlacementDirectory {
    pub(super) copies: BTreeMap<CopyId, Arc<SimDisk>>,
    /// Copies with a torn write that no process has handled.
    torn: Vec<CopyId>,
}

impl PlacementDirectory {
    pub(super) fn lose_power(&mut self) {
        for (copy, disk) in &self.copies {
            if disk.crash() == CrashedWrite::Torn {
                self.torn.push(*copy);
            }
        }
    }

    fn clear_torn_tail(&mut self, copy: CopyId) {
        self.torn.retain(|torn| *torn != copy);
    }
}

/// A copy that a process has opened. It stays open during a configuration reload.
struct OpenCopy {
    supervisor: Arc<Supervisor>,
    committer: Arc<SimCommitter>,
    committing: JoinHandle<()>,
    chunks: Arc<SimChunks>,
    continuity: Arc<Continuity>,
    is_replica_id_confirmed: Arc<AtomicBool>,
}

/// The placement storage of one process.
pub struct Mounted {
    disk: Arc<SimDisk>,
    clock: Arc<dyn Clock>,
    open: Mutex<BTreeMap<CopyId, OpenCopy>>,
}

impl Mounted {
    pub fn new(disk: Arc<SimDisk>, clock: Arc<dyn Clock>) -> Self {
        Self {
            disk,
            clock,
            open: Mutex::default(),
        }
    }

    #[allow(clippy::result_large_err, reason = "the storage port returns this error type")]
    fn open_copy(&self, copy: CopyId, expected: &ExpectedIdentity) -> Result<OpenCopy, StartError> {
        let disk = self.disk.create_copy(copy);
        let path = Path::new(PATH);
        let is_torn = self.disk.placements.lock().torn.contains(&copy);
        let continuity = match atoll_storage::read(disk.as_ref(), path)? {
            None => Continuity::new_store(),
            Some(_) if is_torn => Continuity::torn_log(),
            Some(_) => Continuity::default(),
        };
        check_or_create(disk.as_ref(), path, expected)?;
        if is_torn {
            handle_torn_tail(&disk, expected.now)?;
            self.disk.placements.lock().clear_torn_tail(copy);
        }
        let committer = Arc::new(SimCommitter::new(Arc::clone(&disk)));
        Ok(OpenCopy {
            supervisor: Arc::new(Supervisor::root(format!("{}/{}", expected.node, copy.name))),
            committing: tokio::spawn(Arc::clone(&committer).run()),
            committer,
            chunks: Arc::new(SimChunks::open(&disk, Arc::clone(&self.clock))),
            continuity: Arc::new(continuity),
            is_replica_id_confirmed: Arc::default(),
        })
    }
}

#[async_trait]
impl PlacementStorage for Mounted {
    async fn open(
        &self,
        copy: CopyId,
        config: &ClusterConfig,
        _: &mut NodeHooks,
    ) -> Result<EngineStorage, StartError> {
        let expected = ExpectedIdentity {
            cluster: config.cluster,
            region: self.disk.site.region,
            node: self.disk.site.node,
            partitions: config.partitions,
            now: self.clock.now(),
        };
        let mut copies = self.open.lock();
        let open = match copies.entry(copy) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.open_copy(copy, &expected)?),
        };
        let disk = self.disk.create_copy(copy);
        Ok(EngineStorage {
            identity: check_or_create(disk.as_ref(), Path::new(PATH), &expected)?,
            supervisor: Arc::clone(&open.supervisor),
            store: Arc::<SimDisk>::clone(&disk),
            committer: Arc::<SimCommitter>::clone(&open.committer),
            chunks: Arc::<SimChunks>::clone(&open.chunks),
            shards: Arc::<MemoryShards>::clone(&disk.shards),
            scratch: std::env::temp_dir(),
            continuity: Arc::clone(&open.continuity),
            is_replica_id_confirmed: Arc::clone(&open.is_replica_id_confirmed),
            new_incarnation: false,
        })
    }

    async fn list(&self) -> io::Result<Vec<CopyId>> {
        Ok(self.disk.copies().into_keys().collect())
    }

    async fn delete(&self, copy: CopyId) -> io::Result<()> {
        let open = self.open.lock().remove(&copy);
        if let Some(open) = open {
            open.supervisor.stop().await;
            open.committing.abort();
        }
        self.disk.sync_file().await;
        let mut directory = self.disk.placements.lock();
        directory.copies.remove(&copy);
        directory.clear_torn_tail(copy);
        let recorder = &self.disk.recorder;
        recorder.event(format_args!("{} deleted the copy {copy}", self.disk.site));
        recorder.reached("copy of a placement deleted");
        Ok(())
    }
}
