//! Accepts backup jobs, and runs the workers that archive on a schedule and execute jobs.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::HumanBytes;
use tokio::time::{Instant, sleep};

use crate::backup::archiver::Archiver;
use crate::backup::error::BackupError;
use crate::backup::jobs::{Job, JobKind, Jobs, Progress};
use crate::backup::manifest::Manifest;
use crate::backup::placement::check_source;
use crate::backup::prune::prune;
use crate::backup::restore::{Restore, RestoreScope};
use crate::backup::target::Target;
use crate::backup::verify::verify;
use crate::catalog::access::AccessCatalog;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::scope::EngineScope;
use crate::config::BackupConfig;
use crate::coordinator::admitter::Admitter;
use crate::coordinator::kms_keys::KmsKeys;
use crate::coordinator::merge_handlers::MergeHandlers;
use crate::coordinator::placements::PlacementRouter;
use crate::coordinator::region_log::RegionLog;
use crate::model::binding::location_name;
use crate::model::errors::RegionError;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{BackupName, Namespace};
use crate::model::partitioning::SYSTEM_PARTITION;
use crate::model::placement::PlacementName;
use crate::model::region_list::MemberState;
use crate::objects::Objects;
use crate::peers::fetch_rows::RowFetcher;
use crate::ports::clock::{Clock as _, format_wall_time};
use crate::region::RaftHandles;
use crate::storage::Database;
use crate::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use crate::telemetry::counts::NodeCounters;

/// Interval between checks for jobs and for leadership.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum delay before a failed round of archiving is repeated.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum interval between automatic prunes.
const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Time for which `atoll backup create` waits for the other regions' timestamps to be resolved.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The configured backups.
pub(crate) struct Backups {
    /// The backups of all engines.
    pub(crate) configs: Vec<BackupConfig>,
    pub(crate) scope: EngineScope,
    pub(crate) placements: Arc<PlacementRouter>,
    /// The global engine's database. `None` in the global engine itself.
    pub(crate) global_database: Option<Database>,
    /// Directory for staged batches and restore images.
    pub(crate) scratch: PathBuf,
    pub(crate) disk_reserve_bytes: u64,
    pub(crate) global_bucket_names: bool,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) access: Arc<AccessCatalog>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) log: Arc<RegionLog>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) merge_handlers: Arc<MergeHandlers>,
    pub(crate) kms_keys: Arc<KmsKeys>,
    pub(crate) objects: Objects,
    pub(crate) fetcher: RowFetcher,
    /// `None` in a single-node region.
    pub(crate) raft: Option<RaftHandles>,
}

