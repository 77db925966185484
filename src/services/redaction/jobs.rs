//! Starts erasures, reports their status, and records each region's cutoff and completion.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity, PeerRegions};
use atoll_coordinator::request::{Replicas, Writer};
use atoll_core::inject_bug;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementRecord;
use atoll_core::model::ids::{Namespace, RegionId, Tenant};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::request::WriteRequest;
use atoll_core::model::security::Grant;
use atoll_core::model::services::{
    ErasureId, ErasureJob, ErasureKeys, ErasurePart, ErasureScope, ErasureVectors, NodeProgress,
    PendingErasure, Receipt, RegionErasureState, RegionProgress, RegionStatus, Stage,
};
use atoll_core::model::time::Hlc;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Clock as _, ClusterClock, Entropy};
use atoll_runtime::supervision::{Activity, Failure, Next, external};
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::{Database, NodeChunks};
use tokio::sync::Notify;

use crate::backup::{BackupJobRecord, JobKind, LAST_RESTORE};
use crate::jobs::{JobId, LeaderWorker, QueuedJob as _};
use crate::redaction::copies::{self, DeletedCopies};
use crate::redaction::records::{ErasureRecords, Pending};

/// Maximum number of obsolete records deleted per run, which keeps the transaction small.
const OBSOLETE_RECORDS_MAX: usize = 256;

/// A pending or completed erasure, as shown to operators.
#[derive(Debug)]
pub struct ErasureView {
    pub id: ErasureId,
    pub job: ErasureJob,
    /// Whether the erasure has a receipt.
    pub is_complete: bool,
    /// Number of deleted rows.
    pub rows: u64,
    pub regions: Vec<RegionStatus>,
}

impl From<(ErasureId, Receipt)> for ErasureView {
    fn from((id, receipt): (ErasureId, Receipt)) -> Self {
        let regions = receipt.regions.into_iter().map(|(region, at)| RegionStatus {
            region,
            state: RegionErasureState::Complete,
            completed_at: Some(at),
            waiting_for: Vec::new(),
        });
        Self {
            id,
            job: receipt.job,
            is_complete: true,
            rows: receipt.rows,
            regions: regions.collect(),
        }
    }
}

/// Starts and lists erasures.
pub struct ErasureService {
    pub identity: NodeIdentity,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub records: Arc<ErasureRecords>,
    pub engine: EngineScope,
    /// The global engine's records, whose erasures a placement repeats.
    pub(crate) global_records: Arc<ErasureRecords>,
    pub(crate) deleted_copies: Arc<DeletedCopies>,
    pub clock: Arc<ClusterClock>,
    pub entropy: Arc<dyn Entropy>,
    pub groups: Arc<GroupTable>,
    pub chunks: Arc<NodeChunks>,
    pub counters: Arc<NodeCounters>,
    pub replicas: Arc<Replicas>,
    pub writer: Arc<Writer>,
}

impl ErasureService {
    /// Durably records an erasure of `scope`. The caller must have checked the client's access.
    pub async fn request(&self, scope: ErasureScope, admin: &Grant) -> Result<ErasureView, RequestError> {
        if !self.records.is_active() {
            return Err(RequestError::unavailable(
                "this region is not an active member of the cluster, so nothing was changed: use another region",
            ));
        }
        self.check_engine(&scope)?;
        self.namespaces.check_no_object_lock(&scope.namespace)?;
        Box::pin(self.catch_up()).await;
        // A restore that is submitted after the check must find the erasure when it starts.
        let last_restore = LAST_RESTORE.record(&());
        let row = last_restore.row(self.database.store.as_ref())?;
        let no_new_restore = last_restore.require(row.and_then(|row| row.entity_tag(self.clock.now())));
        self.check_no_restore(&scope)?;
        let vectors = self.writer.verified_vectors().await?;
        // Nodes of version 1.0.0 submit restores without changing the record of the last restore.
        self.check_no_restore(&scope)?;
        let dropped = self.dropped_through(admin.tenant);
        check_limits(&self.records.pending()?.erasures, admin.tenant, dropped)?;
        let id = ErasureId::new(self.clock.now(), self.entropy.next_u64());
        match self.start(id, scope, vectors, Some(no_new_restore)).await {
            Err(RequestError::Conflict(_)) => Err(RequestError::unavailable(
                "a restore started during the request, so nothing was changed: try again",
            )),
            started => started,
        }
    }

