//! Removes the values that an erasure has deleted from this node's logs, chunks and files.
//!
//! The node is cleared twice. After the first round, it can no longer send the values to another
//! node, but it may still receive them in a snapshot. The second round starts when every node of
//! the region has been cleared, so nothing can bring the values back after the compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_coordinator::request::Replicas;
use atoll_core::format::keys::staging::Staged;
use atoll_core::format::keys::{ConflictLogKey, KeyRange, RowKey};
use atoll_core::inject_bug;
use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::ids::{LogIndex, Namespace, PartitionId};
use atoll_core::model::objects::{ChunkOwner, Remainder};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::RowId;
use atoll_core::model::records::rows::Row;
use atoll_core::model::services::{
    ErasureJob, ErasureKeys, ErasurePart, ErasureScope, ErasureVectors, NodeProgress, PendingErasure, Stage,
};
use atoll_objects::Sweeper;
use atoll_objects::erasure_coding::{Compactor, DeletedRows, ErasureShare};
use atoll_replication::maintenance::{
    ERASURE_DELAY_MS_MAX, REGISTRATION_TIME, RETENTION_DURING_ERASURE, Readers, RedactionSelection, Redactor,
};
use atoll_replication::multiraft::LogPurger;
use atoll_replication::partition::{Maintenance, PartitionHandle, PartitionMessage};
use atoll_runtime::env::store::{Durability, Store, commit};
use atoll_runtime::env::{ClusterClock, error_chain};
use atoll_runtime::supervision::Failure;
use atoll_storage::partition::{
    discard_staged_snapshot, erasable_conflicts, erasable_outcomes, has_logged, has_raft_entries, has_staged,
    read_position,
};
use atoll_storage::{CatalogSlots, Database, NodeChunks};
use tokio::time::{Instant, timeout};

use crate::redaction::records::ErasureRecords;
use crate::redaction::repeater::markers;
use crate::redaction::round::{Blocker, Round};

/// Maximum wait for a replica to catch up with its leader, which shows that its staged snapshot was
/// abandoned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which an erasure redacts the logs before it yields to the other erasures.
const REDACTION_TIME_MAX: Duration = Duration::from_secs(1);

/// The status of a node whose logs still have erased values.
const LOG_BLOCKER: &str = "waiting for all regions and consumers to acknowledge the replication log";

/// The status of a node whose Raft logs still have erased values or the hashes of erased chunks.
const RAFT_BLOCKER: &str = "truncating the Raft log, which needs all nodes of the region";

/// The status of a node that waits for its packs, or for the packs of other nodes.
const PACK_BLOCKER: &str = "rewriting the packs that contain unreferenced chunks";

/// Purges deleted values from one node.
pub(crate) struct ErasurePurger {
    pub(crate) identity: NodeIdentity,
    pub(crate) database: Database,
    pub(crate) records: Arc<ErasureRecords>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) chunks: Arc<NodeChunks>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) feed_retention: Duration,
    pub(crate) redactor: Arc<Redactor>,
    pub(crate) sweeper: Arc<Sweeper>,
    pub(crate) compactor: Compactor,
    /// Indexed by partition ID.
    pub(crate) handles: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub(crate) raft_logs: Option<LogPurger>,
}

impl ErasurePurger {
    fn store(&self) -> &dyn Store {
        self.database.store.as_ref()
    }

    /// Advances an erasure as far as possible. Returns `true` if the files must be compacted.
    pub(super) async fn advance(&self, erasure: &PendingErasure, round: &mut Round) -> Result<bool, Failure> {
        let stage = erasure.stage(self.identity.node);
        if stage == Stage::Compacted {
            // An adoption sends the hashes of erased chunks to the nodes that have finished, too.
            if !erasure.have_reached(&self.records.nodes(), Stage::Compacted)
                && self.has_reports(erasure)
                && !self.have_all_joined(erasure)
            {
                self.report(erasure, Stage::Cleared, PACK_BLOCKER).await?;
            }
            return Ok(false);
        }
        let Some(barriers) = erasure.barriers() else {
            // An unreachable region can delay the barriers for days.
            if !round.has_hidden_conflicts {
                self.clear_conflicts(&erasure.job).await?;
                round.has_hidden_conflicts = true;
            }
            return Ok(false);
        };
        if stage == Stage::Cleared && !erasure.have_reached(&self.records.nodes(), Stage::Cleared) {
            // This node may now lead a partition that it did not store before. Its followers wait for it.
            Box::pin(self.clear_logs(&erasure.job, &barriers, round)).await?;
            return Ok(false);
        }
        let started = self.chunks.quarantine.now();
        if started < round.recheck_at {
            return Ok(false);
        }
        if let Some(blocker) = self.clear(erasure, &barriers, round).await? {
            self.report(erasure, stage, &blocker).await?;
            return Ok(false);
        }
        let owners = Arc::new(self.chunk_owners(&erasure.job.scope).await?);
        if stage == Stage::Started {
            // The other nodes purge their release records in the second round.
            Box::pin(self.sweeper.import_releases(&owners)).await?;
            self.report(erasure, Stage::Cleared, "clearing the logs").await?;
            return Ok(false);
        }
        if let Some(blocker) = Box::pin(self.remove_chunks(erasure, &owners, round)).await? {
            self.report(erasure, stage, &blocker).await?;
            return Ok(false);
        }
        let Some(blocker) = round.blocker().filter(|_| round.is_compacted) else {
            self.report(erasure, stage, "compacting the files").await?;
            return Ok(true);
        };
        round.postpone(started);
        self.report(erasure, stage, &blocker).await?;
        Ok(false)
    }

