//! Runs each import on the leader of its bucket's home region.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::GroupTable;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::bucket::IMPORTED;
use atoll_core::model::objects::import::BucketImport;
use atoll_core::model::{RequestError, limits};
use atoll_objects::delegation::TaskKind;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use atoll_runtime::wait::{RetryPolicy, wait_until};
use atoll_services::jobs::{JobState, LeaderWorker, OnLeader};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::s3::import::admin::{all_imports, progress_of, set_documents};
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::pass::{Pass, TRANSFER_PERMITS, is_transient};
use crate::s3::import::progress::{IMPORT_PROGRESS, ImportPhase, ImportProgress};
use crate::s3::import::source::{Source, SourceListing};
use crate::s3::state::S3Api;

/// Interval between checks for a change of leadership, and between updates of a progress record.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: RetryPolicy = RetryPolicy::exponential(Duration::from_millis(250), Duration::from_secs(10));
/// Number of buckets that are scanned concurrently. Each holds a few pages of its listing.
const CONCURRENT_BUCKETS_MAX: usize = 8;
/// Number of comparisons after which a run ends although the source keeps changing.
const VERIFICATIONS_MAX: u8 = 3;
/// By default, a run prunes at most one version per this number of versions in the source.
const VERSIONS_PER_DELETE: u64 = 10;
/// Default limit on the versions that a run prunes in a large bucket, where a rollback of the source
/// affects only a small share.
const DELETES_MAX: u64 = 100;
/// Timeout for one attempt to wait for a region.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the worker that runs the imports of an engine.
pub(crate) fn start(api: Arc<S3Api>, supervisor: &Supervisor) {
    supervisor.spawn_worker(Spec::new("imports"), Schedule::every(INTERVAL), move || {
        OnLeader(ImportWorker {
            api: Arc::clone(&api),
            imports: Vec::new(),
            runs: BTreeMap::new(),
            buckets: Arc::new(Semaphore::new(CONCURRENT_BUCKETS_MAX)),
            transfers: Arc::new(Semaphore::new(TRANSFER_PERMITS)),
        })
    });
}

struct ImportWorker {
    api: Arc<S3Api>,
    imports: Vec<(Namespace, BucketImport)>,
    /// The tasks of this node, by run ID.
    runs: BTreeMap<u64, AbortOnDropHandle<()>>,
    buckets: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
}

impl ImportWorker {
    fn is_responsible_for(&self, bucket: &Namespace) -> bool {
        let home = self.api.namespaces.read(bucket, |config| config.home_region);
        home.is_none_or(|home| home == self.api.identity.region)
    }

    /// Starts a task for each unfinished run, and stops all other tasks.
    fn assign_runs(&mut self) -> Result<(), RequestError> {
        let mut previous = std::mem::take(&mut self.runs);
        for (bucket, import) in &self.imports {
            let progress = progress_of(&self.api, bucket, import)?;
            if progress.state != JobState::Running || !self.is_responsible_for(bucket) {
                continue;
            }
            let task = previous.remove(&import.run_id).filter(|task| !task.is_finished());
            let task = task.unwrap_or_else(|| {
                let run = Run {
                    api: Arc::clone(&self.api),
                    bucket: bucket.clone(),
                    import: import.clone(),
                    progress: Arc::new(Mutex::new(progress)),
                    buckets: Arc::clone(&self.buckets),
                    transfers: Arc::clone(&self.transfers),
                };
                AbortOnDropHandle::new(tokio::spawn(run.execute()))
            });
            self.runs.insert(import.run_id, task);
        }
        Ok(())
    }

    async fn delete_obsolete_records(&self) -> Result<(), RequestError> {
        let context = &self.api.imports;
        let records = IMPORT_PROGRESS.all(context.store.as_ref())?;
        for record in records {
            let import = self
                .api
                .namespaces
                .read(&record.bucket, |config| config.bucket.as_ref()?.import());
            if import.is_none_or(|import| import.run_id != record.run_id)
                && self.is_responsible_for(&record.bucket)
            {
                context.iam.write(IMPORT_PROGRESS.delete(&record.run_id)).await?;
            }
        }
        Ok(())
    }
}

impl LeaderWorker for ImportWorker {
    fn groups(&self) -> &GroupTable {
        &self.api.groups
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        self.imports = all_imports(&self.api);
        let mut sources = self.api.imports.sources.lock();
        sources.retain(|run_id, _| self.imports.iter().any(|(_, import)| import.run_id == *run_id));
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.assign_runs()?;
        Box::pin(self.delete_obsolete_records()).await.map_err(external)?;
        Ok(Next::Scheduled)
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        self.runs.clear();
        Next::Scheduled
    }

    async fn notified(&mut self) {
        wait_until(
            || self.api.namespaces.subscribe(),
            || all_imports(&self.api) != self.imports,
        )
        .await;
    }
}

/// One run of an import on this node.
struct Run {
    api: Arc<S3Api>,
    bucket: Namespace,
    import: BucketImport,
    progress: Arc<Mutex<ImportProgress>>,
    buckets: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
}

impl Run {
    async fn execute(self) {
        tokio::select! {
            biased;
            () = Box::pin(self.run_phases()) => {}
            never = Box::pin(self.report_periodically()) => match never {},
        }
        let progress = self.progress.lock().clone();
        tracing::info!(bucket = %self.bucket, state = ?progress.state, counts = ?progress.counts, detail = %progress.message, "an import run ended");
        // If the write fails, the worker resumes the run from the previous record.
        self.report(&progress).await;
    }

    async fn report(&self, progress: &ImportProgress) -> bool {
        let write = IMPORT_PROGRESS.put(&progress.run_id, progress);
        Box::pin(self.api.imports.iam.write(write)).await.is_ok()
    }

