//! The worker that archives, verifies, repairs and prunes one backup, and reports it to health.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::GroupTable;
use atoll_core::config::BackupConfig;
use atoll_core::inject_bug;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::services::backup::BatchKind;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_runtime::supervision::{Activity, Failure, Next, external};
use atoll_runtime::telemetry::NodeCounters;
use atoll_runtime::wait::RetryPolicy;
use indicatif::HumanBytes;
use tokio::time::Instant;

use crate::backup::archiver::{Archiver, Snapshots};
use crate::backup::claim::Claim;
use crate::backup::error::BackupError;
use crate::backup::jobs::{BackupJobRecord, JobKind};
use crate::backup::location;
use crate::backup::manifest::Manifest;
use crate::backup::prune::prune;
use crate::backup::repair;
use crate::backup::service::BackupService;
use crate::jobs::{JobProgressTracker, LeaderWorker};

/// Maximum delay before a failed round of archiving is repeated.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum interval between rounds while the backup has no current restore point.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(2);
/// Delay of a round that a sweep has requested. It limits the rate of such rounds.
const REQUEST_DELAY: Duration = Duration::from_secs(1);
/// Maximum interval between automatic prunes.
const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Time for which `atoll backup create` waits for the other regions' timestamps to be resolved.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of rounds between listings of the target, which is 10 minutes by default.
const ROUNDS_PER_LISTING: u32 = 20;
/// Size of a backup that adds a round between listings. It bounds the files listed per round to
/// about 7,000.
const LISTED_BYTES_PER_ROUND: u64 = 50_000_000_000;
/// Maximum time for which a verification delays jobs and archiving.
const VERIFY_SLICE: Duration = Duration::from_secs(2);
/// Maximum pause between slices. A slice that spans an outage or a suspension can last for hours.
const VERIFY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Number of consecutive failed rounds that health reports. A leader change can cause one.
const FAILURES_REPORTED: u32 = 2;

/// Performs all changes to one backup, so that they never overlap.
pub(super) struct ArchiveWorker {
    backups: Arc<BackupService>,
    config: BackupConfig,
    claim: Arc<Claim>,
    counters: Arc<NodeCounters>,
    /// `None` until the backup is opened, and after an operation has failed or was canceled.
    archiver: Option<Archiver>,
    archive_at: Instant,
    /// The last request for an early round that has been scheduled.
    request: Option<WallTime>,
    prune_at: Instant,
    list_at: Instant,
    verify_at: Instant,
    failures: u32,
}

#[derive(Clone, Copy)]
enum Step {
    /// Archives the log, and repairs any known damage.
    Archive(Snapshots),
    Prune {
        repack: bool,
    },
    CheckSizes,
    /// Continues the running verification, or starts a new one.
    Verify {
        restart: bool,
    },
}

/// An operation on the backup whose failure is reported to health.
#[derive(Clone, Copy, strum::Display)]
enum Duty {
    #[strum(to_string = "found at its target")]
    Find,
    #[strum(to_string = "written")]
    Write,
    #[strum(to_string = "verified")]
    Verify,
    #[strum(to_string = "pruned")]
    Prune,
}

impl LeaderWorker for ArchiveWorker {
    fn groups(&self) -> &GroupTable {
        &self.backups.groups
    }

    fn is_enabled(&self) -> bool {
        self.backups.is_active() && self.backups.check_restored().is_ok()
    }

    fn stand_by(&mut self, activity: &Activity) -> Next {
        self.close();
        activity.clear_retry_pending();
        Next::Scheduled
    }

