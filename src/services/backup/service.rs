//! Accepts backup jobs, and runs the workers that archive on a schedule and execute jobs.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{AccessCatalog, ConsumerCatalog, EngineScope};
use atoll_cluster::rpc::RowFetcher;
use atoll_cluster::state::{GroupTable, NodeIdentity, PeerRegions};
use atoll_coordinator::IamRecords;
use atoll_coordinator::cluster::RegionListManager;
use atoll_coordinator::namespaces::UnprotectedPlacement;
use atoll_coordinator::request::{Admitter, Executor};
use atoll_coordinator::routing::PlacementRouter;
use atoll_core::config::BackupConfig;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{BackupName, RegionId};
use atoll_core::model::namespaces::location_name;
use atoll_objects::Objects;
use atoll_objects::delegation::Delegator;
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::env::{ClusterClock, Entropy};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::Database;
use tokio::sync::Semaphore;

use crate::access::KmsKeys;
use crate::admin::PlacementAdmin;
use crate::backup::archiver::Archiver;
use crate::backup::claim::{Claim, Purpose};
use crate::backup::error::BackupError;
use crate::backup::image::ScratchSpace;
use crate::backup::io::BackupIo;
use crate::backup::jobs::{BackupJobRecord, JobKind, Jobs};
use crate::backup::manifest::Manifest;
use crate::backup::owned_cold::ColdClaim;
use crate::backup::placement::check_source;
use crate::backup::restore::Restore;
use crate::backup::restore_request::RestoreScope;
use crate::backup::sessions::BackupSessions;
use crate::backup::sites::Sites;
use crate::backup::target::Target;
use crate::backup::verify::verify_with;
use crate::backup::worker::ArchiveWorker;
use crate::cdc::RegionLog;
use crate::jobs::{JobProgressTracker, LeaderWorker, OnLeader, is_region_leader};
use crate::merge_handlers::MergeHandlers;

/// Interval between checks for jobs and for leadership.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks for placements that have come into use.
const GUARD_INTERVAL: Duration = Duration::from_millis(500);

/// The configured backups.
pub struct BackupService {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub entropy: Arc<dyn Entropy>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub iam: Arc<IamRecords>,
    pub executor: Arc<Executor>,
    pub membership: Arc<RegionListManager>,
    /// The backups of all engines.
    pub configs: Vec<BackupConfig>,
    pub scope: EngineScope,
    pub placements: Arc<PlacementRouter>,
    /// The stores whose erasures a restore must respect.
    pub(crate) erasure_databases: Vec<Database>,
    pub global_iam: Arc<IamRecords>,
    pub placement_admin: Arc<PlacementAdmin>,
    pub io: Arc<dyn BackupIo>,
    /// Directory for restore images.
    pub scratch: PathBuf,
    pub disk_reserve_bytes: u64,
    pub(crate) global_bucket_names: bool,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub(crate) consumers: Arc<ConsumerCatalog>,
    pub counters: Arc<NodeCounters>,
    pub log: Arc<RegionLog>,
    pub jobs: Arc<Jobs>,
    pub admitter: Arc<Admitter>,
    pub merge_handlers: Arc<MergeHandlers>,
    pub kms_keys: Arc<KmsKeys>,
    pub objects: Objects,
    pub delegator: Arc<Delegator>,
    /// Limits the objects that a restore transfers without delegating them.
    pub(crate) transfers: Semaphore,
    pub(crate) fetcher: RowFetcher,
    pub(crate) sessions: BackupSessions,
    pub conditions: Arc<Conditions>,
    pub sites: Arc<Sites>,
    /// `None` in a placement's engine, and in a region without a cold store.
    pub cold_claim: Option<ColdClaim>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
}

