//! Stores each copy of a placement in `<data>/placements/<name>-<epoch>/`, which has the layout of
//! a data directory. Like the node's own store, a copy stays open during a configuration reload.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::{Spec, Supervisor};
use atoll_storage::{
    CommitterThread, Disks, FileChunks, FileShards, PLACEMENTS_DIRECTORY, RocksStore, read as read_identity,
};
use parking_lot::Mutex;

use super::storage::{EngineStorage, PlacementStorage};
use crate::encryption::ActiveDataKey;
use crate::hooks::NodeHooks;
use crate::metrics::NodeMetrics;
use crate::open::{OpenedStore, SCRATCH_DIRECTORY, open_store, retire_incarnation};
use crate::options::NodeOptions;
use crate::start_error::{StartError, with_component};

struct OpenCopy {
    opened: OpenedStore,
    committer: Arc<CommitterThread>,
    metrics: Arc<NodeMetrics>,
    is_replica_id_confirmed: Arc<AtomicBool>,
    supervisor: Arc<Supervisor>,
    /// Watches the writer threads.
    _threads: Supervisor,
}

impl OpenCopy {
    async fn open(
        copy: CopyId,
        config: &ClusterConfig,
        options: &NodeOptions,
        disks: Disks,
        encryption: Option<&ActiveDataKey>,
    ) -> Result<Self, StartError> {
        let opened = open_store(config, options, || Ok(disks), encryption).await?;
        for parent in options.data.ancestors().skip(1).take(2) {
            let synced = async { tokio::fs::File::open(parent).await?.sync_all().await };
            with_component("the placement's directory", synced.await)?;
        }
        let metrics = Arc::new(NodeMetrics::default());
        let store: Arc<dyn Store> = Arc::<RocksStore>::clone(&opened.store);
        let committer = CommitterThread::start(store, Arc::<NodeMetrics>::clone(&metrics));
        let committer = Arc::new(with_component("the committer", committer)?);
        let supervisor = Arc::new(Supervisor::root(format!("{}/{}", options.node, copy.name)));
        let threads = supervisor.subtree("storage");
        threads.watch_thread(Spec::new("committer").critical(), committer.thread_exit());
        threads.watch_thread(Spec::new("chunk-writer").critical(), opened.chunks.thread_exit());
        Ok(Self {
            opened,
            committer,
            metrics,
            is_replica_id_confirmed: Arc::default(),
            supervisor,
            _threads: threads,
        })
    }
}

/// A copy that may be open. The lock is held while the copy is being opened or closed.
type CopyLock = Arc<tokio::sync::Mutex<Option<OpenCopy>>>;

/// The copies in a node's data directory.
pub(crate) struct DiskStorage {
    options: NodeOptions,
    /// Overrides [`NodeOptions::new_incarnation`], because a reload can set it.
    new_incarnation: AtomicBool,
    disks: Disks,
    encryption: Option<Arc<ActiveDataKey>>,
    copies: Mutex<BTreeMap<CopyId, CopyLock>>,
}

impl DiskStorage {
    pub(crate) fn new(options: &NodeOptions, disks: Disks, encryption: Option<Arc<ActiveDataKey>>) -> Self {
        Self {
            disks,
            encryption,
            options: NodeOptions {
                data: options.data.join(PLACEMENTS_DIRECTORY),
                dev_cluster: None,
                ..options.clone()
            },
            new_incarnation: AtomicBool::new(options.new_incarnation),
            copies: Mutex::default(),
        }
    }

    /// Makes every copy continue as a new incarnation. Their engines must have stopped.
    pub(crate) async fn force_new_incarnation(&self, now: WallTime) -> Result<(), StartError> {
        self.new_incarnation.store(true, Ordering::Release);
        let copies = self.copies.lock().clone();
        for (copy, lock) in copies {
            let guard = lock.lock().await;
            if let Some(open) = guard.as_ref() {
                retire_incarnation(&open.opened.store, self.directory(copy), now).await?;
                open.is_replica_id_confirmed.store(false, Ordering::Release);
            }
        }
        Ok(())
    }

