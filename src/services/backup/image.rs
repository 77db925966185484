//! Reconstructs the rows of a backup as of a point in time, in a temporary database.
//!
//! A commit is included if its last timestamp is not after that time. The cut therefore never
//! splits an atomic batch, and it includes all causal dependencies, which have lower timestamps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::format::codec::{self, DecodeError};
use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::format::snapshot::{Section, SnapshotRecord, SnapshotRecordReader};
use atoll_core::format::values;
use atoll_core::model::ids::{Namespace, PartitionCount, PartitionId};
use atoll_core::model::partitions::partition::{CommitOrder, PartitionState, delivery};
use atoll_core::model::partitions::{SYSTEM_PARTITION, partition_of};
use atoll_core::model::records::change::{ChangeMeta, Commit};
use atoll_core::model::records::rows::{self, Row};
use atoll_core::model::records::{RecordId, RowId, RowSource as _};
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind, bases_at};
use atoll_core::model::time::Hlc;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::format_wall_time;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use atoll_storage::partition::StoredRows;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;

use crate::backup::batch::{BatchReader, BlobKind};
use crate::backup::error::BackupError;
use crate::backup::io::ScratchStore;
use crate::backup::manifest::Manifest;
use crate::backup::repair::intact;
use crate::backup::slices::halves;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// The cut that includes every archived change.
pub(super) const END: Hlc = Hlc(u64::MAX);

/// Splits the record stream of a snapshot into the partition state and the rows.
pub(super) struct SnapshotParser {
    reader: SnapshotRecordReader,
    pub(super) state: PartitionState,
}

impl SnapshotParser {
    pub(super) fn new(partition: PartitionId) -> Self {
        Self {
            reader: SnapshotRecordReader::default(),
            state: PartitionState::new(partition),
        }
    }

    /// Returns the rows that end in the next piece of the stream.
    pub(super) fn parse(&mut self, piece: &[u8]) -> Result<Vec<(RowKey, SnapshotRecord)>, DecodeError> {
        let mut rows = Vec::new();
        self.reader.feed(piece);
        while let Some(record) = self.reader.next_record()? {
            match record.section {
                Section::State => self.state = values::decode_partition_state(&record.value)?,
                Section::Lineage => self.state.restore_lineage(values::decode_lineage(&record.value)?),
                Section::Row => rows.push((RowKey::decode(&record.key)?, record)),
                _ => {}
            }
        }
        // Keeping the buffer for every partition would add up.
        if self.reader.is_empty() {
            self.reader = SnapshotRecordReader::default();
        }
        Ok(rows)
    }
}

/// The records that an image contains in addition to the system records.
#[derive(Debug, Clone)]
pub(super) enum ImageContents {
    Nothing,
    /// All generations of a namespace, limited to a key prefix.
    Namespace(Namespace, String),
    Everything,
}

/// The disk space for temporary databases.
#[derive(Clone, Copy)]
pub struct ScratchSpace<'a> {
    pub(super) directory: &'a Path,
    /// Disk space that an image must leave free.
    pub(super) reserve_bytes: u64,
}

impl<'a> ScratchSpace<'a> {
    /// Allows an image to fill the disk of `directory`.
    pub fn unlimited(directory: &'a Path) -> Self {
        Self {
            directory,
            reserve_bytes: 0,
        }
    }
}

/// The rows of a backup at one point in time. Dropping the image deletes its files.
pub(super) struct Image {
    database: ScratchStore,
    blocking: BlockingWork,
    pub(super) partitions: PartitionCount,
    /// The partitions whose rows the image has.
    pub(super) slice: Range<u16>,
    /// Size of the rows that have been written, other than system records.
    written_bytes: AtomicU64,
    bytes_max: u64,
    /// The stored names of the namespaces that have, or once had, rows.
    pub(super) namespaces: Mutex<BTreeSet<Namespace>>,
    /// The partitions that could not be read completely. Their rows may be outdated.
    damaged: Mutex<BTreeMap<PartitionId, Damage>>,
    contents: ImageContents,
    at: Hlc,
    /// Whether every change up to `at` is known to be archived.
    is_complete: bool,
}