    async fn lead(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let backups = Arc::clone(&self.backups);
        let progress = &JobProgressTracker::default();
        let pending = self.pending_jobs()?;
        if let Some(job) = pending
            .iter()
            .find(|job| may_prune(&pending) || matches!(job.kind, JobKind::Create { .. }))
        {
            let operation = Box::pin(self.run_job(job, progress));
            backups
                .jobs
                .run(job.clone(), progress, operation)
                .await
                .map_err(external)?;
        }
        let now = Instant::now();
        if now >= self.verify_at && self.is_verification_due() {
            let verified = self.step(Step::Verify { restart: false }, progress).await;
            // Verification takes about half of the time.
            self.verify_at = Instant::now() + now.elapsed().min(VERIFY_PAUSE_MAX);
            self.report(Duty::Verify, matches!(verified, Err(BackupError::Access { .. })));
            verified.map_err(external)?;
        }
        self.schedule_requested_round();
        if now < self.archive_at && !self.needs_repair() {
            return Ok(Next::Scheduled);
        }
        let mut result = self.step(Step::Archive(Snapshots::Due), progress).await;
        let is_restorable = self.manifest().is_some_and(has_restore_point);
        self.archive_at = match &result {
            Ok(_) if is_restorable => now + self.config.interval,
            Ok(_) => Instant::now() + self.config.interval.min(CATCH_UP_INTERVAL),
            Err(_) => Instant::now() + self.config.interval.min(RETRY_DELAY_MAX),
        };
        self.set_failures(match &result {
            // These errors have their own conditions.
            Ok(_) | Err(BackupError::NotOwner(_) | BackupError::Vanished { .. }) => 0,
            Err(_) => self.failures.saturating_add(1),
        });
        if now >= self.list_at && result.is_ok() {
            let rounds = self.manifest().map_or(0, Manifest::size_bytes) / LISTED_BYTES_PER_ROUND;
            self.list_at = now + self.config.interval * ROUNDS_PER_LISTING.max(rounds as u32);
            result = self.step(Step::CheckSizes, progress).await;
        }
        // Prune after a failure too, because the target may be full.
        if now >= self.prune_at && may_prune(&self.pending_jobs()?) {
            self.prune_at = now + PRUNE_INTERVAL_MAX.min(self.config.retention / 4);
            result = result.and(self.step(Step::Prune { repack: false }, progress).await);
        }
        activity.set_retry_pending(result.is_err());
        match result {
            Ok(_) => Ok(Next::Scheduled),
            Err(error) if error.is_target_failure() => Err(error.into()),
            Err(error) => Err(external(error)),
        }
    }
}

/// A prune could delete files that a restore or a verification is about to read.
fn may_prune(pending: &[BackupJobRecord]) -> bool {
    pending.iter().all(|job| job.kind.changes_backup())
}

/// Returns whether archiving extends a range of restore points.
fn has_restore_point(manifest: &Manifest) -> bool {
    manifest.header.timeline.next_start().is_none() && manifest.header.needs_snapshot.is_empty()
}

impl ArchiveWorker {
    pub(super) fn new(backups: &Arc<BackupService>, config: &BackupConfig) -> Self {
        let now = Instant::now();
        Self {
            backups: Arc::clone(backups),
            config: config.clone(),
            claim: backups.new_claim(config.name),
            counters: Arc::clone(&backups.counters),
            archiver: None,
            archive_at: now,
            request: None,
            prune_at: now,
            list_at: now,
            verify_at: now,
            failures: 0,
        }
    }

    /// Archives early if unarchived data fills a chunk budget on any node (decision 0135).
    fn schedule_requested_round(&mut self) {
        if let Ok(request) = self.backups.consumers.archive_request()
            && request != self.request
        {
            self.request = request;
            self.archive_at = self.archive_at.min(Instant::now() + REQUEST_DELAY);
        }
    }

    fn pending_jobs(&self) -> Result<Vec<BackupJobRecord>, Failure> {
        let mut pending = self.backups.jobs.pending().map_err(external)?;
        let regions = self.backups.peers.list();
        pending.retain(|job| job.backup == self.config.name && regions.is_voter(&job.region));
        Ok(pending)
    }

    fn manifest(&self) -> Option<&Manifest> {
        Some(&self.archiver.as_ref()?.writer.manifest)
    }

    fn needs_repair(&self) -> bool {
        self.manifest()
            .is_some_and(|manifest| manifest.state.needs_repair())
    }

    fn is_verifying(&self) -> bool {
        self.manifest()
            .is_some_and(|manifest| manifest.state.verify_next.is_some())
    }

    fn is_verification_due(&self) -> bool {
        let Some(archiver) = &self.archiver else {
            return false;
        };
        let verified_at = archiver.writer.state().verified_at;
        self.is_verifying() || verified_at.is_none_or(|at| archiver.is_due(at, archiver.verify_interval()))
    }

    /// Closes the backup and withdraws this node's reports about it.
    fn close(&mut self) {
        self.archiver = None;
        self.archive_at = Instant::now();
        self.clear_failure(Duty::Find);
        self.clear_failure(Duty::Write);
        self.clear_failure(Duty::Verify);
        self.clear_failure(Duty::Prune);
        self.failures = 0;
        self.backups.publish(self.config.name, None);
        self.backups.conditions.set_backup(self.config.name, None);
    }

