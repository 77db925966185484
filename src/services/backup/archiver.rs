//! Adds the cluster's changes to a backup.
//!
//! The manifest holds all progress, so any node can continue after a crash or a leader change.
//! Chunks are committed before the batch that refers to them, and the consumer's position is stored
//! only after the manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::{BackupConfig, BackupLocation};
use atoll_core::format::consumer::ConsumerId;
use atoll_core::format::{LogFilter, LogRequest};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::services::backup::{BackupBatch, BatchId, BatchKind, Timeline, bases_at};
use atoll_core::model::services::{Checkpoint, Cursor, Position};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::Clock as _;
use tokio::time::Instant;

use crate::backup::chunk_index::ChunkIndex;
use crate::backup::claim::Claim;
use crate::backup::copying::LogCopy;
use crate::backup::delegation::Delegates;
use crate::backup::error::BackupError;
use crate::backup::image::END;
use crate::backup::location;
use crate::backup::manifest::{CONFIRMATION_LAG_MAX, Header, Manifest, ManifestWriter, RESERVE, Reference};
use crate::backup::repair::{start_verification, verify_interval_min};
use crate::backup::service::BackupService;
use crate::backup::snapshots;
use crate::backup::storing::{ChunkCopy, MISSING_MAX, StoredReferences};
use crate::backup::target::Target;
use crate::backup::task::unexpected_outcome;
use crate::cdc::RegionLog;
use crate::cdc::region_log::RegionLogEnds;
use crate::jobs::JobProgressTracker;

/// Number of missing chunks that are retried per round. Each attempt can end in a timeout.
const RETRIES_PER_ROUND: usize = 64;
/// Time for which loading the chunk index may delay a round.
const LOAD_SLICE: Duration = Duration::from_secs(10);

/// The partitions of which a round takes new snapshots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Snapshots {
    /// Those whose log has a gap, or whose unlisted missing chunks may be available again.
    Required,
    /// Also those whose snapshot has reached the configured age.
    Due,
    All,
}

/// The writer of one backup. Must be discarded after any error or cancellation.
pub(super) struct Archiver {
    pub(super) backups: Arc<BackupService>,
    log: Arc<RegionLog>,
    config: BackupConfig,
    pub(super) writer: ManifestWriter,
    pub(super) index: ChunkIndex,
    pub(super) delegates: Delegates,
    /// The partitions for which a missing chunk did not fit in the header since their last snapshot
    /// started.
    pub(super) overflowed: BTreeSet<PartitionId>,
    /// Whether the stored consumer is behind the manifest.
    is_consumer_stale: bool,
    /// The start of the previous round, or the time at which the backup was opened.
    round_started_at: Instant,
}

impl Archiver {
    /// Opens the target, and reads its manifest unless it is empty. Rejects a foreign backup, and an
    /// empty target that should have the backup.
    pub(super) async fn inspect(
        backups: &BackupService,
        config: &BackupConfig,
    ) -> Result<(Target, Option<Manifest>), BackupError> {
        let log = &backups.log;
        let location = &config.target.location;
        let loading = async {
            let target = Target::open(&backups.io, &config.target).await?;
            Manifest::load(&target).await.map(|manifest| (target, manifest))
        };
        let (target, manifest) = match loading.await {
            Err(BackupError::NoBackup(_)) => {
                Box::pin(location::check_unused(backups, config)).await?;
                if let BackupLocation::Directory(path) = location {
                    tokio::fs::create_dir_all(path)
                        .await
                        .map_err(|error| BackupError::access("create", location, &error))?;
                }
                return Ok((Target::open(&backups.io, &config.target).await?, None));
            }
            loaded => loaded?,
        };
        let Header {
            cluster,
            founder,
            partitions,
            ..
        } = manifest.header;
        if (cluster, partitions) != (log.identity.cluster, log.identity.partitions)
            || manifest.header.placement != backups.scope.placement
            || log.frontier().await?.position[0].get(&founder) == 0
        {
            return Err(BackupError::Rejected(format!(
                "the backup at {location} belongs to another cluster, named {cluster}, or to another \
                 or an earlier placement, and was not changed: set read_only = true to restore from it, \
                 and back up to an empty target"
            )));
        }
        Ok((target, Some(manifest)))
    }

