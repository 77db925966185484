//! The startup options of a node.

use std::path::PathBuf;

use atoll_api::DevCluster;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_runtime::telemetry::TraceOptions;

/// Node startup options that are not part of the cluster configuration.
#[derive(Clone)]
pub struct NodeOptions {
    pub region: RegionId,
    pub node: NodeId,
    /// Data directory. Created if missing.
    pub data: PathBuf,
    /// Directory containing `ca.pem`, `NODE.pem`, `NODE.key`, the `[https]` files and, if clients
    /// authenticate, `auth.key`.
    pub certificates: PathBuf,
    /// Offset added to the system clock, for chaos tests.
    pub clock_offset_ms: i64,
    /// Forces a new incarnation, after the disk has lost acknowledged writes or been restored.
    pub new_incarnation: bool,
    /// Lets a new data directory start empty, even if other regions are unreachable and may have
    /// data.
    pub start_empty: bool,
    /// Trace sampling and export settings.
    pub tracing: TraceOptions,
    /// Number of nodes that share this process and its open file limit.
    pub nodes_in_process: usize,
    /// The nodes of `atoll dev`, which relay `Atoll-Target` requests within the process.
    pub dev_cluster: Option<DevCluster>,
}
