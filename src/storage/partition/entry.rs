//! Builds entries, a partition's unit of atomic commit.
//!
//! [`EntryBuilder`] stages remote commits, a local commit or maintenance work on top of the applied
//! state. The resulting [`BuiltEntry`] holds one write set, the new state, and the [`Entry`] from
//! which every other node in the region derives the same result (invariant 18).

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::format::access_key;
use atoll_core::format::keys::conflict_log::ConflictLogKey;
use atoll_core::format::keys::log::{LogKey, LogSeqKey, encode_log_index};
use atoll_core::format::keys::row::RowKey;
use atoll_core::format::values::{self, ConflictLogEntry};
use atoll_core::inject_bug;
use atoll_core::model::causality::lineage::Lineage;
use atoll_core::model::causality::releases::{BucketHash, Releases};
use atoll_core::model::cluster::feature_level::FeatureLevel;
use atoll_core::model::ids::{Incarnation, Namespace, RegionId, ReplicaId};
use atoll_core::model::limits;
use atoll_core::model::namespaces::usage::{NamespaceUsage, Quota, QuotaExceeded, Usage};
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::pack::PackChange;
use atoll_core::model::partitions::digest::{DigestTree, RowHasher};
use atoll_core::model::partitions::entry::{AgedOutcome, Entry, Redaction, ResyncStep};
use atoll_core::model::partitions::partition::{CommitRejection, PartitionState};
use atoll_core::model::partitions::repair::{Repair, RowRepair};
use atoll_core::model::records::change::{CommitTrailer, EncodedCommit};
use atoll_core::model::records::idempotency::{
    Idempotency, IdempotencyRecord, Outcome, TransactionRejection, WriteResult,
};
use atoll_core::model::records::overlay::{ApplyError, Preparation, Workspace};
use atoll_core::model::records::record::{RecordId, RowId};
use atoll_core::model::records::rows::{ConflictOutcome, JoinedVectors, Row};
use atoll_core::model::replication::retention::LogTruncation;
use atoll_core::model::request::{BatchRejection, Transaction, WriteRejection};
use atoll_core::model::time::hlc::{Hlc, WallTime};
use atoll_runtime::env::store::{Family, WriteSet};
use bytes::Bytes;

use crate::pack_catalog::PackCatalog;
use crate::partition::metadata::{put_releases, put_state};
use crate::partition::outcomes::Outcomes;
use crate::partition::purge_index::PurgeBatch;
use crate::partition::references::{chunks_with_changed_class, record_releases};
use crate::partition::row_writer::{Repairs, RowWriter};
use crate::partition::rows::{ReadError, StoredRows};
use crate::partition::search_index::SearchIndex;
use crate::partition::staged::put_step;

