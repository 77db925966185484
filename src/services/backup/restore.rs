//! Restores a namespace into a live cluster, or a whole backup into a new cluster.
//!
//! Both kinds apply the data as new writes, so the destination can have any regions, nodes and
//! partition count. Nothing is written before all rows have been read and verified. A restore
//! continues after data that it cannot restore, and then fails with a list of that data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::restore::RestoreState;
use atoll_cluster::tables::iam::ERASURE_RECEIPTS;
use atoll_core::model::causality::session::Consistency;
use atoll_core::model::cluster::feature_level::FeatureLevel;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::namespace::NamespaceChange;
use atoll_core::model::objects::bucket::LIFECYCLE;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::access::Principal;
use atoll_core::model::services::feed::{Event, Selector};
use atoll_core::model::services::redaction::{ErasureId, ErasurePart, ErasureScope};
use atoll_core::model::time::hlc::{Hlc, WallTime};
use atoll_runtime::env::store::Store;
use atoll_runtime::wait::{RetryPolicy, wait_until};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::backup::chunks::ChunkReader;
use crate::backup::error::BackupError;
use crate::backup::image::{END, Image, ImageContents};
use crate::backup::jobs::BackupJobRecord;
use crate::backup::lost_objects::ObjectRepair;
use crate::backup::manifest::Manifest;
use crate::backup::outdated::check_current;
use crate::backup::placement::{self, PlacementPlan};
use crate::backup::reconcile::Reconciler;
use crate::backup::restore_point::{Cut, find_restore_point};
use crate::backup::service::BackupService;
use crate::backup::settings::{SettingsPlan, differences};
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;
use crate::redaction::ERASURE_JOBS;

/// Time for which a request is repeated before the whole job is retried.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePoint {
    /// All changes up to the last completed round of archiving.
    Newest,
    At(WallTime),
    /// Every archived change, including those after the newest restorable time.
    EndOfLog,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreScope {
    /// All namespaces with their settings, into an empty cluster.
    Cluster { skip_access_keys: bool },
    Namespace {
        source: Namespace,
        prefix: String,
        destination: Namespace,
    },
    /// The unreadable data of live objects, in one bucket or in all. Requires feature level 3.
    LostObjects {
        bucket: Option<Namespace>,
        prefix: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    pub scope: RestoreScope,
    pub point: RestorePoint,
    pub is_dry_run: bool,
    /// Keeps the rows that the backup does not have.
    pub keeps_extra: bool,
    /// Accepts a loss of data: a live restore may replace any row, and a new cluster opens even if
    /// data is missing.
    #[serde(rename = "skips_corrupt")]
    pub is_forced: bool,
    /// Whether the destination had no settings when the restore was requested.
    pub restores_settings: bool,
}

impl RestoreRequest {
    /// Checks that the destination can accept this restore.
    pub(super) async fn check_destination(&self, backups: &BackupService) -> Result<(), RequestError> {
        if matches!(self.scope, RestoreScope::LostObjects { .. })
            && backups.log.peers.levels.active() < FeatureLevel::V3
        {
            return Err(RequestError::Conflict(
                "--lost requires feature level 3: run `atoll upgrade finalize`, or restore each bucket \
                 without --lost, which also repairs its objects"
                    .to_owned(),
            ));
        }
        if !self.is_whole_cluster() {
            backups.jobs.iam.executor.confirm_restored().await?;
            return self
                .destination()
                .map_or(Ok(()), |name| placement::check_destination(backups, name));
        }
        if self.is_dry_run || backups.namespaces.restore.check_complete().is_err() {
            return Ok(());
        }
        match namespaces_with_data(backups).await?.first() {
            None => Ok(()),
            Some(name) => Err(RequestError::Conflict(format!(
                "a whole backup can only be restored into an empty cluster or placement, but there is \
                 data in {name}: nothing was changed; restore single namespaces instead"
            ))),
        }
    }

    pub(super) fn is_repeated_by(&self, other: &Self) -> bool {
        *self
            == Self {
                restores_settings: self.restores_settings,
                ..other.clone()
            }
    }

    /// Returns the only namespace that the restore changes, if there is only one.
    fn destination(&self) -> Option<&Namespace> {
        match &self.scope {
            RestoreScope::Namespace { destination, .. } => Some(destination),
            RestoreScope::LostObjects { bucket, .. } => bucket.as_ref(),
            RestoreScope::Cluster { .. } => None,
        }
    }

    /// Returns whether the operator has requested that live rows be deleted or overwritten. Only a
    /// rollback of a namespace to an explicit time implies that.
    pub(super) fn may_replace_rows(&self) -> bool {
        match &self.scope {
            RestoreScope::Namespace {
                source, destination, ..
            } => self.is_forced || (source == destination && matches!(self.point, RestorePoint::At(_))),
            RestoreScope::Cluster { .. } => true,
            RestoreScope::LostObjects { .. } => false,
        }
    }

    /// Returns `summary`, or fails if any data is missing.
    fn conclude(&self, progress: &JobProgressTracker, summary: String) -> Result<String, BackupError> {
        let Some(first) = progress.missing(1).pop() else {
            return Ok(summary);
        };
        let state = if self.is_dry_run {
            "nothing was changed, and a restore would be incomplete"
        } else if self.is_whole_cluster() && !self.is_forced {
            "the restore is incomplete, so data requests still fail: fix the cause and repeat the \
             command, or add --force to serve everything else"
        } else {
            "the restore is incomplete, but everything else was restored"
        };
        let count = progress.total("missing");
        Err(BackupError::Rejected(format!(
            "{state}; {count} missing, starting with {first}"
        )))
    }

    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        let destinations = [self.destination(), other.destination()];
        let are_disjoint = matches!(destinations, [Some(one), Some(another)] if one != another);
        !self.is_dry_run && !other.is_dry_run && !are_disjoint
    }

    pub(super) fn is_whole_cluster(&self) -> bool {
        matches!(self.scope, RestoreScope::Cluster { .. })
    }
}

