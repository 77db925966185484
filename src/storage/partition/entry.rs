//! What a partition commits at once. [`EntryBuilder`] takes it in over the applied state: commits of other regions, one of its own, or
//! maintenance. [`BuiltEntry`] is what comes of it: one write set, the state behind it, and the [`Entry`] from which every other node of
//! the region makes the same (invariant 18).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::change::EncodedCommit;
use crate::model::digest::{Digest, RowHasher};
use crate::model::entry::{AgedOutcome, Entry, RowsStep};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::idempotency::{Idempotency, NotDecided, Outcome, Remembered, WriteResult};
use crate::model::ids::{Namespace, ReplicaId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::object::ChunkId;
use crate::model::partition::{CommitRefusal, PartitionState};
use crate::model::record::{RecordId, RowId};
use crate::model::repair::{Repair, RowRepair};
use crate::model::replication::retention::Cut;
use crate::model::request::{BatchRefusal, Transaction, WriteRefusal};
use crate::model::rows::{JoinedVectors, Resolved, Row};
use crate::model::usage::{NamespaceUsage, Quota, Usage, UsedUp};
use crate::model::workspace::{ApplyError, Preparation, Workspace};
use crate::ports::store::{Family, WriteSet};
use crate::storage::partition::joining::put_step;
use crate::storage::partition::outcomes::Outcomes;
use crate::storage::partition::row_writer::{Repairs, RowWriter};
use crate::storage::partition::rows::{ReadError, StoredRows};
use crate::wire::access_key;
use crate::wire::keys::ledger::LedgerKey;
use crate::wire::keys::log::{LogKey, LogSeqKey, encode_log_index};
use crate::wire::keys::meta;
use crate::wire::keys::row::RowKey;
use crate::wire::values::{self, LedgerEntry};

/// Why an entry could not be built. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// Stored rows could not be read, or a change did not fit them.
    #[error("applying a commit failed")]
    Apply(#[from] ApplyError<ReadError>),
    #[error(transparent)]
    Refused(#[from] CommitRefusal),
}

impl From<ReadError> for EntryError {
    fn from(error: ReadError) -> Self {
        Self::Apply(ApplyError::Source(error))
    }
}

/// An entry that is ready to be agreed on and written.
#[derive(Debug)]
pub struct BuiltEntry {
    /// What the other nodes of the region repeat.
    pub entry: Entry,
    /// All that it writes; empty if nothing changes.
    pub writes: WriteSet,
    /// The partition's state once that is written.
    pub state: PartitionState,
    /// What namespaces take then, of those that take another amount.
    pub usage: NamespaceUsage,
    /// What clients are told, in the order of their transactions.
    pub results: Vec<Result<WriteResult, NotDecided>>,
    /// Records of the store's own namespace that it changes.
    pub system_records: Vec<RecordId>,
    /// How concurrent changes in it were resolved.
    pub resolved: Vec<Resolved>,
    /// Chunks that rows have not referred to before: this node may lack them.
    pub chunks: Vec<ChunkId>,
}

/// Builds an entry over the applied state. Dropping it leaves everything as it was; after an error it must be dropped.
pub struct EntryBuilder<'a> {
    rows: &'a StoredRows<'a>,
    state: PartitionState,
    workspace: Workspace<'a, StoredRows<'a>>,
    outcomes: Outcomes<'a>,
    /// Which quotas forbid namespaces to grow.
    used_up: BTreeMap<Namespace, Vec<UsedUp>>,
    /// Quotas by holder, with a usage that includes the transactions of this entry so far.
    tracked: BTreeMap<Namespace, (Usage, Quota)>,
    /// Namespaces that may not store more idempotency records, with the allowance they have
    /// reached.
    over_allowance: BTreeMap<Namespace, u64>,
    entry: Entry,
    writes: WriteSet,
    results: Vec<Result<WriteResult, NotDecided>>,
    read_bytes: Vec<usize>,
    /// Something was applied that is in the log already.
    has_replayed: bool,
    repairs: Repairs,
}

/// A row, what it is, and what it is to be.
type Replaced = (RowId, Option<Row>, Option<Row>);

impl<'a> EntryBuilder<'a> {
    pub fn new(state: PartitionState, rows: &'a StoredRows<'a>) -> Self {
        Self {
            rows,
            state,
            workspace: Workspace::new(rows),
            outcomes: Outcomes::new(rows),
            used_up: BTreeMap::new(),
            tracked: BTreeMap::new(),
            over_allowance: BTreeMap::new(),
            entry: Entry::default(),
            writes: WriteSet::new(),
            results: Vec::new(),
            read_bytes: Vec::new(),
            has_replayed: false,
            repairs: Repairs::default(),
        }
    }

    /// The state as it will be.
    pub fn state(&self) -> &PartitionState {
        &self.state
    }

    /// Returns whether further transactions and commits should wait for the next entry.
    pub fn is_read_budget_spent(&self) -> bool {
        self.workspace.is_read_budget_spent()
    }

    /// Returns the stored bytes read by each transaction that [`Self::add_writes`] has processed.
    pub fn read_bytes(&self) -> &[usize] {
        &self.read_bytes
    }

    /// Applies a commit that was made elsewhere, and logs it as it came.
    pub fn add_commit(&mut self, commit: EncodedCommit) -> Result<(), EntryError> {
        self.workspace.apply(&commit.commit)?;
        Ok(self.log(commit)?)
    }

    /// Applies a commit that is in the log already.
    pub(super) fn replay(&mut self, commit: &EncodedCommit) -> Result<(), EntryError> {
        self.state.advance(&commit.commit, commit.bytes.len() as u64)?;
        self.has_replayed = true;
        Ok(self.workspace.apply(&commit.commit)?)
    }

    fn log(&mut self, encoded: EncodedCommit) -> Result<(), CommitRefusal> {
        let EncodedCommit { commit, bytes } = &encoded;
        let index = self.state.advance(commit, bytes.len() as u64)?;
        let partition = self.state.partition;
        let key = LogKey { partition, index }.encode();
        self.writes.put(Family::Log, &key, bytes);
        let seq_key = LogSeqKey {
            partition,
            origin: commit.origin,
            first_seq: commit.first_seq,
        };
        self.writes
            .put(Family::LogSeqs, &seq_key.encode(), &encode_log_index(index));
        self.entry.commits.push(encoded);
        Ok(())
    }

    /// Transactions that add to a namespace are refused from here on, since quotas are used up. Commits never are.
    pub fn refuse_growth(&mut self, namespace: Namespace, used_up: Vec<UsedUp>) {
        self.used_up.insert(namespace, used_up);
    }

    /// Rechecks the quota of a namespace or tenant before each transaction, starting from `usage`.
    pub fn track_quota(&mut self, holder: Namespace, usage: Usage, quota: Quota) {
        self.tracked.insert(holder, (usage, quota));
    }

    /// Rejects new idempotency keys of a namespace from here on. Repeats still get their outcome.
    pub fn reject_outcomes(&mut self, namespace: Namespace, allowance: u64) {
        self.over_allowance.insert(namespace, allowance);
    }

    /// Turns transactions into one commit of `origin`, with stamps from `hlc` on.
    ///
    /// Stops after the transaction that spends the read budget. The caller must requeue the
    /// transactions that [`Self::read_bytes`] does not list.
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
        for transaction in transactions {
            let read_before = self.workspace.read_bytes();
            let result = self.add_write(&mut preparation, transaction, now)?;
            self.read_bytes.push(self.workspace.read_bytes() - read_before);
            self.results.push(result);
            if self.is_read_budget_spent() {
                break;
            }
        }
        match preparation.finish() {
            Some(commit) => Ok(self.log(commit.into())?),
            None => Ok(()),
        }
    }

    /// Makes a transaction, unless something was decided before under its idempotency key: that is answered again.
    fn add_write(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
        now: WallTime,
    ) -> Result<Result<WriteResult, NotDecided>, EntryError> {
        let idempotency = transaction.idempotency.as_ref();
        if let Some(Idempotency { scope, fingerprint }) = idempotency {
            if let Some(first) = self.outcomes.recall(scope)? {
                let (outcome, is_repeat) = (first.outcome, true);
                return Ok(match first.fingerprint == *fingerprint {
                    true => Ok(WriteResult { outcome, is_repeat }),
                    false => Err(NotDecided::Reused(scope.key.clone())),
                });
            }
            if let Some(allowance) = self.over_allowance.get(&scope.namespace) {
                return Ok(Err(NotDecided::OverAllowance(*allowance)));
            }
            let [all, own] = self.outcomes.tallies(scope)?;
            if all.is_full_for(&own) {
                return Ok(Err(NotDecided::Full(own)));
            }
        }
        // Like every 413, this rejection is not stored under the idempotency key.
        if let Some(position) = self.workspace.find_write_over_read_limit(&transaction.writes)? {
            let refusal = WriteRefusal::ReadLimitExceeded;
            let (outcome, is_repeat) = (Err(BatchRefusal { position, refusal }), false);
            return Ok(Ok(WriteResult { outcome, is_repeat }));
        }
        let outcome = match self.execute(preparation, transaction)? {
            Ok(outcome) => outcome,
            Err(used_up) => return Ok(Err(used_up.into())),
        };
        if let Some(Idempotency { scope, fingerprint }) = idempotency {
            let remembered = Remembered {
                fingerprint: *fingerprint,
                at: now,
                outcome: outcome.clone(),
            };
            self.outcomes.remember(scope.clone(), remembered)?;
        }
        let is_repeat = false;
        Ok(Ok(WriteResult { outcome, is_repeat }))
    }

    fn execute(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, UsedUp>, EntryError> {
        if !mutation::is_on(Mutation::SplitBatch) {
            return self.execute_within_quotas(preparation, transaction);
        }
        let mut answers = Vec::new();
        for (position, write) in transaction.writes.iter().enumerate() {
            match preparation.execute(&mut self.workspace, write)? {
                Ok(answer) => answers.push(answer),
                Err(refusal) => return Ok(Ok(Err(BatchRefusal { position, refusal }))),
            }
            let next = preparation.restart(&self.state.vector);
            if let Some(commit) = std::mem::replace(preparation, next).finish() {
                self.log(commit.into())?;
                *preparation = preparation.restart(&self.state.vector);
            }
        }
        Ok(Ok(Ok(answers)))
    }

    /// Executes a transaction unless a quota forbids it, and updates the tracked usage.
    fn execute_within_quotas(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, UsedUp>, EntryError> {
        let writes = &transaction.writes;
        let namespace = writes.first().map(|write| &write.namespace);
        let used_up = namespace.and_then(|namespace| self.used_up.get(namespace));
        let mut used_up = used_up.cloned().unwrap_or_default();
        let mut usages = Vec::new();
        for (holder, (usage, quota)) in &mut self.tracked {
            if namespace.is_some_and(|namespace| holder.covers(namespace)) {
                used_up.extend(UsedUp::new(holder, *usage, *quota));
                usages.push(usage);
                preparation.measure_growth();
            }
        }
        let outcome = preparation.execute_all(&mut self.workspace, writes, &used_up)?;
        let growth = preparation.take_growth();
        for usage in usages {
            *usage = usage.after(growth);
        }
        Ok(outcome)
    }

    /// Does what the node that leads the partition has built over the same rows.
    pub fn repeat(&mut self, entry: Entry) -> Result<(), EntryError> {
        for commit in entry.commits {
            self.add_commit(commit)?;
        }
        for (scope, remembered) in entry.decided {
            self.outcomes.remember(scope, remembered)?;
        }
        if let Some(cut) = entry.cut {
            self.cut_log(cut);
        }
        self.forget_outcomes(entry.aged, entry.at)?;
        self.adopt(entry.adopted)?;
        self.entry.rows = entry.rows;
        Ok(())
    }

    /// Whether an entry may be repeated behind others that had nothing but commits, so that one write leaves the store as theirs would.
    /// Those before it must have no losers, which would be listed with its time; and no chunks, whose last use it could hide.
    pub fn has_room_for(&self, next: &Entry) -> bool {
        let commits = self.entry.commits.iter().chain(&next.commits);
        let bytes: usize = commits.map(|commit| commit.bytes.len()).sum();
        bytes <= limits::APPLIED_TOGETHER_BYTES_MAX
            && next.has_only_commits()
            && !self.is_read_budget_spent()
            && !self.workspace.has_losers_or_chunks()
    }

    /// Forgets the oldest log entries. A cut that was planned before another one took place is void: its bytes would count twice.
    pub fn cut_log(&mut self, cut: Cut) {
        let partition = self.state.partition;
        if cut.from == self.state.first_index {
            let range = LogKey::range(partition, cut.from, cut.first_index);
            self.writes.delete_range(Family::Log, &range.from, &range.to);
            for last in cut.forgotten.iter() {
                // Not from 0: what RocksDB keeps of ranges that overlap grows with the square of their number.
                let first = cut.begins.get(&last.replica);
                let range = LogSeqKey::range(partition, last.replica, first, last.seq + 1);
                self.writes.delete_range(Family::LogSeqs, &range.from, &range.to);
            }
            self.state.first_index = cut.first_index;
            self.state.log_bytes = self.state.log_bytes.saturating_sub(cut.size_bytes);
        }
        self.entry.cut = Some(cut);
    }

    /// Forgets outcomes that have expired; what is named and has not stays.
    pub fn forget_outcomes(&mut self, aged: Vec<AgedOutcome>, now: WallTime) -> Result<(), EntryError> {
        self.outcomes.forget(&aged, now)?;
        self.entry.aged = aged;
        Ok(())
    }

    /// Takes a step of taking over the rows of another region. Joining them takes several writes, which
    /// [`join_rows`](super::join_rows) makes.
    pub fn take_rows(&mut self, step: RowsStep) {
        self.entry.rows = Some(step);
    }

    /// Joins a row of another region with the one that is stored. Each row comes once.
    pub(super) fn join(
        &mut self,
        id: RowId,
        stored: Option<Row>,
        source: Option<Row>,
        vectors: &JoinedVectors<'_>,
    ) -> Result<(), EntryError> {
        Ok(self.workspace.join(id, stored, source, vectors)?)
    }

    /// Puts rows into their places as most regions have them, but where rows have changed since.
    pub fn adopt(&mut self, rows: Vec<RowRepair>) -> Result<(), EntryError> {
        if !rows.is_empty() {
            let hasher = RowHasher::default();
            for row in &rows {
                if let Some((id, before, after)) = self.replaced(&hasher, row)? {
                    self.workspace.adopt(id, before, after)?;
                }
            }
        }
        self.entry.adopted = rows;
        Ok(())
    }

    /// Makes rows right again that were damaged on this node, unless they have changed since that was found. No other node repeats it.
    pub fn repair(&mut self, repairs: Vec<Repair>) -> Result<(), EntryError> {
        let hasher = RowHasher::default();
        for repair in repairs {
            match repair {
                Repair::Rows(rows) => {
                    for row in &rows {
                        if let Some((id, before, after)) = self.replaced(&hasher, row)? {
                            self.workspace.repair(id.clone(), before, after);
                            self.repairs.rows.insert(id);
                        }
                    }
                }
                Repair::Sum(damage) => self.repairs.sums.push(damage),
            }
        }
        Ok(())
    }

    /// A row as it is and as it is to be, unless it has changed since it was found.
    fn replaced(&mut self, hasher: &RowHasher, repair: &RowRepair) -> Result<Option<Replaced>, EntryError> {
        let key = &repair.key;
        let stored = self.rows.store.get(Family::Rows, key).map_err(ReadError::from)?;
        if stored.as_ref().map(|row| hasher.row(key, row)) != repair.found {
            return Ok(None);
        }
        let id = match RowKey::decode(key) {
            Ok(key) => key.row,
            // Nobody has written under such a key.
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

    /// Makes one write set of all of it. `digest` is brought to where it will be: when the write fails, it must be read anew. `usage` is
    /// what namespaces take before.
    pub fn finish(
        mut self,
        digest: &mut Digest,
        hasher: &RowHasher,
        now: WallTime,
        usage: &NamespaceUsage,
    ) -> BuiltEntry {
        let partition = self.rows.partition;
        (self.entry.at, self.entry.digest) = (now, digest.root().short());
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(self.rows));
        let overlay = workspace.into_overlay();
        let resolved = overlay.resolved();
        let mut rows = RowWriter::new(partition, &mut self.writes);
        let (system_records, chunks) = rows.put_rows(&overlay.rows, &self.repairs, digest, hasher);
        rows.put_names(&overlay.summaries);
        let usage = rows.put_usage(usage);
        for loser in overlay.losers {
            if mutation::is_on(Mutation::ForgetLosers) {
                break;
            }
            let key = LedgerKey {
                lost_at: now,
                partition,
                number: self.state.losers_written,
            };
            self.state.losers_written += 1;
            let entry = values::encode_ledger_entry(&LedgerEntry::from(loser));
            self.writes.put(Family::Losers, &key.encode(), &entry);
        }
        self.entry.decided = self.outcomes.write_into(&mut self.writes);
        let has_changed = !self.writes.is_empty() || self.has_replayed;
        if has_changed && !mutation::is_on(Mutation::ForgetVector) {
            let state = values::encode_partition_state(&self.state);
            self.writes
                .put(Family::Meta, &meta::partition_state(partition), &state);
        }
        if let Some(step) = &self.entry.rows {
            put_step(&mut self.writes, partition, step);
        }
        // Who has a stolen key may be filling the disk.
        if system_records.iter().any(access_key::is_key) {
            self.writes.be_urgent();
        }
        BuiltEntry {
            entry: self.entry,
            writes: self.writes,
            state: self.state,
            usage,
            results: self.results,
            system_records,
            resolved,
            chunks,
        }
    }
}

#[cfg(test)]
#[path = "entry_test.rs"]
mod tests;