/// An error building an entry. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// Stored rows could not be read, or a change was incompatible with them.
    #[error("applying a commit failed")]
    Apply(#[from] ApplyError<ReadError>),
    #[error(transparent)]
    Rejected(#[from] CommitRejection),
}

impl From<ReadError> for EntryError {
    fn from(error: ReadError) -> Self {
        Self::Apply(ApplyError::Source(error))
    }
}

/// An entry that is ready to be proposed to Raft and written.
#[derive(Debug)]
pub struct BuiltEntry {
    /// The entry to replicate to the other nodes in the region.
    pub entry: Entry,
    /// The entry's writes. Empty if nothing changes.
    pub writes: WriteSet,
    /// The partition state after the write.
    pub state: PartitionState,
    /// The new usage of each namespace whose usage changed.
    pub usage: NamespaceUsage,
    /// Results for the clients, in transaction order.
    pub results: Vec<Result<WriteResult, TransactionRejection>>,
    /// Records in the system namespace that the entry changes.
    pub system_records: Vec<RecordId>,
    /// How the entry's concurrent changes were resolved.
    pub resolved: Vec<ConflictOutcome>,
    /// Chunks that this node may have to fetch, usually because they are newly referenced.
    pub chunks: Vec<ChunkId>,
}

/// Builds an entry on top of the applied state. Dropping the builder discards its changes. It must
/// not be used after an error.
pub struct EntryBuilder<'a> {
    rows: &'a StoredRows<'a>,
    state: PartitionState,
    /// The partition's lineage before this entry.
    stored_lineage: Lineage,
    /// The partition's releases before this entry.
    stored_releases: Arc<Releases>,
    workspace: Workspace<'a, StoredRows<'a>>,
    outcomes: Outcomes<'a>,
    /// The exhausted quotas of each namespace. Writes that would exceed them further are rejected.
    exhausted_quotas: BTreeMap<Namespace, Vec<QuotaExceeded>>,
    /// The usage and quota of each tracked namespace or tenant. The usage includes the transactions
    /// added to this entry so far.
    tracked: BTreeMap<Namespace, (Usage, Quota)>,
    /// The bytes of idempotency records and the allowance for them, for each namespace that may be
    /// close to an allowance.
    allowances: Vec<(Namespace, u64, u64)>,
    /// Number of regions whose idempotency records the partition stores.
    regions: u64,
    entry: Entry,
    writes: WriteSet,
    results: Vec<Result<WriteResult, TransactionRejection>>,
    read_bytes: Vec<usize>,
    /// The earliest time for new idempotency records.
    outcomes_from: WallTime,
    /// Whether a commit was replayed from the log.
    has_replayed: bool,
    repairs: Repairs,
    /// Changes to this node's search indexes, which do not count as changes to the partition.
    index_writes: WriteSet,
    /// Chunks that may need a replica because of a change to the pack catalog.
    unpacked: Vec<ChunkId>,
    level: FeatureLevel,
    /// The trailer of the local commit that is being prepared.
    trailer: CommitTrailer,
}

/// A row ID, the current row and its replacement.
type RowReplacement = (RowId, Option<Row>, Option<Row>);

impl<'a> EntryBuilder<'a> {
    pub fn new(state: PartitionState, rows: &'a StoredRows<'a>) -> Self {
        Self {
            rows,
            stored_lineage: state.lineage.clone(),
            stored_releases: Arc::clone(&state.releases),
            state,
            workspace: Workspace::new(rows),
            outcomes: Outcomes::new(rows),
            exhausted_quotas: BTreeMap::new(),
            tracked: BTreeMap::new(),
            allowances: Vec::new(),
            regions: 1,
            entry: Entry::default(),
            writes: WriteSet::new(),
            results: Vec::new(),
            read_bytes: Vec::new(),
            outcomes_from: WallTime::default(),
            has_replayed: false,
            repairs: Repairs::default(),
            index_writes: WriteSet::new(),
            unpacked: Vec::new(),
            level: FeatureLevel::OLDEST,
            trailer: CommitTrailer::default(),
        }
    }

    /// Sets the feature level at which local commits are encoded. The default is the oldest level.
    #[must_use]
    pub fn at_level(mut self, level: FeatureLevel) -> Self {
        self.level = level;
        self
    }

    /// Returns the partition state including the changes staged so far.
    pub fn state(&self) -> &PartitionState {
        &self.state
    }

    /// Returns whether this entry has reached its limit on bytes read from storage. If so, further
    /// transactions and commits should wait for the next entry.
    pub fn is_read_budget_spent(&self) -> bool {
        self.workspace.is_read_budget_spent()
    }

    /// Returns the number of bytes that each transaction read from storage. Includes only the
    /// transactions that [`Self::add_writes`] has processed.
    pub fn read_bytes(&self) -> &[usize] {
        &self.read_bytes
    }

    /// Applies a commit replicated from another node or region, and appends it to the log
    /// unchanged.
    pub fn add_commit(&mut self, commit: EncodedCommit) -> Result<(), EntryError> {
        self.workspace.apply(&commit.commit, &self.state.lineage)?;
        self.outcomes.merge(&commit.trailer.outcomes)?;
        Ok(self.log(commit)?)
    }