pub(super) async fn namespaces_with_data(backups: &BackupService) -> Result<Vec<Namespace>, RequestError> {
    let action = Action::Read(Query::Namespaces(None));
    let usage = execute(backups, Principal::Store, &Namespace::system(), action)
        .await?
        .into_namespaces()?;
    let used = usage
        .into_iter()
        .filter(|(name, usage)| usage.has_data() && !name.is_system() && !name.is_whole_tenant());
    Ok(used.map(|(name, _)| name).collect())
}

async fn execute(
    backups: &BackupService,
    principal: Principal,
    namespace: &Namespace,
    action: Action,
) -> Result<QueryResult, RequestError> {
    let consistency = Some(Consistency::LocalQuorum);
    let request = Request {
        principal,
        consistency,
        timeout: RETRY_TIME,
        ..Request::new(namespace.clone(), action)
    };
    Box::pin(
        backups
            .objects
            .execute(request, &backups.admitter.admit_unlimited()?),
    )
    .await
}

/// Repeats an idempotent operation while the cluster is temporarily unable to execute it, and
/// reports the cause in `progress`.
pub(super) async fn retry<T, F: Future<Output = Result<T, BackupError>>>(
    progress: &JobProgressTracker,
    operation: impl Fn() -> F,
) -> Result<T, BackupError> {
    let deadline = Instant::now() + RETRY_TIME;
    let mut has_failed = false;
    let mut retrier = RetryPolicy::BACKGROUND.start();
    loop {
        match operation().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => {
                progress.set_retrying(Some(&error));
            }
            result => {
                if has_failed {
                    progress.set_retrying(None);
                }
                return result;
            }
        }
        has_failed = true;
        retrier.pause().await;
    }
}

/// A running restore.
pub(super) struct Restore<'a> {
    pub(super) backups: &'a BackupService,
    pub(super) request: &'a RestoreRequest,
    pub(super) progress: &'a JobProgressTracker,
    pub(super) image: Arc<Image>,
    pub(super) chunks: ChunkReader,
    /// The erasures since the restore point. Their keys are left unchanged.
    pub(super) erased: Vec<ErasureScope>,
    /// The settings at the restore point.
    pub(super) settings: NamespaceCatalog,
}