    /// Returns the unfinished restores and dry runs that copy rows of `scope`.
    fn restores(&self, scope: &ErasureScope) -> Result<Vec<BackupJobRecord>, RequestError> {
        let store = self.database.store.as_ref();
        let tables = BackupJobRecord::STORE;
        let mut restores = Vec::new();
        for job in tables.pending.all(store)? {
            if let JobKind::Restore(request) = &job.kind
                && request.copies_rows_of(&scope.namespace)
                && self.peers.list().is_voter(&job.region)
                && tables.finished.get(store, &job.id)?.is_none()
            {
                restores.push(job);
            }
        }
        Ok(restores)
    }

    /// Returns an unfinished restore that may write keys of `scope`. A cutoff must follow its writes,
    /// because a restore skips only the erasures that precede its start.
    fn conflicting_restore(&self, scope: &ErasureScope) -> Result<Option<JobId>, RequestError> {
        let writes =
            |job: &BackupJobRecord| matches!(&job.kind, JobKind::Restore(request) if !request.is_dry_run);
        Ok(self.restores(scope)?.into_iter().find(writes).map(|job| job.id))
    }

    fn check_no_restore(&self, scope: &ErasureScope) -> Result<(), RequestError> {
        let Some(job) = self.conflicting_restore(scope)? else {
            return Ok(());
        };
        Err(RequestError::Conflict(format!(
            "a running restore could write the erased keys again, so nothing was changed: repeat the \
             request after backup job {} has finished",
            self.engine.qualify(job)
        )))
    }

    /// Returns the highest ID that an erasure of a tenant's predecessors can have.
    fn dropped_through(&self, tenant: Option<Tenant>) -> Option<ErasureId> {
        let start = self.namespaces.tenant_start(tenant?);
        (start != Hlc::ZERO).then(|| ErasureId::new(start.wall(), u64::MAX))
    }

    /// Returns whether an erasure may concern a predecessor of the admin's tenant. A repeat does not
    /// record the time of the original erasure.
    pub fn is_of_predecessor(&self, view: &ErasureView, admin: &Grant) -> bool {
        self.dropped_through(admin.tenant)
            .is_some_and(|last| view.id <= last || view.job.is_repeat())
    }

    /// Rejects an erasure that would store a key outside its placement, and miss its records.
    fn check_engine(&self, ErasureScope { namespace, keys }: &ErasureScope) -> Result<(), RequestError> {
        if *keys == ErasureKeys::All {
            return Ok(());
        }
        if !namespace.is_whole_tenant() {
            return self.engine.check_read(namespace);
        }
        if self.engine.placed_namespaces(namespace.as_tenant()).is_empty() {
            Ok(())
        } else {
            Err(RequestError::Conflict(
                "a key or prefix cannot be erased across a tenant that has placed namespaces, so \
                 nothing was changed: erase it in each namespace"
                    .to_owned(),
            ))
        }
    }

    async fn start(
        &self,
        id: ErasureId,
        scope: ErasureScope,
        vectors: ErasureVectors,
        condition: Option<WriteRequest>,
    ) -> Result<ErasureView, RequestError> {
        let identity = &self.identity;
        let now = self.clock.now();
        let job = ErasureJob {
            scope,
            origin: identity.region,
            requested_at: now,
            regions: self.records.writers(),
        };
        let mut erasure = PendingErasure::new(id, job.clone(), identity.partitions);
        let mut parts = vec![
            ErasurePart::Job(job),
            ErasurePart::Cutoff(identity.region, erasure.cutoff_from(identity.region, vectors)),
            ErasurePart::Region(identity.region, self.progress(&erasure)),
        ];
        // Bindings are ignored, because a placement can still have the files of a dropped namespace.
        if erasure.job.scope.keys == ErasureKeys::All {
            let placements = self.peers.list().placements().iter();
            parts.extend(placements.map(|placement| ErasurePart::Placement(placement.id, None)));
        }
        self.records.write_if(id, &parts, condition).await?;
        parts.into_iter().for_each(|part| erasure.add(part));
        Ok(self.view(&erasure))
    }

