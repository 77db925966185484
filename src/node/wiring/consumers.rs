//! Constructs the log consumers: change feeds, sinks and backups.

use std::sync::Arc;

use atoll_core::config::ClusterConfig;
use atoll_objects::Objects;
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::supervision::Supervisor;
use atoll_services::backup::{BackupService, Jobs, OwnedColdStore, Sites};
use atoll_services::cdc::feed::Feeds;
use atoll_services::cdc::sink::SinkService;

use crate::ports::NodePorts;
use crate::start_error::StartError;
use crate::wiring::coordinator::{Coordinator, component};
use crate::wiring::handles::Handles;
use crate::wiring::replication::row_fetcher;

pub struct LogConsumers {
    pub feeds: Arc<Feeds>,
    pub sinks: Arc<SinkService>,
    pub backups: Arc<BackupService>,
}

pub fn build(
    cluster: &ClusterConfig,
    node: &Handles,
    coordinator: &Coordinator,
    objects: &Objects,
    raft: Option<&RaftHandles>,
    ports: &NodePorts,
    cold: Option<&OwnedColdStore>,
) -> Result<LogConsumers, StartError> {
    let Coordinator {
        region_log: log,
        iam,
        admitter,
        ..
    } = coordinator;
    let retention = cluster.replication.feed_retention;
    let frontier = Arc::default();
    let configs = cluster.sinks.clone();
    let objects = objects.clone();
    let placement = node.scope.placement;
    let sites = match &node.parent {
        Some(parent) => Arc::clone(&parent.sites),
        None => Arc::new(Sites::new(
            Arc::clone(log),
            Arc::clone(iam),
            Arc::clone(&node.entropy),
            cluster.node(&node.identity.node)?.1,
            ports.fingerprint,
            cluster.objects.quarantine,
        )),
    };
    if node.scope.placement.is_none() && cluster.backups.iter().any(|backup| backup.restore_required) {
        node.namespaces.restore.require();
    }
    let backups = BackupService {
        scope: node.scope.clone(),
        placements: Arc::clone(&coordinator.placements),
        global_database: node.parent.as_ref().map(|parent| parent.handles.database.clone()),
        global_iam: Arc::clone(node.parent.as_ref().map_or(iam, |parent| &parent.coordinator.iam)),
        placement_admin: Arc::clone(&coordinator.placement_admin),
        configs: cluster.backups.clone(),
        scratch: ports.scratch.clone(),
        disk_reserve_bytes: cluster.storage.disk_reserve_bytes,
        global_bucket_names: cluster.objects.global_names,
        namespaces: Arc::clone(&node.namespaces),
        access: Arc::clone(&node.access),
        counters: Arc::clone(&node.counters),
        log: Arc::clone(log),
        jobs: component!(Jobs: node.{entropy, scope}, log, iam),
        admitter: Arc::clone(admitter),
        merge_handlers: Arc::clone(&coordinator.merge_handlers),
        kms_keys: Arc::clone(&coordinator.kms_keys),
        objects: objects.clone(),
        fetcher: row_fetcher(node),
        conditions: Arc::clone(&node.conditions),
        cold_claim: cold.map(|cold| cold.claim(&sites, &node.conditions)),
        sites,
        raft: raft.cloned(),
    };
    Ok(LogConsumers {
        feeds: component!(Feeds: node.{access, scope, namespaces, consumers, health}, log, iam, retention, frontier, placement),
        sinks: component!(SinkService: node.{namespaces, consumers, counters}, configs, log, iam, admitter, objects, placement),
        backups: Arc::new(backups),
    })
}

/// Starts the workers that maintain the ownership of external targets, if any region writes to one.
pub fn start_sites(cluster: &ClusterConfig, backups: &BackupService, supervisor: &Supervisor) {
    let has_targets = cluster.backups.iter().any(|backup| backup.region.is_some())
        || cluster.regions().iter().any(|region| region.cold.is_some());
    if has_targets && backups.scope.placement.is_none() {
        backups.sites.start(supervisor);
    }
}