impl<'a> Restore<'a> {
    /// Executes a restore job, and returns its summary.
    pub(super) async fn run(
        backups: &'a BackupService,
        job: &BackupJobRecord,
        request: &'a RestoreRequest,
        target: &Target,
        progress: &'a JobProgressTracker,
    ) -> Result<String, BackupError> {
        if let RestoreScope::LostObjects { bucket, prefix } = &request.scope {
            let chunks = &ChunkReader::load(target, &Manifest::load(target).await?).await?;
            let repair = ObjectRepair {
                backups,
                chunks,
                progress,
                is_dry_run: request.is_dry_run,
            };
            let summary = Box::pin(repair.run(bucket.as_ref(), prefix)).await?;
            return request.conclude(progress, format!("{summary} in {}", job.region));
        }
        let (manifest, cut) = find_restore_point(backups, job, request.point, target, progress).await?;
        if request.is_whole_cluster() && request.point == RestorePoint::Newest {
            Box::pin(check_current(backups, job, &manifest, progress)).await?;
        }
        let restore = Box::pin(Self::prepare(
            backups,
            request,
            (target, &manifest),
            &cut,
            progress,
        ))
        .await?;
        let state = &backups.namespaces.restore;
        // Clients may have written since an earlier attempt opened the cluster.
        if state.id() == job.id.0 && state.check_complete().is_ok() {
            restore.move_homes(&restore.reconcilers().await?).await;
            if request.is_forced {
                return Err(BackupError::Rejected(
                    "the restore has finished, but its report was lost: list any missing data with \
                     `atoll backup restore --all --dry-run`"
                        .to_owned(),
                ));
            }
            return Ok("restored the cluster".to_owned());
        }
        let is_own = backups.config(job.backup)?.region.is_some() && backups.has_written(&manifest);
        if request.is_whole_cluster() && !request.is_forced && restore.is_unexpectedly_empty(is_own) {
            return Err(BackupError::Rejected(format!(
                "backup {} has no data at that time, so nothing was changed: use the backup of the lost \
                 cluster, or pass --force if it was empty",
                job.backup
            )));
        }
        Box::pin(restore.check_and_apply(job)).await?;
        let point = cut.description;
        let summary = if request.is_dry_run {
            format!("nothing was changed; compared with the state at {point}")
        } else {
            format!("restored the state at {point}")
        };
        request.conclude(progress, summary)
    }

    /// Returns whether the backup appears to be that of a new cluster instead of the lost cluster.
    /// A placement can be empty, and the global engine can have only bindings.
    fn is_unexpectedly_empty(&self, is_own: bool) -> bool {
        let has_settings = !self.settings.bindings.all().is_empty()
            || self.settings.configured().iter().any(|name| !name.is_system());
        let may_be_empty = !is_own && (has_settings || self.backups.scope.placement.is_some());
        !may_be_empty && self.progress.total("missing") == 0 && self.image.namespaces.lock().is_empty()
    }

    async fn check_and_apply(&self, job: &BackupJobRecord) -> Result<(), BackupError> {
        let reconcilers = self.reconcilers().await?;
        let keys = self.access_keys().await?;
        let placements = PlacementPlan::new(self).await?;
        if self.request.is_whole_cluster() {
            self.report_omitted_records().await?;
        }
        self.progress
            .start("checking the live data", reconcilers.len() as u64);
        let mut total = 0;
        for reconciler in &reconcilers {
            total += Box::pin(reconciler.check()).await?;
        }
        let mut claimed = Vec::new();
        for reconciler in reconcilers {
            if Box::pin(placement::claim(&reconciler)).await? {
                claimed.push(reconciler);
            }
        }
        let is_dry_run = self.request.is_dry_run;
        self.progress
            .start(if is_dry_run { "comparing" } else { "restoring" }, total);
        match Box::pin(self.apply(job, &claimed, keys, &placements)).await {
            Err(error) if !error.is_transient() && !is_dry_run => Err(BackupError::Rejected(format!(
                "the restore is incomplete, and repeating the command continues it: {error}"
            ))),
            applied => applied,
        }
    }

