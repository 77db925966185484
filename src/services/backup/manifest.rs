//! The manifest, which lists the batches of a backup.
//!
//! The file `manifest` is replaced atomically, so a crash leaves either the old or the new state. It
//! lists the newest batches directly, and older batches through immutable pages. The root and each
//! page have a copy, which is used if the original is missing or corrupt.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{FeatureLevels, GroupTable};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{BackupName, ClusterName, PartitionCount, PartitionId, ReplicaId};
use atoll_core::model::objects::ChunkOwner;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind, Timeline};
use atoll_core::model::services::{BackupState, Cursor, Damage};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::{Clock as _, ClusterClock, Entropy, format_wall_time};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::backup::batch::{self, BatchWriter};
use crate::backup::claim::Claim;
use crate::backup::envelope::LEVEL_3_FORMAT;
use crate::backup::error::BackupError;
use crate::backup::repair::intact;
use crate::backup::replace::FileVersion;
use crate::backup::target::Target;

pub const ROOT: &str = "manifest";
const ROOT_COPY: &str = "manifest.copy";
const STATE: &str = "manifest.state";
/// Time after which restore points no longer wait for the writes of an unreachable region.
pub(super) const CONFIRMATION_LAG_MAX: Duration = Duration::from_secs(10);
/// A directory that occupies the space that is needed to prune a full target.
pub(super) const RESERVE: &str = "manifest.reserve";
/// Number of batches per page. It keeps the root, which is rewritten often, below 8 KiB.
const PAGE_BATCHES: usize = 64;
/// Number of small files that are read or deleted concurrently.
pub(super) const FILES_IN_FLIGHT: usize = 16;
/// Moves the start of a range past its first millisecond, which is only partly restorable.
const RANGE_START_MARGIN: Duration = Duration::from_micros(1001);

/// A chunk that a row or commit refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reference {
    pub(super) partition: PartitionId,
    pub(super) id: ChunkId,
    /// Whether the chunk lists other chunks.
    pub(super) is_manifest: bool,
}

impl Reference {
    /// Returns the entry of [`Header::missing_chunks`] that stands for all missing chunks of
    /// `partition` that did not fit. No chunk has its address. Only a snapshot finds those chunks.
    pub(super) fn overflow(partition: PartitionId) -> Self {
        Self {
            partition,
            id: ChunkId::lower_bound(ChunkOwner::default()),
            is_manifest: false,
        }
    }

    pub(super) fn is_overflow(&self) -> bool {
        *self == Self::overflow(self.partition)
    }
}

/// The state of a backup, other than its list of batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub cluster: ClusterName,
    /// `None` in a backup of the global engine.
    pub(super) placement: Option<PlacementId>,
    /// A replica that has written to the system partition. It distinguishes clusters of the same name.
    pub(super) founder: ReplicaId,
    pub partitions: PartitionCount,
    /// Changes with every commit.
    pub revision: BatchId,
    pub timeline: Timeline,
    /// The archived changes.
    pub(super) cursor: Cursor,
    /// Partitions whose log cannot be archived until they have a new snapshot.
    pub needs_snapshot: BTreeSet<PartitionId>,
    /// Chunks that no reachable node had, with the time of the first attempt to read them. The list is
    /// bounded, and has one overflow entry for each partition that is missing further chunks.
    pub missing_chunks: Vec<(Reference, WallTime)>,
    /// Whether batches were removed since unreferenced chunks were last collected.
    pub(super) needs_sweep: bool,
}

/// The contents of the root file: the header, the pages and the newest batches.
pub type Root = (Header, Vec<BatchId>, Vec<BackupBatch>);

/// The committed state of a backup.
#[derive(Debug, Clone)]
pub struct Manifest {
    pub header: Header,
    /// All batches, oldest first.
    pub batches: Vec<BackupBatch>,
    /// The pages that list a prefix of `batches`.
    pages: Vec<BatchId>,
    pub state: BackupState,
}

fn page_path(id: BatchId) -> String {
    format!("{}/page", batch::directory(id))
}

/// Reads the copy of the root or of a page.
async fn read_copy<T: DeserializeOwned>(target: &Target, path: &str) -> Result<Option<T>, BackupError> {
    intact(target.decode_version(path, &target.version(&format!("{path}.copy")).await?))
}