    /// Raises [`PartitionState::lost_incarnation`].
    pub fn record_loss(&mut self, incarnation: Option<Incarnation>) {
        if incarnation > self.state.lost_incarnation {
            (self.state.lost_incarnation, self.entry.lost_incarnation) = (incarnation, incarnation);
        }
    }

    /// Applies a commit that is already in the log.
    pub(super) fn replay(&mut self, commit: &EncodedCommit) -> Result<(), EntryError> {
        self.state.advance(&commit.commit, commit.bytes.len() as u64)?;
        self.state.record_releases(&commit.trailer);
        self.has_replayed = true;
        self.outcomes.merge(&commit.trailer.outcomes)?;
        Ok(self.workspace.apply(&commit.commit, &self.state.lineage)?)
    }

    /// Appends a local commit to the log, unless the commit is empty.
    fn log_prepared(&mut self, preparation: Preparation) -> Result<(), EntryError> {
        let mut trailer = std::mem::take(&mut self.trailer);
        self.state.releases.omit_inherited(&mut trailer);
        let Some(mut commit) = preparation.finish() else {
            return Ok(());
        };
        if !self.state.lineage.is_empty() {
            commit.deps = self.state.lineage.prune(&commit.deps);
        }
        Ok(self.log(EncodedCommit::with_trailer(commit, trailer, self.level))?)
    }

    fn log(&mut self, encoded: EncodedCommit) -> Result<(), CommitRejection> {
        let EncodedCommit { commit, bytes, .. } = &encoded;
        let index = self.state.advance(commit, bytes.len() as u64)?;
        self.state.record_releases(&encoded.trailer);
        let partition = self.state.partition;
        let key = LogKey { partition, index }.encode();
        self.writes.put(Family::Log, &key, bytes);
        let seq_key = LogSeqKey {
            partition,
            origin: commit.origin,
            first_seq: commit.first_seq,
        };
        let value = encode_log_index(index, &self.workspace.take_resolutions());
        self.writes.put(Family::LogSeqs, &seq_key.encode(), &value);
        self.entry.commits.push(encoded);
        Ok(())
    }

    /// Rejects subsequent transactions that would grow `namespace`, whose quotas are exhausted.
    /// Replicated commits are never rejected.
    pub fn reject_growth(&mut self, namespace: Namespace, exhausted_quotas: Vec<QuotaExceeded>) {
        self.exhausted_quotas.insert(namespace, exhausted_quotas);
    }

    /// Enables a quota check before each transaction of `holder`, which is a namespace or tenant.
    /// `usage` is the initial usage and is updated as transactions execute.
    pub fn track_quota(&mut self, holder: Namespace, usage: Usage, quota: Quota) {
        self.tracked.insert(holder, (usage, quota));
    }

    /// Limits new idempotency records in `namespace`, whose records take `used` bytes of an
    /// `allowance`. Retries with an existing key still return the stored outcome.
    pub fn limit_outcomes(&mut self, namespace: Namespace, used: u64, allowance: u64) {
        self.allowances.push((namespace, used, allowance));
    }

    /// Multiplies the limits on idempotency records by the number of regions that create them.
    pub fn set_region_count(&mut self, regions: usize) {
        self.regions = regions.max(1) as u64;
    }

    /// Keeps a slow clock from shortening the retention of new idempotency records.
    pub fn retain_outcomes_from(&mut self, time: WallTime) {
        self.outcomes_from = time;
    }