    /// Records the outcome of a round of archiving.
    fn set_failures(&mut self, failures: u32) {
        let is_current = self.manifest().is_some_and(has_restore_point);
        self.backups
            .conditions
            .set_backup(self.config.name, Some(is_current));
        self.failures = failures;
        self.report(Duty::Write, failures >= FAILURES_REPORTED);
    }

    /// Reports to health whether the backup cannot be found, written, verified or pruned.
    fn report(&self, action: Duty, is_failing: bool) {
        let name = self.config.name;
        let condition = is_failing.then(|| Condition {
            subject: Subject::Backups,
            severity: Severity::AtRisk,
            summary: format!("backup {name} cannot be {action}"),
            remedy: match action {
                Duty::Find => format!(
                    "Mount or recover the target. If its files are permanently lost, start a new backup \
                     with `{}`.",
                    location::restart_command(&self.config)
                ),
                Duty::Write | Duty::Verify | Duty::Prune => {
                    "Fix the cause that `atoll worker list --errors` shows.".to_owned()
                }
            },
        });
        self.backups
            .conditions
            .set(&self.condition_key(action), condition);
    }

    fn clear_failure(&self, action: Duty) {
        self.backups.conditions.set(&self.condition_key(action), None);
    }

    fn condition_key(&self, action: Duty) -> String {
        format!("backup/{}/{action}", self.config.name)
    }

    /// Executes a step, and returns the number of bytes by which it changed the size of the backup.
    async fn step(&mut self, step: Step, progress: &JobProgressTracker) -> Result<u64, BackupError> {
        let mut archiver = match self.archiver.take() {
            Some(archiver) if archiver.writer.is_owner().await? => archiver,
            _ => {
                let opened = Box::pin(Archiver::open(&self.backups, &self.config, &self.claim)).await;
                // An access error does not show that the backup has returned, so the report stays
                // until the failed writes are reported.
                let is_inaccessible = matches!(opened, Err(BackupError::Access { .. }));
                if !is_inaccessible || self.failures >= FAILURES_REPORTED {
                    self.report(Duty::Find, matches!(opened, Err(BackupError::Vanished { .. })));
                }
                opened?
            }
        };
        let size_before = archiver.writer.manifest.size_bytes();
        let result = Box::pin(self.execute(&mut archiver, step, progress)).await;
        if matches!(step, Step::Prune { .. }) {
            // The disk can have space for the chunk index, but not for a prune's references.
            let has_no_space =
                matches!(&result, Err(error @ BackupError::ShareLost { .. }) if !error.is_transient());
            self.report(Duty::Prune, has_no_space);
        }
        let counts = self.counters.backups.get(self.config.name);
        counts
            .written_bytes
            .add(std::mem::take(&mut archiver.writer.written_bytes));
        if let Err(error) = result {
            archiver.writer.abandon().await;
            return Err(error);
        }
        let manifest = &self.archiver.insert(archiver).writer.manifest;
        self.backups.publish(self.config.name, Some(manifest));
        Ok(manifest.size_bytes().abs_diff(size_before))
    }

    async fn execute(
        &self,
        archiver: &mut Archiver,
        step: Step,
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        let manifest = &mut archiver.writer.manifest;
        match step {
            Step::Archive(_) if manifest.state.needs_repair() => {
                self.counters.backups.get(self.config.name).repairs.add(1);
                repair::repair(archiver, progress).await
            }
            Step::Archive(snapshots) => archiver.run(snapshots, progress).await,
            Step::CheckSizes => repair::check_sizes(archiver, progress).await,
            Step::Verify { restart } => {
                if restart || manifest.state.verify_next.is_none() {
                    repair::start_verification(manifest);
                    progress.start("verifying the existing files", manifest.size_bytes());
                }
                repair::verify_for(archiver, VERIFY_SLICE, progress).await
            }
            Step::Prune { repack } => {
                let tenure = self.claim.tenure(&archiver.writer.target).await?;
                let mut now = self.backups.clock.passed_time();
                inject_bug!(PruneByLocalClock, now = self.backups.clock.now());
                let batches = manifest
                    .batches
                    .iter()
                    .filter(|batch| batch.kind != BatchKind::Chunks);
                let oldest_age_ms = batches.map(|batch| now.millis_since(batch.id.created_at)).max();
                let retention =
                    manifest
                        .state
                        .retention(self.config.retention, tenure, oldest_age_ms.unwrap_or(0));
                prune(archiver, now.minus(retention), repack, progress).await
            }
        }
    }