    /// Closes all copies. Their engines must have stopped.
    pub(crate) async fn close_all(&self) {
        let copies: Vec<CopyId> = self.copies.lock().keys().copied().collect();
        for copy in copies {
            self.close(copy).await;
        }
    }

    async fn close(&self, copy: CopyId) {
        let lock = self.copies.lock().remove(&copy).unwrap_or_default();
        let Some(open) = lock.lock().await.take() else {
            return;
        };
        open.supervisor.stop().await;
        let close = move || {
            open.opened.chunks.close();
            open.committer.close();
            open.opened.store.cancel_compactions();
            drop(open);
        };
        let _ = tokio::task::spawn_blocking(close).await;
    }

    fn directory(&self, copy: CopyId) -> PathBuf {
        self.options.data.join(copy.to_string())
    }
}

#[async_trait]
impl PlacementStorage for DiskStorage {
    async fn open(
        &self,
        copy: CopyId,
        config: &ClusterConfig,
        hooks: &mut NodeHooks,
    ) -> Result<EngineStorage, StartError> {
        let directory = self.directory(copy);
        let config = config.clone();
        let encryption = self.encryption.clone();
        let new_incarnation = self.new_incarnation.load(Ordering::Acquire);
        let options = NodeOptions {
            data: directory.clone(),
            new_incarnation,
            ..self.options.clone()
        };
        let disks = self.disks.for_placement(copy);
        let lock = Arc::clone(self.copies.lock().entry(copy).or_default());
        let mut guard = lock.lock_owned().await;
        // A separate task keeps the lock until the store is open, even if this call is canceled.
        let opening = tokio::spawn(Box::pin(async move {
            if guard.is_none() {
                *guard = Some(OpenCopy::open(copy, &config, &options, disks, encryption.as_deref()).await?);
            }
            Ok::<_, StartError>(guard)
        }));
        let guard = with_component("the store", opening.await)??;
        let open = guard.as_ref().expect("the task has opened the copy");
        let metrics = Arc::clone(&open.metrics);
        let store = Arc::clone(&open.opened.store);
        // A new incarnation may have started since the store was opened.
        let identity = read_identity(store.as_ref(), &directory)?.unwrap_or(open.opened.identity);
        let credentials = Arc::clone(&hooks.credentials);
        hooks.render_metrics =
            Box::new(move |engine| metrics.render(engine, &store, &credentials(), None, None));
        hooks.requests = Arc::<NodeMetrics>::clone(&open.metrics);
        hooks.lag = Arc::<NodeMetrics>::clone(&open.metrics);
        Ok(EngineStorage {
            supervisor: Arc::clone(&open.supervisor),
            store: Arc::<RocksStore>::clone(&open.opened.store),
            committer: Arc::<CommitterThread>::clone(&open.committer),
            chunks: Arc::<FileChunks>::clone(&open.opened.chunks),
            shards: Arc::<FileShards>::clone(&open.opened.shards),
            identity,
            scratch: directory.join(SCRATCH_DIRECTORY),
            continuity: Arc::clone(&open.opened.continuity),
            is_replica_id_confirmed: Arc::clone(&open.is_replica_id_confirmed),
            new_incarnation,
        })
    }

    async fn list(&self) -> io::Result<Vec<CopyId>> {
        let mut copies = BTreeSet::new();
        for directory in self.disks.placement_directories() {
            let mut entries = match tokio::fs::read_dir(directory).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            while let Some(entry) = entries.next_entry().await? {
                copies.extend(entry.file_name().to_str().and_then(CopyId::parse));
            }
        }
        Ok(copies.into_iter().collect())
    }

    async fn delete(&self, copy: CopyId) -> io::Result<()> {
        self.close(copy).await;
        let disks = self.disks.for_placement(copy);
        tokio::task::spawn_blocking(move || disks.delete_engine()).await?
    }

    async fn confirm_deletion(&self, copy: CopyId) -> io::Result<()> {
        let disks = self.disks.for_placement(copy);
        tokio::task::spawn_blocking(move || disks.confirm_deletion()).await?
    }
}