/// Reads the root or a page, from its copy if necessary.
async fn read_either<T: DeserializeOwned>(target: &Target, path: &str) -> Result<T, BackupError> {
    let error = match target.get_value(path).await {
        Err(error) if error.is_corruption() => error,
        read => return read,
    };
    read_copy(target, path).await?.ok_or(error)
}

/// Rounds down to a whole millisecond, which is the precision of listed times.
fn truncate(time: WallTime) -> WallTime {
    WallTime::from_millis(time.as_millis())
}

/// Returns the first and last whole millisecond up to `newest` whose cut is in `cuts`, or `None` if
/// the range lies between two milliseconds.
fn restorable_times(
    state: &BackupState,
    cuts: RangeInclusive<Hlc>,
    newest: WallTime,
) -> Option<(WallTime, WallTime)> {
    let last = *cuts.end();
    let superseded_at = state.time_of(last.plus(1));
    let through = if superseded_at < last.wall() {
        truncate(superseded_at.minus(Duration::from_millis(1)))
    } else {
        truncate(last.wall().min(newest))
    };
    let from = truncate(state.time_of(*cuts.start()).plus(RANGE_START_MARGIN));
    if from <= through {
        return Some((from, through));
    }
    cuts.contains(&state.cut_at(through))
        .then_some((through, through))
}

impl Manifest {
    pub(super) fn new(header: Header) -> Self {
        Self {
            header,
            batches: Vec::new(),
            pages: Vec::new(),
            state: BackupState::default(),
        }
    }

    /// Reads the manifest. Fails with [`BackupError::NoBackup`] only if the target has no batches.
    pub async fn load(target: &Target) -> Result<Self, BackupError> {
        // The state is written last and read first, so it is never ahead of the root.
        let state = target.version(STATE).await?;
        let (header, pages, newest): Root = match read_either(target, ROOT).await {
            Err(BackupError::Missing(_)) if target.list(batch::DIRECTORY).await?.is_empty() => {
                return Err(BackupError::NoBackup(target.location.to_string()));
            }
            root => root?,
        };
        let reads =
            stream::iter(pages.clone()).map(|id| async move { read_either(target, &page_path(id)).await });
        let mut batches: Vec<BackupBatch> = reads.buffered(FILES_IN_FLIGHT).try_concat().await?;
        batches.extend(newest);
        let mut state: BackupState = intact(target.decode_version(STATE, &state))?.unwrap_or_default();
        // Version 1.0.0 may have continued the backup, or the root may have been rolled back.
        if state.writer != header.revision.writer() {
            state.last_round = None;
        }
        state
            .damaged
            .retain(|id, _| batches.iter().any(|batch| batch.id == *id));
        Ok(Self {
            header,
            batches,
            pages,
            state,
        })
    }

    /// Fails with a transient error if intact batches were removed since this manifest was read. No
    /// prune starts during a job that reads the backup, but an earlier prune may still be running.
    pub(super) async fn check_not_pruned(&self, target: &Target) -> Result<(), BackupError> {
        let listed = Self::load(target).await?.listed();
        let is_pruned =
            |batch: &BackupBatch| !self.is_damaged(batch.id) && !listed.contains(&batch.id.to_string());
        if self.batches.iter().any(is_pruned) {
            return Err(RequestError::unavailable("the backup was pruned while it was being read").into());
        }
        Ok(())
    }

    /// Returns the errors for the damaged files that [`Self::load`] tolerates.
    pub(super) async fn check_copies(&self, target: &Target) -> Result<Vec<String>, BackupError> {
        let mut errors = Vec::from_iter(target.get_value::<Root>(ROOT).await.err());
        if read_copy::<Root>(target, ROOT).await?.is_none() {
            errors.push(target.corrupt(ROOT_COPY, "it is missing, or its checksum does not match"));
        }
        for page in &self.pages {
            errors.extend(
                target
                    .get_value::<Vec<BackupBatch>>(&page_path(*page))
                    .await
                    .err(),
            );
        }
        Ok(errors.iter().map(ToString::to_string).collect())
    }

    /// Records that a file of a batch is missing or corrupt.
    pub(super) fn on_damage(&mut self, id: BatchId, error: &str) {
        self.state.damaged.entry(id).or_insert_with(|| {
            tracing::error!(%error, "a backup is damaged; repairing it from the cluster");
            Damage::Found
        });
    }

    pub(super) fn is_damaged(&self, id: BatchId) -> bool {
        self.state.damaged.contains_key(&id)
    }

