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
    let backups = Backups {
        configs: cluster.backups.clone(),
        scratch: scratch.to_owned(),
        disk_reserve_bytes: cluster.storage.disk_reserve_bytes,
        global_bucket_names: cluster.objects.global_names,
        namespaces: Arc::clone(&node.namespaces),
        access: Arc::clone(&node.access),
        counters: Arc::clone(&node.counters),
        log: Arc::clone(log),
        jobs: component!(Jobs: node.{entropy}, log, iam),
        admitter: Arc::clone(admitter),
        objects: objects.clone(),
        fetcher: row_fetcher(node),
        raft: raft.cloned(),
    };
    LogConsumers {
        feeds: component!(Feeds: node.{namespaces, consumers}, log, iam, retention, frontier),
        sinks: component!(Sinks: node.{consumers, counters}, configs, log, iam, admitter, objects),
        backups: Arc::new(backups),
    }
}
