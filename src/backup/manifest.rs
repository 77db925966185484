//! The manifest, which lists the batches of a backup.
//!
//! The file `manifest` is the only file that is ever replaced, so a crash leaves either the old or
//! the new state. It lists the newest batches directly, and older batches through immutable pages.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::backup::batch::{self, BatchWriter};
use crate::backup::error::BackupError;
use crate::backup::target::Target;
use crate::model::backup::{Batch, BatchId, Timeline};
use crate::model::errors::RegionError;
use crate::model::feed::Cursor;
use crate::model::hlc::WallTime;
use crate::model::ids::{ClusterName, PartitionCount, PartitionId, ReplicaId};
use crate::model::object::ChunkId;
use crate::model::partitioning::SYSTEM_PARTITION;
use crate::model::placement::PlacementId;
use crate::ports::clock::{Clock as _, ClusterClock, format_wall_time};
use crate::ports::entropy::Entropy;
use crate::topology::group_table::GroupTable;

const ROOT: &str = "manifest";
/// A duplicate from which an operator can recover the root.
const ROOT_COPY: &str = "manifest.copy";
/// A directory that occupies the space that is needed to prune a full target.
pub(super) const RESERVE: &str = "manifest.reserve";
/// Number of batches per page. It keeps the root, which is rewritten often, below 8 KiB.
const PAGE_BATCHES: usize = 64;
/// Number of small files that are read or deleted concurrently.
pub(super) const FILES_IN_FLIGHT: usize = 16;

/// A chunk that a row or commit refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(super) partition: PartitionId,
    pub(super) id: ChunkId,
    /// Whether the chunk lists other chunks.
    pub(super) is_manifest: bool,
}

/// The state of a backup, other than its list of batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster: ClusterName,
    /// `None` in a backup of the global engine.
    pub(super) placement: Option<PlacementId>,
    /// A replica that has written to the system partition. It distinguishes clusters of the same name.
    pub(super) founder: ReplicaId,
    pub(crate) partitions: PartitionCount,
    /// Changes with every commit.
    pub(crate) revision: BatchId,
    pub(crate) timeline: Timeline,
    /// The archived changes.
    pub(super) cursor: Cursor,
    /// Partitions whose log cannot be archived until they have a new snapshot.
    pub(crate) needs_snapshot: BTreeSet<PartitionId>,
    /// Chunks that no reachable node had, with the time of the first attempt to read them.
    pub(crate) missing_chunks: Vec<(Reference, WallTime)>,
    /// Whether batches were removed since unreferenced chunks were last collected.
    pub(super) needs_sweep: bool,
}

/// The contents of the root file: the header, the pages and the newest batches.
pub(crate) type Root = (Header, Vec<BatchId>, Vec<Batch>);

/// The committed state of a backup.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) header: Header,
    /// All batches, oldest first.
    pub(crate) batches: Vec<Batch>,
    /// The pages that list a prefix of `batches`.
    pages: Vec<BatchId>,
}

fn page_path(id: BatchId) -> String {
    format!("{}/page", batch::directory(id))
}

impl Manifest {
    pub(super) fn new(header: Header) -> Self {
        Self {
            header,
            batches: Vec::new(),
            pages: Vec::new(),
        }
    }

    /// Reads the manifest. Fails with [`BackupError::NoBackup`] only if the target has no batches.
    pub(crate) async fn load(target: &Target) -> Result<Self, BackupError> {
        let (header, pages, newest): Root = match target.get_value(ROOT).await {
            Err(BackupError::Missing(_)) if target.list(batch::DIRECTORY).await?.is_empty() => {
                return Err(BackupError::NoBackup(target.location.to_string()));
            }
            root => root?,
        };
        let reads =
            stream::iter(pages.clone()).map(|id| async move { target.get_value(&page_path(id)).await });
        let mut batches: Vec<Batch> = reads.buffered(FILES_IN_FLIGHT).try_concat().await?;
        batches.extend(newest);
        Ok(Self {
            header,
            batches,
            pages,
        })
    }

    /// Checks that the copy of the root can be read.
    pub(super) async fn check_copy(target: &Target) -> Result<(), BackupError> {
        let copy = target.get(ROOT_COPY, None).await?;
        target
            .open_blob(ROOT, 0, &copy)
            .map(drop)
            .map_err(|_| target.corrupt(ROOT_COPY, "checksum mismatch"))
    }

    /// Returns the restorable ranges in RFC 3339, rounded inward so that both ends are restorable.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (String, String)> {
        let ranges = self.header.timeline.ranges.iter();
        ranges.map(|(from, through)| {
            (
                format_wall_time(from.wall().plus(Duration::from_micros(1001)).min(through.wall())),
                format_wall_time(through.wall()),
            )
        })
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.batches.iter().map(|batch| batch.bytes).sum()
    }

    pub(super) fn replace_batches(&mut self, batches: Vec<Batch>) {
        let unchanged = self
            .batches
            .iter()
            .zip(&batches)
            .take_while(|(old, new)| old == new)
            .count();
        self.pages.truncate(unchanged / PAGE_BATCHES);
        self.batches = batches;
    }
}

