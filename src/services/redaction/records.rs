//! Reads and writes the system records of erasures, and searches the rows in their scopes.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_cluster::tables::SystemRecord;
use atoll_cluster::tables::iam::{ERASURE_RECEIPTS, PENDING_ERASURES, erasure_part_record};
use atoll_coordinator::IamRecords;
use atoll_core::format::keys::RowKey;
use atoll_core::format::redaction::StoredPart;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{FeatureLevel, MemberState};
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::records::RowId;
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::security::Grant;
use atoll_core::model::services::{
    ErasureId, ErasureJob, ErasurePart, ErasureScope, PendingErasure, Receipt,
};
use atoll_core::model::time::WallTime;
use atoll_replication::multiraft::Router;
use atoll_runtime::env::store::{Durability, Store, WriteSet, commit};
use atoll_runtime::supervision::Failure;
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, erasable_rows};

use crate::jobs::JobStore;

/// The parts of pending erasures, and the receipts of completed erasures.
pub(crate) const ERASURE_JOBS: JobStore<ErasureId, StoredPart> = JobStore {
    pending: PENDING_ERASURES,
    finished: ERASURE_RECEIPTS,
};

/// The records of pending erasures.
#[derive(Default)]
pub struct Pending {
    /// The erasures, oldest first.
    pub erasures: Vec<PendingErasure>,
    /// The parts that belong to completed erasures.
    pub obsolete: Vec<SystemRecord<StoredPart>>,
}

/// Access to the state of erasures, and to the members that must complete them.
pub struct ErasureRecords {
    pub identity: NodeIdentity,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    /// `None` in a single-node region.
    pub router: Option<Arc<Router>>,
    pub iam: Arc<IamRecords>,
}

impl ErasureRecords {
    /// Returns the regions that must complete erasures. A region that is being evicted counts until
    /// it is removed, because its last writes may still be on their way.
    pub(super) fn regions(&self) -> BTreeSet<RegionId> {
        let list = self.peers.list();
        let leaving = list.changing().map(|entry| entry.id);
        list.linked().chain(leaving).collect()
    }

    /// Returns the regions that may have accepted writes, which excludes joining regions.
    pub(super) fn writers(&self) -> BTreeSet<RegionId> {
        let mut regions = self.regions();
        regions.retain(|region| self.peers.list().state(region) != Some(MemberState::Joining));
        regions
    }

    /// Returns whether this region can write records, which it cannot while it joins or leaves.
    pub(super) fn is_active(&self) -> bool {
        self.peers.local_state() == Some(MemberState::Active)
    }

    /// Returns whether erasures redact the logs. Below feature level 3, they have to truncate them.
    pub(super) fn can_redact(&self) -> bool {
        self.peers.levels.active() >= FeatureLevel::V3
    }

