//! The port through which the engines of placements open and delete their storage.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_runtime::env::store::{Committer, Store};
use atoll_runtime::env::{ChunkStore, ShardStore};
use atoll_runtime::supervision::Supervisor;
use atoll_storage::Identity;

use crate::hooks::NodeHooks;
use crate::start_error::StartError;

/// The open storage of one engine.
pub struct EngineStorage {
    /// Root of the engine's supervision tree.
    pub supervisor: Arc<Supervisor>,
    pub store: Arc<dyn Store>,
    pub committer: Arc<dyn Committer>,
    pub chunks: Arc<dyn ChunkStore>,
    pub shards: Arc<dyn ShardStore>,
    pub identity: Identity,
    /// Directory for temporary files, which is deleted with the copy.
    pub scratch: PathBuf,
    /// Whether the replica ID has been confirmed since the store was opened.
    pub is_replica_id_confirmed: Arc<AtomicBool>,
    /// Records whether a rollback of `store` has been ruled out.
    pub continuity: Arc<Continuity>,
    /// Forces a multi-node region to start a new incarnation.
    pub new_incarnation: bool,
}

/// The copies of placements on one node.
#[async_trait]
pub trait PlacementStorage: Send + Sync {
    /// Opens or creates a copy, and connects `hooks` to its metrics. A copy is opened again whenever
    /// its engine restarts. Cancel safe.
    ///
    /// # Errors
    /// Fails if the copy is unreadable or belongs to another node.
    async fn open(
        &self,
        copy: CopyId,
        config: &ClusterConfig,
        hooks: &mut NodeHooks,
    ) -> Result<EngineStorage, StartError>;

    /// Lists the stored copies, including partially deleted copies.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    async fn list(&self) -> io::Result<Vec<CopyId>>;

    /// Deletes a copy whose engine has stopped.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted. The call can be repeated.
    async fn delete(&self, copy: CopyId) -> io::Result<()>;

    /// Confirms that a copy is durably absent from all disks. The default suits storage whose
    /// deletions are atomic and durable.
    ///
    /// # Errors
    /// Fails if the copy may remain, for example on a failed disk.
    async fn confirm_deletion(&self, _copy: CopyId) -> io::Result<()> {
        Ok(())
    }
}