    async fn prepare(
        backups: &'a BackupService,
        request: &'a RestoreRequest,
        source: (&Target, &Manifest),
        &Cut { at, archived, .. }: &Cut,
        progress: &'a JobProgressTracker,
    ) -> Result<Self, BackupError> {
        let scratch = backups.scratch_space();
        let mut erased = Vec::new();
        for database in &backups.erasure_databases {
            erased.extend(
                database
                    .run(move |store| erasures_after(store, archived))
                    .await??,
            );
        }
        let latest = Image::build(source, END, ImageContents::Nothing, scratch, progress).await?;
        // Damage after the restore point does not make the restore incomplete.
        if let Err(error) = latest.check_intact() {
            progress.warn(&format!(
                "later erasures could not be read, so repeat them: {error}"
            ));
        }
        erased.extend(
            latest
                .run(move |image| erasures_after(&image.store, archived))
                .await?,
        );
        let recorded = latest
            .run(|image| erasures_after(&image.store, Hlc::default()))
            .await?;
        drop(latest);
        let contents = match &request.scope {
            RestoreScope::Cluster { .. } => ImageContents::Everything,
            RestoreScope::LostObjects { .. } => ImageContents::Nothing,
            RestoreScope::Namespace { source, prefix, .. } => {
                ImageContents::Namespace(source.clone(), prefix.clone())
            }
        };
        let image = Image::build(source, at, contents, scratch, progress).await?;
        image.report_damage(progress);
        let settings = image.run(Image::settings).await?;
        let resolved = at.min(source.1.header.timeline.newest().unwrap_or_default());
        let erased = image
            .run(move |image| {
                let mut scopes = not_reflected(&image.store, erased, resolved)?;
                // A slow clock can date an erasure before a restore point that precedes its receipt.
                scopes.extend(not_reflected(&image.store, recorded, END)?);
                Ok(scopes)
            })
            .await?;
        let chunks = ChunkReader::load(source.0, source.1).await?;
        Ok(Self {
            backups,
            request,
            progress,
            image,
            chunks,
            erased,
            settings,
        })
    }