    /// Removes the released chunks of `owners`, and records in `round` which data remains.
    async fn remove_chunks(
        &self,
        erasure: &PendingErasure,
        owners: &Arc<BTreeSet<ChunkOwner>>,
        round: &mut Round,
    ) -> Result<Blocker, Failure> {
        inject_bug!(ErasureSkipsChunks, return Ok(None));
        if self.is_purging_catalog_log(round)? {
            return Ok(Some(RAFT_BLOCKER.to_owned()));
        }
        let failed_disk = self.compactor.failed_disk();
        if failed_disk != round.failed_disk {
            // A disk that returns can have data that the earlier listings omit.
            self.compactor.rescan_disks().await?;
            round.chunks = None;
            round.packs = None;
            round.failed_disk = failed_disk;
        }
        self.chunks.sweeps.add_erased(owners);
        round.owners = Some(Arc::clone(owners));
        let replicas = Box::pin(self.sweeper.remove_unreferenced(owners, &mut round.chunks)).await?;
        if replicas == Remainder::Removable {
            return Ok(Some(
                "removing unreferenced chunks that are no longer in use".to_owned(),
            ));
        }
        let packs = Box::pin(self.erase_packs(erasure, owners, round)).await?;
        if packs == Remainder::Removable {
            round.deleted_rows = DeletedRows::default();
            round.catalog_index = None;
            return Ok(Some(PACK_BLOCKER.to_owned()));
        }
        round.remainder = replicas.max(packs);
        Box::pin(self.clear_catalog(round)).await
    }

    /// Removes the released chunks of `owners` from packs, and returns the data that remains.
    async fn erase_packs(
        &self,
        erasure: &PendingErasure,
        owners: &BTreeSet<ChunkOwner>,
        round: &mut Round,
    ) -> Result<Remainder, Failure> {
        if CatalogSlots(self.store()).is_sharded()? {
            round.packs = None;
            let mut packs = Box::pin(self.erase_share(erasure, owners, round)).await?;
            if let Some(share) = round.share.as_ref().filter(|_| packs != Remainder::Removable) {
                packs = packs.max(Box::pin(share.finish(&self.compactor, owners)).await?);
            }
            return Ok(packs);
        }
        let packs = Box::pin(self.compactor.erase(owners, &mut round.packs)).await?;
        // A fence makes the nodes that finished before the adoption compact their files again.
        let needs_fence =
            self.compactor.has_adopted() && self.records.can_redact() && self.records.nodes().len() > 1;
        if needs_fence || self.has_reports(erasure) {
            return Ok(packs.max(Box::pin(self.erase_share(erasure, owners, round)).await?));
        }
        Ok(packs)
    }

    /// Waits until the hashes of erased chunks have left the pack catalog and its Raft log.
    async fn clear_catalog(&self, round: &mut Round) -> Result<Blocker, Failure> {
        if !self.chunks.has_packs() {
            return Ok(None);
        }
        if !round.deleted_rows.are_purged(&self.compactor).await? {
            return Ok(Some("removing deleted rows from the pack catalog".to_owned()));
        }
        if round.blocker().is_some() {
            // Removing the remaining data will change the catalog again.
            round.catalog_index = None;
        } else if round.catalog_index.is_none() {
            round.catalog_index = read_position(self.store(), SYSTEM_PARTITION)?
                .last
                .map(|last| last.index);
        }
        Ok(self
            .is_purging_catalog_log(round)?
            .then(|| RAFT_BLOCKER.to_owned()))
    }