    /// Returns the members of this region.
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        match &self.router {
            Some(router) => router.region_nodes().into_iter().collect(),
            None => [self.identity.node].into(),
        }
    }

    /// Reads the pending erasures from this node's replica.
    pub fn pending(&self) -> Result<Pending, ReadError> {
        let parts = PENDING_ERASURES.all(self.database.store.as_ref())?;
        let (erasures, orphans) = PendingErasure::assemble(parts, self.identity.partitions);
        let obsolete = orphans.iter().map(|(id, part)| erasure_part_record(*id, part));
        Ok(Pending {
            erasures,
            obsolete: obsolete.collect(),
        })
    }

    /// Reads the pending and completed erasures from this node's replica, without repeats.
    pub async fn requested(&self) -> Result<Vec<ErasureJob>, RequestError> {
        let parts = self.database.run(|store| ERASURE_JOBS.all(store)).await??;
        let jobs = parts.into_iter().filter_map(|(_, part)| match part {
            ErasurePart::Job(job) => Some(job),
            ErasurePart::Receipt(receipt) => Some(receipt.job),
            _ => None,
        });
        Ok(jobs.filter(|job| !job.is_repeat()).collect())
    }

    /// Reads up to `limit` receipts after `after` that `admin` may see, oldest first.
    pub(super) fn receipts(
        &self,
        admin: &Grant,
        after: Option<ErasureId>,
        limit: usize,
    ) -> Result<Vec<(ErasureId, Receipt)>, ReadError> {
        let is_visible = |(_, part): &StoredPart| matches!(part, ErasurePart::Receipt(receipt) if receipt.job.is_visible_to(admin));
        let parts = ERASURE_RECEIPTS.page(
            self.database.store.as_ref(),
            "",
            after.as_ref(),
            limit,
            &is_visible,
        )?;
        Ok(parts.into_iter().filter_map(as_receipt).collect())
    }

    pub(super) fn receipt(&self, id: ErasureId) -> Result<Option<(ErasureId, Receipt)>, ReadError> {
        let part = ERASURE_RECEIPTS.get(self.database.store.as_ref(), &id)?;
        Ok(part.and_then(as_receipt))
    }

    /// Returns the time at which the erasure that `job` repeats was completed, or `None` if `job` is
    /// not a repeat. A repeat must keep the history of later writes.
    pub(super) async fn repeated_until(&self, job: &ErasureJob) -> Result<Option<WallTime>, Failure> {
        if !job.is_repeat() {
            return Ok(None);
        }
        let read = |store: &dyn Store| ERASURE_RECEIPTS.all(store);
        let receipts = self.database.run(read).await??.into_iter().filter_map(as_receipt);
        let originals =
            receipts.filter(|(_, receipt)| receipt.job.scope == job.scope && !receipt.job.is_repeat());
        let completed_at = originals.flat_map(|(_, receipt)| receipt.regions.into_values());
        Ok(Some(completed_at.max().unwrap_or_default()))
    }

    /// Durably writes records that are not replicated.
    pub(super) async fn commit_locally(&self, set: WriteSet) -> Result<(), Failure> {
        commit(self.database.committer.as_ref(), set, Durability::Synced).await?;
        Ok(())
    }

    /// Returns whether any local row of a partition is in the scope and matches `filter`.
    pub(super) async fn has_row(
        &self,
        partition: PartitionId,
        scope: &ErasureScope,
        filter: impl Fn(&RowId, &Row) -> bool + Clone + Send + 'static,
    ) -> Result<bool, Failure> {
        let mut rest = Some(RowKey::partition_range(partition));
        while let Some(range) = rest.take() {
            let scope = scope.clone();
            let filter = filter.clone();
            let find = move |store: &dyn Store| erasable_rows(store, &range, &scope, filter);
            let rows;
            (rows, rest) = self.database.run(find).await??;
            if !rows.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Atomically writes parts of a pending erasure.
    pub(super) async fn write(&self, id: ErasureId, parts: &[ErasurePart]) -> Result<(), RequestError> {
        self.write_if(id, parts, None).await
    }

    /// Like [`Self::write`], but includes `condition` in the transaction.
    pub(super) async fn write_if(
        &self,
        id: ErasureId,
        parts: &[ErasurePart],
        condition: Option<WriteRequest>,
    ) -> Result<(), RequestError> {
        let mut writes = Vec::from_iter(condition);
        for part in parts {
            let record = erasure_part_record(id, part);
            let stored = (id, part.clone());
            writes.push(match part {
                // A cutoff must never move, or it would cover writes that were promised to survive.
                ErasurePart::Job(_) | ErasurePart::Cutoff(..) => record.put_if(&stored, None),
                _ => record.put(&stored),
            });
        }
        self.iam.write_all(writes).await
    }

    /// Replaces an erasure's job with a permanent receipt, which makes the other parts obsolete.
    pub(super) async fn finish(&self, id: ErasureId, receipt: Receipt) -> Result<(), RequestError> {
        let writes = ERASURE_JOBS.finish(&id, &(id, ErasurePart::Receipt(receipt)), None);
        self.iam.write_all(writes).await
    }

    pub(super) async fn delete(&self, parts: &[SystemRecord<StoredPart>]) -> Result<(), RequestError> {
        let writes = parts.iter().map(SystemRecord::delete).collect();
        self.iam.write_all(writes).await
    }
}

fn as_receipt((id, part): (ErasureId, ErasurePart)) -> Option<(ErasureId, Receipt)> {
    match part {
        ErasurePart::Receipt(receipt) => Some((id, receipt)),
        _ => None,
    }
}
