//! The record through which the nodes of an outside region share a bucket's dependencies.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_cluster::tables::{RecordCodec, SystemTable};
use atoll_core::format::codec;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Frontier;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Key, Namespace, RegionId};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_runtime::wait::wait_until_before;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::consistency::proxied::PREFIX;
use crate::iam::IamRecords;

const FORMAT: u8 = 1;
/// Maximum wait for the records that a restored disk has lost. Covers the rollback check at startup.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies of each outside region in each placed bucket.
pub const DEPENDENCIES: SystemTable<(PlacementName, Namespace, RegionId), Dependencies> =
    SystemTable::with_codec(
        PREFIX,
        |(placement, bucket, region)| format!("{placement}/{bucket}/{region}"),
        RecordCodec::binary(
            |value| codec::encode_versioned(FORMAT, value).into(),
            |payload| codec::decode_versioned("a proxy's dependencies", FORMAT, payload),
        ),
    );

/// Changes that a region's clients have written or read, and that some member may be missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependencies {
    pub frontier: Frontier,
    /// The member that reported the latest changes, until all members have applied them.
    pub holder: Option<RegionId>,
    /// Whether the bucket is ordered. The next member may not have received the marker yet.
    pub is_ordered: bool,
}

impl Dependencies {
    /// Reads the dependencies that any node of this region has recorded.
    pub async fn load(iam: &IamRecords, id: &RecordId) -> Result<Self, RequestError> {
        let local_replica = &iam.executor.local_replica;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let changes = || local_replica.subscribe_to_recovery(PartitionScope::Partition(SYSTEM_PARTITION));
        let has_recovered = || !local_replica.is_missing_local_changes(SYSTEM_PARTITION);
        if !wait_until_before(deadline, changes, has_recovered).await {
            return Err(RequestError::unavailable("recovering from a disk rollback"));
        }
        Self::decode(&iam.read(id).await?)
    }

    /// Decodes a record, and merges the siblings that concurrent updates have left.
    pub(super) fn decode(row: &RegisterRow) -> Result<Self, RequestError> {
        let mut merged = Self::default();
        for (sibling, _) in DEPENDENCIES.siblings(row)? {
            merged.merge(&sibling);
        }
        Ok(merged)
    }

    fn merge(&mut self, newer: &Self) {
        self.frontier.merge(&newer.frontier);
        self.holder = newer.holder.or(self.holder);
        self.is_ordered |= newer.is_ordered;
    }

    /// Returns whether every member that satisfies these dependencies also satisfies `other`.
    fn implies(&self, other: &Self) -> bool {
        let is_as_strict = self.is_ordered || !other.is_ordered;
        let mut merged = self.clone();
        merged.merge(other);
        other.frontier.is_empty() || (is_as_strict && merged.frontier == self.frontier)
    }
}

/// A member's update to the dependencies that it received with a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependencyUpdate {
    pub added: Dependencies,
    /// Changes that no member has to wait for anymore, or that `added` implies if it is ordered.
    pub removed: Frontier,
    /// Whether `removed` includes lost changes, which delay every request until they are removed.
    pub has_lost_changes: bool,
}

impl DependencyUpdate {
    /// Returns whether the update must be stored although `recorded` has been stored before.
    pub fn is_needed_after(&self, recorded: &Dependencies) -> bool {
        self.has_lost_changes || !recorded.implies(&self.added)
    }
}

/// Returns the common key prefix of all regions' records for a bucket.
pub(super) fn bucket_prefix(placement: PlacementName, bucket: &Namespace) -> String {
    format!("{PREFIX}{placement}/{bucket}")
}

/// Returns the ID of the record in which `region` stores its dependencies in a bucket.
pub fn record_id(placement: PlacementName, bucket: &Namespace, region: RegionId) -> RecordId {
    DEPENDENCIES
        .record(&(placement, bucket.clone(), region))
        .id()
        .clone()
}

/// The concurrent updates of one record on this node, which share commits.
#[derive(Default)]
struct Batch {
    pending: Mutex<Dependencies>,
    /// The value of the last commit. Locked during a commit, so a node adds at most one sibling.
    committed: tokio::sync::Mutex<Dependencies>,
}

/// Stores dependency updates with group commit.
#[derive(Default)]
pub struct Recorder(Mutex<BTreeMap<Key, Weak<Batch>>>);

impl Recorder {
    /// Durably applies an update. Must succeed before the client receives the response.
    pub async fn record(
        &self,
        iam: &IamRecords,
        id: &RecordId,
        update: &DependencyUpdate,
    ) -> Result<(), RequestError> {
        let batch = self.batch(&id.key);
        batch.pending.lock().merge(&update.added);
        let mut committed = batch.committed.lock().await;
        if !update.is_needed_after(&committed) {
            return Ok(());
        }
        let row = iam.read(id).await?;
        let mut value = Dependencies::decode(&row)?;
        // The bucket may have become ordered since the member computed the update. An update that
        // was computed for an ordered bucket removes only the entries that it implies.
        if update.has_lost_changes || update.added.is_ordered || !value.is_ordered {
            value.frontier = value.frontier.beyond(&update.removed);
        }
        // A failed or canceled commit may have taken this update from the pending updates.
        value.merge(&update.added);
        let pending = std::mem::take(&mut *batch.pending.lock());
        value.merge(&pending);
        iam.write(DEPENDENCIES.record_at(id.clone()).replace(&value, &row))
            .await?;
        *committed = value;
        Ok(())
    }

    fn batch(&self, key: &Key) -> Arc<Batch> {
        let mut batches = self.0.lock();
        if let Some(batch) = batches.get(key).and_then(Weak::upgrade) {
            return batch;
        }
        batches.retain(|_, batch| batch.strong_count() > 0);
        let batch = Arc::new(Batch::default());
        batches.insert(key.clone(), Arc::downgrade(&batch));
        batch
    }
}