    /// Opens the backup, or creates it if the target is empty.
    pub(super) async fn open(
        backups: &Arc<BackupService>,
        config: &BackupConfig,
        claim: &Arc<Claim>,
    ) -> Result<Self, BackupError> {
        let log = &backups.log;
        let (target, stored) = Self::inspect(backups, config).await?;
        let position = log.frontier().await?.position;
        let is_rolled_back = stored.as_ref().is_some_and(|manifest| {
            manifest
                .header
                .cursor
                .position
                .iter()
                .zip(&position)
                .any(|(archived, live)| {
                    archived
                        .iter()
                        .any(|dot| dot.replica.region == log.identity.region && !live.covers(&dot))
                })
        });
        if is_rolled_back {
            claim.require_owner(&target).await?;
        }
        claim.hold(&target);
        let generation = claim.prove(&target).await?;
        let is_new = stored.is_none();
        let mut manifest = match stored {
            Some(manifest) => manifest,
            None => Self::first_manifest(backups, config).await?,
        };
        // The archived log belongs to another history, which this cluster's log does not continue.
        if is_rolled_back || manifest.state.generation != generation {
            manifest.header.needs_snapshot.extend(log.partitions.ids());
        }
        manifest.state.generation = generation;
        manifest.state.writer = backups.entropy.next_u64() as u32;
        // The previous writer may have failed because the target is full.
        target.remove(RESERVE).await?;
        let mut writer = ManifestWriter {
            target,
            manifest,
            is_new,
            claim: Arc::clone(claim),
            unfinished: BTreeSet::new(),
            written_bytes: 0,
            reserved_bytes: 0,
            clock: Arc::clone(&log.clock),
            entropy: Arc::clone(&backups.entropy),
            groups: Arc::clone(&log.groups),
            levels: Arc::clone(&log.peers.levels),
        };
        writer.commit_and_delete_released().await?;
        let mut archiver = Self {
            backups: Arc::clone(backups),
            log: Arc::clone(log),
            config: config.clone(),
            writer,
            index: ChunkIndex::new(config.name),
            delegates: Delegates::new(config.name, backups),
            overflowed: BTreeSet::new(),
            is_consumer_stale: true,
            round_started_at: Instant::now(),
        };
        // Finds damaged index files before the first round. That round reports a persistent error.
        let _ = archiver.load_index(LOAD_SLICE).await;
        Ok(archiver)
    }

    /// Replaces the lost shares of the chunk index, and loads the index for about `duration`.
    pub(super) async fn load_index(&mut self, duration: Duration) -> Result<(), BackupError> {
        Box::pin(self.index.load(&mut self.writer, &self.delegates, duration)).await
    }

    /// Archives the log at least once, and until the chunk index is complete.
    async fn archive_and_load_index(&mut self, progress: &JobProgressTracker) -> Result<(), BackupError> {
        loop {
            // A full disk fails the load, and deleted objects free no space until they are archived.
            let loaded = self.load_index(LOAD_SLICE).await;
            self.archive_log(progress).await?;
            if loaded.is_err() || self.index.is_complete() {
                return loaded;
            }
        }
    }

    async fn first_manifest(backups: &BackupService, config: &BackupConfig) -> Result<Manifest, BackupError> {
        let log = &backups.log;
        let now = backups.clock.now();
        tracing::warn!(backup = %config.name, target = %config.target.location, "the target is empty; starting a new backup");
        let cursor = Cursor {
            position: log.frontier().await?.position,
            ..Cursor::default()
        };
        Box::pin(location::clear(backups, config.name)).await?;
        // This write also ensures that the system partition has a replica ID.
        backups
            .iam
            .store_consumer(ConsumerId::Backup(config.name), cursor.clone(), now)
            .await?;
        let founder = log.frontier().await?.position[0]
            .iter()
            .map(|dot| dot.replica)
            .min_by_key(|replica| replica.incarnation);
        Ok(Manifest::new(Header {
            cluster: log.identity.cluster,
            placement: backups.scope.placement,
            founder: founder.ok_or_else(|| RequestError::internal("the system partition has no changes"))?,
            partitions: log.identity.partitions,
            revision: BatchId {
                created_at: now,
                random: 0,
            },
            timeline: Timeline::default(),
            cursor,
            needs_snapshot: log.partitions.ids().collect(),
            missing_chunks: Vec::new(),
            needs_sweep: false,
        }))
    }