    async fn run_job(
        &mut self,
        job: &BackupJobRecord,
        progress: &JobProgressTracker,
    ) -> Result<String, BackupError> {
        if let JobKind::Prune { repack } = job.kind {
            progress.start("removing expired restore points", 0);
            let mut removed = self.step(Step::Prune { repack }, progress).await?;
            if self.needs_repair() {
                self.verify(progress).await?;
                self.step(Step::Archive(Snapshots::Required), progress).await?;
                removed += self.step(Step::Prune { repack }, progress).await?;
            }
            return Ok(format!("removed {}{}", HumanBytes(removed), self.remarks()));
        }
        progress.start("archiving the log", 0);
        let requested_at = job.requested_at.max(self.backups.clock.earlier_time());
        let mut added = 0;
        if job.kind == (JobKind::Create { snapshot: true }) {
            self.verify(progress).await?;
            added += self.step(Step::Archive(Snapshots::All), progress).await?;
        } else {
            self.step(Step::CheckSizes, progress).await?;
        }
        // The restore point must follow the new snapshots, or a prune would keep the old ones.
        let latest = self.backups.log.frontier().await?.latest;
        let needed = latest.max(Hlc::from_wall(requested_at));
        added += self.archive_through(needed, progress).await?;
        self.set_failures(0);
        let through = format_wall_time(
            self.manifest()
                .and_then(Manifest::newest_time)
                .unwrap_or_default(),
        );
        Ok(format!(
            "added {}; restorable through {through}{}",
            HumanBytes(added),
            self.remarks()
        ))
    }

    /// Verifies all batches. Archives the log in between, because a verification can take hours.
    async fn verify(&mut self, progress: &JobProgressTracker) -> Result<(), BackupError> {
        self.step(Step::Verify { restart: true }, progress).await?;
        while self.is_verifying() {
            self.schedule_requested_round();
            if Instant::now() >= self.archive_at {
                self.archive_at = Instant::now() + self.config.interval;
                self.step(Step::Archive(Snapshots::Required), &JobProgressTracker::default())
                    .await?;
            }
            self.step(Step::Verify { restart: false }, progress).await?;
        }
        self.clear_failure(Duty::Verify);
        Ok(())
    }

    /// Archives until `needed` is a restore point with all its object data. Waits for the writes of
    /// all regions, unless a region is disconnected or [`RESOLVE_TIMEOUT`] passes.
    async fn archive_through(
        &mut self,
        mut needed: Hlc,
        progress: &JobProgressTracker,
    ) -> Result<u64, BackupError> {
        let mut added = self.step(Step::Archive(Snapshots::Required), progress).await?;
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        let peers = &Arc::clone(&self.backups.peers);
        let mut retrier = RetryPolicy::BACKGROUND.start();
        while let Some(manifest) = self.manifest() {
            // A clock that was fast when the job started may have been corrected since.
            let log = &self.backups.log;
            needed = needed.min(Hlc::from_wall(log.clock.now().plus(log.max_clock_drift)));
            let is_late = Instant::now() >= deadline;
            let regions = peers.list().entries().iter().map(|entry| entry.id);
            let connected = regions.filter(|id| !peers.connections(id).is_empty()).count();
            let is_covered = has_restore_point(manifest) && manifest.newest_time() >= Some(needed.wall());
            let is_down = connected < peers.voters().len() && manifest.unconfirmed_since().is_some();
            let is_settled = manifest.state.confirmed >= needed || is_down || is_late;
            let missing = manifest.header.missing_chunks.len();
            if is_covered && is_settled && missing == 0 {
                break;
            }
            if is_late {
                return Err(BackupError::Rejected(match missing {
                    0 => "the changes were archived, but the present is not a restore point yet: try again"
                        .to_owned(),
                    _ => format!(
                        "all changes were archived, but no reachable node has {missing} of their chunks, so some \
                         objects are not restorable: see `atoll status`"
                    ),
                }));
            }
            progress.start("waiting for all regions to confirm their writes", 0);
            retrier.pause().await;
            added += self.step(Step::Archive(Snapshots::Required), progress).await?;
        }
        Ok(added)
    }

    /// Returns the open problems of the backup, as a suffix for the result of a job.
    fn remarks(&self) -> String {
        let conditions = self
            .manifest()
            .map(|manifest| manifest.conditions(self.config.name))
            .into_iter()
            .flatten()
            .flatten();
        conditions
            .flat_map(|condition| ["; ".to_owned(), condition.summary])
            .collect()
    }
}