impl BackupService {
    pub fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(POLL_INTERVAL);
        let is_own = |config: &BackupConfig| config.placement == self.scope.name();
        if self.configs.iter().any(is_own) {
            let backups = Arc::clone(self);
            supervisor.spawn_worker(Spec::new("jobs"), schedule, move || {
                OnLeader(RestoreWorker {
                    backups: Arc::clone(&backups),
                })
            });
        }
        let weak = Arc::downgrade(self);
        self.conditions
            .add_probe(move || weak.upgrade()?.unrestored_condition());
        if !self.configs.is_empty() || self.scope.placement.is_some() {
            let schedule = Schedule::every(GUARD_INTERVAL);
            let backups = Arc::clone(self);
            supervisor.spawn_worker(Spec::new("restore-guard"), schedule, move || {
                OnLeader(RestoreGuardWorker {
                    backups: Arc::clone(&backups),
                })
            });
        }
        for config in self.configs.iter().filter(|config| config.region.is_some()) {
            // The global engine reports every backup, so that a backup without an engine is stale.
            if is_own(config) || self.scope.placement.is_none() {
                self.publish(config.name, None);
            }
            if is_own(config) && config.region == Some(self.identity.region) {
                let backups = Arc::clone(self);
                let config = config.clone();
                supervisor.spawn_worker(Spec::new("archive").key(config.name), schedule, move || {
                    OnLeader(ArchiveWorker::new(&backups, &config))
                });
            }
        }
    }

    pub fn config(&self, name: BackupName) -> Result<&BackupConfig, RequestError> {
        let found = self.configs.iter().find(|config| config.name == name);
        let node = self.identity.node;
        let config = found.ok_or_else(|| {
            RequestError::NotFound(format!(
                "the regions.toml of {node} has no backup {name}: see `atoll backup list`"
            ))
        })?;
        if config.placement == self.scope.name() {
            return Ok(config);
        }
        Err(RequestError::Conflict(
            self.misconfiguration(config).unwrap_or_else(|| {
                let placement = location_name(&config.placement);
                format!("backup {name} belongs to placement {placement}: select that placement, or none")
            }),
        ))
    }

    /// Returns the reason why a backup cannot run. Regions and placements change at runtime, so
    /// this cannot be checked when `regions.toml` is parsed.
    pub fn misconfiguration(&self, config: &BackupConfig) -> Option<String> {
        let backup = config.name;
        if let Some(region) = self.removed_writer(config) {
            return Some(format!(
                "backup {backup} is not being written, because region {region} was removed: set its \
                 region in regions.toml to one from `atoll region list`"
            ));
        }
        let name = config.placement?;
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

    /// Returns the region that should write a backup, if that region has left the cluster.
    pub(super) fn removed_writer(&self, config: &BackupConfig) -> Option<RegionId> {
        let region = config.region?;
        let state = self.scope.cluster_list().state(&region)?;
        (!state.is_linked()).then_some(region)
    }

    /// Returns the placements that no backup is being written for.
    pub fn uncovered_placements(&self) -> impl Iterator<Item = PlacementName> {
        let placements = self.scope.cluster_list().placements().iter();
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
    pub async fn submit(&self, name: BackupName, mut kind: JobKind) -> Result<BackupJobRecord, RequestError> {
        let config = self.config(name)?;
        if let Some(reason) = self.misconfiguration(config).filter(|_| kind.changes_backup()) {
            return Err(RequestError::Conflict(reason));
        }
        self.log.catch_up_with_system_records().await?;
        let region = if kind.changes_backup() {
            config.region
        } else {
            Some(self.identity.region)
        };
        let region = region.ok_or_else(|| {
            RequestError::Conflict(format!(
                "backup {name} is configured as read_only, so it cannot be changed"
            ))
        })?;
        if self.peers.list().state(&region) != Some(MemberState::Active) {
            return Err(RequestError::Conflict(format!(
                "the job would run in {region}, which is not an active region: use another region"
            )));
        }
        if let JobKind::Restore(request) = &mut kind {
            request.check_destination(self).await?;
            request.restores_settings = match &request.scope {
                RestoreScope::Namespace { destination, .. } => !self.namespaces.is_configured(destination),
                RestoreScope::Cluster { .. } => true,
                RestoreScope::LostObjects { .. } => false,
            };
        }
        self.jobs.submit(name, region, kind).await
    }

    pub(super) fn new_claim(&self, name: BackupName) -> Arc<Claim> {
        Claim::new(&self.sites, &self.groups, &self.conditions, Purpose::Backup(name))
    }

    /// Makes this cluster the owner of a backup's target, and starts a job that adds a restore point.
    pub async fn claim(&self, name: BackupName, is_forced: bool) -> Result<BackupJobRecord, RequestError> {
        let config = self.config(name)?;
        if config.region != Some(self.identity.region) {
            return Err(RequestError::Conflict(format!(
                "this region does not write backup {name}: use a node of the region that `atoll backup list` shows"
            )));
        }
        if is_forced {
            let (target, _) = Box::pin(Archiver::inspect(self, config)).await?;
            Box::pin(self.new_claim(name).take(&target, is_forced)).await?;
        }
        Box::pin(self.submit(name, JobKind::Create { snapshot: false })).await
    }

    /// Returns the directory for restore images, and the number of bytes to leave free. An image
    /// stops growing before the node has to reject writes.
    pub(super) fn scratch_space(&self) -> ScratchSpace<'_> {
        ScratchSpace {
            directory: &self.scratch,
            reserve_bytes: 2 * self.disk_reserve_bytes,
        }
    }

    /// Verifies a backup. If it is damaged and this cluster writes it, starts a job that repairs it.
    async fn verify(
        &self,
        name: BackupName,
        target: &Target,
        progress: &JobProgressTracker,
    ) -> Result<String, BackupError> {
        // Only the writing region must share a directory. Elsewhere, each node may have its own copy.
        let is_shared =
            target.local_path("").is_none() || self.config(name)?.region == Some(self.identity.region);
        let delegation = is_shared.then_some((self.delegator.as_ref(), name));
        let result = verify_with(delegation, target, self.scratch_space(), progress).await;
        if let Err(BackupError::Damaged(problems)) = &result
            && let Ok(job) = Box::pin(self.submit(name, JobKind::Create { snapshot: true })).await
        {
            return Err(BackupError::Damaged(format!(
                "{problems}\nstarted to copy the data that the cluster still has: see `atoll backup jobs {}`",
                self.scope.qualify(job.id)
            )));
        }
        result
    }

    /// Updates the metrics and the health conditions of a backup. `None` means that this node does not write it.
    pub(super) fn publish(&self, name: BackupName, manifest: Option<&Manifest>) {
        let counts = self.counters.backups.get(name);
        let header = manifest.map(|manifest| &manifest.header);
        let conditions = manifest
            .map(|manifest| manifest.conditions(name))
            .unwrap_or_default();
        for (index, condition) in conditions.into_iter().enumerate() {
            self.conditions.set(&format!("backup/{name}/{index}"), condition);
        }
        let damaged = manifest.map_or(0, |manifest| manifest.state.damaged.len());
        counts.damaged_batches.store(damaged as u64, Ordering::Relaxed);
        let verified_at = manifest
            .and_then(|manifest| manifest.state.verified_at)
            .unwrap_or_default();
        counts
            .verified_at_ms
            .store(verified_at.as_millis(), Ordering::Relaxed);
        let newest = manifest.and_then(Manifest::newest_time).unwrap_or_default();
        counts
            .restorable_through_ms
            .store(newest.as_millis(), Ordering::Relaxed);
        counts
            .size_bytes
            .store(manifest.map_or(0, Manifest::size_bytes), Ordering::Relaxed);
        counts.missing_chunks.store(
            header.map_or(0, |header| header.missing_chunks.len() as u64),
            Ordering::Relaxed,
        );
    }

    /// Returns whether this service belongs to the engine of a placement.
    pub(super) fn is_placed(&self) -> bool {
        self.scope.placement.is_some()
    }

    pub(super) fn is_leader(&self) -> bool {
        is_region_leader(&self.groups) && self.is_active()
    }

    /// Returns whether this region is an active member of the cluster.
    pub(super) fn is_active(&self) -> bool {
        self.peers.local_state() == Some(MemberState::Active)
    }

    /// Runs the oldest restore or verification of this region.
    async fn run_next_job(self: &Arc<Self>) -> Result<(), Failure> {
        let mut pending = self.jobs.pending().map_err(external)?.into_iter();
        let Some(job) = pending.find(|job| job.region == self.identity.region && !job.kind.changes_backup())
        else {
            return Ok(());
        };
        let progress = &JobProgressTracker::default();
        let operation = Box::pin(async {
            let target = Target::open(&self.io, &self.config(job.backup)?.target).await?;
            let manifest = Manifest::load(&target).await?;
            check_source(self, &manifest)?;
            let JobKind::Restore(request) = &job.kind else {
                return self.verify(job.backup, &target, progress).await;
            };
            let result = Restore::run(self, &job, request, &target, progress).await;
            if progress.has_missing() || result.as_ref().is_err_and(BackupError::is_corruption) {
                Box::pin(manifest.check_not_pruned(&target)).await?;
            }
            result
        });
        self.jobs
            .run(job.clone(), progress, operation)
            .await
            .map(drop)
            .map_err(external)
    }
}

/// Runs the jobs that only read a backup: restores and verifications.
struct RestoreWorker {
    backups: Arc<BackupService>,
}

impl LeaderWorker for RestoreWorker {
    fn groups(&self) -> &GroupTable {
        &self.backups.groups
    }

    fn is_enabled(&self) -> bool {
        self.backups.is_active()
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.backups.run_next_job().await?;
        Ok(Next::Scheduled)
    }
}

/// Reports missing backups, and protects the placements that have come into use.
struct RestoreGuardWorker {
    backups: Arc<BackupService>,
}

impl LeaderWorker for RestoreGuardWorker {
    fn groups(&self) -> &GroupTable {
        &self.backups.groups
    }

    fn is_enabled(&self) -> bool {
        self.backups.is_active()
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        self.backups.sessions.discard_abandoned();
        self.backups.report_uncovered_placements();
        self.backups.report_removed_writers();
        self.backups.confirm_closure().await;
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        if let Some(placement) = UnprotectedPlacement::find(&self.backups.executor) {
            placement.protect().await.map_err(external)?;
        }
        Ok(Next::Scheduled)
    }
}