/// The first batch of a partition that is missing or corrupt.
struct Damage {
    batch: BackupBatch,
    reason: String,
}

/// The reconstruction of one partition, which continues after a damaged batch.
struct Replay {
    parser: SnapshotParser,
    damage: Option<Damage>,
    /// Whether changes are known to be missing. A damaged log batch may have had none.
    has_gap: bool,
}

impl Replay {
    fn new(partition: PartitionId) -> Self {
        Self {
            parser: SnapshotParser::new(partition),
            damage: None,
            has_gap: false,
        }
    }

    fn on_damage(&mut self, batch: BackupBatch, error: &BackupError) {
        self.has_gap |= matches!(batch.kind, BatchKind::Snapshot { .. });
        self.damage.get_or_insert_with(|| Damage {
            batch,
            reason: error.to_string(),
        });
    }

    /// Skips the unreadable changes on which `commit` depends.
    fn skip_lost_changes(&mut self, commit: &Commit) {
        let vector = &mut self.parser.state.vector;
        if self.damage.is_none() || !matches!(delivery(vector, commit), CommitOrder::Early) {
            return;
        }
        self.has_gap = true;
        vector.merge(&commit.deps);
        if vector.get(&commit.origin) + 1 < commit.first_seq {
            vector.advance(commit.origin, commit.first_seq - 1);
        }
    }
}

/// Returns the position of the snapshot that precedes the snapshot at `index`, if the log between
/// the two is complete.
fn previous_snapshot(batches: &[BackupBatch], index: usize, at: Hlc) -> Option<usize> {
    match batches[index].kind {
        BatchKind::Snapshot {
            partition,
            follows_gap: false,
            ..
        } => bases_at(&batches[..index], at).remove(&partition),
        _ => None,
    }
}

impl Image {
    /// Builds an image that has only the system records.
    pub(super) async fn build_system(
        target: &Target,
        manifest: &Manifest,
        at: Hlc,
        scratch: ScratchSpace<'_>,
        progress: &JobProgressTracker,
    ) -> Result<Arc<Self>, BackupError> {
        let slice = SYSTEM_PARTITION.0..SYSTEM_PARTITION.0 + 1;
        Self::build(
            target,
            manifest,
            at,
            ImageContents::Nothing,
            slice,
            scratch,
            progress,
        )
        .await
    }

    /// Reads the snapshots and replays the log. Stops early if the image [is oversized](Self::is_oversized).
    ///
    /// A damaged snapshot is replaced by an older snapshot. Other damage is skipped, so callers
    /// must use [`Self::check_intact`] or [`Self::report_damage`].
    pub(super) async fn build(
        target: &Target,
        manifest: &Manifest,
        at: Hlc,
        contents: ImageContents,
        slice: Range<u16>,
        scratch: ScratchSpace<'_>,
        progress: &JobProgressTracker,
    ) -> Result<Arc<Self>, BackupError> {
        let partitions = manifest.header.partitions;
        let mut bases = bases_at(&manifest.batches, at);
        if bases.len() < usize::from(partitions.get()) {
            return Err(BackupError::Rejected(
                "the first backup has not finished, so nothing is restorable yet".to_owned(),
            ));
        }
        bases.retain(|partition, _| slice.contains(&partition.0));
        loop {
            let image = Self::create(target, manifest, at, contents.clone(), slice.clone(), scratch).await?;
            image.load(target, manifest, &bases, progress).await?;
            let mut has_older = false;
            for (partition, damage) in &*image.damaged.lock() {
                let base = bases[partition];
                if manifest.batches[base] == damage.batch
                    && let Some(older) = previous_snapshot(&manifest.batches, base, at)
                {
                    progress.warn(&format!("used an older snapshot, because {}", damage.reason));
                    bases.insert(*partition, older);
                    has_older = true;
                }
            }
            if !has_older {
                return Ok(image);
            }
        }
    }

