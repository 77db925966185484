//! Node startup errors.

use std::net::SocketAddr;
use std::path::PathBuf;

use atoll_auth::AuthKeyError;
use atoll_core::config::{ConfigError, HostPort};
use atoll_core::model::ids::{KmsKeyName, NodeId, RegionId};
use atoll_net::BindError;
use atoll_net::certificates::CertificateError;
use atoll_replication::multiraft::BootstrapRegionError;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{ColdError, error_chain};
use atoll_storage::partition::{ReadError, SnapshotError};
use atoll_storage::{DiskError, IdentityError};

use crate::encryption::KeyError;

/// Error returned when a node fails to start. Messages should state how to fix the problem.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("node {node} belongs to region {found} in regions.toml, not to {given}")]
    RegionMismatch {
        node: NodeId,
        found: RegionId,
        given: RegionId,
    },
    #[error(transparent)]
    Store(StoreError),
    /// Replaces [`StoreError::DiskFull`], whose advice applies only to a running node.
    #[error(
        "disk full: the volume of {path} has too little space or too few inodes; expand it or remove \
         unrelated files, and try again"
    )]
    DiskFull { path: PathBuf },
    #[error("failed to load the key for encryption at rest")]
    Encryption(#[from] KeyError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Disks(#[from] DiskError),
    #[error("the settings in [region.cold] do not work: check the target, the credentials and the key")]
    ColdTier(#[from] ColdError),
    #[error(
        "[region.cold] is missing, but the cold tier still has data: restore the table with `drain = \
         true`, and remove it once `atoll storage status` shows that the tier is empty"
    )]
    ColdTierInUse,
    #[error("failed to read the data directory")]
    Read(#[from] ReadError),
    /// The region was bootstrapped without this node or with a different configuration.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapRegionError),
    /// The configuration omits at least half of the region's Raft voters.
    #[error(
        "regions.toml is missing voting members of this region ({}): add them back, and delete \
         them only after `atoll node remove` or `atoll node recover` has completed", .nodes.join(", ")
    )]
    MembersMissing { nodes: Vec<String> },
    /// Nodes were added to a single-node region that has not finished its resync.
    #[error(
        "this region has not finished its resync from the other regions: start it with one node \
         in regions.toml, and add nodes once `atoll status` reports it as healthy"
    )]
    ResyncIncomplete,
    /// A snapshot install or replica drop was interrupted and cannot be completed.
    #[error("failed to complete an interrupted snapshot install or replica removal in the data directory")]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Quic(#[from] BindError),
    #[error("{path} is expired or not yet valid, and cannot be renewed: {reason}")]
    Renewal { path: PathBuf, reason: String },
    /// The HTTPS certificate cannot be loaded.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot resolve {address}; check this node's addresses in regions.toml")]
    Resolve {
        address: String,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "TCP {address} is in use by another process: stop it (`ss -ltnp` shows it), or give node {node} another address in regions.toml"
    )]
    HttpInUse { address: SocketAddr, node: NodeId },
    #[error("cannot listen on TCP {address}: {}, or change this node's address in regions.toml", atoll_net::listen_advice(.source))]
    HttpListen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    AuthKey(#[from] AuthKeyError),
    #[error(
        "the new auth.key cannot decrypt KMS key {0}, so its objects would become unreadable: do not \
         restart this node, put the removed version back, reload, and run `atoll kms reseal`"
    )]
    AuthKeyInUse(KmsKeyName),
    /// The node is reachable from other machines, but neither `auth.key` nor `auth.anonymous` is
    /// set up.
    #[error(
        "node {node} would give admin access to anyone who can reach {address}: create a cluster \
         secret with `atoll key init --dir {dir}`, copy it to every node and restart; or allow \
         anonymous access in regions.toml, for example with [auth] anonymous = \"reader\""
    )]
    AuthNotConfigured {
        node: NodeId,
        address: HostPort,
        dir: PathBuf,
    },
    #[error(
        "[[oidc]] requires a cluster secret to protect sessions: create one with `atoll key init \
         --dir {dir}` and copy it to every node"
    )]
    OidcWithoutAuthKey { dir: PathBuf },
    #[error("failed to start {component}: {detail}")]
    Component { component: String, detail: String },
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::DiskFull { path, .. } => Self::DiskFull { path },
            error => Self::Store(error),
        }
    }
}

/// Wraps an error with the name of the component that failed to start.
pub(super) fn with_component<T, E: std::error::Error>(
    component: &str,
    result: Result<T, E>,
) -> Result<T, StartError> {
    result.map_err(|error| StartError::Component {
        component: component.to_owned(),
        detail: error_chain(&error),
    })
}