    pub(super) fn is_bypassed(&self, id: BatchId) -> bool {
        self.state.damaged.get(&id) == Some(&Damage::Bypassed)
    }

    /// Returns the batches of chunks that are not known to be damaged.
    pub(super) fn intact_chunk_batches(&self) -> Vec<BackupBatch> {
        let mut batches = self.batches.clone();
        batches.retain(|batch| batch.kind == BatchKind::Chunks && !self.is_damaged(batch.id));
        batches
    }

    pub(super) fn intact_ranges(&self) -> Vec<(Hlc, Hlc)> {
        self.state
            .intact_ranges(&self.batches, self.header.timeline.ranges.clone())
    }

    /// Returns the time of the newest restore point, whose timestamp may be in the future.
    pub(super) fn newest_time(&self) -> Option<WallTime> {
        let newest = self.header.timeline.newest()?.wall();
        Some(
            self.state
                .last_round
                .map_or(newest, |round| round.time.min(newest)),
        )
    }

    /// Returns the time after which restore points may be missing the writes of an unreachable region.
    pub(super) fn unconfirmed_since(&self) -> Option<WallTime> {
        let confirmed = self.state.confirmed.wall();
        let is_overdue = confirmed.plus(CONFIRMATION_LAG_MAX) < self.state.last_round?.time;
        (is_overdue && confirmed < self.newest_time()?).then_some(confirmed)
    }

    /// Returns whether writes can be missing although the clock dated them before the newest restore point.
    fn is_dated_ahead(&self) -> bool {
        let last_round = self.state.last_round;
        last_round.is_some_and(|round| self.state.repeated_until(round.time).is_some())
    }

    /// Returns the listed time and the last cut of the newest range, if that range contains no whole
    /// millisecond. Such a range may be the only restore point, so it cannot be omitted.
    fn short_newest_range(&self) -> Option<(WallTime, Hlc)> {
        let newest = self.newest_time()?;
        let (first, last) = self.intact_ranges().pop()?;
        let is_newest = Some(last) == self.header.timeline.newest();
        let is_short = restorable_times(&self.state, first..=last, newest).is_none();
        (is_newest && is_short).then_some((truncate(newest), last))
    }

    /// Returns the highest timestamp that a restore to `time` includes.
    pub(super) fn cut_at(&self, time: WallTime) -> Hlc {
        match self.short_newest_range() {
            Some((listed, cut)) if listed == time => cut,
            _ => self.state.cut_at(time),
        }
    }

    /// Returns the restorable ranges in RFC 3339, rounded inward so that both ends are restorable.
    pub fn ranges(&self) -> impl Iterator<Item = (String, String)> {
        let newest = self.newest_time().unwrap_or_default();
        let short_range = self.short_newest_range().map(|(time, _)| (time, time));
        self.intact_ranges()
            .into_iter()
            .filter_map(move |(first, last)| restorable_times(&self.state, first..=last, newest))
            .chain(short_range)
            .map(|(from, through)| (format_wall_time(from), format_wall_time(through)))
    }

    /// Returns the open problems of the backup. Each kind has a fixed position.
    pub fn conditions(&self, name: BackupName) -> [Option<Condition>; 6] {
        let condition = |applies: bool, severity, problem: &str, remedy: &str| {
            applies.then(|| Condition {
                subject: Subject::Backups,
                severity,
                summary: format!("backup {name} {problem}"),
                remedy: remedy.to_owned(),
            })
        };
        let overdue = self.header.revision.created_at.minus(CONFIRMATION_LAG_MAX);
        [
            condition(
                self.state.needs_repair(),
                Severity::AtRisk,
                "has damaged files, and is being repaired",
                "Wait for the repair, and check the target's storage.",
            ),
            condition(
                self.state
                    .damaged
                    .values()
                    .any(|damage| *damage == Damage::Bypassed),
                Severity::Notice,
                "has damaged files that only earlier restore points need",
                "Recover the files from a copy, or let those restore points expire.",
            ),
            condition(
                self.header
                    .missing_chunks
                    .iter()
                    .any(|(_, since)| *since < overdue),
                Severity::AtRisk,
                "is missing object data that no reachable node has",
                "Start the nodes that have the data, or delete the objects and run `atoll backup create --snapshot`.",
            ),
            condition(
                self.unconfirmed_since().is_some(),
                Severity::Notice,
                "does not contain the writes that an unreachable region has not replicated",
                "Reconnect the region, and those writes are added.",
            ),
            condition(
                !self.state.quarantined.is_empty(),
                Severity::Notice,
                "has unrecognized batches in quarantine",
                "Copy any that you need, because they are deleted after a week: see `atoll backup list`.",
            ),
            condition(
                self.is_dated_ahead(),
                Severity::Notice,
                "has a newest restore point that is dated ahead, because a clock was set back",
                "Run `atoll backup create` before you rely on the backup for a recent write.",
            ),
        ]
    }