    /// Checks that the log leads from the restore point `from` to the restore point `through`.
    pub(super) async fn check_range(
        target: &Target,
        manifest: &Manifest,
        from: Hlc,
        through: Hlc,
        scratch: ScratchSpace<'_>,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        let all = 0..manifest.header.partitions.get();
        let mut pending = vec![all];
        while let Some(slice) = pending.pop() {
            let mut bases = bases_at(&manifest.batches, from);
            bases.retain(|partition, _| slice.contains(&partition.0));
            let contents = ImageContents::Everything;
            let image = Self::create(target, manifest, through, contents, slice.clone(), scratch).await?;
            image.load(target, manifest, &bases, progress).await?;
            image.check_intact()?;
            if image.is_oversized() {
                pending.extend(halves(slice));
            }
        }
        Ok(())
    }

    /// Returns whether the slice must be divided. Such an image is incomplete, and must not be used.
    pub(super) fn is_oversized(&self) -> bool {
        self.slice.len() > 1 && self.written_bytes.load(Ordering::Relaxed) > self.bytes_max
    }

    pub(super) fn damaged_batches(&self) -> Vec<(PartitionId, BatchId)> {
        let damaged = self.damaged.lock();
        damaged
            .iter()
            .map(|(id, damage)| (*id, damage.batch.id))
            .collect()
    }

    pub(super) fn check_intact(&self) -> Result<(), BackupError> {
        match self.damaged.lock().values().next() {
            Some(damage) => Err(BackupError::Damaged(damage.reason.clone())),
            None => Ok(()),
        }
    }

    /// Lists the unreadable part of each damaged partition as missing.
    pub(super) fn report_damage(&self, progress: &JobProgressTracker) {
        for (partition, damage) in &*self.damaged.lock() {
            let period = match damage.batch.kind {
                BatchKind::Log { from } => format!("since {}", format_wall_time(from.wall())),
                _ => format!("before {}", format_wall_time(damage.batch.id.created_at)),
            };
            let subject = if *partition == SYSTEM_PARTITION {
                "settings, access keys, erasures and keys"
            } else {
                "keys"
            };
            let count = self.partitions.get();
            progress.add_missing(
                format!("some changes {period} to the {subject} in partition {partition} of {count}"),
                &damage.reason,
            );
        }
    }

    /// Reads the namespace settings. The rows reveal any generation whose record is missing.
    pub(super) fn settings(&self) -> Result<NamespaceCatalog, BackupError> {
        let settings = NamespaceCatalog::load(self.store())?;
        if self.damaged.lock().contains_key(&SYSTEM_PARTITION) {
            for stored in &*self.namespaces.lock() {
                settings.on_rows_changed(stored);
            }
        }
        Ok(settings)
    }

    /// Returns whether a record may be outdated in the image, and therefore must not replace a live
    /// record. The destination of a whole backup has no records of its own.
    pub(super) fn is_uncertain(&self, record: &RecordId) -> bool {
        let partition = partition_of(&record.namespace, &record.key, self.partitions);
        !matches!(self.contents, ImageContents::Everything) && self.damaged.lock().contains_key(&partition)
    }

    async fn create(
        target: &Target,
        manifest: &Manifest,
        at: Hlc,
        contents: ImageContents,
        slice: Range<u16>,
        scratch: ScratchSpace<'_>,
    ) -> Result<Arc<Self>, BackupError> {
        let io = Arc::clone(&target.io);
        let blocking = io.blocking();
        let parent = scratch.directory.to_owned();
        let reserve_bytes = scratch.reserve_bytes;
        let creating = blocking.run(move || io.create_scratch(&parent, reserve_bytes));
        let database = creating.await??;
        Ok(Arc::new(Self {
            database,
            blocking,
            partitions: manifest.header.partitions,
            slice,
            written_bytes: AtomicU64::new(0),
            bytes_max: target.io.image_bytes_max(),
            namespaces: Mutex::default(),
            damaged: Mutex::default(),
            contents,
            at,
            is_complete: manifest.header.timeline.contains(at),
        }))
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.database.store.as_ref()
    }

