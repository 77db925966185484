//! Reconstructs the rows of a backup as of a point in time, in a temporary database.
//!
//! A commit is included if its last timestamp is not after that time. The cut therefore never
//! splits an atomic batch, and it includes all causal dependencies, which have lower timestamps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::backup::batch::{BatchReader, BlobKind};
use crate::backup::error::BackupError;
use crate::backup::jobs::Progress;
use crate::backup::manifest::Manifest;
use crate::backup::target::{Target, temporary_directory};
use crate::model::backup::{Batch, BatchKind, bases_at};
use crate::model::change::ChangeMeta;
use crate::model::hlc::Hlc;
use crate::model::ids::{Namespace, PartitionCount, PartitionId};
use crate::model::partition::{Delivery, PartitionState, delivery};
use crate::model::partitioning::{SYSTEM_PARTITION, partition_of};
use crate::model::record::{RecordId, RowId};
use crate::model::rows::{self, Row};
use crate::model::workspace::RowSource as _;
use crate::ports::blocking::BlockingWork;
use crate::ports::store::{Durability, Family, Store, WriteSet};
use crate::storage::partition::StoredRows;
use crate::storage::{Cipher, RocksConfig, RocksStore, random_bytes};
use crate::wire::codec::{self, DecodeError};
use crate::wire::keys::names::NameKey;
use crate::wire::keys::row::RowKey;
use crate::wire::snapshot::{Record, RecordReader, Section};
use crate::wire::values;

/// The cut that includes every archived change.
pub(super) const END: Hlc = Hlc(u64::MAX);
/// Size of the temporary database's memtables, and of its block cache.
const MEMORY_BYTES: usize = 32 << 20;

/// Splits the record stream of a snapshot into the partition state and the rows.
pub(super) struct SnapshotParser {
    reader: RecordReader,
    pub(super) state: PartitionState,
}

impl SnapshotParser {
    pub(super) fn new(partition: PartitionId) -> Self {
        Self {
            reader: RecordReader::default(),
            state: PartitionState::new(partition),
        }
    }

    /// Returns the rows that end in the next piece of the stream.
    pub(super) fn parse(&mut self, piece: &[u8]) -> Result<Vec<(RowKey, Record)>, DecodeError> {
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
            self.reader = RecordReader::default();
        }
        Ok(rows)
    }
}

/// The records that an image contains in addition to the system records.
#[derive(Debug, Clone)]
pub(super) enum Contents {
    Nothing,
    /// All generations of a namespace, limited to a key prefix.
    Namespace(Namespace, String),
    Everything,
}

/// The rows of a backup at one point in time. Dropping the image deletes its files.
pub(super) struct Image {
    pub(super) store: RocksStore,
    pub(super) partitions: PartitionCount,
    /// The stored names of the namespaces that have, or once had, rows.
    pub(super) namespaces: Mutex<BTreeSet<Namespace>>,
    /// The partitions that could not be read completely. Their rows must not be used.
    damaged: Mutex<BTreeSet<PartitionId>>,
    contents: Contents,
    at: Hlc,
    /// Whether every change up to `at` is known to be archived.
    is_complete: bool,
    _directory: TempDir,
}

/// A batch that is missing or corrupt.
struct Damage {
    /// Position in the manifest.
    index: usize,
    partitions: BTreeSet<PartitionId>,
    error: BackupError,
}

/// Returns the partition and the position of the snapshot that precedes the snapshot at `index`, if
/// the log between the two is complete.
fn previous_snapshot(batches: &[Batch], index: usize, at: Hlc) -> Option<(PartitionId, usize)> {
    match batches[index].kind {
        BatchKind::Snapshot {
            partition,
            follows_gap: false,
            ..
        } => bases_at(&batches[..index], at).remove_entry(&partition),
        _ => None,
    }
}

