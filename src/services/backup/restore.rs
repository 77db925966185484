//! Restores a namespace into a live cluster, or a whole backup into a new cluster.
//!
//! Both kinds apply the data as new writes, so the destination can have any regions, nodes and
//! partition count. Nothing is written before all rows have been read and verified. A restore
//! continues after data that it cannot restore, and then fails with a list of that data.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::metadata::RestoreState;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::bucket::Bucket;
use atoll_core::model::request::Action;
use atoll_core::model::results::QueryResult;
use atoll_core::model::services::{ErasureScope, Event, Selector};
use atoll_core::model::time::WallTime;
use atoll_runtime::wait::wait_until;

use crate::backup::chunks::ChunkReader;
use crate::backup::erasures::KnownErasures;
use crate::backup::error::BackupError;
use crate::backup::image::{Image, ImageContents};
use crate::backup::jobs::BackupJobRecord;
use crate::backup::live_requests::{execute, namespaces_with_data};
use crate::backup::lost_objects::ObjectRepair;
use crate::backup::manifest::Manifest;
use crate::backup::outdated::check_current;
use crate::backup::placement::{self, PlacementPlan};
use crate::backup::reconcile::{Findings, Reconciler};
use crate::backup::restore_point::{Cut, find_restore_point};
use crate::backup::restore_request::{RestorePoint, RestoreRequest, RestoreScope};
use crate::backup::service::BackupService;
use crate::backup::settings::SettingsChanges;
use crate::backup::slices::{ImageSource, Slice};
use crate::backup::target::Target;
use crate::jobs::{JobId, JobProgressTracker};