    async fn load(
        self: &Arc<Self>,
        target: &Target,
        manifest: &Manifest,
        bases: &BTreeMap<PartitionId, usize>,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        let first = bases.values().copied().min().unwrap_or(0);
        let is_needed = |index: usize| match manifest.batches[index].kind {
            BatchKind::Snapshot { partition, .. } => bases.get(&partition) == Some(&index),
            BatchKind::Log { from } => from <= self.at,
            BatchKind::Chunks => false,
        };
        let range = first..manifest.batches.len();
        let needed = range.clone().filter(|index| is_needed(*index));
        let total_bytes = needed.map(|index| manifest.batches[index].bytes).sum();
        progress.start("reading the backup", total_bytes);
        // The partitions whose snapshot has been read and whose log continues.
        let mut replaying: BTreeMap<PartitionId, Replay> = BTreeMap::new();
        let mut damaged = BTreeMap::new();
        for index in range {
            let batch = manifest.batches[index];
            match batch.kind {
                BatchKind::Snapshot { partition, .. } if is_needed(index) => {
                    replaying.insert(partition, Replay::new(partition));
                }
                BatchKind::Snapshot {
                    partition,
                    follows_gap: true,
                    ..
                } => {
                    let damage = replaying.remove(&partition).and_then(|replay| replay.damage);
                    damaged.extend(damage.map(|damage| (partition, damage)));
                }
                _ => {}
            }
            if is_needed(index) {
                self.load_batch(target, batch, &mut replaying, progress).await?;
            }
            if self.is_oversized() {
                return Ok(());
            }
        }
        for (partition, replay) in replaying {
            let archived = &manifest.header.cursor.position[usize::from(partition.0)];
            if replay.has_gap || !replay.parser.state.vector.covers_all(archived) {
                damaged.extend(replay.damage.map(|damage| (partition, damage)));
            }
        }
        *self.damaged.lock() = damaged;
        Ok(())
    }

    /// Applies the readable parts of a snapshot or log batch.
    async fn load_batch(
        self: &Arc<Self>,
        target: &Target,
        batch: BackupBatch,
        replaying: &mut BTreeMap<PartitionId, Replay>,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        let snapshot = match batch.kind {
            BatchKind::Snapshot { partition, .. } => Some(partition),
            _ => None,
        };
        let owner = |kind: BlobKind| match kind {
            BlobKind::Records => snapshot,
            BlobKind::Commits(partition) => Some(partition),
            BlobKind::Chunk(_) | BlobKind::References => None,
        };
        let reader = BatchReader::new(target, batch.id);
        let mut blobs = match reader.index().await {
            Err(error) if error.is_corruption() => {
                for (partition, replay) in replaying {
                    if snapshot.is_none_or(|only| only == *partition) {
                        replay.on_damage(batch, &error);
                    }
                }
                return Ok(());
            }
            index => index?,
        };
        blobs.retain(|blob| owner(blob.kind).is_some_and(|partition| replaying.contains_key(&partition)));
        let mut packs = reader.read(&blobs);
        for blob in blobs {
            let mut read: Result<_, BackupError> = Ok(intact(packs.try_next().await)?.flatten());
            // One corrupt blob fails its whole pack, so the remaining blobs are read separately.
            if matches!(read, Ok(None)) {
                packs = reader.read(&[]);
                read = reader.read(std::slice::from_ref(&blob)).try_next().await;
            }
            progress.advance(blob.stored_bytes());
            progress.add_bytes(blob.stored_bytes());
            let kind = blob.kind;
            let Some((partition, mut replay)) = owner(kind).and_then(|id| replaying.remove_entry(&id)) else {
                continue;
            };
            match read {
                Err(error) if error.is_corruption() => replay.on_damage(batch, &error),
                Err(error) => return Err(error),
                // Records span blobs, so a snapshot cannot continue after a gap.
                Ok(Some((_, plain))) if snapshot.is_none() || !replay.has_gap => {
                    let applying =
                        self.run(move |image| image.apply(&mut replay, kind, &plain).map(|()| replay));
                    replay = applying.await?;
                }
                Ok(_) => {}
            }
            replaying.insert(partition, replay);
        }
        Ok(())
    }

