//! Storage for the engine of a placement. A run has at most one placement, whose regions are fixed.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_node::{EngineStorage, NodeHooks, PlacementStorage, StartError};
use atoll_runtime::env::Clock;
use atoll_runtime::supervision::Supervisor;
use atoll_storage::{ExpectedIdentity, MemoryShards, bump_incarnation, check_or_create};
use parking_lot::Mutex;

use super::chunks::SimChunks;
use super::disk::{CrashedWrite, SimCommitter, SimDisk};
use super::recorder::{Events, Recorder};
use super::site::Site;
use crate::rng::Rng;
use crate::runner::params::RunParams;

/// A machine's copy of the placement, which persists across restarts.
pub struct PlacementDisk {
    site: Site,
    disk: Arc<SimDisk>,
    copy: Mutex<Option<CopyId>>,
    has_torn_tail: AtomicBool,
}

impl PlacementDisk {
    pub fn new(site: Site, params: &RunParams) -> Self {
        let rng = Rng::new(params.seed, &format!("placement disk of {site}"));
        // The run's recorder would confuse this engine's partitions with the global partitions.
        let recorder = Recorder::new(Events::Dropped);
        Self {
            site,
            disk: Arc::new(SimDisk::new(site, params.disk, rng, recorder)),
            copy: Mutex::default(),
            has_torn_tail: AtomicBool::new(false),
        }
    }

    pub fn lose_power(&self) {
        if self.disk.crash() == CrashedWrite::Torn && self.site.is_single_node {
            self.has_torn_tail.store(true, Ordering::Relaxed);
        }
    }

    /// Starts the storage of a new process. Must be called in that process's runtime.
    pub fn mount(self: &Arc<Self>, clock: Arc<dyn Clock>) -> Arc<dyn PlacementStorage> {
        let committer = Arc::new(SimCommitter::new(Arc::clone(&self.disk)));
        tokio::spawn(Arc::clone(&committer).run());
        Arc::new(Mounted {
            stored: Arc::clone(self),
            committer,
            clock,
        })
    }
}

struct Mounted {
    stored: Arc<PlacementDisk>,
    committer: Arc<SimCommitter>,
    clock: Arc<dyn Clock>,
}

#[async_trait]
impl PlacementStorage for Mounted {
    async fn open(
        &self,
        copy: CopyId,
        config: &ClusterConfig,
        _: &mut NodeHooks,
    ) -> Result<EngineStorage, StartError> {
        let PlacementDisk {
            site,
            disk,
            has_torn_tail,
            ..
        } = self.stored.as_ref();
        *self.stored.copy.lock() = Some(copy);
        let path = Path::new("simulated");
        let expected = ExpectedIdentity {
            cluster: config.cluster,
            region: site.region,
            node: site.node,
            partitions: config.partitions,
            now: self.clock.now(),
        };
        let continuity = match atoll_storage::read(disk.as_ref(), path)? {
            Some(_) => Continuity::default(),
            None => Continuity::new_store(),
        };
        let mut identity = check_or_create(disk.as_ref(), path, &expected)?;
        if has_torn_tail.swap(false, Ordering::Relaxed) {
            identity = bump_incarnation(disk.as_ref(), path, expected.now, None)?;
        }
        Ok(EngineStorage {
            identity,
            supervisor: Arc::new(Supervisor::root(site.node)),
            store: Arc::<SimDisk>::clone(disk),
            committer: Arc::<SimCommitter>::clone(&self.committer),
            chunks: Arc::new(SimChunks::open(disk, Arc::clone(&self.clock))),
            shards: Arc::<MemoryShards>::clone(&disk.shards),
            scratch: std::env::temp_dir(),
            continuity: Arc::new(continuity),
            is_replica_id_confirmed: Arc::default(),
            new_incarnation: false,
        })
    }

    async fn list(&self) -> io::Result<Vec<CopyId>> {
        Ok(Vec::from_iter(*self.stored.copy.lock()))
    }

    async fn delete(&self, copy: CopyId) -> io::Result<()> {
        panic!(
            "{} deleted {copy}, although its region is still in the placement",
            self.stored.site
        )
    }
}
