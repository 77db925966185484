//! The cluster-wide state that every engine of a node reads (decision 0125).

use std::sync::Arc;

use atoll_auth::audit::AuditLog;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::ClusterClock;
use atoll_storage::Database;

use crate::metadata::access::AccessCatalog;
use crate::metadata::key_usage::RateLimiter;
use crate::metadata::namespaces::NamespaceCatalog;
use crate::metadata::quotas::Quotas;
use crate::state::{GroupTable, NodeTable, PartitionTable, PeerRegions};

/// The catalogs that the global engine replicates, the tables that show whether the catalogs are
/// current, and the limits that all engines share. A node has one instance.
pub struct ClusterCatalogs {
    pub clock: Arc<ClusterClock>,
    /// The store of the cluster-wide system records.
    pub database: Database,
    /// The cluster's regions. Their list defines the placements.
    pub peers: Arc<PeerRegions>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    /// Defines the tenants and binds namespaces to placements.
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub admissions: Arc<Admissions>,
    pub quotas: Arc<Quotas>,
    /// `None` if auditing is disabled.
    pub audit: Option<Arc<AuditLog>>,
}

impl ClusterCatalogs {
    /// Returns the limiter for the request rates of access keys and tenants.
    pub fn rate_limiter(&self) -> RateLimiter {
        RateLimiter {
            namespaces: Arc::clone(&self.namespaces),
            admissions: Arc::clone(&self.admissions),
            nodes: Arc::clone(&self.nodes),
            clock: Arc::clone(&self.clock),
        }
    }
}