    /// Runs a function that blocks on the image's disk I/O.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let image = Arc::clone(self);
        self.blocking.run_background(move || work(&image)).await?
    }

    fn includes(&self, record: &RecordId) -> bool {
        match &self.contents {
            _ if record.namespace.is_system() => true,
            ImageContents::Nothing => false,
            ImageContents::Namespace(namespace, prefix) => {
                namespace.covers(&record.namespace) && record.key.as_str().starts_with(prefix)
            }
            ImageContents::Everything => true,
        }
    }

    fn apply(&self, replay: &mut Replay, kind: BlobKind, blob: &[u8]) -> Result<(), BackupError> {
        let mut set = WriteSet::new();
        if kind == BlobKind::Records {
            for (key, record) in replay
                .parser
                .parse(blob)?
                .iter()
                .filter(|(key, _)| self.includes(&key.row.record))
            {
                self.put(&mut set, &key.row.record, &record.key, &record.value);
            }
        } else {
            for (id, row) in self.replay(replay, &codec::decode::<Vec<Bytes>>("archived commits", blob)?)? {
                let key = RowKey::encode(replay.parser.state.partition, &id);
                match row {
                    Some(row) => self.put(&mut set, &id.record, &key, &values::encode_row(&row)),
                    None => set.delete(Family::Rows, &key),
                }
            }
        }
        Ok(self.store().write(&[set], Durability::Deferred)?)
    }

    fn put(&self, set: &mut WriteSet, record: &RecordId, key: &[u8], row: &[u8]) {
        set.put(Family::Rows, key, row);
        if record.namespace.is_system() {
            // The catalogs find system records through the keys of the listing index.
            NameKey::encode_all(record).for_each(|name| set.put(Family::Names, &name, &[]));
        } else {
            self.namespaces.lock().insert(record.namespace.clone());
            let bytes = (key.len() + row.len()) as u64;
            self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Applies the commits that precede the cut, and returns the changed rows.
    fn replay(
        &self,
        replay: &mut Replay,
        commits: &[Bytes],
    ) -> Result<BTreeMap<RowId, Option<Row>>, BackupError> {
        let partition = replay.parser.state.partition;
        let mut changed = BTreeMap::new();
        let invalid = |error: &dyn std::error::Error| {
            BackupError::Rejected(format!(
                "the archived log of partition {partition} cannot be replayed ({error}): use another restore point"
            ))
        };
        for commit in commits {
            let commit = values::decode_commit(commit)?;
            if commit.last_hlc() > self.at {
                continue;
            }
            replay.skip_lost_changes(&commit);
            let state = &mut replay.parser.state;
            match delivery(&state.vector, &commit) {
                CommitOrder::Duplicate => continue,
                // The last commits before a gap can depend on changes that were never archived.
                CommitOrder::Early if !self.is_complete => continue,
                _ => state.advance(&commit, 0).map_err(|error| invalid(&error))?,
            };
            let deps = &state.lineage.context_of(&commit);
            for (index, change) in commit
                .changes
                .iter()
                .enumerate()
                .filter(|(_, change)| self.includes(&change.record))
            {
                let row = match changed.entry(RowId {
                    record: change.record.clone(),
                    sub_key: change.delta.part().cloned(),
                }) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let stored = StoredRows {
                            store: self.store(),
                            partition,
                        }
                        .row(entry.key())?;
                        entry.insert(stored)
                    }
                };
                let meta = ChangeMeta {
                    deps,
                    ..commit.change_meta(index)
                };
                let (merged, ..) =
                    rows::merge(row.take(), &change.delta, &meta).map_err(|error| invalid(&error))?;
                *row = merged;
            }
        }
        Ok(changed)
    }
}