    /// Durably records a [repeat](ErasureJob::is_repeat) of the completed erasures of `scope`.
    pub(super) async fn repeat(&self, scope: ErasureScope) -> Result<ErasureId, RequestError> {
        let job = ErasureJob {
            scope,
            origin: self.identity.region,
            requested_at: self.clock.now(),
            regions: BTreeSet::new(),
        };
        let id = ErasureId::new(job.requested_at, self.entropy.next_u64());
        self.records.write(id, &[ErasurePart::Job(job)]).await?;
        Ok(id)
    }

    /// Returns an erasure, or `None` if this region has no record of it.
    pub async fn get(&self, id: ErasureId) -> Result<Option<ErasureView>, RequestError> {
        self.catch_up().await;
        // Read the receipt last, because it replaces the pending records.
        let pending = self.records.pending()?.erasures;
        let pending = pending.iter().find(|erasure| erasure.id == id);
        let completed = self.records.receipt(id)?.map(ErasureView::from);
        Ok(completed.or_else(|| pending.map(|erasure| self.view(erasure))))
    }

    /// Returns up to `limit` erasures after `after` that `admin` may see, oldest first.
    pub async fn list(
        &self,
        admin: &Grant,
        after: Option<ErasureId>,
        limit: usize,
    ) -> Result<Vec<ErasureView>, RequestError> {
        self.catch_up().await;
        let after = after.max(self.dropped_through(admin.tenant));
        let pending = self.records.pending()?.erasures;
        let pending = pending
            .iter()
            .filter(|erasure| Some(erasure.id) > after && erasure.job.is_visible_to(admin));
        let records = Arc::clone(&self.records);
        let grant = admin.clone();
        let receipts = self
            .database
            .blocking
            .run(move || records.receipts(&grant, after, limit));
        let receipts = receipts
            .await
            .map_err(|error| RequestError::Internal(error.to_string()))??;
        let completed = receipts.into_iter().map(ErasureView::from);
        let mut views: Vec<_> = completed
            .chain(pending.map(|erasure| self.view(erasure)))
            .collect();
        views.sort_by_key(|view| view.id);
        views.dedup_by_key(|view| view.id);
        views.truncate(limit);
        Ok(views)
    }

    /// Applies the region's latest system records. Without a quorum, the local state is used.
    async fn catch_up(&self) {
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        let _ = self.replicas.catch_up_with_region(scope).await;
    }

    /// Returns the placements that still have a copy and have not completed an erasure.
    fn awaited_placements(&self, erasure: &PendingErasure) -> Vec<&PlacementRecord> {
        let placements = self.peers.list().placements().iter();
        placements
            .filter(|placement| erasure.awaits(placement.id) && !placement.members.is_empty())
            .collect()
    }

    /// Returns the regions that may have erased values in a copy of a placement that the erasure does
    /// not purge, each with an explanation.
    fn undeleted_copies(&self, erasure: &PendingErasure) -> Vec<(RegionId, String)> {
        inject_bug!(EraseWithoutLeavingMember, return Vec::new());
        let cluster = self.engine.cluster_list();
        let purged = self.records.regions();
        let mut undeleted = Vec::new();
        let placement = self.engine.placement.and_then(|id| cluster.definition(id));
        for member in placement.into_iter().flat_map(|placement| &placement.members) {
            let region = member.region;
            if !purged.contains(&region) {
                let reason = format!(
                    "region {region} is joining or leaving the placement: see `atoll placement list`"
                );
                undeleted.push((region, reason));
            }
        }
        let advice = if self.engine.active_level() >= FeatureLevel::V3 {
            "start all its nodes, and see `atoll status` in that region"
        } else {
            "run `atoll upgrade finalize`"
        };
        let covers_all = erasure.job.scope.keys == ErasureKeys::All;
        for &(region, copy) in cluster.obsolete_copies() {
            let name = copy.name;
            if self.engine.name().map_or(covers_all, |own| own == name)
                && !copies::read(&self.global_records, region, None)
                    .is_ok_and(|deleted| deleted.contains(&copy))
            {
                let reason = format!(
                    "region {region} has not confirmed the deletion of its former copy of placement {name}: {advice}"
                );
                undeleted.push((region, reason));
            }
        }
        undeleted.retain(|(region, _)| cluster.is_linked(region));
        undeleted
    }