    fn is_purging_catalog_log(&self, round: &Round) -> Result<bool, Failure> {
        round
            .catalog_index
            .map_or(Ok(false), |index| self.purge_raft_log(SYSTEM_PARTITION, index))
    }

    /// Requests the removal of a partition's Raft entries up to `index`. Returns whether any remain.
    fn purge_raft_log(&self, partition: PartitionId, index: RaftIndex) -> Result<bool, Failure> {
        let group = self.groups.layout().group_of(partition);
        if let Some(logs) = &self.raft_logs
            && has_raft_entries(self.store(), group, index)?
        {
            logs.purge_through(partition, index);
            return Ok(true);
        }
        Ok(false)
    }

    /// Advances and reports this node's share of the packs. Returns the data that remains in all shares.
    async fn erase_share(
        &self,
        erasure: &PendingErasure,
        owners: &BTreeSet<ChunkOwner>,
        round: &mut Round,
    ) -> Result<Remainder, Failure> {
        let node = self.identity.node;
        let share = match &mut round.share {
            Some(share) => share,
            absent @ None => absent.insert(ErasureShare::start(&self.compactor).await),
        };
        let reports = erasure.slot_reports(&self.records.nodes());
        let remainder = share.advance(&self.compactor, owners, &reports).await;
        if erasure.slots.get(&node) != Some(share.report()) {
            let parts = [ErasurePart::Slots(node, share.report().clone())];
            self.records.write(erasure.id, &parts).await?;
        }
        let remainder = remainder?;
        Ok(if self.have_all_joined(erasure) {
            remainder
        } else {
            Remainder::Removable
        })
    }

    /// Returns whether any node of this region has set a fence.
    fn has_reports(&self, erasure: &PendingErasure) -> bool {
        self.records
            .nodes()
            .iter()
            .any(|node| erasure.slots.contains_key(node))
    }

    /// Returns whether all nodes have reported the current pass. Only an unfinished node reports a
    /// pass, so every node compacts its files after that pass.
    fn have_all_joined(&self, erasure: &PendingErasure) -> bool {
        let nodes = self.records.nodes();
        let reports = erasure.slot_reports(&nodes);
        let pass = reports.pass();
        nodes
            .iter()
            .all(|node| reports.of(*node).is_some_and(|report| Some(report.pass) == pass))
    }

    /// Removes the erased values from everything that the store can still read.
    async fn clear(
        &self,
        erasure: &PendingErasure,
        barriers: &ErasureVectors,
        round: &mut Round,
    ) -> Result<Blocker, Failure> {
        if round.is_cleared {
            return Ok(None);
        }
        if let Some(blocker) = self.check_partitions(barriers).await? {
            return Ok(Some(blocker));
        }
        if !Box::pin(self.clear_logs(&erasure.job, barriers, round)).await? {
            return Ok(Some(LOG_BLOCKER.to_owned()));
        }
        if round.raft_indexes.is_none() {
            if !self.clear_outcomes(erasure).await? {
                return Ok(Some("removing idempotency records".to_owned()));
            }
            round.raft_indexes = Some(self.verify_rows(erasure).await?);
        }
        let mut has_entries = false;
        for (&partition, &index) in round.raft_indexes.iter().flatten() {
            has_entries |= self.purge_raft_log(partition, index)?;
        }
        if has_entries {
            return Ok(Some(RAFT_BLOCKER.to_owned()));
        }
        self.clear_conflicts(&erasure.job).await?;
        round.is_cleared = true;
        Ok(None)
    }

    /// Checks that the partitions have applied their barriers, and have no staged data. A resync
    /// cleans up on its own schedule.
    async fn check_partitions(&self, barriers: &ErasureVectors) -> Result<Blocker, Failure> {
        if self.replicas.is_resyncing() {
            return Ok(Some("waiting for a resync to finish".to_owned()));
        }
        for (&partition, barrier) in barriers {
            let applied = read_position(self.store(), partition)?.vector;
            let is_stored = self.groups.holds(partition) || !applied.is_empty();
            let blocker = if is_stored && !applied.covers_all(barrier) {
                "waiting for the deletes to arrive"
            } else if has_staged(self.store(), partition, Staged::Rows)?
                || !self.clear_snapshot(partition).await?
            {
                "waiting for a resync or a snapshot transfer to finish"
            } else {
                continue;
            };
            return Ok(Some(blocker.to_owned()));
        }
        Ok(None)
    }