/// Changes a backup. Must be discarded after any error or cancellation.
///
/// Only the leader of the system partition in one region writes. Not every S3 service has
/// conditional writes, so each commit instead checks the leader lease and the previous revision.
pub(super) struct ManifestWriter {
    pub(super) target: Target,
    pub(super) manifest: Manifest,
    /// Whether the target has no manifest yet.
    pub(super) is_new: bool,
    /// Batches that were started, and that the stored manifest cannot refer to.
    pub(super) unfinished: BTreeSet<BatchId>,
    pub(super) written_bytes: u64,
    /// Size of the file in [`RESERVE`].
    pub(super) reserved_bytes: usize,
    pub(super) scratch: PathBuf,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) groups: Arc<GroupTable>,
}

impl ManifestWriter {
    fn new_id(&self) -> BatchId {
        BatchId {
            created_at: self.clock.now(),
            random: self.entropy.next_u64(),
        }
    }

    pub(super) fn start_batch(&mut self) -> Result<BatchWriter, BackupError> {
        let id = self.new_id();
        self.unfinished.insert(id);
        BatchWriter::create(&self.target, &self.scratch, id)
    }

    /// Reserves enough space to rewrite the whole manifest.
    pub(super) async fn reserve_space(&mut self) -> Result<(), BackupError> {
        const BYTES_PER_BATCH: usize = 256;
        let needed =
            (self.manifest.batches.len().max(4 * PAGE_BATCHES) * BYTES_PER_BATCH).next_power_of_two();
        if self.reserved_bytes < needed {
            // The file system could compress zeros.
            let random = (0..needed / 8)
                .flat_map(|_| self.entropy.next_u64().to_le_bytes())
                .collect();
            self.target.put(&format!("{RESERVE}/space"), random).await?;
            self.reserved_bytes = needed;
        }
        Ok(())
    }

    /// Appends a batch and commits.
    pub(super) async fn commit_batch(&mut self, batch: Batch) -> Result<(), BackupError> {
        self.written_bytes += batch.bytes;
        self.manifest.batches.push(batch);
        self.commit().await
    }

    /// Makes all changes to the manifest durable.
    pub(super) async fn commit(&mut self) -> Result<(), BackupError> {
        while let Some(page) = self
            .manifest
            .batches
            .chunks_exact(PAGE_BATCHES)
            .nth(self.manifest.pages.len())
        {
            let id = self.new_id();
            self.target
                .put(&page_path(id), self.target.encode(&page_path(id), &page))
                .await?;
            self.manifest.pages.push(id);
        }
        self.check_unchanged().await?;
        // From here on, the newest batch may be committed even if the write reports an error.
        if let Some(newest) = self.manifest.batches.last() {
            self.unfinished.remove(&newest.id);
        }
        (self.manifest.header.revision, self.is_new) = (self.new_id(), false);
        let Manifest {
            header,
            batches,
            pages,
        } = &self.manifest;
        let root = self
            .target
            .encode(ROOT, &(header, pages, &batches[pages.len() * PAGE_BATCHES..]));
        self.target.put(ROOT, root.clone()).await?;
        self.target.put(ROOT_COPY, root).await
    }

    async fn check_unchanged(&self) -> Result<(), BackupError> {
        match self.target.get_value::<Root>(ROOT).await {
            Ok((stored, ..)) if stored.revision == self.manifest.header.revision => {}
            Ok(_) => return Err(BackupError::Superseded(self.target.location.to_string())),
            Err(BackupError::Missing(_)) if self.is_new => {}
            Err(error) => return Err(error),
        }
        match self.groups.leads_by_lease(SYSTEM_PARTITION) {
            true => Ok(()),
            false => Err(RegionError::NotLeader { leader: None }.into()),
        }
    }

    /// Commits, and deletes the batches and pages that the manifest does not list. The commit follows
    /// the listing, so any other writer of a listed batch fails before it can refer to that batch.
    pub(super) async fn commit_and_delete_orphans(&mut self) -> Result<(), BackupError> {
        let mut orphans = self.target.list(batch::DIRECTORY).await?;
        self.commit().await?;
        let ids = self
            .manifest
            .batches
            .iter()
            .map(|batch| &batch.id)
            .chain(&self.manifest.pages);
        let listed: BTreeSet<String> = ids.map(BatchId::to_string).collect();
        orphans.retain(|name| !listed.contains(name) && BatchId::is_name(name));
        let target = &self.target;
        let deletions = stream::iter(orphans)
            .map(|name| async move { target.remove(&format!("{}/{name}", batch::DIRECTORY)).await });
        deletions.buffer_unordered(FILES_IN_FLIGHT).try_collect().await
    }

    /// Deletes the files of unfinished batches, so that a full target regains their space.
    pub(super) async fn abandon(self) {
        for id in self.unfinished {
            // The next writer deletes whatever remains.
            let _ = self.target.remove(&batch::directory(id)).await;
        }
    }
}