    /// Returns whether `interval` has passed since `last`, or `last` was dated by a fast clock.
    pub(super) fn is_due(&self, last: WallTime, interval: Duration) -> bool {
        let log = &self.log;
        let now = log.clock.now();
        last.plus(interval) < now || last > now.plus(log.max_clock_drift)
    }

    /// Returns the interval between automatic verifications. Only the default grows with the backup.
    pub(super) fn verify_interval(&self) -> Duration {
        if self.config.is_verify_interval_set {
            return self.config.verify_interval;
        }
        let readers = self.delegates.members().len() as u64;
        let share_bytes = self.writer.manifest.size_bytes() / readers;
        verify_interval_min(share_bytes, self.config.retention).max(self.config.verify_interval)
    }

    /// Archives all changes so far, and takes snapshots. The log is also archived between
    /// snapshots, which can take hours.
    pub(super) async fn run(
        &mut self,
        snapshots: Snapshots,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        self.writer.reserve_space().await?;
        self.archive_and_load_index(progress).await?;
        let mut due = self.writer.header().needs_snapshot.clone();
        due.extend(self.overflows_to_retry());
        let mut archived_at = Instant::now();
        due.extend(
            self.snapshot_times()
                .into_iter()
                .filter(|(_, at)| match snapshots {
                    Snapshots::Required => false,
                    Snapshots::Due => self.is_due(*at, self.config.snapshot_interval),
                    Snapshots::All => true,
                })
                .map(|(partition, _)| partition),
        );
        if !due.is_empty() {
            progress.start("copying partitions", due.len() as u64);
        }
        // A snapshot reuses stored chunks. One partition stands for each cycle of snapshots.
        let needs_verification = snapshots == Snapshots::Due
            && due.contains(&SYSTEM_PARTITION)
            && self.verify_interval() <= self.config.snapshot_interval;
        while !due.is_empty() {
            let assigned = snapshots::assign(self, &due);
            let count = assigned.len();
            let finished = Box::pin(snapshots::take(self, assigned, snapshots, progress)).await?;
            due.retain(|partition| !finished.contains(partition));
            progress.advance(finished.len() as u64);
            // A snapshot with an incomplete index would copy stored chunks again.
            let has_failure = finished.len() < count || !self.index.is_complete();
            if has_failure || due.is_empty() || archived_at.elapsed() >= self.config.interval {
                self.archive_and_load_index(progress).await?;
                archived_at = Instant::now();
            }
        }
        if needs_verification && self.writer.state().verify_next.is_none() {
            start_verification(&mut self.writer.manifest);
        }
        // Any remaining batch was empty, and has no files.
        self.writer.unfinished.clear();
        Ok(())
    }

    /// Returns the time at which the newest snapshot of each partition was started.
    fn snapshot_times(&self) -> BTreeMap<PartitionId, WallTime> {
        let batches = &self.writer.manifest.batches;
        bases_at(batches, END)
            .into_iter()
            .map(|(partition, index)| (partition, batches[index].id.created_at))
            .collect()
    }

    /// Returns the time of a new round. A slow clock must not date it before existing restore points,
    /// even though a restart sets steady time back to its last stored value.
    fn round_time(&self) -> WallTime {
        let log = &self.log;
        let latest = log.clock.latest_time();
        let is_slow = log.clock.now().plus(log.max_clock_drift) < latest;
        match self.writer.state().last_round {
            Some(round) if is_slow => latest.max(round.time.plus(Duration::from_millis(1))),
            _ => latest,
        }
    }

    /// Corrects the time of a round for a small step back of the clock, which steady time follows. A
    /// backdated round would add later changes to the existing restore points.
    fn without_step_back(&mut self, reading: WallTime, latest: Hlc) -> WallTime {
        let elapsed = std::mem::replace(&mut self.round_started_at, Instant::now()).elapsed();
        let state = self.writer.state_mut();
        state.advance(elapsed, self.log.clock.passed_time().min(reading), latest);
        if reading.plus(self.log.max_clock_drift) < state.reached {
            // The step happened after the previous round.
            state.add_repeated_period(reading.minus(elapsed), state.reached);
            state.reached
        } else {
            reading
        }
    }