    /// Starts the global erasures that this placement must repeat, and reports their receipts.
    async fn repeat_global(&self, pending: &[PendingErasure]) -> Result<(), RequestError> {
        let Some(placement) = self.engine.placement else {
            return Ok(());
        };
        let global = &self.global_records;
        let local = self.identity.region;
        let members = self.records.writers();
        for erasure in global.pending()?.erasures {
            let id = erasure.id;
            if !erasure.awaits(placement) || erasure.executor(&members) != Some(local) {
                continue;
            }
            if let Some((_, receipt)) = self.records.receipt(id)? {
                global
                    .write(id, &[ErasurePart::Placement(placement, Some(receipt))])
                    .await?;
            } else if pending.iter().all(|started| started.id != id)
                && self.conflicting_restore(&erasure.job.scope)?.is_none()
                && self
                    .namespaces
                    .check_no_object_lock(&erasure.job.scope.namespace)
                    .is_ok()
            {
                let vectors = self.writer.verified_vectors().await?;
                self.start(id, erasure.job.scope, vectors, None).await?;
            }
        }
        Ok(())
    }

    fn view(&self, erasure: &PendingErasure) -> ErasureView {
        let mut regions = erasure.status(&self.records.regions());
        for (region, reason) in self.undeleted_copies(erasure) {
            let purging = RegionStatus {
                region,
                state: RegionErasureState::Purging,
                completed_at: None,
                waiting_for: vec![reason],
            };
            match regions.iter_mut().find(|status| status.region == region) {
                Some(status) if status.state == RegionErasureState::Complete => *status = purging,
                Some(_) => {}
                // The region proxies its writes to a member, whose cutoff may still cover them.
                None if erasure.unconfirmed().next().is_some() => {}
                None => regions.push(purging),
            }
        }
        for job in self.restores(&erasure.job.scope).unwrap_or_default() {
            let is_delayed = |status: &&mut RegionStatus| {
                status.region == job.region && status.state != RegionErasureState::Complete
            };
            if let Some(status) = regions.iter_mut().find(is_delayed) {
                let id = self.engine.qualify(job.id);
                status.waiting_for.push(format!(
                    "waiting for restore {id} to end: see `atoll backup jobs`"
                ));
            }
        }
        for placement in self.awaited_placements(erasure) {
            let name = placement.id.name;
            let id = erasure.id;
            for status in regions
                .iter_mut()
                .filter(|status| placement.is_linked(&status.region))
            {
                status.state = RegionErasureState::Unconfirmed;
                status.completed_at = None;
                let reason =
                    format!("placement {name} has not finished: see `atoll erase status {name}.{id}`");
                status.waiting_for.push(reason);
            }
        }
        ErasureView {
            id: erasure.id,
            job: erasure.job.clone(),
            is_complete: false,
            rows: erasure.rows(),
            regions,
        }
    }

    fn progress(&self, erasure: &PendingErasure) -> RegionProgress {
        let nodes = self.records.nodes();
        // The scratch space of a restore has the erased rows.
        let has_no_scratch =
            |jobs: Vec<BackupJobRecord>| jobs.iter().all(|job| job.region != self.identity.region);
        let is_complete = erasure.have_reached(&nodes, Stage::Compacted)
            && self.restores(&erasure.job.scope).is_ok_and(has_no_scratch);
        let recorded = erasure.regions.get(&self.identity.region);
        RegionProgress {
            confirmed_at: recorded.map_or_else(|| self.clock.latest_time(), |recorded| recorded.confirmed_at),
            nodes,
            completed_at: is_complete.then(|| self.clock.latest_time()),
        }
    }