impl Image {
    /// Reads the snapshots and replays the log. `reserve_bytes` of disk space are left free.
    ///
    /// A damaged snapshot is replaced by an older snapshot. A partition that still cannot be read is
    /// reported as missing, unless it is the system partition, without which the build fails.
    pub(super) async fn build(
        (target, manifest): (&Target, &Manifest),
        at: Hlc,
        contents: Contents,
        scratch: (&Path, u64),
        progress: &Progress,
    ) -> Result<Arc<Self>, BackupError> {
        let partitions = manifest.header.partitions;
        let mut bases = bases_at(&manifest.batches, at);
        if bases.len() < usize::from(partitions.get()) {
            return Err(BackupError::Rejected(
                "the first backup has not finished, so nothing is restorable yet".to_owned(),
            ));
        }
        bases.retain(|partition, _| *partition == SYSTEM_PARTITION || !matches!(contents, Contents::Nothing));
        loop {
            let image = Self::create(manifest, at, contents.clone(), scratch).await?;
            let damages = image.load(target, manifest, &bases, progress).await?;
            let mut has_older = false;
            for damage in &damages {
                if let Some((partition, older)) = previous_snapshot(&manifest.batches, damage.index, at) {
                    progress.warn(&format!("used an older snapshot, because {}", damage.error));
                    bases.insert(partition, older);
                    has_older = true;
                }
            }
            if has_older {
                continue;
            }
            for damage in damages {
                if damage.partitions.contains(&SYSTEM_PARTITION) {
                    return Err(damage.error);
                }
                for partition in damage.partitions {
                    progress.add_missing(
                        format!("all keys in partition {partition} of {}", partitions.get()),
                        &damage.error,
                    );
                    image.damaged.lock().insert(partition);
                }
            }
            return Ok(image);
        }
    }

    /// Returns whether the state of a record is unknown, because its partition is damaged.
    pub(super) fn is_unknown(&self, record: &RecordId) -> bool {
        self.damaged
            .lock()
            .contains(&partition_of(&record.namespace, &record.key, self.partitions))
    }

    async fn create(
        manifest: &Manifest,
        at: Hlc,
        contents: Contents,
        (scratch, reserve_bytes): (&Path, u64),
    ) -> Result<Arc<Self>, BackupError> {
        let directory = temporary_directory(scratch)?;
        let partitions = manifest.header.partitions;
        let is_complete = manifest.header.timeline.contains(at);
        let opening = BlockingWork::Threads.run(move || {
            let config = RocksConfig {
                block_cache_bytes: MEMORY_BYTES,
                memtable_bytes: MEMORY_BYTES,
                disk_reserve_bytes: reserve_bytes,
            };
            // The key is never stored, so files that a crash leaves behind are unreadable.
            let cipher = Arc::new(Cipher::new(&random_bytes()));
            let (store, _) = RocksStore::open_with(directory.path(), config, Some(cipher))?;
            Ok::<_, BackupError>(Self {
                store,
                partitions,
                namespaces: Mutex::default(),
                damaged: Mutex::default(),
                contents,
                at,
                is_complete,
                _directory: directory,
            })
        });
        Ok(Arc::new(opening.await??))
    }

    async fn load(
        self: &Arc<Self>,
        target: &Target,
        manifest: &Manifest,
        bases: &BTreeMap<PartitionId, usize>,
        progress: &Progress,
    ) -> Result<Vec<Damage>, BackupError> {
        let mut damages = Vec::new();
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
        let mut replaying: BTreeMap<PartitionId, SnapshotParser> = BTreeMap::new();
        for index in range {
            let (batch, mut current) = (manifest.batches[index], None);
            match batch.kind {
                BatchKind::Snapshot { partition, .. } if is_needed(index) => {
                    current = Some(partition);
                    replaying.insert(partition, SnapshotParser::new(partition));
                }
                BatchKind::Snapshot {
                    partition,
                    follows_gap: true,
                    ..
                } => drop(replaying.remove(&partition)),
                _ => {}
            }
            if !is_needed(index) {
                continue;
            }
            let mut unread: Vec<PartitionId> = replaying.keys().copied().collect();
            unread.retain(|partition| current.is_none_or(|current| current == *partition));
            let reader = BatchReader::new(target, batch.id);
            match self
                .load_batch(&reader, current, &mut replaying, &mut unread, progress)
                .await
            {
                Err(error) if error.is_corruption() => {
                    let partitions = BTreeSet::from_iter(unread);
                    replaying.retain(|partition, _| !partitions.contains(partition));
                    damages.push(Damage {
                        index,
                        partitions,
                        error,
                    });
                }
                loaded => loaded?,
            }
        }
        Ok(damages)
    }