    /// Archives the logs up to the current frontier, and extends the restorable range.
    async fn archive_log(&mut self, progress: &JobProgressTracker) -> Result<(), BackupError> {
        let log = Arc::clone(&self.log);
        let snapshot_times = self.snapshot_times();
        let reading = self.round_time();
        let frontier = log.frontier().await?;
        let started_at = self.without_step_back(reading, frontier.latest);
        let mut position = self.writer.header().cursor.position.clone();
        let mut copy = LogCopy::new(
            self.writer.start_batch(),
            self.chunks_to_retry(log.clock.passed_time()),
        );
        for (index, partition) in log.partitions.ids().enumerate() {
            while !self.writer.needs_snapshot(partition) {
                let page = log
                    .request(
                        partition,
                        LogRequest::Read(position[index].clone(), LogFilter::Commits),
                    )
                    .await?;
                self.is_consumer_stale |= page.has_activity;
                let is_repaired = self.on_repair_time(partition, page.repaired_at, &snapshot_times);
                if page.has_gap || is_repaired {
                    tracing::warn!(backup = %self.config.name, %partition, "the log is missing changes that were not archived; taking a new snapshot");
                    self.writer.header_mut().needs_snapshot.insert(partition);
                    break;
                }
                copy.add(partition, &page.commits, progress).await?;
                position[index] = page.position;
                if copy.batch.is_full() {
                    let full =
                        std::mem::replace(&mut copy, LogCopy::new(self.writer.start_batch(), Vec::new()));
                    self.commit_log(full, &position, None, progress).await?;
                }
                if position[index].covers_all(&frontier.position[index]) {
                    break;
                } else if page.is_last {
                    log.replicas
                        .catch_up_with_region(PartitionScope::Partition(partition))
                        .await?;
                }
            }
            // Retain the log entries that will follow the snapshot.
            if self.writer.needs_snapshot(partition) {
                position[index] = frontier.position[index].clone();
                self.is_consumer_stale = true;
            }
        }
        self.commit_log(copy, &position, Some((started_at, &frontier)), progress)
            .await?;
        if self.is_consumer_stale {
            self.is_consumer_stale = false;
            let id = ConsumerId::Backup(self.config.name);
            let cursor = self.writer.header().cursor.clone();
            self.backups.iam.store_consumer(id, cursor, started_at).await?;
            Box::pin(location::record(&self.backups, &self.config)).await?;
        }
        self.backups
            .publish(self.config.name, Some(&self.writer.manifest));
        Ok(())
    }

    /// Records the time of a partition's last repair, and returns whether that repair is new.
    fn on_repair_time(
        &mut self,
        partition: PartitionId,
        repaired_at: WallTime,
        snapshot_times: &BTreeMap<PartitionId, WallTime>,
    ) -> bool {
        let repairs = &mut self.writer.state_mut().repaired_at;
        match repairs.insert(partition, repaired_at) {
            Some(known) => repaired_at != known && repaired_at != WallTime::default(),
            None => Some(&repaired_at) > snapshot_times.get(&partition),
        }
    }

    fn chunks_to_retry(&mut self, now: WallTime) -> Vec<Reference> {
        let missing = &mut self.writer.header_mut().missing_chunks;
        // An overflow entry may stand for recent chunks, so only a snapshot removes it.
        missing.retain(|(chunk, since)| chunk.is_overflow() || since.plus(self.config.retention) > now);
        let count = missing.len().min(RETRIES_PER_ROUND);
        missing.rotate_left(count);
        missing
            .iter()
            .rev()
            .take(count)
            .map(|(chunk, _)| *chunk)
            .filter(|chunk| !chunk.is_overflow())
            .collect()
    }

    /// Returns the partitions with an overflow entry, once half of the listed chunks have returned.
    /// An earlier snapshot would probably fail to read the other chunks too.
    fn overflows_to_retry(&self) -> Vec<PartitionId> {
        let missing = self.writer.header().missing_chunks.iter().map(|(chunk, _)| chunk);
        let (overflows, listed): (Vec<&Reference>, Vec<_>) = missing.partition(|chunk| chunk.is_overflow());
        if listed.len() > MISSING_MAX / 2 {
            return Vec::new();
        }
        overflows.iter().map(|overflow| overflow.partition).collect()
    }