    pub fn size_bytes(&self) -> u64 {
        self.batches.iter().map(|batch| batch.bytes).sum()
    }

    pub(super) fn replace_batches(&mut self, batches: Vec<BackupBatch>) {
        let unchanged = self
            .batches
            .iter()
            .zip(&batches)
            .take_while(|(old, new)| old == new)
            .count();
        self.release_pages(unchanged / PAGE_BATCHES);
        let kept: BTreeSet<BatchId> = batches.iter().map(|batch| batch.id).collect();
        let removed = self.batches.iter().filter(|batch| !kept.contains(&batch.id));
        self.state
            .released
            .extend(removed.map(|batch| batch.id.to_string()));
        self.state.damaged.retain(|id, _| kept.contains(id));
        self.batches = batches;
    }

    /// Makes the next commit rewrite all pages after the first `kept`.
    fn release_pages(&mut self, kept: usize) {
        let removed = self.pages.drain(kept.min(self.pages.len())..);
        self.state.released.extend(removed.map(|id| id.to_string()));
    }

    /// Returns the names of the directories that the manifest refers to.
    fn listed(&self) -> BTreeSet<String> {
        let ids = self.batches.iter().map(|batch| &batch.id).chain(&self.pages);
        ids.map(BatchId::to_string).collect()
    }
}

/// Changes a backup. Must be discarded after any error or cancellation.
///
/// Only the leader of the system partition in one region writes. Each commit proves the ownership
/// of the target, checks the leader lease, and replaces the root only if it is unchanged.
pub(super) struct ManifestWriter {
    pub(super) target: Target,
    pub(super) manifest: Manifest,
    pub(super) claim: Arc<Claim>,
    /// Whether the target has no manifest yet.
    pub(super) is_new: bool,
    /// Batches that were started, and that the stored manifest cannot refer to.
    pub(super) unfinished: BTreeSet<BatchId>,
    pub(super) written_bytes: u64,
    /// Size of the file in [`RESERVE`].
    pub(super) reserved_bytes: usize,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) levels: Arc<FeatureLevels>,
}

impl ManifestWriter {
    pub(super) fn header(&self) -> &Header {
        &self.manifest.header
    }

    pub(super) fn header_mut(&mut self) -> &mut Header {
        &mut self.manifest.header
    }

    pub(super) fn state(&self) -> &BackupState {
        &self.manifest.state
    }

    pub(super) fn state_mut(&mut self) -> &mut BackupState {
        &mut self.manifest.state
    }

    pub(super) fn needs_snapshot(&self, partition: PartitionId) -> bool {
        self.header().needs_snapshot.contains(&partition)
    }

    fn new_id(&self) -> BatchId {
        BatchId {
            created_at: self.clock.now(),
            random: u64::from(self.manifest.state.writer) << 32 | self.entropy.next_u64() >> 32,
        }
    }

    /// Returns the ID for a new batch.
    pub(super) fn reserve_batch(&mut self) -> BatchId {
        let id = self.new_id();
        self.unfinished.insert(id);
        id
    }

    pub(super) fn start_batch(&mut self) -> BatchWriter {
        let id = self.reserve_batch();
        BatchWriter::new(&self.target, id)
    }

