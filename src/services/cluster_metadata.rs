//! The cluster-wide metadata and the services that manage it (decision 0125).

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::metadata::ClusterCatalogs;
use atoll_cluster::state::PeerRegions;
use atoll_cluster::{EngineState, component};
use atoll_coordinator::cluster::RegionListManager;
use atoll_coordinator::routing::PlacementRouter;
use atoll_coordinator::{Coordinator, IamRecords};
use atoll_core::config::{ClusterConfig, ConfigError};
use atoll_core::model::cluster::placement::CopyId;
use atoll_runtime::supervision::Supervisor;
use atoll_storage::DirectoryFingerprint;

use crate::access::{AccessKeyAdmin, AuditHeadPublisher, KmsKeys};
use crate::admin::{BandwidthAllocator, Upgrades};
use crate::backup::Sites;
use crate::construction::{erasure_records, region_log};
use crate::merge_handlers::MergeHandlers;
use crate::redaction::{DeletedCopies, ErasureRecords};

/// The handle through which every engine of a node reads and changes cluster-wide metadata. The
/// node creates one instance on the global engine, which replicates that metadata.
pub struct ClusterMetadata {
    pub catalogs: Arc<ClusterCatalogs>,
    pub peers: Arc<PeerRegions>,
    pub placements: Arc<PlacementRouter>,
    /// Changes the cluster's region list, which defines the placements.
    pub membership: Arc<RegionListManager>,
    pub iam: Arc<IamRecords>,
    pub merge_handlers: Arc<MergeHandlers>,
    pub kms_keys: Arc<KmsKeys>,
    pub access_keys: Arc<AccessKeyAdmin>,
    pub audit_heads: Arc<AuditHeadPublisher>,
    pub bandwidth: Arc<BandwidthAllocator>,
    pub upgrades: Arc<Upgrades>,
    pub sites: Arc<Sites>,
    /// The erasures that every placement must repeat.
    pub(crate) erasures: Arc<ErasureRecords>,
    pub(crate) deleted_copies: Arc<DeletedCopies>,
}

impl ClusterMetadata {
    /// Creates the services from the state and the coordinator of the global engine.
    ///
    /// # Errors
    /// Fails if `cluster` does not contain this node.
    pub fn new(
        cluster: &ClusterConfig,
        node: &EngineState,
        coordinator: &Coordinator,
        fingerprint: DirectoryFingerprint,
    ) -> Result<Self, ConfigError> {
        let raft = coordinator.raft.clone();
        let executor = Arc::clone(&coordinator.executor);
        let regions = Arc::clone(&coordinator.regions);
        let replicas = Arc::clone(&coordinator.replicas);
        let sessions = Arc::clone(&coordinator.sessions);
        let settings_store = Arc::clone(&coordinator.settings_store);
        let confirmations = Arc::clone(&coordinator.confirmations);
        let iam = Arc::clone(&coordinator.iam);
        let region_table = Arc::clone(&coordinator.region_table);
        let membership = Arc::clone(&coordinator.membership);

        let compiled = Arc::default();
        let upload_lock = Arc::default();
        let merge_handlers = component!(MergeHandlers:
            node.{database, namespaces, counters}, settings_store, confirmations, executor, compiled, upload_lock);
        let create_lock = Arc::default();
        let kms_keys = component!(KmsKeys:
            node.{database, clock, namespaces, access, conditions, counters},
            regions, settings_store, confirmations, executor, create_lock);
        let refreshes = Arc::default();
        let access_keys = component!(AccessKeyAdmin:
            node.{identity, clock, peers, groups, access, authorizer, conditions, namespaces, partitions},
            replicas, sessions, confirmations, iam, refreshes);
        let audit_heads = component!(AuditHeadPublisher: node.{identity, clock, database}, replicas, iam);
        let shares = Arc::default();
        let bandwidth = component!(BandwidthAllocator: node.{identity, peers, namespaces}, raft, shares);
        let levels = Arc::clone(&node.peers.levels);
        let upgrades = component!(Upgrades:
            node.{identity, peers},
            levels, region_table, membership);
        let (_, local) = cluster.node(&node.identity.node)?;
        let sites = Sites::new(
            region_log(cluster, node, coordinator),
            Arc::clone(&iam),
            Arc::clone(&node.entropy),
            local,
            fingerprint,
            cluster.objects.quarantine,
        );
        Ok(Self {
            catalogs: Arc::clone(&node.cluster),
            peers: Arc::clone(&node.cluster.peers),
            placements: Arc::clone(&coordinator.placements),
            membership,
            iam,
            merge_handlers,
            kms_keys,
            access_keys,
            audit_heads,
            bandwidth,
            upgrades,
            sites: Arc::new(sites),
            erasures: erasure_records(node, coordinator, None),
            deleted_copies: Arc::default(),
        })
    }

    /// Reports the obsolete copies of placements that are absent from this node's disk.
    pub fn set_deleted_copies(&self, copies: BTreeSet<CopyId>) {
        *self.deleted_copies.lock() = Some(copies);
    }

    /// Starts the workers that maintain keys, the feature level and the audit log head.
    pub fn start(&self, supervisor: &Supervisor) {
        Arc::clone(&self.access_keys).start(supervisor);
        Arc::clone(&self.kms_keys).start(supervisor);
        Arc::clone(&self.upgrades).start(supervisor);
        if let Some(log) = &self.catalogs.audit {
            Arc::clone(&self.audit_heads).start(Arc::clone(log), supervisor);
        }
    }

    /// Starts the workers that maintain the ownership of external targets, if any region has one.
    pub fn start_sites(&self, cluster: &ClusterConfig, supervisor: &Supervisor) {
        let has_targets = cluster.backups.iter().any(|backup| backup.region.is_some())
            || cluster.regions().iter().any(|region| region.cold.is_some());
        if has_targets {
            self.sites.start(supervisor);
        }
    }
}