    /// Combines transactions into one commit from `origin`, with timestamps starting at `hlc`.
    ///
    /// Stops early once the entry reaches its limit on bytes read from storage.
    /// [`Self::read_bytes`] has one element per processed transaction, and the caller must requeue
    /// the remaining transactions.
    pub fn add_writes<'s>(
        &mut self,
        origin: ReplicaId,
        hlc: Hlc,
        now: WallTime,
        transactions: impl IntoIterator<Item = &'s Transaction>,
    ) -> Result<(), EntryError> {
        assert!(
            hlc > self.state.last_hlc,
            "invariant 4: timestamps must increase within a partition"
        );
        let mut preparation = Preparation::begin(origin, &self.state.vector, hlc, now);
        let mut keyed_write = None;
        for transaction in transactions {
            let read_before = self.workspace.read_bytes();
            let result = self.add_write(&mut preparation, transaction, origin.region, now)?;
            if keyed_write.is_none() && transaction.idempotency.is_some() && self.outcomes.has_replicated() {
                keyed_write = transaction.writes.first();
            }
            self.read_bytes.push(self.workspace.read_bytes() - read_before);
            self.results.push(result);
            if self.is_read_budget_spent() {
                break;
            }
        }
        if let Some(write) = keyed_write.filter(|_| self.level >= FeatureLevel::V3) {
            preparation.ensure_change(&mut self.workspace, write)?;
            self.trailer.outcomes = self.outcomes.take_replicated();
        }
        self.log_prepared(preparation)
    }

    /// Returns the reason why the outcome of a transaction cannot be stored, if any.
    fn outcome_shortage(
        &mut self,
        transaction: &Transaction,
        keyed: &Idempotency,
    ) -> Result<Option<TransactionRejection>, EntryError> {
        // Unconditional writes with implicit keys leave half of the storage to the other writes.
        let is_optional = keyed.scope.key.is_implicit() && !transaction.is_conditional();
        let weight = if is_optional && keyed.pin_to.is_none() {
            2
        } else {
            1
        };
        for (namespace, used, allowance) in &self.allowances {
            if *namespace == keyed.scope.namespace && used * weight >= *allowance {
                return Ok(Some(TransactionRejection::OverAllowance(*allowance)));
            }
        }
        let [all, holder] = self.outcomes.tallies(&keyed.scope)?;
        let is_full = all
            .scaled(weight, self.regions)
            .is_full_for(&holder.scaled(weight, self.regions));
        Ok(is_full.then_some(TransactionRejection::Full(holder)))
    }

    /// Executes a transaction, or returns the stored outcome if its idempotency key has been used
    /// before.
    fn add_write(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
        region: RegionId,
        now: WallTime,
    ) -> Result<Result<WriteResult, TransactionRejection>, EntryError> {
        let mut idempotency = transaction.idempotency.as_ref();
        if let Some(keyed) = idempotency {
            let Idempotency {
                scope,
                fingerprint,
                pin_to,
            } = keyed;
            if let Some(first) = self.outcomes.get(scope)? {
                let outcome = first.outcome;
                let is_repeat = true;
                return Ok(if first.fingerprint == *fingerprint {
                    Ok(WriteResult { outcome, is_repeat })
                } else {
                    Err(TransactionRejection::Reused(scope.key.clone()))
                });
            }
            match self.outcome_shortage(transaction, keyed)? {
                Some(_) if scope.key.is_implicit() && pin_to.is_none() => idempotency = None,
                Some(shortage) => return Ok(Err(shortage)),
                None if pin_to.as_deref() == Some(&region) => idempotency = None,
                None => {}
            }
        }
        if let Some(rejection) = self.early_rejection(transaction)? {
            let outcome = Err(rejection);
            let is_repeat = false;
            return Ok(Ok(WriteResult { outcome, is_repeat }));
        }
        let outcome = match self.execute(preparation, transaction)? {
            Ok(outcome) => outcome,
            Err(exhausted) => return Ok(Err(exhausted.into())),
        };
        if let Some(keyed) = idempotency
            && let Some(outcome) = transaction.outcome_for_retries(&outcome)
        {
            let record = IdempotencyRecord {
                fingerprint: keyed.fingerprint,
                at: now.max(self.outcomes_from),
                outcome,
            };
            self.outcomes.insert(keyed.scope.clone(), record)?;
        }
        let is_repeat = false;
        Ok(Ok(WriteResult { outcome, is_repeat }))
    }

    /// Returns the reason to reject a transaction without storing an outcome under its idempotency
    /// key, if any.
    fn early_rejection(&mut self, transaction: &Transaction) -> Result<Option<BatchRejection>, EntryError> {
        if let Some(position) = self.workspace.find_write_over_read_limit(&transaction.writes)? {
            let rejection = WriteRejection::ReadLimitExceeded;
            return Ok(Some(BatchRejection { position, rejection }));
        }
        let is_plain_s3_write = transaction.bucket.is_some() && transaction.frontier().is_none();
        let is_pin = transaction
            .idempotency
            .as_ref()
            .is_some_and(|keyed| keyed.pin_to.is_some());
        if !is_plain_s3_write || is_pin || self.level < FeatureLevel::V3 {
            return Ok(None);
        }
        for (position, write) in transaction.writes.iter().enumerate() {
            if self.workspace.replaces_release(write)? {
                let rejection = WriteRejection::ReleaseRequired;
                return Ok(Some(BatchRejection { position, rejection }));
            }
        }
        Ok(None)
    }

    fn execute(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, QuotaExceeded>, EntryError> {
        if let Some(region) = transaction
            .idempotency
            .as_ref()
            .and_then(|keyed| keyed.pin_to.as_deref())
        {
            let position = 0;
            let rejection = WriteRejection::Pinned(*region);
            return Ok(Ok(Err(BatchRejection { position, rejection })));
        }
        inject_bug!(SplitBatch, {
            let mut responses = Vec::new();
            for (position, write) in transaction.record_writes().iter().enumerate() {
                match preparation.execute(&mut self.workspace, write)? {
                    Ok(response) => responses.push(response),
                    Err(rejection) => return Ok(Ok(Err(BatchRejection { position, rejection }))),
                }
                let next = preparation.restart(&self.state.vector);
                self.log_prepared(std::mem::replace(preparation, next))?;
                *preparation = preparation.restart(&self.state.vector);
            }
            return Ok(Ok(Ok(responses)));
        });
        self.execute_within_quotas(preparation, transaction)
    }

    /// Executes a transaction unless a quota forbids it, and updates the tracked usage.
    fn execute_within_quotas(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, QuotaExceeded>, EntryError> {
        let writes = transaction.record_writes();
        let namespace = writes.first().map(|write| &write.namespace);
        let mut exhausted_quotas = namespace
            .and_then(|namespace| self.exhausted_quotas.get(namespace))
            .cloned()
            .unwrap_or_default();
        let mut usages = Vec::new();
        for (holder, (usage, quota)) in &mut self.tracked {
            if namespace.is_some_and(|namespace| holder.covers(namespace)) {
                exhausted_quotas.extend(QuotaExceeded::new(holder, *usage, *quota));
                usages.push(usage);
                preparation.measure_growth();
            }
        }
        let outcome = preparation.execute_all(&mut self.workspace, writes, &exhausted_quotas)?;
        if let (Ok(Ok(_)), Some(frontier)) = (&outcome, transaction.frontier())
            && !frontier.is_empty()
        {
            self.trailer.frontier.merge(frontier);
            self.trailer.buckets.extend(namespace.map(BucketHash::of));
        }
        let growth = preparation.take_growth();
        for usage in usages {
            *usage = usage.after(growth);
        }
        Ok(outcome)
    }

    /// Purges the rows of `batch` in one commit from `origin`, with timestamps starting at `hlc`.
    /// Quotas do not apply. Rows beyond the entry's read budget are left for a later purge.
    pub fn add_purge(&mut self, origin: ReplicaId, hlc: Hlc, batch: &PurgeBatch) -> Result<(), EntryError> {
        assert!(
            hlc > self.state.last_hlc,
            "invariant 4: timestamps must increase within a partition"
        );
        let mut preparation = Preparation::begin(origin, &self.state.vector, hlc, batch.expired_through);
        for id in &batch.rows {
            preparation.purge(&mut self.workspace, id, &batch.stable)?;
            if self.is_read_budget_spent() {
                break;
            }
        }
        self.log_prepared(preparation)
    }

    /// Applies an entry built by the partition leader. The local rows must match the rows that the
    /// leader had when it built the entry.
    pub fn apply_entry(&mut self, entry: Entry) -> Result<(), EntryError> {
        for commit in entry.commits {
            self.add_commit(commit)?;
        }
        for (scope, record) in entry.decided {
            self.outcomes.insert(scope, record)?;
        }
        if let Some(truncation) = entry.truncation {
            self.truncate_log(truncation);
        }
        self.purge_outcomes(entry.aged)?;
        self.adopt(entry.repairs)?;
        match entry.resync_step {
            Some(ResyncStep::RedactLog(redactions)) => self.redact_log(redactions)?,
            step => self.entry.resync_step = step,
        }
        self.record_loss(entry.lost_incarnation);
        entry
            .pack_change
            .map_or(Ok(()), |change| self.change_pack(change))
    }

    /// Changes the pack catalog, unless the change's condition fails.
    pub fn change_pack(&mut self, change: Box<PackChange>) -> Result<(), EntryError> {
        self.unpacked = PackCatalog(self.rows.store).apply(&change, &mut self.writes)?;
        self.entry.pack_change = Some(change);
        Ok(())
    }

    /// Returns whether `next` can share a write with the entries staged so far without changing the
    /// result. All of the entries must contain only commits.
    ///
    /// The staged entries must have no losing versions, because the conflict log would record them
    /// with the time of `next`. They must also reference no chunks, because `next` could remove a
    /// reference before the chunk's use is recorded.
    pub fn can_batch_with(&self, next: &Entry) -> bool {
        let commits = self.entry.commits.iter().chain(&next.commits);
        let bytes: usize = commits.map(|commit| commit.bytes.len()).sum();
        bytes <= limits::APPLY_BATCH_BYTES_MAX
            && next.has_only_commits()
            && !self.is_read_budget_spent()
            && !self.workspace.has_losing_versions_or_chunks()
    }

    /// Truncates the oldest log entries. Leaves the log unchanged if the start of the log has moved
    /// since `truncation` was planned, because the removed bytes would otherwise be counted twice.
    pub fn truncate_log(&mut self, truncation: LogTruncation) {
        let partition = self.state.partition;
        if truncation.from == self.state.first_index {
            let range = LogKey::range(partition, truncation.from, truncation.first_index);
            self.writes.delete_range(Family::Log, &range.from, &range.to);
            for last in truncation.last_removed.iter() {
                // Do not start at 0: RocksDB's overhead for overlapping range tombstones is
                // quadratic in their number.
                let first = truncation.first_removed.get(&last.replica);
                let range = LogSeqKey::range(partition, last.replica, first, last.seq + 1);
                self.writes.delete_range(Family::LogSeqs, &range.from, &range.to);
            }
            self.state.first_index = truncation.first_index;
            self.state.unlogged.through = self.state.unlogged.through.max(truncation.through);
            self.state.log_bytes = self.state.log_bytes.saturating_sub(truncation.size_bytes);
        }
        self.entry.truncation = Some(truncation);
    }

    /// Replaces changes in the log with placeholders. Skips entries that have been truncated.
    pub fn redact_log(&mut self, redactions: Vec<Redaction>) -> Result<(), ReadError> {
        for redaction in &redactions {
            let key = LogKey {
                partition: self.state.partition,
                index: redaction.index,
            }
            .encode();
            let Some(stored) = self.rows.store.get(Family::Log, &key)? else {
                continue;
            };
            let mut commit = values::decode_commit(&stored)?;
            for &position in &redaction.changes {
                if let Some(change) = commit.changes.get_mut(position) {
                    change.redact();
                }
            }
            if redaction.is_delivered {
                commit
                    .notifications
                    .retain(|(position, _)| !redaction.changes.contains(position));
            }
            for (position, notification) in &mut commit.notifications {
                if redaction.changes.contains(position) {
                    notification.redact();
                }
            }
            let redacted = values::encode_redacted_commit(&commit);
            self.writes.put(Family::Log, &key, &redacted);
            self.state.log_bytes =
                self.state.log_bytes.saturating_sub(stored.len() as u64) + redacted.len() as u64;
        }
        self.entry.resync_step = Some(ResyncStep::RedactLog(redactions));
        Ok(())
    }

    /// Purges the idempotency records in `aged`, except for any that have been replaced.
    pub fn purge_outcomes(&mut self, aged: Vec<AgedOutcome>) -> Result<(), EntryError> {
        self.outcomes.purge(&aged)?;
        self.entry.aged = aged;
        Ok(())
    }

    /// Adds one step of a resync, which imports another region's rows. Merging the imported rows
    /// takes several writes, so [`join_rows`](super::join_rows) performs the merge separately.
    pub fn import_rows(&mut self, step: ResyncStep) {
        self.entry.resync_step = Some(step);
    }

    /// Merges a row from another region into the locally stored row. Must be called at most once
    /// per row.
    pub(super) fn join(
        &mut self,
        id: RowId,
        stored: Option<Row>,
        source: Option<Row>,
        vectors: &JoinedVectors<'_>,
    ) -> Result<(), EntryError> {
        Ok(self.workspace.join(id, stored, source, vectors)?)
    }

    /// Replaces rows with the version held by most regions. Skips rows that have changed since the
    /// mismatch was found.
    pub fn adopt(&mut self, rows: Vec<RowRepair>) -> Result<(), EntryError> {
        if !rows.is_empty() {
            let hasher = RowHasher::default();
            for row in &rows {
                if let Some((id, before, after)) = self.replacement(&hasher, row)? {
                    self.workspace.adopt(id, before, after)?;
                }
            }
        }
        self.entry.repairs = rows;
        Ok(())
    }

    /// Repairs rows that are corrupt on this node, unless they have changed since the corruption
    /// was found. Repairs are not replicated.
    pub fn repair(&mut self, repairs: Vec<Repair>) -> Result<(), EntryError> {
        let hasher = RowHasher::default();
        for repair in repairs {
            match repair {
                Repair::Rows(rows) => {
                    for row in &rows {
                        if let Some((id, before, after)) = self.replacement(&hasher, row)? {
                            self.workspace.repair(id.clone(), before, after);
                            self.repairs.rows.insert(id);
                        }
                    }
                }
                Repair::Sum(corruption) => self.repairs.sums.push(corruption),
            }
        }
        Ok(())
    }

    /// Performs one step of building or removing a bucket's search index on this node. The entry
    /// must contain nothing else.
    pub fn advance_search_index(
        &mut self,
        bucket: &Namespace,
        is_enabled: bool,
        now: WallTime,
    ) -> Result<(), EntryError> {
        let writes = &mut self.index_writes;
        let indexes = &mut self.state.search_indexes;
        Ok(SearchIndex(self.rows).advance(writes, indexes, (bucket, is_enabled), now)?)
    }

    /// Returns the current row and its replacement, or `None` if the row has changed since the
    /// repair was planned.
    fn replacement(
        &mut self,
        hasher: &RowHasher,
        repair: &RowRepair,
    ) -> Result<Option<RowReplacement>, EntryError> {
        let key = &repair.key;
        let stored = self.rows.store.get(Family::Rows, key).map_err(ReadError::from)?;
        if stored.as_ref().map(|row| hasher.row(key, row)) != repair.found {
            return Ok(None);
        }
        let id = match RowKey::decode(key) {
            Ok(key) => key.row,
            // No valid write produces an undecodable key.
            Err(_) if repair.row.is_none() => {
                self.writes.delete(Family::Rows, key);
                return Ok(None);
            }
            Err(error) => return Err(ReadError::from(error).into()),
        };
        let decode = |row: &Bytes| values::decode_row(id.record.record_type, row);
        let after = repair.row.as_ref().map(decode).transpose();
        let before = stored.and_then(|row| decode(&row).ok());
        Ok(Some((id, before, after.map_err(ReadError::from)?)))
    }

    /// Combines all staged changes into one write set.
    ///
    /// `digest` is updated before the write set is written, so the caller must reload the digest if
    /// the write fails. `usage` is the namespace usage before this entry.
    ///
    /// # Errors
    /// Fails if a search index cannot be read. `digest` is then unchanged.
    pub fn finish(
        mut self,
        digest: &mut DigestTree,
        hasher: &RowHasher,
        now: WallTime,
        usage: &NamespaceUsage,
    ) -> Result<BuiltEntry, EntryError> {
        let partition = self.rows.partition;
        (self.entry.at, self.entry.digest) = (now, digest.root().short());
        if !self.entry.repairs.is_empty() {
            self.state.unlogged.repaired_at = now;
        }
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(self.rows));
        let overlay = workspace.into_overlay();
        let indexes = &self.state.search_indexes;
        SearchIndex(self.rows).update(&mut self.index_writes, indexes, &overlay, &self.repairs.rows)?;
        self.unpacked
            .extend(chunks_with_changed_class(self.rows, &overlay)?);
        let resolved = overlay.conflict_outcomes();
        let mut rows = RowWriter::new(partition, &mut self.writes, &mut self.state.tombstones);
        let (system_records, chunks) = rows.put_rows(&overlay.rows, &self.repairs, digest, hasher);
        rows.put_names(&overlay.summaries);
        let usage = rows.put_usage(usage);
        record_releases(&mut self.writes, &overlay);
        for losing_version in overlay.losing_versions {
            inject_bug!(SkipConflictLog, break);
            let key = ConflictLogKey {
                lost_at: now,
                partition,
                number: self.state.losing_versions_written,
            };
            self.state.losing_versions_written += 1;
            let entry = values::encode_conflict_log_entry(&ConflictLogEntry::from(losing_version));
            self.writes.put(Family::ConflictLog, &key.encode(), &entry);
        }
        self.entry.decided = self.outcomes.write_into(&mut self.writes);
        let mut has_changed =
            !self.writes.is_empty() || self.has_replayed || self.entry.lost_incarnation.is_some();
        inject_bug!(ForgetVector, has_changed = false);
        if has_changed {
            put_state(&mut self.writes, &self.state, &self.stored_lineage);
            put_releases(&mut self.writes, &self.state, &self.stored_releases);
        }
        self.writes.append(self.index_writes);
        if let Some(step) = &self.entry.resync_step {
            put_step(&mut self.writes, partition, step);
        }
        // Access keys must remain revocable while an attacker with a stolen key is filling the
        // disk.
        if system_records.iter().any(access_key::is_key) {
            self.writes.mark_urgent();
        }
        // Purges must proceed on a nearly full disk, because they free space.
        let commits = &self.entry.commits;
        let is_purge = |next: &EncodedCommit| next.commit.is_purge() && next.trailer.outcomes.is_empty();
        if !commits.is_empty() && commits.iter().all(is_purge) {
            self.writes.mark_essential();
        }
        Ok(BuiltEntry {
            entry: self.entry,
            writes: self.writes,
            state: self.state,
            usage,
            results: self.results,
            system_records,
            resolved,
            chunks: [chunks, self.unpacked].concat(),
        })
    }
}

#[cfg(test)]
#[path = "entry_test.rs"]
mod tests;