    /// Removes the scope's changes up to the barriers from the logs. Returns whether none remain.
    async fn clear_logs(
        &self,
        job: &ErasureJob,
        barriers: &ErasureVectors,
        round: &mut Round,
    ) -> Result<bool, Failure> {
        inject_bug!(ErasureSkipsLogs, return Ok(true));
        let waited = round.deleted_at.get_or_insert_with(Instant::now).elapsed();
        let readers = self.awaited_readers(job, waited)?;
        let deadline = Instant::now() + REDACTION_TIME_MAX;
        let mut is_clear = true;
        for (&partition, barrier) in barriers {
            if !self.records.can_redact() {
                is_clear &= !has_logged(self.store(), partition, barrier)?;
                continue;
            }
            // The log of a partition that moves to this node must be checked once it has arrived.
            if !read_position(self.store(), partition)?.vector.covers_all(barrier) {
                round.unredacted.remove(&partition);
                continue;
            }
            let selection = RedactionSelection {
                partition,
                scope: job.scope.clone(),
                through: barrier.clone(),
                readers,
            };
            let entries = round
                .unredacted
                .entry(partition)
                .or_insert(LogIndex(0)..LogIndex(u64::MAX));
            loop {
                let can_continue = self.redactor.step(&selection, entries).await?;
                if !can_continue || Instant::now() >= deadline {
                    break;
                }
            }
            is_clear &= entries.start >= entries.end;
        }
        Ok(is_clear)
    }

    /// Returns the readers that can still delay an erasure whose deletes were applied `waited` ago.
    fn awaited_readers(&self, job: &ErasureJob, waited: Duration) -> Result<Readers, Failure> {
        let now = self.clock.passed_time();
        let consumers = &self.redactor.consumers;
        let uses_feeds = match job.scope.namespace.tenant() {
            Some(tenant) => consumers.uses_feeds(tenant, self.namespaces.tenant_generation(tenant))?,
            None => true,
        };
        let has_feeds = uses_feeds && consumers.feed_lease()? > now;
        let grace = if has_feeds {
            RETENTION_DURING_ERASURE
        } else {
            REGISTRATION_TIME
        };
        Ok(if waited < grace.min(self.feed_retention) {
            Readers::Feeds
        } else if now.millis_since(job.requested_at) <= ERASURE_DELAY_MS_MAX {
            Readers::NamedConsumers
        } else {
            Readers::Regions
        })
    }

    /// Discards the remains of an abandoned snapshot transfer. Returns whether nothing is staged.
    async fn clear_snapshot(&self, partition: PartitionId) -> Result<bool, Failure> {
        if !has_staged(self.store(), partition, Staged::Snapshot)? {
            return Ok(true);
        }
        let _exclusive = self.handles[usize::from(partition.0)].lock_staging().await;
        let caught_up = self
            .replicas
            .catch_up_with_region(PartitionScope::Partition(partition));
        if self.groups.holds(partition) && matches!(timeout(CATCH_UP_TIMEOUT, caught_up).await, Ok(Ok(()))) {
            let set = discard_staged_snapshot(self.store(), partition)?;
            commit(self.database.committer.as_ref(), set, Durability::Deferred).await?;
        }
        Ok(!has_staged(self.store(), partition, Staged::Snapshot)?)
    }

    /// Fails if a local row still has an erased value, which means that the replica has diverged.
    /// Otherwise returns the Raft index of each partition that has one.
    async fn verify_rows(
        &self,
        erasure: &PendingErasure,
    ) -> Result<BTreeMap<PartitionId, RaftIndex>, Failure> {
        let mut indexes = BTreeMap::new();
        for &partition in &erasure.partitions {
            let cutoff = erasure.cutoff(partition, &erasure.job.regions);
            // A busy counter can continue an erased series of additions after the reset.
            let is_erased = move |id: &RowId, row: &Row| {
                !matches!(row, Row::Counter(_)) && row.erasure(id.sub_key.as_ref(), &cutoff).is_some()
            };
            if self
                .records
                .has_row(partition, &erasure.job.scope, is_erased)
                .await?
            {
                return Err(
                    format!("partition {partition} still has erased rows: run `atoll scrub --now`").into(),
                );
            }
            let last = read_position(self.store(), partition)?.last;
            indexes.extend(last.map(|last| (partition, last.index)));
        }
        Ok(indexes)
    }

