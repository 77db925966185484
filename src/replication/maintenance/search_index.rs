//! Builds and removes this node's search indexes until they match the bucket settings (decision
//! 0078). Every replica does this independently, whether or not it leads its partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, PartitionTable};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, Throttle, external};
use tokio::time::Instant;

use crate::maintenance::repair::run_maintenance;
use crate::partition::{Maintenance, PartitionHandle};

/// Interval between checks for changed settings and new replicas. A check reads only memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Leaves the partition to client writes for half of the time.
const THROTTLE: Throttle = Throttle::HALF.at_most(Duration::from_millis(100));

/// Time for which the indexes of one tenant are updated before those of the next tenant.
const TURN: Duration = Duration::from_millis(500);

/// Drives the index builds and removals of the partitions that this node holds.
pub struct SearchIndexer {
    pub namespaces: Arc<NamespaceCatalog>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
}

impl SearchIndexer {
    pub fn start(self, supervisor: &Supervisor) {
        let spec = Spec::new("search-index");
        let schedule = Schedule::every(POLL_INTERVAL);
        supervisor.spawn_periodic(spec, schedule, Arc::new(self), Self::run);
    }

    /// Returns the indexes that have to be built or removed, by bucket and partition.
    pub fn pending(
        namespaces: &NamespaceCatalog,
        groups: &GroupTable,
        partitions: &PartitionTable,
    ) -> BTreeSet<(Namespace, PartitionId)> {
        let enabled = namespaces.indexed_buckets();
        let mut pending = BTreeSet::new();
        for partition in partitions.ids().filter(|partition| groups.holds(*partition)) {
            let indexes = partitions.read(partition, |view| view.search_indexes.clone());
            for bucket in indexes.iter().map(|(bucket, _)| bucket).chain(&enabled) {
                if !indexes.is_settled(bucket, enabled.contains(bucket)) {
                    pending.insert((bucket.clone(), partition));
                }
            }
        }
        pending
    }

    /// Gives each tenant one turn per round, so that a large build does not block other tenants.
    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        let mut total = 0_u64;
        loop {
            let pending = Self::pending(&self.namespaces, &self.groups, &self.partitions);
            let remaining = pending.len() as u64;
            total = total.max(remaining);
            if total > 0 {
                activity.set_progress(total - remaining, Some(total));
            }
            let mut deadlines = BTreeMap::new();
            let mut has_more = false;
            let mut result = Ok(());
            for (bucket, partition) in pending {
                let deadline = deadlines
                    .entry(bucket.tenant())
                    .or_insert_with(|| Instant::now() + TURN);
                let started = Instant::now();
                if let Err(reason) = self.settle(&bucket, partition, *deadline).await {
                    // One unavailable partition must not block the other partitions.
                    *deadline += started.elapsed();
                    result = Err(format!(
                        "failed to update a search index of partition {partition}: {reason}"
                    ));
                } else {
                    has_more |= Instant::now() >= *deadline;
                }
            }
            if !has_more {
                if total > 0 {
                    activity.set_progress(total, Some(total));
                }
                return result.map_err(external);
            }
        }
    }

    /// Reads the setting before every step, so that disabling an index cancels its build.
    async fn settle(
        &self,
        bucket: &Namespace,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), String> {
        loop {
            let is_enabled = self.namespaces.read(bucket, NamespaceConfiguration::search_index) == Some(true)
                && !self.namespaces.is_dropped(bucket);
            if Instant::now() >= deadline
                || !self.groups.holds(partition)
                || self.partitions.read(partition, |view| {
                    view.search_indexes.is_settled(bucket, is_enabled)
                })
            {
                return Ok(());
            }
            let started = Instant::now();
            let bucket = bucket.clone();
            run_maintenance(
                &self.handles,
                partition,
                Maintenance::SearchIndex { bucket, is_enabled },
            )
            .await?;
            THROTTLE.pause(started).await;
        }
    }
}