impl Backups {
    pub(crate) fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(POLL_INTERVAL);
        let is_own = |config: &BackupConfig| config.placement == self.scope.name();
        if self.configs.iter().any(is_own) {
            supervisor.spawn_periodic(Spec::new("jobs"), schedule, Arc::clone(self), Self::run_next_job);
        }
        for config in self.configs.iter().filter(|config| config.region.is_some()) {
            // The global engine reports every backup, so that a backup without an engine is stale.
            if is_own(config) || self.scope.placement.is_none() {
                self.publish(config.name, None);
            }
            if is_own(config) && config.region == Some(self.log.identity.region) {
                let (backups, config) = (Arc::clone(self), config.clone());
                supervisor.spawn_worker(Spec::new("archive").key(config.name), schedule, move || {
                    ArchiveWorker {
                        backups: Arc::clone(&backups),
                        config: config.clone(),
                        archiver: None,
                        archive_at: Instant::now(),
                        prune_at: Instant::now(),
                    }
                });
            }
        }
    }

    pub(crate) fn config(&self, name: BackupName) -> Result<&BackupConfig, RegionError> {
        let (found, node) = (
            self.configs.iter().find(|config| config.name == name),
            self.log.identity.node,
        );
        let config = found.ok_or_else(|| {
            RegionError::NotFound(format!(
                "the regions.toml of {node} has no backup {name}: see `atoll backup list`"
            ))
        })?;
        if config.placement == self.scope.name() {
            return Ok(config);
        }
        Err(RegionError::Conflict(
            self.misconfiguration(config).unwrap_or_else(|| {
                let placement = location_name(&config.placement);
                format!("backup {name} belongs to placement {placement}: select that placement, or none")
            }),
        ))
    }

    /// Returns the reason why a placement's backup cannot run. Placements change at runtime, so
    /// this cannot be checked when `regions.toml` is parsed.
    pub(crate) fn misconfiguration(&self, config: &BackupConfig) -> Option<String> {
        let (backup, name) = (config.name, config.placement?);
        if !self.placements.exists(name) {
            return Some(format!(
                "backup {backup} is configured for placement {name}, which does not exist: create it \
                 with `atoll placement create`, or correct regions.toml"
            ));
        }
        let region = config
            .region
            .filter(|region| !self.placements.regions(name).contains(region))?;
        Some(format!(
            "backup {backup} is not being written, because {region} is not an active region of \
             placement {name}: set its region to one from `atoll placement list`"
        ))
    }

    /// Returns the placements that no backup is being written for.
    pub(crate) fn uncovered_placements(&self) -> impl Iterator<Item = PlacementName> {
        let placements = self.scope.global_peers.list().placements().iter();
        let uncovered = placements.filter(|placement| {
            !self.configs.iter().any(|config| {
                config.placement == Some(placement.id.name)
                    && config.region.is_some_and(|region| placement.is_serving(&region))
            })
        });
        uncovered.map(|placement| placement.id.name)
    }

    /// Validates and records a job. A job that changes the backup runs in the region that writes the
    /// backup. Any other job runs in this region.
    pub(crate) async fn submit(&self, name: BackupName, mut kind: JobKind) -> Result<Job, RegionError> {
        let config = self.config(name)?;
        if let Some(reason) = self.misconfiguration(config).filter(|_| kind.changes_backup()) {
            return Err(RegionError::Conflict(reason));
        }
        self.log
            .replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
        let region = if kind.changes_backup() {
            config.region
        } else {
            Some(self.log.identity.region)
        };
        let region = region.ok_or_else(|| {
            RegionError::Conflict(format!(
                "backup {name} is configured as read_only, so it cannot be changed"
            ))
        })?;
        if self.log.peers.list().state(&region) != Some(MemberState::Active) {
            return Err(RegionError::Conflict(format!(
                "the job would run in {region}, which is not an active region: use another region"
            )));
        }
        if let JobKind::Restore(request) = &mut kind {
            request.check_destination(self).await?;
            request.restores_settings = match &request.scope {
                RestoreScope::Namespace { destination, .. } => !self.namespaces.is_configured(destination),
                RestoreScope::Cluster { .. } => true,
            };
        }
        self.jobs.submit(name, region, kind).await
    }

    /// Updates the metrics of a backup. `None` means that this node does not write it.
    pub(super) fn publish(&self, name: BackupName, manifest: Option<&Manifest>) {
        let (counts, header) = (
            self.counters.backups.get(name),
            manifest.map(|manifest| &manifest.header),
        );
        let newest = header
            .and_then(|header| header.timeline.newest())
            .unwrap_or_default();
        counts
            .restorable_through_ms
            .store(newest.wall().as_millis(), Ordering::Relaxed);
        counts
            .size_bytes
            .store(manifest.map_or(0, Manifest::size_bytes), Ordering::Relaxed);
        counts.missing_chunks.store(
            header.map_or(0, |header| header.missing_chunks.len() as u64),
            Ordering::Relaxed,
        );
    }

    fn is_leader(&self) -> bool {
        self.log.groups.leads(SYSTEM_PARTITION) && self.log.peers.local_state() == Some(MemberState::Active)
    }

    /// Runs the oldest restore or verification of this region.
    async fn run_next_job(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        if !self.is_leader() {
            return Ok(());
        }
        let mut pending = self.jobs.pending().map_err(external)?.into_iter();
        let Some(job) =
            pending.find(|job| job.region == self.log.identity.region && !job.kind.changes_backup())
        else {
            return Ok(());
        };
        let progress = &Progress::default();
        let operation = Box::pin(async {
            let target = Target::open(&self.config(job.backup)?.target).await?;
            check_source(&self, &Manifest::load(&target).await?)?;
            match &job.kind {
                JobKind::Restore(request) => Restore::run(&self, &job, request, &target, progress).await,
                _ => verify(&target, &self.scratch, progress).await,
            }
        });
        self.jobs
            .run(job.clone(), progress, operation)
            .await
            .map(drop)
            .map_err(external)
    }
}

/// Performs all changes to one backup, so that they never overlap.
struct ArchiveWorker {
    backups: Arc<Backups>,
    config: BackupConfig,
    /// `None` until the backup is opened, and after an operation has failed or was canceled.
    archiver: Option<Archiver>,
    archive_at: Instant,
    prune_at: Instant,
}

enum Step {
    /// Archives the log, and replaces the snapshots that were started before this time.
    Archive(WallTime),
    Prune {
        repack: bool,
    },
}