    /// Applies a log batch, or the snapshot of the partition `snapshot`. After an error, `unread` has
    /// the partitions that may have further blobs in the batch.
    async fn load_batch(
        self: &Arc<Self>,
        reader: &BatchReader,
        snapshot: Option<PartitionId>,
        replaying: &mut BTreeMap<PartitionId, SnapshotParser>,
        unread: &mut Vec<PartitionId>,
        progress: &Progress,
    ) -> Result<(), BackupError> {
        let owner = |kind| match kind {
            BlobKind::Records => snapshot,
            BlobKind::Commits(partition) => Some(partition),
            BlobKind::Chunk(_) | BlobKind::References => None,
        };
        let mut blobs = reader.index().await?;
        blobs.retain(|blob| owner(blob.kind).is_some_and(|partition| replaying.contains_key(&partition)));
        *unread = blobs.iter().rev().filter_map(|blob| owner(blob.kind)).collect();
        let mut blobs = reader.read(&blobs);
        while let Some((blob, plain)) = blobs.try_next().await? {
            let Some(mut parser) = unread.pop().and_then(|partition| replaying.remove(&partition)) else {
                continue;
            };
            progress.advance(blob.stored_bytes());
            progress.add_bytes(blob.stored_bytes());
            let parser = self
                .run(move |image| image.apply(&mut parser, blob.kind, &plain).map(|()| parser))
                .await?;
            replaying.insert(parser.state.partition, parser);
        }
        Ok(())
    }

    /// Runs a function that blocks on the image's disk I/O.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let image = Arc::clone(self);
        BlockingWork::Threads.run_background(move || work(&image)).await?
    }

    fn includes(&self, record: &RecordId) -> bool {
        match &self.contents {
            _ if record.namespace.is_system() => true,
            Contents::Nothing => false,
            Contents::Namespace(namespace, prefix) => {
                namespace.covers(&record.namespace) && record.key.as_str().starts_with(prefix)
            }
            Contents::Everything => true,
        }
    }

    fn apply(&self, parser: &mut SnapshotParser, kind: BlobKind, blob: &[u8]) -> Result<(), BackupError> {
        let mut set = WriteSet::new();
        if kind == BlobKind::Records {
            for (key, record) in parser
                .parse(blob)?
                .iter()
                .filter(|(key, _)| self.includes(&key.row.record))
            {
                self.put(&mut set, &key.row.record, &record.key, &record.value);
            }
        } else {
            for (id, row) in self.replay(
                &mut parser.state,
                &codec::decode::<Vec<Bytes>>("archived commits", blob)?,
            )? {
                let key = RowKey::encode(parser.state.partition, &id);
                match row {
                    Some(row) => self.put(&mut set, &id.record, &key, &values::encode_row(&row)),
                    None => set.delete(Family::Rows, &key),
                }
            }
        }
        Ok(self.store.write(&[set], Durability::Deferred)?)
    }

    fn put(&self, set: &mut WriteSet, record: &RecordId, key: &[u8], row: &[u8]) {
        set.put(Family::Rows, key, row);
        if record.namespace.is_system() {
            // The catalogs find system records through the keys of the listing index.
            NameKey::encode_all(record).for_each(|name| set.put(Family::Names, &name, &[]));
        } else {
            self.namespaces.lock().insert(record.namespace.clone());
        }
    }

    /// Applies the commits that precede the cut, and returns the changed rows.
    fn replay(
        &self,
        state: &mut PartitionState,
        commits: &[Bytes],
    ) -> Result<BTreeMap<RowId, Option<Row>>, BackupError> {
        let (partition, mut changed) = (state.partition, BTreeMap::new());
        let invalid = |error: &dyn std::error::Error| {
            BackupError::Rejected(format!(
                "the archived log of partition {partition} cannot be replayed ({error}): use another restore point"
            ))
        };
        for commit in commits {
            let commit = values::decode_commit(commit)?;
            match delivery(&state.vector, &commit) {
                _ if commit.last_hlc() > self.at => continue,
                Delivery::Duplicate => continue,
                // The last commits before a gap can depend on changes that were never archived.
                Delivery::Early if !self.is_complete => continue,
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
                            store: &self.store,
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
                *row = rows::merge(row.take(), &change.delta, &meta)
                    .map_err(|error| invalid(&error))?
                    .0;
            }
        }
        Ok(changed)
    }
}