    /// Writes the records that this region owes for an erasure.
    async fn advance(&self, erasure: &PendingErasure) -> Result<(), RequestError> {
        let local = self.identity.region;
        let members = self.records.regions();
        let is_executor = erasure.executor(&members) == Some(local);
        // A placement that this node has not received yet must not be mistaken for a deleted one.
        let epoch = self.peers.list().epoch();
        let may_complete = is_executor
            && erasure
                .placements
                .keys()
                .all(|placement| placement.created <= epoch)
            && !self.peers.list().is_ahead_of(self.engine.cluster_list())
            && self.undeleted_copies(erasure).is_empty()
            && self.awaited_placements(erasure).is_empty();
        if let Some(receipt) = erasure.receipt(&members).filter(|_| may_complete) {
            self.records.finish(erasure.id, receipt).await?;
            tracing::info!(region = %local, erasure = %erasure.id, "completed an erasure in all regions");
            return Ok(());
        }
        let mut parts = Vec::new();
        // The writes of a region that has left the cluster are final, so the executor has them all.
        let is_owed = |region: &RegionId| *region == local || (is_executor && !members.contains(region));
        let owed: Vec<RegionId> = erasure.unconfirmed().filter(is_owed).collect();
        if owed.contains(&local) && self.conflicting_restore(&erasure.job.scope)?.is_some() {
            return Ok(());
        }
        for region in owed {
            let vectors = self.writer.verified_vectors().await?;
            parts.push(ErasurePart::Cutoff(region, erasure.cutoff_from(region, vectors)));
        }
        let recorded = erasure.regions.get(&local);
        let progress = self.progress(erasure);
        if recorded.is_none_or(|recorded| recorded.completed_at.is_none() && *recorded != progress) {
            parts.push(ErasurePart::Region(local, progress));
        }
        if parts.is_empty() {
            Ok(())
        } else {
            self.records.write(erasure.id, &parts).await
        }
    }

    fn publish(&self, pending: &[PendingErasure]) {
        // Chunks are swept only after all regions have confirmed.
        let is_sweeping =
            |erasure: &PendingErasure| erasure.unconfirmed().next().is_none() && !self.has_compacted(erasure);
        self.chunks.sweeps.set_erasing(pending.iter().any(is_sweeping));
        let counts = &self.counters.erasures;
        // An overdue erasure truncates the log that backups and sinks still need.
        let now = self.clock.passed_time();
        let age_ms = |erasure: &PendingErasure| now.millis_since(erasure.job.requested_at);
        let ages = pending.iter().map(age_ms);
        counts
            .oldest_age_ms
            .store(ages.max().unwrap_or(0), Ordering::Relaxed);
        counts.pending.store(pending.len() as u64, Ordering::Relaxed);
        let truncating = pending
            .iter()
            .filter(|erasure| !self.records.can_redact() && !self.has_compacted(erasure));
        let truncating_age_ms = truncating.clone().map(age_ms).max().unwrap_or(0);
        counts
            .truncating_age_ms
            .store(truncating_age_ms, Ordering::Relaxed);
        counts
            .truncating
            .store(truncating.count() as u64, Ordering::Relaxed);
    }

    /// Returns whether every node of the region has finished, or waits only for its quarantine.
    fn has_compacted(&self, erasure: &PendingErasure) -> bool {
        self.records
            .nodes()
            .iter()
            .all(|node| erasure.nodes.get(node).is_some_and(NodeProgress::has_compacted))
    }
}