    /// Requests the removal of idempotency records that hold erased values, and returns whether none
    /// remain. A record does not name its key, so this applies only if all keys are erased.
    async fn clear_outcomes(&self, erasure: &PendingErasure) -> Result<bool, Failure> {
        let job = &erasure.job;
        let mut is_clear = true;
        let confirmed = erasure.regions.get(&self.identity.region);
        let confirmed_at = confirmed.map_or(job.requested_at, |region| region.confirmed_at);
        let until = self.records.repeated_until(job).await?.unwrap_or(confirmed_at);
        for &partition in erasure
            .partitions
            .iter()
            .filter(|_| job.scope.keys == ErasureKeys::All)
        {
            let namespace = job.scope.namespace.clone();
            let find = move |store: &dyn Store| erasable_outcomes(store, partition, &namespace, until);
            let outcomes = self.database.run(find).await??;
            is_clear &= outcomes.is_empty();
            if !outcomes.is_empty() && self.groups.leads(partition) {
                let message = PartitionMessage::Maintain(Maintenance::PurgeOutcomes(outcomes), None);
                self.handles[usize::from(partition.0)].send(message);
            }
        }
        Ok(is_clear)
    }

    async fn clear_conflicts(&self, job: &ErasureJob) -> Result<(), Failure> {
        let until = self.records.repeated_until(job).await?;
        let database = &self.database;
        let mut rest = Some(ConflictLogKey::full_range());
        while let Some(range) = rest.take() {
            let scope = job.scope.clone();
            let find = move |store: &dyn Store| erasable_conflicts(store, &range, &scope, until);
            let deletions;
            (deletions, rest) = database.run(find).await??;
            if !deletions.is_empty() {
                commit(database.committer.as_ref(), deletions, Durability::Deferred).await?;
            }
        }
        Ok(())
    }

    /// Returns every owner that the scope's chunks may have been charged to. The owner depends on
    /// the quotas at the time of each upload.
    async fn chunk_owners(&self, scope: &ErasureScope) -> Result<BTreeSet<ChunkOwner>, Failure> {
        let owners_of = |namespace: &Namespace| {
            let tenant = namespace.whole_tenant();
            let shared = tenant.as_ref().map(ChunkOwner::for_namespace).unwrap_or_default();
            [ChunkOwner::for_namespace(namespace), shared]
        };
        if !scope.namespace.is_whole_tenant() {
            return Ok(owners_of(&scope.namespace).into());
        }
        // The names of a tenant's dropped buckets are unknown, so exclude the other owners instead.
        let mut owners = self.sweeper.owners().await?;
        let mut others = self.namespaces.configured();
        others.retain(|namespace| !scope.namespace.covers(namespace));
        for owner in others.iter().flat_map(owners_of) {
            owners.remove(&owner);
        }
        Ok(owners)
    }

    /// Rewrites the files once for all of `erasures`, and records those in `finished` as complete on
    /// this node.
    pub(super) async fn compact(
        &self,
        erasures: &[&PendingErasure],
        finished: &[&PendingErasure],
    ) -> Result<(), Failure> {
        let partitions = || {
            erasures
                .iter()
                .flat_map(|erasure| erasure.partitions.iter().copied())
        };
        let (Some(first), Some(last)) = (partitions().min(), partitions().max()) else {
            return Ok(());
        };
        let rows = KeyRange {
            from: RowKey::partition_range(first).from,
            to: RowKey::partition_range(last).to,
        };
        self.chunks.stored().shred().await?;
        let shred = move |store: &dyn Store| {
            inject_bug!(ErasureSkipsCompaction, return Ok(()));
            store.shred(&rows)
        };
        self.database.run(shred).await??;
        let completed = markers(finished.iter().map(|erasure| erasure.id));
        self.records.commit_locally(completed).await?;
        for erasure in finished {
            self.report(erasure, Stage::Compacted, "complete").await?;
        }
        Ok(())
    }

    /// Records this node's progress if it has changed.
    async fn report(&self, erasure: &PendingErasure, stage: Stage, detail: &str) -> Result<(), Failure> {
        let node = self.identity.node;
        let detail = detail.to_owned();
        let progress = NodeProgress { stage, detail };
        if erasure.nodes.get(&node) != Some(&progress) {
            let parts = [ErasurePart::Node(node, progress)];
            self.records.write(erasure.id, &parts).await?;
        }
        Ok(())
    }

    /// Makes a failure visible in the erasure's status, if the store still accepts writes.
    pub(super) async fn report_failure(&self, erasure: &PendingErasure, failure: &Failure) {
        let detail = format!("failed and will retry: {}", error_chain(&**failure));
        let stage = erasure.stage(self.identity.node);
        let _ = self.report(erasure, stage, &detail).await;
    }
}