/// A running restore.
pub(super) struct Restore<'a> {
    pub(super) backups: &'a BackupService,
    pub(super) request: &'a RestoreRequest,
    pub(super) progress: &'a JobProgressTracker,
    pub(super) job: JobId,
    /// The system records, and also the selected rows if there is only one slice.
    pub(super) image: Arc<Image>,
    source: Box<ImageSource<'a>>,
    slices: Vec<Slice>,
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
            let chunks =
                &ChunkReader::load(target, &Manifest::load(target).await?, backups.scratch_space()).await?;
            let repair = ObjectRepair {
                backups,
                chunks,
                progress,
                is_dry_run: request.is_dry_run,
            };
            let summary = Box::pin(repair.run(bucket.as_ref(), prefix)).await?;
            return request.conclude(progress, format!("{summary} in {}", job.region));
        }
        let (manifest, cut) = find_restore_point(backups, job, request, target, progress).await?;
        if request.is_whole_cluster() && request.point == RestorePoint::Newest {
            Box::pin(check_current(backups, job, &manifest, progress)).await?;
        }
        let restore = Box::pin(Self::prepare(
            backups, job.id, request, target, &manifest, &cut, progress,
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
        let may_be_empty = !is_own && (has_settings || self.backups.is_placed());
        !may_be_empty && !self.progress.has_missing() && self.image.namespaces.lock().is_empty()
    }

    /// Runs all checks that can reject the restore, and then writes the data.
    async fn check_and_apply(&self, job: &BackupJobRecord) -> Result<(), BackupError> {
        let reconcilers = self.reconcilers().await?;
        let keys = self.access_keys().await?;
        let placements = PlacementPlan::new(self).await?;
        if self.request.is_whole_cluster() {
            self.report_omitted_records().await?;
        }
        let checks = reconcilers.len() * self.slices.len();
        self.progress.start("checking the live data", checks as u64);
        let mut findings = vec![Findings::default(); reconcilers.len()];
        for slice in &self.slices {
            let image = self.image_of(slice).await?;
            for (reconciler, findings) in reconcilers.iter().zip(&mut findings) {
                Box::pin(reconciler.with_image(&image).check(findings)).await?;
            }
        }
        let mut total = 0;
        let mut replaced = 0;
        for (reconciler, findings) in reconcilers.iter().zip(&findings) {
            reconciler.check_replaced(findings)?;
            total += findings.bytes;
            replaced += findings.replaced;
        }
        let mut claimed = Vec::new();
        for (reconciler, findings) in reconcilers.into_iter().zip(&findings) {
            if Box::pin(placement::claim(&reconciler, findings)).await? {
                claimed.push(reconciler);
            }
        }
        let is_dry_run = self.request.is_dry_run;
        self.progress
            .start(if is_dry_run { "comparing" } else { "restoring" }, total);
        match Box::pin(self.apply(job, &claimed, replaced, keys, &placements)).await {
            Err(error) if !error.is_transient() && !is_dry_run => Err(BackupError::Rejected(format!(
                "the restore is incomplete, and repeating the command continues it: {error}"
            ))),
            applied => applied,
        }
    }

    /// Reads the rows, settings and erasures that the restore needs. Changes nothing.
    async fn prepare(
        backups: &'a BackupService,
        job: JobId,
        request: &'a RestoreRequest,
        target: &Target,
        manifest: &Manifest,
        cut: &Cut,
        progress: &'a JobProgressTracker,
    ) -> Result<Self, BackupError> {
        let erasures = KnownErasures::load(backups, target, manifest, cut.archived, progress).await?;
        let contents = match &request.scope {
            RestoreScope::Cluster { .. } => ImageContents::Everything,
            RestoreScope::LostObjects { .. } => ImageContents::Nothing,
            RestoreScope::Namespace { source, prefix, .. } => {
                ImageContents::Namespace(source.clone(), prefix.clone())
            }
        };
        let source = Box::new(ImageSource {
            target: target.clone(),
            manifest: cut.limit(manifest),
            at: cut.at,
            contents,
            scratch: backups.scratch_space(),
        });
        let (image, slices) = source.read_all(progress).await?;
        let settings = image.run(Image::settings).await?;
        let resolved = cut.at.min(manifest.header.timeline.newest().unwrap_or_default());
        let erased = image
            .run(move |image| erasures.not_reflected_in(image.store(), resolved))
            .await?;
        let chunks = ChunkReader::load(target, manifest, backups.scratch_space()).await?;
        Ok(Self {
            backups,
            request,
            progress,
            job,
            image,
            source,
            slices,
            chunks,
            erased,
            settings,
        })
    }

    /// Returns one reconciler for each namespace in the scope.
    async fn reconcilers(&self) -> Result<Vec<Reconciler<'_>>, BackupError> {
        let reconciler = |source: &Namespace, prefix: &str, destination: &Namespace| {
            let rows = Selector {
                namespace: self.settings.stored_name(source),
                prefix: prefix.to_owned(),
                record_type: None,
            };
            Reconciler::new(self, rows, destination.clone())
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
            if !is_known && self.progress.has_missing() {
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

    /// Writes the settings and the rows. A whole restore closes the cluster until they are complete.
    async fn apply(
        &self,
        job: &BackupJobRecord,
        reconcilers: &[Reconciler<'_>],
        replaced: usize,
        keys: Vec<Event>,
        placements: &PlacementPlan,
    ) -> Result<(), BackupError> {
        let iam = &self.backups.iam;
        let closes_cluster = self.request.is_whole_cluster() && !self.request.is_dry_run;
        if closes_cluster {
            // Clients may have written since the request.
            self.request.check_destination(self.backups).await?;
            iam.write(RestoreState::start(job.id.0)).await?;
            self.wait_for_replication().await?;
            self.restore_handlers().await?;
            inject_bug!(
                OpenBeforeRestore,
                iam.write(RestoreState::finish(job.id.0)).await?
            );
        }
        self.restore_kms_keys(reconcilers).await?;
        let mut plans = Vec::new();
        for reconciler in reconcilers {
            let plan = self.settings_plan(reconciler, job);
            let SettingsChanges { mut before, after } = plan.changes();
            self.provide_handler(reconciler, &mut before).await?;
            self.configure(&reconciler.destination, before).await?;
            plans.push((plan, after));
        }
        Box::pin(self.write_rows(reconcilers, replaced)).await?;
        for (plan, after) in plans {
            self.configure(plan.destination, after).await?;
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
        if !self.progress.has_missing() || self.request.is_forced {
            iam.write(RestoreState::finish(job.id.0)).await?;
            self.move_homes(reconcilers).await;
            self.wait_for_replication().await?;
        }
        Ok(())
    }

    /// Writes one slice at a time. `replaced` is the number of live rows that differed in the check.
    async fn write_rows(&self, reconcilers: &[Reconciler<'_>], replaced: usize) -> Result<(), BackupError> {
        let mut reconcilers = reconcilers.to_vec();
        reconcilers.retain(|reconciler| !reconciler.destination.is_whole_tenant());
        // Under a quota, the writes of one slice can depend on the deletes of a later slice.
        if self.is_sliced() && replaced > 0 && self.request.may_replace_rows() && !self.request.is_dry_run {
            for slice in &self.slices {
                let image = self.image_of(slice).await?;
                for reconciler in &reconcilers {
                    reconciler.with_image(&image).run_deletes().await?;
                }
            }
        }
        for slice in &self.slices {
            let image = self.image_of(slice).await?;
            for reconciler in &reconcilers {
                reconciler.with_image(&image).run().await?;
            }
        }
        Ok(())
    }

    pub(super) fn is_sliced(&self) -> bool {
        self.slices.len() > 1
    }

    async fn image_of(&self, slice: &Slice) -> Result<Arc<Image>, BackupError> {
        if self.is_sliced() {
            self.source.reread(slice).await
        } else {
            Ok(Arc::clone(&self.image))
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

    /// Returns the current configuration of a bucket in the destination.
    pub(super) fn live_bucket(&self, name: &Namespace) -> Option<Arc<Bucket>> {
        self.backups.namespaces.read(name, |live| live.bucket.clone())
    }

    /// Returns a time that has certainly passed, so that a fast clock does not omit expiring values.
    pub(super) fn now(&self) -> WallTime {
        self.backups.clock.passed_time()
    }

    /// Executes a read or write in the destination.
    pub(super) async fn execute(
        &self,
        namespace: &Namespace,
        action: Action,
    ) -> Result<QueryResult, RequestError> {
        execute(self.backups, self.request.principal(), namespace, action).await
    }
}
