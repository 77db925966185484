//! `atoll verify`: an offline consistency check of a stopped node's data directory.
//!
//! Checks that:
//!
//! - Rows decode and are canonical.
//! - Digests and namespace usage match a full scan.
//! - The listing index, the purge index, search indexes and chunk references match the rows.
//! - Logs have no gaps.
//! - Idempotency records match their counts and have expiry entries.
//! - Chunks are intact and at their indexed locations.
//! - The shards that the pack catalog assigns to the node are intact.
//!
//! Also reports missing and unreferenced chunks.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::idempotency::{decode_record, decode_tally};
use atoll_core::format::keys::ScoreKeys;
use atoll_core::format::keys::idempotency::{OutcomeKey, OutcomeTimeKey, tally};
use atoll_core::format::keys::log::LogKey;
use atoll_core::format::keys::{NameKey, ReferenceKey, Referrer, RowKey, purge, search};
use atoll_core::format::values;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::{LogIndex, PartitionCount, PartitionId};
use atoll_core::model::limits::GC_PASSES_PER_GRACE_PERIOD;
use atoll_core::model::namespaces::usage::{Growth, NamespaceUsage, UsageChanges};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, RowHasher};
use atoll_core::model::records::rows::{Row, Summary, TombstoneTally, chunks_of};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::time::WallTime;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Family, Store, StoreError};
use atoll_runtime::env::{Clock as _, SystemClock};
use atoll_storage::partition::{
    LoadError, PurgeEntries, ReadError, SearchIndex, SnapshotError, StoredRows, finish_drops, load,
};
use atoll_storage::{
    CatalogSlots, DiskError, Disks, FileShards, Identity, IdentityError, PLACEMENTS_DIRECTORY, RocksConfig,
    RocksStore, VerifiedChunks, check_format, read, verify_chunks,
};

/// Maximum number of findings to report.
const FINDINGS_MAX: usize = 100;

/// Counts and inconsistencies from verifying a data directory.
#[derive(Debug)]
pub struct VerifyReport {
    /// Identity of the node that owns the directory.
    pub identity: Identity,
    /// Rows read.
    pub rows: u64,
    /// Number of entries that the listing index should have, computed from the scanned rows.
    pub records: u64,
    /// Number of chunk references that the reference index should have, computed from the scanned
    /// rows.
    pub references: u64,
    /// Log entries read.
    pub log_entries: u64,
    /// Results of verifying the object chunks.
    pub chunks: VerifiedChunks,
    /// Whether other nodes store parts of the pack catalog, so that a missing shard can go unnoticed.
    pub is_catalog_sharded: bool,
    /// Inconsistencies other than those in `chunks`.
    pub findings: Vec<String>,
}

