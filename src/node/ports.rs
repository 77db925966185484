//! The port implementations that a node runs on, which are real, in-memory or simulated.

use std::path::PathBuf;
use std::sync::Arc;

use atoll_api::s3::import::SourceConnector;
use atoll_auth::audit::AuditLog;
use atoll_cluster::metadata::AccessRules;
use atoll_cluster::state::Continuity;
use atoll_core::model::cluster::FeatureLevel;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Store};
use atoll_runtime::env::{ChunkStore, Clock, ColdTier, Entropy, Network, ShardStore};
use atoll_runtime::supervision::Supervisor;
use atoll_runtime::telemetry::TraceOptions;
use atoll_services::backup::BackupIo;
use atoll_services::cdc::sink::SinkConnector;
use atoll_storage::{Database, DirectoryFingerprint};

use crate::placements::PlacementStorage;

/// External dependencies and startup options of a node.
#[derive(Clone)]
pub struct NodePorts {
    /// Root of the node's supervision tree, which survives configuration reloads.
    pub supervisor: Arc<Supervisor>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// This node's open store of rows and logs.
    pub store: Arc<dyn Store>,
    /// The store's single writer.
    pub committer: Arc<dyn Committer>,
    /// This node's open store of object data.
    pub chunks: Arc<dyn ChunkStore>,
    /// This node's open store of erasure-coded shards.
    pub shards: Arc<dyn ShardStore>,
    /// The region's cold tier. A cold store in the configuration replaces it when the node starts.
    pub cold: Option<ColdTier>,
    /// Transport for connections to and from other nodes.
    pub network: Arc<dyn Network>,
    /// Transport for the deliveries of sinks.
    pub sinks: Arc<dyn SinkConnector>,
    /// Creates the clients for the sources of imports.
    pub import_sources: SourceConnector,
    /// Executor for work that may block on disk I/O.
    pub blocking: BlockingWork,
    /// Number of applied entries that each Raft log retains. Normally
    /// [`limits::RAFT_ENTRIES_RETAINED`]. A lower value forces truncation of logs that receive few
    /// writes.
    ///
    /// [`limits::RAFT_ENTRIES_RETAINED`]: atoll_core::model::limits::RAFT_ENTRIES_RETAINED
    pub raft_entries_kept: u64,
    /// The highest feature level that the node supports. Tests lower it to emulate an earlier release.
    pub supported_level: FeatureLevel,
    /// Lets a region without data start empty, even if other regions are unreachable and may have
    /// data.
    pub start_empty: bool,
    /// Whether the region's replica ID has already been confirmed since the process started.
    pub is_replica_id_confirmed: bool,
    /// Records whether a rollback of `store` has been ruled out.
    pub continuity: Arc<Continuity>,
    /// Forces a multi-node region to start a new incarnation.
    pub new_incarnation: bool,
    /// Trace sampling and export settings.
    pub tracing: TraceOptions,
    pub access: AccessRules,
    /// Audit log for requests. `None` disables audit logging.
    pub audit: Option<Arc<AuditLog>>,
    /// Directory for the temporary files of backups and restores. Created on demand.
    pub scratch: PathBuf,
    /// Access to backup targets, the cold store and temporary databases.
    pub backup_io: Arc<dyn BackupIo>,
    /// Distinguishes the data directory from its copies.
    pub fingerprint: DirectoryFingerprint,
    /// Storage for the engines of placements. If `None`, no such engines are started.
    pub placements: Option<Arc<dyn PlacementStorage>>,
}

impl NodePorts {
    /// Returns the ports of the global engine.
    pub fn for_global_engine(&self) -> EnginePorts {
        EnginePorts {
            supervisor: Arc::clone(&self.supervisor),
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&self.entropy),
            store: Arc::clone(&self.store),
            committer: Arc::clone(&self.committer),
            chunks: Arc::clone(&self.chunks),
            shards: Arc::clone(&self.shards),
            cold: self.cold.clone(),
            network: Arc::clone(&self.network),
            sinks: Arc::clone(&self.sinks),
            import_sources: Arc::clone(&self.import_sources),
            blocking: self.blocking,
            raft_entries_kept: self.raft_entries_kept,
            supported_level: self.supported_level,
            start_empty: self.start_empty,
            is_replica_id_confirmed: self.is_replica_id_confirmed,
            continuity: Arc::clone(&self.continuity),
            new_incarnation: self.new_incarnation,
            tracing: self.tracing.clone(),
            scratch: self.scratch.clone(),
            backup_io: Arc::clone(&self.backup_io),
            auth_key: self.access.auth_key_fingerprint(),
        }
    }
}

/// The ports of one engine. The fields have the same meaning as in [`NodePorts`].
#[derive(Clone)]
pub struct EnginePorts {
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) committer: Arc<dyn Committer>,
    pub(crate) chunks: Arc<dyn ChunkStore>,
    pub(crate) shards: Arc<dyn ShardStore>,
    pub(crate) cold: Option<ColdTier>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) sinks: Arc<dyn SinkConnector>,
    pub(crate) import_sources: SourceConnector,
    pub(crate) blocking: BlockingWork,
    pub(crate) raft_entries_kept: u64,
    pub(crate) supported_level: FeatureLevel,
    pub(crate) start_empty: bool,
    pub(crate) is_replica_id_confirmed: bool,
    pub(crate) continuity: Arc<Continuity>,
    pub(crate) new_incarnation: bool,
    pub(crate) tracing: TraceOptions,
    pub(crate) scratch: PathBuf,
    pub(crate) backup_io: Arc<dyn BackupIo>,
    /// Fingerprint of `auth.key`, which is sent in handshakes.
    pub(crate) auth_key: Option<[u8; 32]>,
}

impl EnginePorts {
    pub(super) fn database(&self) -> Database {
        Database {
            store: Arc::clone(&self.store),
            committer: Arc::clone(&self.committer),
            blocking: self.blocking,
        }
    }
}
