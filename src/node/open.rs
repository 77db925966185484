//! Opens a node's data directory.

use std::path::PathBuf;
use std::sync::Arc;

use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{Clock, SystemClock};
use atoll_storage::{
    DiskError, Disks, ExpectedIdentity, FileChunks, FileShards, Identity, OpenReport, RocksConfig,
    RocksStore, bump_incarnation, check_format, check_or_create,
};

use crate::bootstrap::stored_bootstrap;
use crate::encryption::ActiveDataKey;
use crate::open_files::{file_share, store_budget};
use crate::options::NodeOptions;
use crate::start_error::{StartError, with_component};

/// The subdirectory of the data directory for temporary files.
pub(super) const SCRATCH_DIRECTORY: &str = "backup-scratch";

pub(super) struct OpenedStore {
    pub(super) store: Arc<RocksStore>,
    pub(super) chunks: Arc<FileChunks>,
    pub(super) disks: Disks,
    pub(super) shards: Arc<FileShards>,
    pub(super) identity: Identity,
    pub(super) continuity: Arc<Continuity>,
}

/// Stores a new incarnation for a stopped engine. Does nothing on a Raft member, whose region
/// starts new incarnations through Raft (decision 0046).
pub(super) async fn retire_incarnation(
    store: &Arc<RocksStore>,
    dir: PathBuf,
    now: WallTime,
) -> Result<(), StartError> {
    let store = Arc::clone(store);
    let retiring = tokio::task::spawn_blocking(move || -> Result<(), StartError> {
        if stored_bootstrap(store.as_ref())?.region_in_use().is_none() {
            bump_incarnation(store.as_ref(), &dir, now, None)?;
        }
        Ok(())
    });
    with_component("the store", retiring.await)?
}

fn continuity_of(report: &OpenReport) -> Continuity {
    match report.truncated_tail {
        Some(_) => Continuity::torn_log(),
        None if report.created => Continuity::new_store(),
        None => Continuity::default(),
    }
}

fn rocks_config(cluster: &ClusterConfig, options: &NodeOptions) -> RocksConfig {
    RocksConfig {
        block_cache_bytes: usize::try_from(cluster.storage.block_cache_bytes).unwrap_or(usize::MAX),
        memtable_bytes: usize::try_from(cluster.storage.memtable_bytes).unwrap_or(usize::MAX),
        disk_reserve_bytes: cluster.storage.disk_reserve_bytes,
        open_files: store_budget(file_share(options.nodes_in_process)),
    }
}

/// Opens the stores of one engine. `open_disks` runs once the data directory is locked and has been
/// found to belong to this node.
pub(super) async fn open_store(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    open_disks: impl FnOnce() -> Result<Disks, DiskError> + Send + 'static,
    encryption: Option<&ActiveDataKey>,
) -> Result<OpenedStore, StartError> {
    let config = rocks_config(cluster, options);
    let clock = SystemClock::with_offset_ms(options.clock_offset_ms);
    let now = clock.now();
    let expected = ExpectedIdentity {
        cluster: cluster.cluster,
        region: options.region,
        node: options.node,
        partitions: cluster.partitions,
        now,
    };
    let dir = options.data.clone();
    let new_incarnation = options.new_incarnation;
    let level = cluster.storage.compression_level;
    let cipher = encryption.map(|encryption| Arc::clone(&encryption.cipher));
    // A torn log tail is nearly always an unacknowledged write, but a disk that ignored an fsync
    // looks the same, so a single-node region starts a new incarnation (decision 0008). The
    // identity of a Raft member must not change: its region starts new incarnations through Raft
    // (decision 0046). Opening replays the write-ahead log, which blocks on the disk.
    let opened = tokio::task::spawn_blocking(move || -> Result<OpenedStore, StartError> {
        check_format(&dir, cipher.clone())?;
        let (store, report) = RocksStore::open_with(&dir, config, cipher.clone())?;
        let mut identity = check_or_create(&store, &dir, &expected)?;
        let is_torn = report.truncated_tail.is_some();
        let is_member = stored_bootstrap(&store)?.region_in_use().is_some();
        if is_torn && is_member {
            tracing::warn!(
                node = %identity.node,
                "dropped an incomplete record at the end of the write-ahead log; waiting up to a minute for unreachable nodes of the region, which may have the lost writes"
            );
        } else if !is_member && (new_incarnation || is_torn) {
            identity = bump_incarnation(&store, &dir, now, None)?;
            tracing::warn!(
                region = %identity.region, incarnation = identity.incarnation.0,
                "this region continues as a new incarnation and recovers any lost changes from the other regions"
            );
        }
        store.clear_torn_tail()?;
        // A crash can leave temporary files. The directory usually does not exist.
        let _ = std::fs::remove_dir_all(dir.join(SCRATCH_DIRECTORY));
        let store = Arc::new(store);
        let disks = open_disks()?;
        let chunks = FileChunks::open(
            disks.clone(),
            Arc::<RocksStore>::clone(&store),
            cipher.clone(),
            Arc::new(clock),
        )?;
        Ok(OpenedStore {
            continuity: Arc::new(continuity_of(&report)),
            store,
            chunks: Arc::new(chunks.with_compression(level)),
            shards: Arc::new(FileShards::open(disks.clone(), cipher)),
            disks,
            identity,
        })
    });
    let opened = with_component("the store", opened.await)??;
    if let Some(encryption) = encryption {
        encryption.register(&opened.chunks, &opened.shards);
    }
    Ok(opened)
}