/// Error that prevents a data directory from being verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The data directory does not exist.
    #[error("no data directory found at {0}; specify the directory that was passed to `serve --data`")]
    Missing(PathBuf),
    /// No node has initialized the directory.
    #[error("{0} is not a node's data directory: it has no identity")]
    NoIdentity(PathBuf),
    /// The store cannot be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A partition cannot be loaded.
    #[error("failed to load partition {0}")]
    Load(PartitionId, #[source] LoadError),
    #[error("failed to list {0}")]
    Placements(PathBuf, #[source] std::io::Error),
    #[error(transparent)]
    Disks(#[from] DiskError),
    #[error("failed to read the pack catalog")]
    Catalog(#[from] ReadError),
    /// An interrupted replica drop cannot be completed.
    #[error(transparent)]
    Drop(#[from] SnapshotError),
}

/// Verifies the data directory of a stopped node. `garbage_grace` is the node's configured
/// retention time for unreferenced chunks. Calls `progress` after each partition.
pub fn verify(
    dir: &Path,
    cipher: Option<Arc<Cipher>>,
    garbage_grace: Duration,
    mut progress: impl FnMut(PartitionId),
) -> Result<VerifyReport, VerifyError> {
    if !dir.join("db").is_dir() {
        return Err(VerifyError::Missing(dir.to_owned()));
    }
    check_format(dir, cipher.clone())?;
    let (store, opened) = RocksStore::open_with(dir, RocksConfig::default(), cipher.clone())?;
    let store: Arc<dyn Store> = Arc::new(store);
    let identity = read(store.as_ref(), dir)?.ok_or_else(|| VerifyError::NoIdentity(dir.to_owned()))?;
    let partitions = identity.partitions;
    let mut report = VerifyReport {
        identity,
        rows: 0,
        records: 0,
        references: 0,
        log_entries: 0,
        chunks: VerifiedChunks::default(),
        is_catalog_sharded: CatalogSlots(store.as_ref()).is_sharded()?,
        findings: Vec::new(),
    };
    if let Some(tail) = opened.truncated_tail {
        let file = tail.file.display();
        report.add_finding(format!(
            "{file} ended with an incomplete record of {} bytes, which was dropped",
            tail.bytes
        ));
    }
    // The node may have been killed while dropping a replica. Finish the drop, because the remains
    // are not a valid replica.
    finish_drops(store.as_ref(), partitions)?;
    for partition in partitions.ids() {
        verify_partition(store.as_ref(), partition, &mut report)?;
        progress(partition);
    }
    verify_names_count(store.as_ref(), &mut report)?;
    verify_search_indexes(store.as_ref(), partitions, |finding| report.add_finding(finding))?;
    verify_references_count(store.as_ref(), &mut report)?;
    // Allow two garbage collection intervals after the grace period: one for the next pass to start
    // and one for it to finish.
    let unused_for = garbage_grace + garbage_grace / GC_PASSES_PER_GRACE_PERIOD * 2;
    let now = SystemClock::default().now();
    let disks = disks_of(dir)?;
    report.chunks = verify_chunks(&disks, &store, cipher.clone(), unused_for, now, |finding| {
        report.add_finding(finding);
    })?;
    for finding in FileShards::open(disks, cipher).verify(store.as_ref(), identity.node)? {
        report.add_finding(finding.to_string());
    }
    Ok(report)
}

/// Returns the disks of the engine in `dir`, which is a data directory or a copy of a placement.
fn disks_of(dir: &Path) -> Result<Disks, DiskError> {
    let copy = dir.file_name().and_then(|name| CopyId::parse(name.to_str()?));
    let parent = dir
        .parent()
        .filter(|parent| parent.ends_with(PLACEMENTS_DIRECTORY));
    match copy.zip(parent.and_then(Path::parent)) {
        Some((copy, data)) => Ok(Disks::of_stopped_node(data)?.for_placement(copy)),
        None => Disks::of_stopped_node(dir),
    }
}

/// Returns the copies of placements in a data directory. Each can be passed to [`verify`].
pub fn placement_copies(dir: &Path) -> Result<BTreeMap<CopyId, PathBuf>, VerifyError> {
    let parent = dir.join(PLACEMENTS_DIRECTORY);
    let mut copies = BTreeMap::new();
    let failed = |error| VerifyError::Placements(parent.clone(), error);
    if parent.try_exists().map_err(failed)? {
        for entry in parent.read_dir().map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let copy = entry.file_name().to_str().and_then(CopyId::parse);
            copies.extend(copy.map(|copy| (copy, entry.path())));
        }
    }
    Ok(copies)
}

impl VerifyReport {
    /// Returns whether the node has all catalog rows that the checks for missing data need.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.is_catalog_sharded && self.chunks.unverified == 0
    }

    /// Returns whether verification passed. With `is_strict`, missing and unreferenced chunks also
    /// count as failures.
    #[must_use]
    pub fn passed(&self, is_strict: bool) -> bool {
        let outstanding = self.chunks.missing.count + self.chunks.unused.count;
        self.findings.is_empty() && self.chunks.corrupt.count == 0 && (outstanding == 0 || !is_strict)
    }

    fn add_finding(&mut self, finding: String) {
        // One extra entry marks the list as truncated.
        match self.findings.len() {
            len if len < FINDINGS_MAX => self.findings.push(finding),
            FINDINGS_MAX => self.findings.push("further findings omitted".to_owned()),
            _ => {}
        }
    }
}

fn verify_partition(
    store: &dyn Store,
    partition: PartitionId,
    report: &mut VerifyReport,
) -> Result<(), VerifyError> {
    let hasher = RowHasher::default();
    let loaded = load(store, partition, &hasher, WallTime::default())
        .map_err(|error| VerifyError::Load(partition, error))?;
    let mut scan = RowScan {
        store,
        hasher: &hasher,
        digest: DigestTree::default(),
        usage: UsageChanges::default(),
        purge_entries: 0,
        score_entries: 0,
        tombstones: TombstoneTally::default(),
        open: None,
        report,
    };
    let range = RowKey::partition_range(partition);
    let mut failed = None;
    store.scan(
        Family::Rows,
        &range.from,
        &range.to,
        &mut |key, value| match scan.row(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        },
    )?;
    if let Some(error) = failed {
        return Err(error.into());
    }
    scan.close_record()?;
    scan.check_purge_totals(&loaded.state)?;
    scan.check_score_total(loaded.state.partition)?;
    let computed = scan.digest;
    let usage = scan.usage.applied_to(&NamespaceUsage::new());
    if computed != loaded.digest {
        let leaves = computed.differing_leaves(&loaded.digest).count();
        report.add_finding(format!(
            "partition {partition}: the digest of its rows is {}, but {} is recorded ({leaves} \
             leaves differ)",
            computed.root(),
            loaded.digest.root()
        ));
    }
    if usage != loaded.usage {
        report.add_finding(format!(
            "partition {partition}: namespace usage is {usage:?}, but {:?} is recorded",
            loaded.usage
        ));
    }
    verify_outcomes(store, partition, report)?;
    verify_log(store, partition, &loaded.state, report)
}

/// The record whose rows are being read, and its summary so far.
struct OpenRecord {
    id: RecordId,
    summary: Option<Summary>,
}

struct RowScan<'a> {
    store: &'a dyn Store,
    hasher: &'a RowHasher,
    digest: DigestTree,
    usage: UsageChanges,
    /// Number of entries that the purge index should have.
    purge_entries: u64,
    score_entries: u64,
    tombstones: TombstoneTally,
    open: Option<OpenRecord>,
    report: &'a mut VerifyReport,
}

impl RowScan<'_> {
    fn row(&mut self, key: &[u8], bytes: &[u8]) -> Result<(), StoreError> {
        self.report.rows += 1;
        self.digest.insert(self.hasher, key, bytes);
        let encoded_key = key;
        let (key, row) = match decode_row(key, bytes) {
            Ok(decoded) => decoded,
            Err(error) => {
                self.report.add_finding(format!("a row cannot be read: {error}"));
                return Ok(());
            }
        };
        let growth = Growth::for_row(&key.row, None, Some(&row));
        self.usage.record(&key.row.record.namespace, growth);
        for chunk in chunks_of(&row) {
            self.report.references += 1;
            let reference = ReferenceKey::for_row(&chunk, encoded_key);
            if self.store.get(Family::References, &reference)?.is_none() {
                self.report.add_finding(format!(
                    "row {:?} has no reference index entry for chunk {chunk}",
                    key.row
                ));
            }
        }
        self.check_purge_entries(&key, &row)?;
        self.check_score_entry(&key, &row)?;
        if values::encode_row(&row) != bytes {
            self.report
                .add_finding(format!("row {:?} is not in canonical form", key.row));
        }
        if self.open.as_ref().is_none_or(|open| open.id != key.row.record) {
            self.close_record()?;
            self.open = Some(OpenRecord {
                id: key.row.record.clone(),
                summary: None,
            });
        }
        if let Some(open) = &mut self.open {
            open.summary = Summary::with_row(open.summary.take(), &key.row, &row);
        }
        Ok(())
    }

    fn check_purge_entries(&mut self, key: &RowKey, row: &Row) -> Result<(), StoreError> {
        let entries = PurgeEntries::for_row(key.partition, &key.row, Some(row));
        self.tombstones = self.tombstones.plus(entries.tombstones);
        for entry in &entries.keys {
            self.purge_entries += 1;
            if self.store.get(Family::Meta, entry)?.as_deref() != Some(&entries.value[..]) {
                self.report
                    .add_finding(format!("row {:?} has no matching purge index entry", key.row));
            }
        }
        Ok(())
    }

    fn check_score_entry(&mut self, key: &RowKey, row: &Row) -> Result<(), StoreError> {
        let Some(entry) = ScoreKeys::for_row(key.partition, &key.row, Some(row)) else {
            return Ok(());
        };
        self.score_entries += 1;
        if self.store.get(Family::Search, &entry)? != Some(values::encode_row(row).into()) {
            let finding = format!("row {:?} has no matching score index entry", key.row);
            self.report.add_finding(finding);
        }
        Ok(())
    }

    /// Compares the size of the score index with the scanned rows.
    fn check_score_total(&mut self, partition: PartitionId) -> Result<(), StoreError> {
        let range = ScoreKeys::partition_range(partition);
        let mut entries = 0;
        self.store
            .scan(Family::Search, &range.from, &range.to, &mut |_, _| {
                entries += 1;
                ControlFlow::Continue(())
            })?;
        if entries != self.score_entries {
            self.report.add_finding(format!(
                "partition {partition}: the score index has {entries} entries, but the rows yield {}",
                self.score_entries
            ));
        }
        Ok(())
    }

    /// Compares the size of the purge index and the recorded tombstones with the scanned rows.
    fn check_purge_totals(&mut self, state: &PartitionState) -> Result<(), StoreError> {
        let mut entries = 0;
        for range in purge::partition_ranges(state.partition) {
            self.store
                .scan(Family::Meta, &range.from, &range.to, &mut |_, _| {
                    entries += 1;
                    ControlFlow::Continue(())
                })?;
        }
        if (entries, state.tombstones) != (self.purge_entries, self.tombstones) {
            self.report.add_finding(format!(
                "partition {}: the purge index has {entries} entries and records {:?}, but the \
                 rows yield {} and {:?}",
                state.partition, state.tombstones, self.purge_entries, self.tombstones
            ));
        }
        Ok(())
    }

    /// Compares the summary computed from the current record's rows with the listing index.
    fn close_record(&mut self) -> Result<(), StoreError> {
        let Some(open) = self.open.take() else {
            return Ok(());
        };
        self.report.records += u64::from(open.summary.is_some());
        let growth = Growth::for_record(None, open.summary.as_ref());
        self.usage.record(&open.id.namespace, growth);
        // An entry under any other key is caught later by the entry count.
        let index_key = match &open.summary {
            Some(summary) => NameKey::encode_for(&open.id, summary),
            None => NameKey::encode(&open.id),
        };
        let stored = self.store.get(Family::Names, &index_key)?;
        let stored = stored.map(|bytes| values::decode_summary(&bytes)).transpose();
        if stored.as_ref().ok() != Some(&open.summary) {
            self.report.add_finding(format!(
                "the listing index entry for {} is {stored:?}, but its rows yield {:?}",
                open.id, open.summary
            ));
        }
        Ok(())
    }
}

