//! Starts and stops the deliveries of each sink as leadership and cluster membership change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable};
use atoll_cluster::tables::iam::CONSUMERS;
use atoll_coordinator::IamRecords;
use atoll_coordinator::request::Admitter;
use atoll_core::config::{Delivery, SinkConfig};
use atoll_core::format::consumer::ConsumerId;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::ids::{RegionId, SinkName};
use atoll_objects::Objects;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use atoll_runtime::telemetry::{NodeCounters, SinkCounts};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::backup::CloneDetector;
use crate::cdc::region_log::RegionLog;
use crate::cdc::sink::destination::SinkConnector;
use crate::cdc::sink::pipeline::Pipeline;
use crate::jobs::{LeaderWorker, OnLeader, is_region_leader};

/// Interval between checks of which deliveries this node is responsible for.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The configured sinks.
pub struct SinkService {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub placement: Option<PlacementId>,
    pub configs: Vec<SinkConfig>,
    pub connector: Arc<dyn SinkConnector>,
    pub(crate) clones: Arc<CloneDetector>,
    pub consumers: Arc<ConsumerCatalog>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub counters: Arc<NodeCounters>,
    pub log: Arc<RegionLog>,
    pub iam: Arc<IamRecords>,
    pub admitter: Arc<Admitter>,
    pub objects: Objects,
}

impl SinkService {
    pub fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        for config in &self.configs {
            let spec = Spec::new("sink").key(config.name);
            let worker = SinkWorker {
                sinks: Arc::clone(self),
                config: config.clone(),
            };
            supervisor.spawn_worker(spec, Schedule::every(POLL_INTERVAL), move || {
                OnLeader(worker.clone())
            });
        }
    }

    pub fn config(&self, name: SinkName) -> Result<&SinkConfig, RequestError> {
        let found = self.configs.iter().find(|config| config.name == name);
        found.ok_or_else(|| {
            RequestError::NotFound(format!(
                "the regions.toml of this node has no sink {name}: see `atoll sink list`"
            ))
        })
    }

    pub(super) fn counts(&self, name: SinkName) -> Arc<SinkCounts> {
        self.counters.sinks.get(name)
    }

    /// Delivers events until this node's responsibilities change.
    async fn deliver(&self, config: &SinkConfig, activity: &Activity) -> Result<(), Failure> {
        let regions = self.regions(config).map_err(external)?;
        let pipelines = regions.iter().map(|&region| async move {
            let is_inherited = region != self.identity.region;
            if !is_inherited || config.delivery == Delivery::Origin {
                Pipeline::open(self, config, region, activity)
                    .await?
                    .run()
                    .await?;
            }
            self.iam
                .write(CONSUMERS.delete(&ConsumerId::Sink(config.name, region)))
                .await
        });
        let changed = async {
            while self.regions(config).is_ok_and(|current| current == regions) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = try_join_all(pipelines) => result.map(drop).map_err(external),
            () = changed => Ok(()),
        }
    }

    /// Returns the regions for which this node delivers. The first voter inherits the undelivered
    /// events of removed regions.
    fn regions(&self, config: &SinkConfig) -> Result<BTreeSet<RegionId>, RequestError> {
        let list = self.log.peers.list();
        let local = self.identity.region;
        if !is_region_leader(&self.groups) || !list.is_voter(&local) {
            return Ok(BTreeSet::new());
        }
        let mut regions = BTreeSet::from([local]);
        for entry in list
            .entries()
            .iter()
            .filter(|entry| entry.state == MemberState::Removed)
        {
            if list.voters().next() == Some(local)
                && self
                    .consumers
                    .get(&ConsumerId::Sink(config.name, entry.id))?
                    .is_some()
            {
                regions.insert(entry.id);
            }
        }
        Ok(regions)
    }
}

/// Delivers the events of one sink.
#[derive(Clone)]
struct SinkWorker {
    sinks: Arc<SinkService>,
    config: SinkConfig,
}

impl LeaderWorker for SinkWorker {
    fn groups(&self) -> &GroupTable {
        &self.sinks.groups
    }

    fn is_enabled(&self) -> bool {
        let log = &self.sinks.log;
        log.peers.list().is_voter(&log.identity.region)
    }

    async fn lead(&mut self, activity: &Activity) -> Result<Next, Failure> {
        self.sinks.deliver(&self.config, activity).await?;
        Ok(Next::Scheduled)
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        let counts = self.sinks.counts(self.config.name);
        counts.oldest_age_ms.store(0, Ordering::Relaxed);
        counts.lagging_tenants.store(0, Ordering::Relaxed);
        counts.dead_letters.store(0, Ordering::Relaxed);
        Next::Scheduled
    }
}