    /// Deletes the batch of a failed task. A prune handles any files that remain or arrive later.
    pub(super) async fn discard_batch(&self, id: BatchId) {
        let _ = self.target.remove(&batch::directory(id)).await;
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
    pub(super) async fn commit_batch(&mut self, batch: BackupBatch) -> Result<(), BackupError> {
        self.written_bytes += batch.bytes;
        self.manifest.batches.push(batch);
        self.commit().await
    }

    /// Makes all changes to the manifest durable.
    pub(super) async fn commit(&mut self) -> Result<(), BackupError> {
        let (full_pages, _) = self.manifest.batches.as_chunks::<PAGE_BATCHES>();
        for page in full_pages.iter().skip(self.manifest.pages.len()) {
            let id = self.new_id();
            let path = page_path(id);
            let bytes = self.target.encode(&path, &page.as_slice());
            self.target.put(&path, bytes.clone()).await?;
            self.target.put(&format!("{path}.copy"), bytes).await?;
            self.manifest.pages.push(id);
        }
        // A successor changes the root first, so an unchanged root validates the earlier reads.
        let old_state = self.target.version(STATE).await?;
        let old_copy = self.target.version(ROOT_COPY).await?;
        let old_root = self.target.version(ROOT).await?;
        self.check_unchanged(&old_root, &old_copy).await?;
        // From here on, the new batches may be committed even if the write reports an error.
        for batch in self.manifest.batches.iter().rev() {
            if !self.unfinished.remove(&batch.id) {
                break;
            }
        }
        self.manifest.header.revision = self.new_id();
        self.is_new = false;
        let root = self.encode_root([&old_root, &old_copy]);
        self.target.replace(ROOT, &old_root, root.clone()).await?;
        self.target.replace(ROOT_COPY, &old_copy, root).await?;
        self.target
            .replace(STATE, &old_state, self.target.encode(STATE, &self.manifest.state))
            .await
    }

    /// Encodes the root in a format that only releases that can read all batches accept. The format
    /// of the `stored` roots is never lowered, although a disk rollback can lower the feature level.
    fn encode_root(&self, stored: [&FileVersion; 2]) -> Bytes {
        let mut target = self.target.clone();
        let was_raised = stored.iter().any(|root| {
            root.format() == Some(LEVEL_3_FORMAT) && target.decode_version::<Root>(ROOT, root).is_ok()
        });
        // Commits of a required level can arrive before this node activates that level.
        if was_raised || self.levels.state().required >= FeatureLevel::V3 {
            target.envelope.format = LEVEL_3_FORMAT;
        }
        let Manifest {
            header,
            batches,
            pages,
            ..
        } = &self.manifest;
        target.encode(ROOT, &(header, pages, &batches[pages.len() * PAGE_BATCHES..]))
    }

    /// Proves the ownership. Returns `false` if it was interrupted since the backup was opened.
    pub(super) async fn is_owner(&self) -> Result<bool, BackupError> {
        Ok(self.claim.prove(&self.target).await? == self.manifest.state.generation)
    }

    async fn check_unchanged(&self, root: &FileVersion, copy: &FileVersion) -> Result<(), BackupError> {
        let decode = |version| intact(self.target.decode_version::<Root>(ROOT, version));
        let is_unchanged = match decode(root)?.or(decode(copy)?) {
            Some((stored, ..)) => stored.revision == self.manifest.header.revision,
            // The manifest in memory replaces a lost one, unless the target has been emptied.
            None => self.is_new || self.has_committed_batch().await?,
        };
        if !is_unchanged || !self.is_owner().await? {
            return Err(BackupError::Superseded(self.target.location.to_string()));
        }
        if self.groups.leads_by_lease(SYSTEM_PARTITION) {
            Ok(())
        } else {
            Err(RequestError::NotLeader { leader: None }.into())
        }
    }

    /// Returns whether the target has any batch of an earlier commit. New batches and pages can also
    /// be written to an empty mount point.
    async fn has_committed_batch(&self) -> Result<bool, BackupError> {
        let stored = BTreeSet::from_iter(self.target.list(batch::DIRECTORY).await?);
        let mut ids = self.manifest.batches.iter().map(|batch| batch.id);
        Ok(ids.any(|id| !self.unfinished.contains(&id) && stored.contains(&id.to_string())))
    }

    /// Makes the next commit rewrite the pages if a page or its copy is missing or corrupt.
    pub(super) async fn check_pages(&mut self) -> Result<(), BackupError> {
        for (index, id) in self.manifest.pages.clone().into_iter().enumerate() {
            let path = page_path(id);
            let page = intact(self.target.get_value::<Vec<BackupBatch>>(&path).await)?;
            if page.is_none() || page != read_copy(&self.target, &path).await? {
                self.manifest.release_pages(index);
                break;
            }
        }
        Ok(())
    }

    /// Quarantines the unlisted batches that have no deletion record, and commits. The commit
    /// follows the listing, so any other writer of such a batch fails before it can refer to it.
    pub(super) async fn commit_and_delete_released(&mut self) -> Result<(), BackupError> {
        let listed = self.manifest.listed();
        let mut unlisted = BTreeSet::from_iter(self.target.list(batch::DIRECTORY).await?);
        unlisted.retain(|name| !listed.contains(name) && BatchId::is_name(name));
        let last_writer = format!("-{:08x}", self.manifest.header.revision.writer());
        let state = &mut self.manifest.state;
        for name in &unlisted {
            if state.released.contains(name) || state.quarantined.contains_key(name) {
                continue;
            }
            if name.contains(&last_writer) && !is_sealed(&self.target, name).await? {
                state.released.insert(name.clone());
            } else {
                tracing::warn!(location = %self.target.location, batch = name, "quarantined a batch that the backup's manifest does not list");
            }
        }
        state.on_unlisted(&unlisted, self.clock.passed_time(), self.clock.latest_time());
        self.commit().await?;
        self.delete_released().await
    }

    /// Deletes the batches that have a deletion record. Must directly follow a commit.
    pub(super) async fn delete_released(&mut self) -> Result<(), BackupError> {
        let released = std::mem::take(&mut self.manifest.state.released);
        let target = &self.target;
        let deletions = stream::iter(released)
            .map(|name| async move { target.remove(&format!("{}/{name}", batch::DIRECTORY)).await });
        deletions.buffer_unordered(FILES_IN_FLIGHT).try_collect().await
    }

    /// Deletes the files of unfinished batches, so that a full target regains their space.
    pub(super) async fn abandon(self) {
        for id in self.unfinished {
            // The next writer deletes or quarantines whatever remains.
            let _ = self.target.remove(&batch::directory(id)).await;
        }
    }
}

/// Returns whether the writer of a directory got far enough for any manifest to have listed it.
async fn is_sealed(target: &Target, name: &str) -> Result<bool, BackupError> {
    for file in [batch::INDEX, "page"] {
        if target
            .version(&format!("{}/{name}/{file}", batch::DIRECTORY))
            .await?
            .exists()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::Incarnation;
    use atoll_core::model::services::Checkpoint;

    use super::*;

    const NEWEST: WallTime = WallTime::from_millis(9000);

    fn cuts(first_micros: u64, last_micros: u64) -> RangeInclusive<Hlc> {
        let cut = |micros| Hlc::from_wall(WallTime::from_micros(micros));
        cut(first_micros)..=cut(last_micros)
    }

    #[test]
    fn range_between_two_milliseconds_is_not_listed() {
        let state = BackupState::default();
        let point = WallTime::from_millis(5730);
        assert_eq!(restorable_times(&state, cuts(5_729_200, 5_729_800), NEWEST), None);
        assert_eq!(
            restorable_times(&state, cuts(5_729_200, 5_730_800), NEWEST),
            Some((point, point))
        );
    }

    #[test]
    fn short_newest_range_is_restorable_at_its_listed_time() {
        let range = cuts(5_729_200, 5_729_800);
        let mut timeline = Timeline::default();
        timeline.interrupt(*range.start());
        timeline.resolve(*range.end());
        let manifest = Manifest::new(Header {
            cluster: "test".parse().unwrap(),
            placement: None,
            founder: ReplicaId {
                region: "eu".parse().unwrap(),
                incarnation: Incarnation::FIRST,
            },
            partitions: PartitionCount::new(1).unwrap(),
            revision: BatchId {
                created_at: NEWEST,
                random: 0,
            },
            timeline,
            cursor: Cursor::default(),
            needs_snapshot: BTreeSet::new(),
            missing_chunks: Vec::new(),
            needs_sweep: false,
        });
        let listed = WallTime::from_millis(5729);
        let expected = (format_wall_time(listed), format_wall_time(listed));
        assert_eq!(manifest.ranges().collect::<Vec<_>>(), [expected]);
        assert!(range.contains(&manifest.cut_at(listed)));
        assert!(!range.contains(&manifest.cut_at(WallTime::from_millis(5728))));
    }

    #[test]
    fn range_that_one_round_selects_is_listed_at_the_time_of_that_round() {
        let mut state = BackupState::default();
        let ahead = cuts(60_000_200, 60_000_800);
        state.add_checkpoint(Checkpoint {
            time: NEWEST,
            latest: *ahead.end(),
        });
        assert_eq!(restorable_times(&state, ahead, NEWEST), Some((NEWEST, NEWEST)));
    }
}