/// Checks that `requester` may add an erasure. One tenant's share is reserved for cluster admins.
fn check_limits(
    pending: &[PendingErasure],
    requester: Option<Tenant>,
    dropped: Option<ErasureId>,
) -> Result<(), RequestError> {
    let tenant = requester.map(Namespace::for_tenant);
    let cluster_max =
        limits::ERASURES_PENDING_MAX - requester.map_or(0, |_| limits::TENANT_ERASURES_PENDING_MAX);
    let is_of_tenant = |erasure: &&PendingErasure| {
        tenant.is_some() && Some(erasure.id) > dropped && erasure.job.scope.namespace.whole_tenant() == tenant
    };
    let of_tenant = pending.iter().filter(is_of_tenant).count();
    // Tenants cannot prevent each other, or the operator, from having one pending erasure.
    let is_guaranteed = pending
        .iter()
        .filter(|erasure| Some(erasure.id) > dropped)
        .all(|erasure| erasure.job.scope.namespace.whole_tenant() != tenant);
    let (holder, limit) = if of_tenant >= limits::TENANT_ERASURES_PENDING_MAX {
        ("tenant", limits::TENANT_ERASURES_PENDING_MAX)
    } else if pending.len() >= cluster_max && !is_guaranteed {
        ("cluster", cluster_max)
    } else {
        return Ok(());
    };
    Err(RequestError::Conflict(format!(
        "the {holder} has reached its limit of {limit} pending erasures, so nothing was changed: run \
         `atoll erase list` to see what they are waiting for, and try again when one has completed"
    )))
}

/// Polls for pending erasures. The leader of the system partition also writes the region's records.
pub(super) struct JobWorker {
    pub(super) erasures: Arc<ErasureService>,
    /// Wakes the other workers while an erasure is pending.
    pub(super) workers: [Arc<Notify>; 2],
    /// The records as of the start of the current run.
    pub(super) pending: Pending,
}

impl JobWorker {
    fn wake_workers(&self) {
        if !self.pending.erasures.is_empty() {
            self.workers.iter().for_each(|worker| worker.notify_one());
        }
    }
}

impl LeaderWorker for JobWorker {
    fn groups(&self) -> &GroupTable {
        &self.erasures.groups
    }

    fn is_enabled(&self) -> bool {
        self.erasures.records.is_active()
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        // Store failures have their own health checks.
        self.pending = self.erasures.records.pending().map_err(external)?;
        self.pending.obsolete.truncate(OBSOLETE_RECORDS_MAX);
        self.erasures.publish(&self.pending.erasures);
        let erasures = &self.erasures;
        if erasures.engine.placement.is_none() {
            let report = copies::report(&erasures.records, &erasures.groups, &erasures.deleted_copies);
            // The next run repeats the report, and a waiting erasure shows that it is missing.
            if let Err(error) = Box::pin(report).await {
                tracing::debug!(%error, "failed to report the deleted copies of placements");
            }
        }
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        let erasures = &self.erasures;
        let pending = &self.pending;
        let mut result = Ok(());
        for erasure in &pending.erasures {
            result = result.and(erasures.advance(erasure).await);
        }
        result = result.and(erasures.repeat_global(&pending.erasures).await);
        if !pending.obsolete.is_empty() {
            result = result.and(erasures.records.delete(&pending.obsolete).await);
        }
        self.wake_workers();
        result.map(|()| Next::Scheduled).map_err(external)
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        if self.is_enabled() {
            self.wake_workers();
        }
        Next::Scheduled
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::PartitionCount;
    use atoll_core::model::time::WallTime;

    use super::*;

    #[test]
    fn every_tenant_can_start_one_erasure_in_a_full_cluster() {
        let tenant = |number: usize| format!("tenant{number}").parse::<Tenant>().unwrap();
        let id = ErasureId::new(WallTime::from_millis(1), 0);
        let erasure = |number: usize| {
            let job = ErasureJob {
                scope: ErasureScope {
                    namespace: Namespace::for_tenant(tenant(number)),
                    keys: ErasureKeys::All,
                },
                origin: "us".parse().unwrap(),
                requested_at: WallTime::from_millis(1),
                regions: BTreeSet::new(),
            };
            PendingErasure::new(id, job, PartitionCount::new(2).unwrap())
        };
        let mut pending: Vec<PendingErasure> = (0..limits::ERASURES_PENDING_MAX)
            .map(|index| erasure(index % 8))
            .collect();
        assert!(check_limits(&pending, None, None).is_ok());
        assert!(check_limits(&pending, Some(tenant(8)), None).is_ok());
        pending.push(erasure(8));
        assert!(check_limits(&pending, Some(tenant(8)), None).is_err());
        // The erasure of a predecessor does not count.
        assert!(check_limits(&pending, Some(tenant(8)), Some(id)).is_ok());
    }
}