    async fn report_periodically(&self) -> Infallible {
        let mut reported = None;
        loop {
            sleep(INTERVAL).await;
            let progress = self.progress.lock().clone();
            if reported.as_ref() != Some(&progress) && self.report(&progress).await {
                reported = Some(progress);
            }
        }
    }

    async fn run_phases(&self) {
        let mut retrier = RETRY.start();
        while self.progress.lock().state == JobState::Running {
            let copied = self.progress.lock().counts.copied;
            let Err(error) = self.run_phase().await else {
                continue;
            };
            self.on_error(&error);
            if self.progress.lock().counts.copied > copied {
                retrier = RETRY.start();
            }
            if is_transient(&error) {
                retrier.pause().await;
            }
        }
    }

    fn on_error(&self, error: &ImportError) {
        self.api.imports.counters.import_failures.increment();
        let BucketImport {
            endpoint,
            source_bucket,
            ..
        } = &self.import;
        let cause = match error {
            ImportError::Source(_) => {
                format!("cannot read the bucket {source_bucket} at {endpoint}: {error}")
            }
            _ => error.to_string(),
        };
        tracing::warn!(bucket = %self.bucket, %cause, "an import was interrupted");
        let mut progress = self.progress.lock();
        if is_transient(error) {
            progress.message = format!("retrying after an error: {cause}");
        } else {
            progress.state = JobState::Failed;
            progress.message = format!("{cause}; fix the cause, and repeat the import");
        }
    }

    async fn run_phase(&self) -> Result<(), ImportError> {
        let phase = self.progress.lock().phase;
        let verifications = match phase {
            ImportPhase::Copying => 0,
            ImportPhase::Verifying(number) => number,
            ImportPhase::Replicating => return Ok(Box::pin(self.complete()).await?),
        };
        let _permit = self.buckets.acquire().await;
        let level = Some(Consistency::LocalQuorum);
        let concurrency = self.api.imports.delegator.concurrency(TaskKind::ImportVersion);
        let pass = Arc::new(Pass {
            keys: Semaphore::new(concurrency.max(TRANSFER_PERMITS)),
            importer: Importer::open(&self.api, &self.bucket, self.import.clone(), level)?,
            progress: Arc::clone(&self.progress),
            transfers: Arc::clone(&self.transfers),
            phase,
        });
        tokio::select! {
            biased;
            result = pass.run() => result?,
            never = self.count_versions(pass.importer.source.as_ref()) => match never {},
        }
        let mut progress = self.progress.lock();
        progress.counts.total = Some(progress.counts.checked);
        let failed = progress.counts.failed;
        let extra = progress.counts.extra;
        let deletes = progress.counts.pruned + extra;
        let default_limit = DELETES_MAX.min(progress.counts.checked.div_ceil(VERSIONS_PER_DELETE));
        let limit = self.import.max_delete.unwrap_or(default_limit);
        if failed > 0 {
            progress.state = JobState::Failed;
            progress.message = format!(
                "{failed} of {} versions could not be imported: keep the source running, fix the \
                 causes, and repeat the import",
                progress.counts.checked
            );
        } else if self.import.prunes && extra > 0 && deletes > limit {
            let bucket = &self.bucket;
            progress.state = JobState::Failed;
            progress.message = format!(
                "the source no longer has {deletes} of the imported versions, and the limit for deletes \
                 is {limit}: if the source was emptied or rolled back, keep the copies with `atoll import \
                 cancel {bucket}`; otherwise run `atoll import repeat --prune --max-delete {deletes} {bucket}`"
            );
        } else if verifications == 0 || (progress.has_changes && verifications < VERIFICATIONS_MAX) {
            progress.start_pass(ImportPhase::Verifying(verifications + 1));
        } else {
            progress.phase = ImportPhase::Replicating;
        }
        Ok(())
    }

    /// Determines the total for progress reports. The pass reports any errors of the source.
    async fn count_versions(&self, source: &dyn Source) -> Infallible {
        // A short pass does not need a total.
        sleep(INTERVAL).await;
        let mut listing = SourceListing {
            prefix: String::new(),
            delimiter: String::new(),
            after: None,
            limit: limits::OBJECT_LISTING_MAX,
        };
        let mut total = 0;
        while self.progress.lock().counts.total.is_none() {
            let Ok(page) = source.list(&listing).await else {
                break;
            };
            total += page.versions.len() as u64;
            listing.after = page.next;
            self.progress.lock().counts.total = listing.after.is_none().then_some(total);
        }
        std::future::pending().await
    }

    /// Allows the import to be finished, once every region has the imported versions.
    async fn complete(&self) -> Result<(), RequestError> {
        let api = &self.api;
        let admission = api.admitter.admit_unlimited()?;
        let mut regions = BTreeSet::from_iter(api.regions.all());
        regions.extend(api.peers.shipping().map(|peer| peer.region()));
        for region in regions {
            let subrequests = api.executor.subrequests(&admission);
            Box::pin(
                api.regions
                    .catch_up_in(region, &self.bucket, REPLICATION_TIMEOUT, subrequests),
            )
            .await?;
        }
        set_documents(
            api,
            &self.bucket,
            vec![(IMPORTED, Some(self.import.run_id.to_string()))],
        )
        .await?;
        let mut progress = self.progress.lock();
        progress.state = JobState::Succeeded;
        let message = if progress.has_changes {
            "the source is still changing: repeat the import after the applications have switched to Atoll"
        } else if progress.counts.extra > 0 {
            "the source no longer has some imported versions: repeat the import with --prune to delete them"
        } else {
            "keep the source running until `atoll import finish`, which also resumes lifecycle rules"
        };
        message.clone_into(&mut progress.message);
        Ok(())
    }
}