impl Worker for ArchiveWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let (backups, progress) = (Arc::clone(&self.backups), &Progress::default());
        if !backups.is_leader() || backups.namespaces.restore.check_complete().is_err() {
            (self.archiver, self.archive_at) = (None, Instant::now());
            backups.publish(self.config.name, None);
            activity.set_retry_pending(false);
            return Ok(Next::Scheduled);
        }
        let pending = self.pending_jobs()?;
        if let Some(job) = pending
            .iter()
            .find(|job| may_prune(&pending) || matches!(job.kind, JobKind::Create { .. }))
        {
            backups
                .jobs
                .run(job.clone(), progress, Box::pin(self.run_job(job, progress)))
                .await
                .map_err(external)?;
        }
        let now = Instant::now();
        if now < self.archive_at {
            return Ok(Next::Scheduled);
        }
        let snapshots_after = backups.log.clock.now().minus(self.config.snapshot_interval);
        let mut result = self
            .step(Step::Archive(snapshots_after), progress)
            .await
            .map(drop);
        let is_restorable = self.newest().is_some();
        self.archive_at = match &result {
            Ok(()) if is_restorable => now + self.config.interval,
            Ok(()) => Instant::now() + self.config.interval.min(Duration::from_secs(2)),
            Err(_) => Instant::now() + self.config.interval.min(RETRY_DELAY_MAX),
        };
        // Prune after a failure too, because the target may be full.
        if now >= self.prune_at && may_prune(&self.pending_jobs()?) {
            self.prune_at = now + PRUNE_INTERVAL_MAX.min(self.config.retention / 4);
            result = result.and(self.step(Step::Prune { repack: false }, progress).await.map(drop));
        }
        activity.set_retry_pending(result.is_err());
        result.map(|()| Next::Scheduled).map_err(external)
    }
}

/// A prune could delete files that a restore or a verification is about to read.
fn may_prune(pending: &[Job]) -> bool {
    pending.iter().all(|job| job.kind.changes_backup())
}

impl ArchiveWorker {
    fn pending_jobs(&self) -> Result<Vec<Job>, Failure> {
        let mut pending = self.backups.jobs.pending().map_err(external)?;
        let regions = self.backups.log.peers.list();
        pending.retain(|job| job.backup == self.config.name && regions.is_voter(&job.region));
        Ok(pending)
    }

    /// Returns the reason why the backup is not complete through `needed`.
    fn obstacle(&self, needed: Hlc) -> Option<String> {
        if self.newest() < Some(needed) {
            return Some(
                "the changes in this region were archived, but the present is not a restore point, \
                 because another region is unreachable or lagging: see `atoll status`"
                    .to_owned(),
            );
        }
        let missing = self
            .archiver
            .as_ref()?
            .writer
            .manifest
            .header
            .missing_chunks
            .len();
        (missing > 0).then(|| {
            format!(
                "all changes were archived, but no reachable node has {missing} of their chunks, so some \
                 objects are not restorable: see `atoll status`"
            )
        })
    }

    fn newest(&self) -> Option<Hlc> {
        self.archiver.as_ref()?.writer.manifest.header.timeline.newest()
    }

    /// Executes a step, and returns the number of bytes by which it changed the size of the backup.
    async fn step(&mut self, step: Step, progress: &Progress) -> Result<u64, BackupError> {
        let (backups, config) = (&self.backups, &self.config);
        let mut archiver = match self.archiver.take() {
            Some(archiver) => archiver,
            None => Box::pin(Archiver::open(backups, config)).await?,
        };
        let size_before = archiver.writer.manifest.size_bytes();
        let result = match step {
            Step::Archive(snapshots_after) => Box::pin(archiver.run(snapshots_after, progress)).await,
            Step::Prune { repack } => {
                let cutoff = Hlc::from_wall(backups.log.clock.earlier_time().minus(config.retention));
                Box::pin(prune(
                    &mut archiver.writer,
                    &mut archiver.chunks,
                    cutoff,
                    repack,
                    progress,
                ))
                .await
            }
        };
        backups
            .counters
            .backups
            .get(config.name)
            .written_bytes
            .add(std::mem::take(&mut archiver.writer.written_bytes));
        if let Err(error) = result {
            archiver.writer.abandon().await;
            return Err(error);
        }
        Ok(self
            .archiver
            .insert(archiver)
            .writer
            .manifest
            .size_bytes()
            .abs_diff(size_before))
    }

    async fn run_job(&mut self, job: &Job, progress: &Progress) -> Result<String, BackupError> {
        if let JobKind::Prune { repack } = job.kind {
            progress.start("removing expired restore points", 0);
            return Ok(format!(
                "removed {}",
                HumanBytes(self.step(Step::Prune { repack }, progress).await?)
            ));
        }
        progress.start("archiving the log", 0);
        let mut added = 0;
        if job.kind == (JobKind::Create { snapshot: true }) {
            added += self.step(Step::Archive(job.requested_at), progress).await?;
        }
        // The restore point must follow the new snapshots, or a prune would keep the old ones.
        let latest = self.backups.log.frontier().await?.latest;
        let needed = latest.max(Hlc::from_wall(job.requested_at));
        added += self.step(Step::Archive(WallTime::default()), progress).await?;
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        while let Some(obstacle) = self.obstacle(needed) {
            progress.start("waiting for all regions to confirm their writes", 0);
            if Instant::now() >= deadline {
                return Err(BackupError::Rejected(obstacle));
            }
            sleep(POLL_INTERVAL).await;
            if self.backups.log.frontier().await?.resolved >= needed {
                added += self.step(Step::Archive(WallTime::default()), progress).await?;
            }
        }
        let through = format_wall_time(self.newest().unwrap_or_default().wall());
        Ok(format!(
            "added {}; restorable through {through}",
            HumanBytes(added)
        ))
    }
}
