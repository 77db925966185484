//! Region-wide storage usage per namespace.
//!
//! A node that does not hold all partitions queries the other nodes once per second, so that quotas
//! are enforced wherever a write runs (decision 0038). Large regions poll less often (decision 0152).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_coordinator::request::{Executor, Replicas, system_query};
use atoll_core::model::cluster::poll_spacing;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::Query;
use atoll_core::model::results::QueryResult;
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};

/// Minimum interval between usage queries to other nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Refreshes the region-wide usage while any namespace has a quota.
#[derive(Clone)]
pub(crate) struct UsageRefresher {
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) executor: Arc<Executor>,
    /// `None` in a single-node region.
    pub(crate) raft: Option<RaftHandles>,
}

impl UsageRefresher {
    pub(crate) fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(REFRESH_INTERVAL);
        supervisor.spawn_worker(Spec::new("usage"), schedule, move || Self::clone(&self));
    }
}

impl Worker for UsageRefresher {
    /// Gathers the usage from other nodes. After an error, the last gathered values stay in effect.
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let has_all = self.replicas.not_held(PartitionScope::All).is_empty();
        if has_all || self.namespaces.quotas().is_empty() {
            self.quotas.usage.set_gathered(None);
            return Ok(Next::Scheduled);
        }
        let request = system_query(Query::Namespaces(None));
        // Bypass admission limits, because quotas fill up fastest under heavy load.
        let gathered = self.executor.execute_unlimited(request).await;
        let found = gathered
            .and_then(QueryResult::into_namespaces)
            .map_err(external)?;
        let stored = found
            .into_iter()
            .map(|(namespace, usage)| (self.namespaces.stored_name(&namespace), usage));
        self.quotas.usage.set_gathered(Some(stored.collect()));
        let nodes = self
            .raft
            .as_ref()
            .map_or(1, |raft| raft.router.region_nodes().len());
        Ok(Next::After(poll_spacing(nodes).max(REFRESH_INTERVAL)))
    }
}