fn decode_row(key: &[u8], bytes: &[u8]) -> Result<(RowKey, Row), DecodeError> {
    let key = RowKey::decode(key)?;
    let record_type: RecordType = key.row.record.record_type;
    let row = values::decode_row(record_type, bytes)?;
    Ok((key, row))
}

/// Checks that the stored counts of idempotency records are correct. Also checks that every record
/// has an entry in the time index, without which the record would never expire.
fn verify_outcomes(
    store: &dyn Store,
    partition: PartitionId,
    report: &mut VerifyReport,
) -> Result<(), VerifyError> {
    let mut missing = 0_u64;
    let mut unreadable = 0_u64;
    // Record counts in total (`None`) and per owner.
    let mut records = BTreeMap::from([(None, 0_u64)]);
    let range = OutcomeKey::range(partition);
    let mut failed = None;
    store.scan(Family::Idempotency, &range.from, &range.to, &mut |key, value| {
        *records.entry(None).or_default() += 1;
        let (Ok(key), Ok(outcome)) = (OutcomeKey::decode(key), decode_record(value)) else {
            unreadable += 1;
            return ControlFlow::Continue(());
        };
        for holder in key.scope.tallied_under() {
            *records.entry(Some(holder)).or_default() += 1;
        }
        let time_key = OutcomeTimeKey {
            partition,
            at: outcome.at,
            scope: key.scope,
        };
        match store.get(Family::Idempotency, &time_key.encode()) {
            Ok(found) => missing += u64::from(found.is_none()),
            Err(error) => {
                failed = Some(error);
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    })?;
    if let Some(error) = failed {
        return Err(error.into());
    }
    if unreadable > 0 || missing > 0 {
        report.add_finding(format!(
            "partition {partition}: {unreadable} idempotency records cannot be read and \
             {missing} never expire"
        ));
    }
    for (holder, records) in records {
        let tally = store.get(Family::Idempotency, &tally(partition, holder.as_ref()))?;
        let counted = tally.map_or(Ok(0), |bytes| decode_tally(&bytes).map(|tally| tally.records));
        if counted.as_ref().ok() != Some(&records) {
            let owner_suffix = holder.map_or_else(String::new, |holder| format!(" for {holder}"));
            report.add_finding(format!(
                "partition {partition}: found {records} idempotency records{owner_suffix}, but \
                 the recorded count is {counted:?}"
            ));
        }
    }
    Ok(())
}

fn verify_log(
    store: &dyn Store,
    partition: PartitionId,
    state: &PartitionState,
    report: &mut VerifyReport,
) -> Result<(), VerifyError> {
    let range = LogKey::range(partition, LogIndex(0), LogIndex(u64::MAX));
    let mut expected = state.first_index;
    let applied_index = state.applied_index;
    store.scan(Family::Log, &range.from, &range.to, &mut |key, value| {
        report.log_entries += 1;
        match LogKey::decode(key) {
            Ok(key) if key.index == expected => {}
            Ok(key) => report.add_finding(format!(
                "partition {partition}: found log entry {}, expected {expected}",
                key.index
            )),
            Err(error) => report.add_finding(format!("partition {partition}: {error}")),
        }
        if let Err(error) = values::decode_commit(value) {
            report.add_finding(format!(
                "partition {partition}: log entry {expected} cannot be read: {error}"
            ));
        }
        expected = expected.next();
        ControlFlow::Continue(())
    })?;
    if expected != applied_index.next() {
        report.add_finding(format!(
            "partition {partition}: the log ends before entry {expected}, but the applied index \
             is {applied_index}"
        ));
    }
    Ok(())
}

fn verify_names_count(store: &dyn Store, report: &mut VerifyReport) -> Result<(), VerifyError> {
    let mut names = 0;
    store.scan(Family::Names, &[], &[u8::MAX], &mut |_, _| {
        names += 1;
        ControlFlow::Continue(())
    })?;
    if names != report.records {
        report.add_finding(format!(
            "the listing index has {names} entries, but the rows yield {}",
            report.records
        ));
    }
    Ok(())
}

/// Checks that the search indexes match the rows and have no other postings.
pub fn verify_search_indexes(
    store: &dyn Store,
    count: PartitionCount,
    mut add_finding: impl FnMut(String),
) -> Result<(), StoreError> {
    let mut expected = 0;
    let mut found = 0;
    let range = search::posting_range();
    for partition in count.ids() {
        let verified = SearchIndex(&StoredRows { store, partition }).verify(|object| {
            add_finding(format!(
                "the search index entries for {object} do not match its rows"
            ));
        });
        match verified {
            Ok(postings) => expected += postings,
            Err(error) => add_finding(format!(
                "partition {partition}: failed to check the search index: {error}"
            )),
        }
    }
    store.scan(Family::Search, &range.from, &range.to, &mut |_, _| {
        found += 1;
        ControlFlow::Continue(())
    })?;
    if found != expected {
        add_finding(format!(
            "the search index has {found} postings, expected {expected}"
        ));
    }
    Ok(())
}

/// Checks that the reference index has as many row-to-chunk references as the scanned rows contain.
/// References from manifests are checked separately, during chunk verification.
fn verify_references_count(store: &dyn Store, report: &mut VerifyReport) -> Result<(), VerifyError> {
    let mut references = 0;
    let all = ReferenceKey::full_range();
    store.scan(Family::References, &all.from, &all.to, &mut |key, _| {
        let is_row_reference = !matches!(
            ReferenceKey::decode(key).map(|key| key.referrer),
            Ok(Referrer::Manifest(_) | Referrer::Unreferenced)
        );
        references += u64::from(is_row_reference);
        ControlFlow::Continue(())
    })?;
    if references != report.references {
        report.add_finding(format!(
            "the chunk reference index has {references} row entries, but the rows yield {}",
            report.references
        ));
    }
    Ok(())
}
