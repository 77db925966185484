//! Constructs the log consumers: change feeds, sinks and backups.

use std::path::Path;
use std::sync::Arc;

use crate::backup::{Backups, Jobs};
use crate::config::ClusterConfig;
use crate::feeds::Feeds;
use crate::node::wiring::coordinator::{Coordinator, component};
use crate::node::wiring::handles::Handles;
use crate::node::wiring::replication::row_fetcher;
use crate::objects::Objects;
use crate::region::RaftHandles;
use crate::sinks::Sinks;

pub(crate) struct LogConsumers {
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) sinks: Arc<Sinks>,
    pub(crate) backups: Arc<Backups>,
}

pub(crate) fn build(
    cluster: &ClusterConfig,
    node: &Handles,
    coordinator: &Coordinator,
    objects: &Objects,
    raft: Option<&RaftHandles>,
    scratch: &Path,
) -> LogConsumers {
    let Coordinator {
        region_log: log,
        iam,
        admitter,
        ..
    } = coordinator;
    let (retention, frontier) = (cluster.replication.feed_retention, Arc::default());
    let (configs, objects) = (cluster.sinks.clone(), objects.clone());
    let placement = node.scope.placement;
    let backups = Backups {
        scope: node.scope.clone(),
        placements: Arc::clone(&coordinator.placements),
        global_database: node.parent.as_ref().map(|parent| parent.handles.database.clone()),
        configs: cluster.backups.clone(),
        scratch: scratch.to_owned(),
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
        raft: raft.cloned(),
    };
    LogConsumers {
        feeds: component!(Feeds: node.{scope, namespaces, consumers}, log, iam, retention, frontier, placement),
        sinks: component!(Sinks: node.{consumers, counters}, configs, log, iam, admitter, objects, placement),
        backups: Arc::new(backups),
    }
}
