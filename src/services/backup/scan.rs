//! Tasks that read some of a backup's batches, and return one small result for each (decision 0154).

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::services::backup::{BackupBatch, BatchKind};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore as _;
use serde::{Deserialize, Serialize};

use crate::backup::batch::{self, BatchReader, Blob, ChunkHash};
use crate::backup::chunks::{hash_of, hashes_of};
use crate::backup::error::BackupError;
use crate::backup::manifest::FILES_IN_FLIGHT;
use crate::backup::service::BackupService;
use crate::backup::sharded_set::{HASHES_PER_REQUEST, ShardedSet, absent};
use crate::backup::target::Target;

/// An idempotent operation on each batch of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Scan {
    /// Opens every blob.
    Verify,
    /// Selects the batches whose files have the wrong total size.
    CheckSize,
    /// Selects the batches that contain any of these chunks.
    Find(BTreeSet<ChunkHash>),
    /// Inserts the chunks that the batches contain or refer to.
    Collect { into: ShardedSet, filter: HashFilter },
    /// Measures the chunks inside and outside a set of referenced chunks.
    Measure(ShardedSet),
}

/// The hashes that [`Scan::Collect`] inserts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HashFilter {
    All,
    /// The hashes that had another share in this earlier, complete version of the set.
    MovedSince(ShardedSet),
    /// The hashes that this set does not contain. Selects the batches that have such a hash.
    NotIn(ShardedSet),
}

/// The result of a scan for one batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanResult {
    Read {
        is_selected: bool,
    },
    Measured {
        live_bytes: u64,
        dead_bytes: u64,
    },
    /// A file is missing or corrupt. Holds the error message.
    Damaged(String),
}

impl ScanResult {
    pub(super) fn is_selected(&self) -> bool {
        matches!(self, Self::Read { is_selected: true })
    }

    pub(super) fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }

    pub(super) fn from_error(error: BackupError) -> Result<Self, BackupError> {
        if error.is_corruption() {
            Ok(Self::Damaged(error.to_string()))
        } else {
            Err(error)
        }
    }
}

impl Scan {
    /// Returns the number of small batches that a node processes in about a second.
    pub(super) fn batches_per_task(&self) -> usize {
        match self {
            Self::Verify => 8,
            Self::CheckSize => 512,
            Self::Find(_) | Self::Collect { .. } | Self::Measure(_) => 128,
        }
    }

    /// Returns an upper bound on the bytes that are read from a batch, other than its index.
    pub(super) fn bytes_read(&self, batch: &BackupBatch) -> u64 {
        match self {
            Self::Verify => batch.bytes,
            Self::Collect { .. } if batch.kind != BatchKind::Chunks => batch.bytes,
            _ => 0,
        }
    }

    /// Returns the results in the order of `batches`.
    pub(super) async fn execute(
        &self,
        backups: &BackupService,
        target: &Target,
        batches: &[BackupBatch],
    ) -> Result<Vec<ScanResult>, BackupError> {
        match self {
            Self::Verify => verify(target, batches).await,
            Self::CheckSize => check_sizes(target, batches).await,
            Self::Find(wanted) => find(target, batches, wanted).await,
            Self::Collect { into, filter } => collect(backups, target, batches, into, filter).await,
            Self::Measure(referenced) => measure(backups, target, batches, referenced).await,
        }
    }
}

async fn verify(target: &Target, batches: &[BackupBatch]) -> Result<Vec<ScanResult>, BackupError> {
    let mut results = Vec::new();
    for batch in batches {
        let reader = BatchReader::new(target, batch.id);
        let reading = async {
            let mut blobs = reader.read(&reader.index().await?);
            while blobs.try_next().await?.is_some() {}
            Ok::<_, BackupError>(ScanResult::Read { is_selected: false })
        };
        results.push(reading.await.or_else(ScanResult::from_error)?);
    }
    Ok(results)
}

/// Lists the files of batches that are sorted by ID.
async fn check_sizes(target: &Target, batches: &[BackupBatch]) -> Result<Vec<ScanResult>, BackupError> {
    let failed = |error| BackupError::access("list", &target.location, &error);
    let mut sizes = BTreeMap::<String, u64>::new();
    // S3 lists files in order, so a few requests cover the whole range.
    if let (Some(first), Some(last)) = (batches.first(), batches.last())
        && target.local_path(batch::DIRECTORY).is_none()
    {
        let start = batch::directory(first.id);
        let end = batch::directory(last.id);
        let mut files = target
            .store
            .list_with_offset(Some(&batch::DIRECTORY.into()), &start.into());
        while let Some(file) = files.try_next().await.map_err(failed)? {
            let (directory, _) = file.location.as_ref().rsplit_once('/').unwrap_or_default();
            if directory > end.as_str() {
                break;
            }
            *sizes.entry(directory.to_owned()).or_default() += file.size;
        }
    }
    let mut results = Vec::new();
    for batch in batches {
        let directory = batch::directory(batch.id);
        let mut size = sizes.get(&directory).copied().unwrap_or(0);
        if size != batch.bytes {
            let listing = target.store.list(Some(&directory.into()));
            let files: Vec<_> = listing.try_collect().await.map_err(failed)?;
            size = files.iter().map(|file| file.size).sum();
        }
        results.push(ScanResult::Read {
            is_selected: size != batch.bytes,
        });
    }
    Ok(results)
}