    async fn commit_log(
        &mut self,
        LogCopy {
            mut batch,
            references,
            retries,
            from,
        }: LogCopy,
        position: &Position,
        round: Option<(WallTime, &RegionLogEnds)>,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        let retried = self.store_chunks(retries, progress).await?;
        let mut stored = self.store_chunks(references, progress).await?;
        // Earlier batches refer to the retried chunks, except for the contents of lists. A reference
        // to a lost chunk from each new batch would fail verification for another retention period.
        if !retried.recovered_lists.is_empty() {
            stored.merge(retried);
        }
        batch.add_references(&stored.hashes).await?;
        let header = self.writer.header_mut();
        header
            .missing_chunks
            .retain(|(chunk, _)| !stored.recovered_lists.contains(chunk));
        header.cursor.position.clone_from(position);
        if let Some((started_at, frontier)) = round.filter(|_| header.needs_snapshot.is_empty()) {
            self.add_restore_point(started_at, frontier);
        }
        if batch.is_empty() {
            self.writer.commit().await
        } else {
            self.writer
                .commit_batch(batch.finish(BatchKind::Log { from }).await?)
                .await
        }
    }

    /// Extends the restorable range after a round that has archived everything up to `frontier`.
    fn add_restore_point(&mut self, started_at: WallTime, frontier: &RegionLogEnds) {
        let drift = self.log.max_clock_drift;
        let Manifest { header, state, .. } = &mut self.writer.manifest;
        let horizon = Hlc::from_wall(started_at.plus(drift));
        let latest = frontier
            .latest
            .max(header.timeline.next_start().unwrap_or_default());
        // Times are shown, and therefore requested, in whole milliseconds.
        let time = WallTime::from_millis(started_at.as_millis());
        let round = Checkpoint { time, latest };
        header.timeline.limit(horizon.max(latest));
        // The writes of an unreachable region join these restore points when they arrive.
        let mut overdue = Hlc::from_wall(started_at.minus(CONFIRMATION_LAG_MAX + drift));
        inject_bug!(RestorePointsNeedAllRegions, overdue = Hlc::ZERO);
        header.timeline.resolve(frontier.resolved.max(overdue));
        if latest > horizon {
            header.timeline.resolve(latest);
            state.add_checkpoint(round);
        }
        state.confirmed = frontier.resolved;
        state.last_round = Some(round);
    }

    /// Commits the chunks that are not stored yet, and returns the hashes of all referenced chunks.
    pub(super) async fn store_chunks(
        &mut self,
        references: Vec<Reference>,
        progress: &JobProgressTracker,
    ) -> Result<StoredReferences, BackupError> {
        if references.is_empty() {
            return Ok(StoredReferences::default());
        }
        Box::pin(ChunkCopy::new(self, progress).run(references)).await
    }

    /// Adds a sealed snapshot with the version vector `vector` to the manifest, without committing.
    pub(super) fn add_snapshot(
        &mut self,
        mut batch: BackupBatch,
        vector: &VersionVector,
    ) -> Result<(), BackupError> {
        let BatchKind::Snapshot {
            partition, through, ..
        } = batch.kind
        else {
            return Err(unexpected_outcome());
        };
        let batches = &self.writer.manifest.batches;
        let previous_through = match bases_at(batches, END)
            .get(&partition)
            .map(|index| batches[*index].kind)
        {
            Some(BatchKind::Snapshot { through, .. }) => through,
            _ => Hlc::ZERO,
        };
        let header = self.writer.header_mut();
        // Snapshots of a partition are ordered, even if the partition was rolled back.
        let mut through = through.max(previous_through);
        let position: &mut VersionVector = &mut header.cursor.position[usize::from(partition.0)];
        let follows_gap = header.needs_snapshot.remove(&partition);
        if follows_gap {
            // The snapshot of a rolled-back partition must not replace that of existing restore points.
            through = through.max(
                header
                    .timeline
                    .newest()
                    .map_or(Hlc::ZERO, |newest| newest.plus(1)),
            );
            header.timeline.interrupt(through);
            position.clone_from(vector);
        }
        // After a rollback, the snapshot can be missing archived changes that return later.
        position.intersect(vector);
        self.is_consumer_stale |= follows_gap;
        batch.kind = BatchKind::Snapshot {
            partition,
            through,
            follows_gap,
        };
        self.writer.manifest.batches.push(batch);
        Ok(())
    }
}
