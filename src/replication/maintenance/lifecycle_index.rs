//! Drives the steps of this node's [lifecycle indexes](crate::partition::lifecycle_index). Followers
//! maintain their indexes too, so a new leader does not have to scan its buckets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use atoll_cluster::state::GroupTable;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Namespace, PartitionCount, PartitionId};
use atoll_core::model::objects::LifecycleRules;
use atoll_runtime::env::store::Store;
use atoll_storage::Database;
use atoll_storage::partition::ReadError;

use crate::maintenance::repair::run_maintenance;
use crate::partition::lifecycle_index::{IndexWork, LifecycleIndex, indexed_buckets};
use crate::partition::{Maintenance, PartitionHandle};

/// Builds, updates and removes the lifecycle indexes of the partitions that this node holds.
pub struct LifecycleIndexer {
    pub database: Database,
    pub groups: Arc<GroupTable>,
    pub partition_count: PartitionCount,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
}

impl LifecycleIndexer {
    fn held(&self) -> Vec<PartitionId> {
        let partitions = self.partition_count.ids();
        partitions
            .filter(|partition| self.groups.holds(*partition))
            .collect()
    }

    /// Returns the partitions in which a bucket's index does not reflect the rows and the rules.
    pub async fn outdated(
        &self,
        bucket: &Namespace,
        rules: &Arc<LifecycleRules>,
    ) -> Result<VecDeque<PartitionId>, RequestError> {
        let held = self.held();
        let bucket = bucket.clone();
        let rules = Arc::clone(rules);
        let find = move |store: &dyn Store| -> Result<VecDeque<PartitionId>, ReadError> {
            let mut outdated = VecDeque::new();
            for partition in held {
                if LifecycleIndex::new(store, partition, &bucket).work(&rules)? != IndexWork::None {
                    outdated.push_back(partition);
                }
            }
            Ok(outdated)
        };
        Ok(self.database.run(find).await??)
    }

    /// Performs one step, and returns whether it finished the pass. Later changes wait for the next
    /// pass, so that continuous writes cannot postpone expirations.
    pub async fn advance(
        &self,
        partition: PartitionId,
        bucket: &Namespace,
        rules: &Arc<LifecycleRules>,
    ) -> Result<bool, RequestError> {
        if !self.groups.holds(partition) {
            return Ok(true);
        }
        self.database.store.check_writable(0)?;
        self.step(partition, bucket.clone(), Some(Arc::clone(rules)))
            .await?;
        let bucket = bucket.clone();
        let rules = Arc::clone(rules);
        let work = move |store: &dyn Store| LifecycleIndex::new(store, partition, &bucket).work(&rules);
        Ok(self.database.run(work).await?? != IndexWork::Unfinished)
    }

    /// Removes the indexes of the buckets for which `is_needed` returns `false`.
    pub async fn retain(&self, is_needed: impl Fn(&Namespace) -> bool) -> Result<(), RequestError> {
        let held = self.held();
        let find = move |store: &dyn Store| -> Result<_, ReadError> {
            let mut indexes: BTreeMap<Namespace, Vec<PartitionId>> = BTreeMap::new();
            for partition in held {
                for bucket in indexed_buckets(store, partition)? {
                    indexes.entry(bucket).or_default().push(partition);
                }
            }
            Ok(indexes)
        };
        let mut indexes = self.database.run(find).await??;
        indexes.retain(|bucket, _| !is_needed(bucket));
        let mut result = Ok(());
        for (bucket, partitions) in indexes {
            for partition in partitions {
                let removed = self.step(partition, bucket.clone(), None).await;
                result = result.and(removed);
            }
        }
        result
    }

    async fn step(
        &self,
        partition: PartitionId,
        bucket: Namespace,
        rules: Option<Arc<LifecycleRules>>,
    ) -> Result<(), RequestError> {
        let step = Maintenance::LifecycleIndex { bucket, rules };
        let result = run_maintenance(&self.handles, partition, step).await;
        result.map_err(|reason| {
            RequestError::unavailable(format!(
                "failed to update a lifecycle index of partition {partition}: {reason}"
            ))
        })
    }
}