/// Reads the hashes that each batch contains or refers to.
fn read_hashes(
    target: &Target,
    batches: &[BackupBatch],
) -> BoxStream<'static, Result<Vec<ChunkHash>, BackupError>> {
    let mut reads = Vec::new();
    for &BackupBatch { id, kind, .. } in batches {
        let reader = BatchReader::new(target, id);
        reads.push(async move {
            match kind {
                BatchKind::Chunks => Ok(hashes_of(&reader.index().await?)),
                _ => reader.references().await,
            }
        });
    }
    stream::iter(reads).buffered(FILES_IN_FLIGHT).boxed()
}

async fn find(
    target: &Target,
    batches: &[BackupBatch],
    wanted: &BTreeSet<ChunkHash>,
) -> Result<Vec<ScanResult>, BackupError> {
    let mut results = Vec::new();
    let mut reads = read_hashes(target, batches);
    while let Some(read) = reads.next().await {
        results.push(match read {
            Ok(hashes) => ScanResult::Read {
                is_selected: hashes.iter().any(|hash| wanted.contains(hash)),
            },
            Err(error) => ScanResult::from_error(error)?,
        });
    }
    Ok(results)
}

async fn collect(
    backups: &BackupService,
    target: &Target,
    batches: &[BackupBatch],
    into: &ShardedSet,
    filter: &HashFilter,
) -> Result<Vec<ScanResult>, BackupError> {
    let mut results = Vec::new();
    let mut buffered = Vec::new();
    let mut reads = read_hashes(target, batches);
    while let Some(read) = reads.next().await {
        let hashes = match (read, filter) {
            (Err(error), _) => {
                results.push(ScanResult::from_error(error)?);
                continue;
            }
            (Ok(hashes), HashFilter::All) => hashes,
            (Ok(hashes), HashFilter::MovedSince(previous)) => into.moved_since(previous, &hashes)?,
            (Ok(hashes), HashFilter::NotIn(other)) => {
                let found = other.contains(backups, &hashes).await?;
                absent(hashes, found)
            }
        };
        results.push(ScanResult::Read {
            is_selected: !hashes.is_empty(),
        });
        buffered.extend(hashes);
        if buffered.len() >= HASHES_PER_REQUEST {
            into.insert(backups, &std::mem::take(&mut buffered)).await?;
        }
    }
    into.insert(backups, &buffered).await?;
    Ok(results)
}

async fn measure(
    backups: &BackupService,
    target: &Target,
    batches: &[BackupBatch],
    referenced: &ShardedSet,
) -> Result<Vec<ScanResult>, BackupError> {
    let mut reads = Vec::new();
    for batch in batches {
        let reader = BatchReader::new(target, batch.id);
        reads.push(async move { reader.index().await });
    }
    let reads = stream::iter(reads).buffered(FILES_IN_FLIGHT).boxed();
    let indexes: Vec<Result<Vec<Blob>, BackupError>> = reads.collect().await;
    // One lookup covers all batches, because each lookup sends a request to every node.
    let hashes: Vec<ChunkHash> = indexes.iter().flatten().flatten().filter_map(hash_of).collect();
    let mut found = referenced.contains(backups, &hashes).await?.into_iter();
    let mut results = Vec::new();
    for index in indexes {
        results.push(match index {
            Ok(index) => {
                let (live, dead) = split_live(index, &mut found);
                ScanResult::Measured {
                    live_bytes: live.iter().map(Blob::stored_bytes).sum(),
                    dead_bytes: dead.iter().map(Blob::stored_bytes).sum(),
                }
            }
            Err(error) => ScanResult::from_error(error)?,
        });
    }
    Ok(results)
}

/// Returns the referenced chunks and all other blobs. Consumes one lookup result for each chunk.
pub(super) fn split_live(index: Vec<Blob>, found: &mut impl Iterator<Item = bool>) -> (Vec<Blob>, Vec<Blob>) {
    index
        .into_iter()
        .partition(|blob| hash_of(blob).is_some() && found.next().expect("every chunk was looked up"))
}