    /// Returns one reconciler for each namespace in the scope.
    async fn reconcilers(&self) -> Result<Vec<Reconciler<'_>>, BackupError> {
        let reconciler = |source: &Namespace, prefix: &str, destination: &Namespace| Reconciler {
            restore: self,
            source: Selector {
                namespace: self.settings.stored_name(source),
                prefix: prefix.to_owned(),
                record_type: None,
            },
            destination: destination.clone(),
        };
        let stored = self.image.namespaces.lock().clone();
        if let RestoreScope::Namespace {
            source,
            prefix,
            destination,
        } = &self.request.scope
        {
            // A misspelled name must not empty the destination.
            let is_known = stored.contains(&self.settings.stored_name(source))
                || (prefix.is_empty() && self.settings.is_configured(source));
            if !is_known && self.progress.total("missing") > 0 {
                return Ok(Vec::new());
            }
            if !is_known {
                return Err(BackupError::Rejected(format!(
                    "the backup has nothing under {source}/{prefix} at that time, so nothing was changed: check the name and the time"
                )));
            }
            if self.settings.get(source).bucket.is_some() {
                Namespace::bucket(None, destination.unqualified_name())
                    .map_err(|error| BackupError::Rejected(format!("nothing was changed: {error}")))?;
            }
            return Ok(vec![reconciler(source, prefix, destination)]);
        }
        let mut names: BTreeSet<Namespace> = stored.iter().map(Namespace::without_generation).collect();
        names.extend(self.settings.configured());
        // An earlier attempt may have used another restore point.
        names.extend(namespaces_with_data(self.backups).await?);
        // Reverse order sets the quota of a tenant after its namespaces have been restored.
        Ok(names
            .iter()
            .rev()
            .filter(|name| !name.is_system())
            .map(|name| reconciler(name, "", name))
            .collect())
    }

    async fn apply(
        &self,
        job: &BackupJobRecord,
        reconcilers: &[Reconciler<'_>],
        keys: Vec<Event>,
        placements: &PlacementPlan,
    ) -> Result<(), BackupError> {
        let iam = &self.backups.jobs.iam;
        let closes_cluster = self.request.is_whole_cluster() && !self.request.is_dry_run;
        if closes_cluster {
            // Clients may have written since the request.
            self.request.check_destination(self.backups).await?;
            iam.write(RestoreState::write(job.id.0, true)).await?;
            self.wait_for_replication().await?;
            self.restore_handlers().await?;
        }
        self.restore_kms_keys(reconcilers).await?;
        for reconciler in reconcilers {
            let plan = self.settings_plan(reconciler, job);
            let [mut before, after] = plan.changes();
            self.provide_handler(reconciler, &mut before).await?;
            self.configure(&reconciler.destination, before).await?;
            if !reconciler.destination.is_whole_tenant() {
                reconciler.run().await?;
            }
            self.configure(&reconciler.destination, after).await?;
            self.report_settings(&plan);
        }
        if !closes_cluster {
            self.move_homes(reconcilers).await;
            return Ok(());
        }
        Box::pin(self.restore_tenants()).await?;
        Box::pin(placements.apply(self)).await?;
        for key in keys {
            self.restore_access_key(&key).await?;
        }
        self.progress
            .start("waiting for the other regions to receive the data", 0);
        self.wait_for_replication().await?;
        // An open cluster would report the missing data as nonexistent.
        if self.progress.total("missing") == 0 || self.request.is_forced {
            iam.write(RestoreState::write(job.id.0, false)).await?;
            self.move_homes(reconcilers).await;
            self.wait_for_replication().await?;
        }
        Ok(())
    }

    fn settings_plan<'r>(&self, reconciler: &'r Reconciler<'_>, job: &BackupJobRecord) -> SettingsPlan<'r> {
        let source = reconciler.source.namespace.without_generation();
        SettingsPlan {
            destination: &reconciler.destination,
            wanted: self.settings.get(&source),
            live: self.backups.namespaces.get(&reconciler.destination),
            replaces_settings: self.request.restores_settings && self.settings.is_configured(&source),
            region: self.backups.log.identity.region,
            bucket_id: job.id.0,
            global_bucket_names: self.backups.global_bucket_names,
            source,
        }
    }

    /// Warns about the settings that differ from the backup, or that can remove restored data.
    fn report_settings(&self, plan: &SettingsPlan<'_>) {
        let destination = plan.destination;
        let warn = |name: &Namespace, omitted: Vec<String>| {
            if !omitted.is_empty() {
                let omitted = omitted.join(", ");
                self.progress.warn(&format!(
                    "settings of {name} differ from the backup and are not restored: {omitted}"
                ));
            }
        };
        warn(destination, plan.omitted());
        if self.request.is_whole_cluster() {
            return;
        }
        let is_in_place = plan.source == *destination;
        if is_in_place
            && self.backups.scope.placement.is_none()
            && let Some(tenant) = destination.whole_tenant()
        {
            let live = &self.backups.namespaces;
            let mut omitted = differences(&self.settings.get(&tenant), &live.get(&tenant));
            if self.settings.bindings.allowed(destination) != live.bindings.allowed(destination) {
                omitted.push("placements".to_owned());
            }
            warn(&tenant, omitted);
        }
        let bucket = plan
            .live
            .bucket
            .as_ref()
            .or(plan.wanted.bucket.as_ref().filter(|_| is_in_place));
        if bucket.is_some_and(|bucket| bucket.documents.contains_key(LIFECYCLE)) {
            self.progress.warn(&format!(
                "the lifecycle rules of {destination} can expire restored versions, which keep their age"
            ));
        }
    }

    async fn configure(&self, namespace: &Namespace, change: NamespaceChange) -> Result<(), RequestError> {
        if self.request.is_dry_run || change == NamespaceChange::default() {
            return Ok(());
        }
        execute(
            self.backups,
            Principal::Operator,
            namespace,
            Action::Configure(change, None),
        )
        .await
        .map(drop)
    }

    /// Moves each restored home to the region of the same name, if this cluster has one.
    async fn move_homes(&self, reconcilers: &[Reconciler<'_>]) {
        if !self.request.restores_settings {
            return;
        }
        let log = &self.backups.log;
        for reconciler in reconcilers {
            let namespace = &reconciler.destination;
            let home = self.settings.get(&reconciler.source.namespace).home_region;
            let home = home.filter(|home| *home != log.identity.region && log.peers.list().is_voter(home));
            if let Some(home) =
                home.filter(|home| !self.backups.placement_admin.membership.is_reachable(home))
            {
                self.progress.warn(&format!(
                    "the home of {namespace} was not moved to {home}, which is unreachable"
                ));
                continue;
            }
            let change = NamespaceChange {
                home_region: home.map(Some),
                ..NamespaceChange::default()
            };
            if let Err(error) = self.configure(namespace, change).await {
                self.progress
                    .warn(&format!("the home region of {namespace} was not moved: {error}"));
            }
        }
    }

    /// Waits until all other regions have the writes so far.
    async fn wait_for_replication(&self) -> Result<(), RequestError> {
        let log = &self.backups.log;
        for (partition, written) in log.partitions.ids().zip(log.frontier().await?.position) {
            let is_replicated = || {
                let mut voters = log.peers.voters().iter();
                voters.all(|peer| peer.watermark(partition).covers_all(&written))
            };
            wait_until(|| log.peers.subscribe_to_watermarks(), is_replicated).await;
        }
        Ok(())
    }

    /// Executes a read or write in the destination.
    pub(super) async fn execute(
        &self,
        namespace: &Namespace,
        action: Action,
    ) -> Result<QueryResult, RequestError> {
        // A full restore closes the cluster to every principal except `Store`. A live restore needs
        // `Operator`, because requests from `Store` are never forwarded to a home region.
        let principal = if self.request.is_whole_cluster() {
            Principal::Store
        } else {
            Principal::Operator
        };
        execute(self.backups, principal, namespace, action).await
    }
}

/// Returns the scopes of the erasures that had not completed at `at`.
fn erasures_after(store: &dyn Store, at: Hlc) -> Result<Vec<(ErasureId, ErasureScope)>, BackupError> {
    let parts = ERASURE_JOBS.all(store)?;
    let scopes = parts.into_iter().filter_map(|(id, part)| match part {
        ErasurePart::Job(job) if job.is_repeat() => None,
        ErasurePart::Receipt(receipt) if receipt.job.is_repeat() => None,
        ErasurePart::Job(job) => Some((id, job.scope)),
        ErasurePart::Receipt(receipt)
            if receipt
                .regions
                .values()
                .any(|completed_at| *completed_at > at.wall()) =>
        {
            Some((id, receipt.job.scope))
        }
        _ => None,
    });
    Ok(scopes.collect())
}

/// Omits the erasures whose receipt an image had by `resolved`. A fast clock may have dated such a
/// receipt, but the keys in the image were written after the erasure.
fn not_reflected(
    store: &dyn Store,
    erasures: Vec<(ErasureId, ErasureScope)>,
    resolved: Hlc,
) -> Result<Vec<ErasureScope>, BackupError> {
    let mut scopes = Vec::new();
    for (id, scope) in erasures {
        let receipt = ERASURE_RECEIPTS.record(&id).row(store)?;
        let is_reflected = receipt.is_some_and(|row| {
            row.versions()
                .iter()
                .any(|stored| stored.version().hlc <= resolved)
        });
        if !is_reflected {
            scopes.push(scope);
        }
    }
    Ok(scopes)
}
