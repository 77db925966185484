//! Builds entries, a partition's unit of atomic commit.
//!
//! [`EntryBuilder`] stages remote commits, a local commit or maintenance work on top of the applied
//! state. The resulting [`BuiltEntry`] holds one write set, the new state, and the [`Entry`] from
//! which every other node in the region derives the same result (invariant 18).
//!
//! `transactions` stages client writes, and `maintenance` stages purges, truncations and repairs.

mod maintenance;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::format::access_key;
use atoll_core::format::keys::ConflictLogKey;
use atoll_core::format::keys::log::{LogKey, LogSeqKey, encode_log_index};
use atoll_core::format::values::{self, ConflictLogEntry};
use atoll_core::inject_bug;
use atoll_core::model::causality::{Lineage, Releases};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Incarnation, Namespace};
use atoll_core::model::limits;
use atoll_core::model::namespaces::usage::{NamespaceUsage, Quota, QuotaExceeded, Usage};
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::partitions::partition::{CommitRejection, PartitionState};
use atoll_core::model::partitions::{DigestTree, Entry, ResyncStep, RowHasher};
use atoll_core::model::records::change::{CommitTrailer, EncodedCommit};
use atoll_core::model::records::idempotency::{TransactionRejection, WriteResult};
use atoll_core::model::records::rows::{ConflictOutcome, JoinedVectors, Row};
use atoll_core::model::records::{ApplyError, Preparation, RecordId, RowId, Workspace};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, WriteSet};

use crate::chunk_queues::record_if_known;
use crate::partition::lifecycle_changes::mark_changed_objects;
use crate::partition::metadata::{put_releases, put_state};
use crate::partition::outcomes::Outcomes;
use crate::partition::references::{chunks_with_changed_class, record_releases};
use crate::partition::row_writer::{Repairs, RowWriter};
use crate::partition::rows::{ReadError, StoredRows};
use crate::partition::search_index::SearchIndex;
use crate::partition::staged::put_step;

/// The rule ID of a notification that was delivered before its change was redacted. The other
/// notifications of redacted changes have an empty rule ID.
pub const DELIVERED_RULE_ID: &str = "-";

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
    /// The quota of each tracked namespace or tenant.
    tracked: BTreeMap<Namespace, TrackedQuota>,
    /// The namespaces that may be close to their allowance for idempotency records.
    allowances: Vec<OutcomeAllowance>,
    /// Number of regions whose idempotency records the partition stores.
    regions: u64,
    entry: Entry,
    writes: WriteSet,
    results: Vec<Result<WriteResult, TransactionRejection>>,
    read_bytes: Vec<usize>,
    /// Whether a commit was replayed from the log.
    has_replayed: bool,
    repairs: Repairs,
    /// Changes to this node's local indexes, which do not count as changes to the partition.
    index_writes: WriteSet,
    /// Chunks that may need a replica because of a change to the pack catalog.
    unpacked: Vec<ChunkId>,
    level: FeatureLevel,
    /// The trailer of the local commit that is being prepared.
    trailer: CommitTrailer,
}

struct TrackedQuota {
    /// Includes the transactions that have been added to the entry.
    usage: Usage,
    quota: Quota,
}

/// The storage of one namespace for idempotency records, in bytes.
struct OutcomeAllowance {
    namespace: Namespace,
    used: u64,
    allowance: u64,
}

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

    /// Adds a step of a lifecycle index, which is local to this node. The entry must contain
    /// nothing else.
    pub fn add_index_step(&mut self, writes: WriteSet) {
        self.index_writes.append(writes);
    }

    /// Raises [`PartitionState::lost_incarnation`].
    pub fn record_loss(&mut self, incarnation: Option<Incarnation>) {
        if incarnation > self.state.lost_incarnation {
            self.state.lost_incarnation = incarnation;
            self.entry.lost_incarnation = incarnation;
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
        self.entry.at = now;
        self.entry.digest = digest.root().short();
        if !self.entry.repairs.is_empty() {
            self.state.unlogged.repaired_at = now;
        }
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(self.rows));
        let overlay = workspace.into_overlay();
        let indexes = &self.state.search_indexes;
        SearchIndex(self.rows).update(&mut self.index_writes, indexes, &overlay, &self.repairs.rows)?;
        mark_changed_objects(self.rows, &mut self.index_writes, &overlay, &self.repairs.rows)?;
        self.unpacked
            .extend(chunks_with_changed_class(self.rows, &overlay)?);
        let resolved = overlay.conflict_outcomes();
        let mut rows = RowWriter::new(partition, &mut self.writes, &mut self.state.tombstones);
        let (system_records, chunks) = rows.put_rows(&overlay.rows, &self.repairs, digest, hasher);
        rows.put_names(&overlay.summaries);
        let usage = rows.put_usage(usage);
        record_releases(&mut self.writes, &overlay);
        record_if_known(self.rows.store, &mut self.writes, &self.unpacked)?;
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
