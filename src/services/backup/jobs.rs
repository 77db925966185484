//! Backup operations that an operator has requested.
//!
//! A job is a replicated record, and the leader of the system partition in the job's region runs it.
//! Every operation is idempotent, so a new leader simply runs an unfinished job again.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::iam_values;
use atoll_cluster::metadata::scope::EngineScope;
use atoll_coordinator::iam::IamRecords;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::{BackupName, Namespace, RegionId};
use atoll_core::model::partitions::partitioning::SYSTEM_PARTITION;
use atoll_core::model::time::hlc::WallTime;
use atoll_runtime::env::clock::Clock as _;
use atoll_runtime::env::entropy::Entropy;
use derive_more::derive::Display;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::backup::error::BackupError;
use crate::backup::restore::RestoreRequest;
use crate::cdc::region_log::RegionLog;

const PENDING: &str = "backup-job:pending:";
const FINISHED: &str = "backup-job:finished:";
const MISSING: &str = "backup-job:missing:";
/// Number of entries in one record of a restore's missing data. An entry has up to about 2 KiB.
const MISSING_PAGE_ENTRIES: usize = 200;
/// Maximum number of listed entries of missing data, which every node stores.
const MISSING_MAX: usize = 100_000;
/// Time for which the result of a job is kept.
const RESULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Interval between updates of a running job's record.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const PENDING_MAX: usize = 32;

/// Identifies a job. IDs sort by the time of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{_0:016x}")]
pub struct JobId(pub(super) u64);

impl JobId {
    pub(super) fn requested_at(self) -> WallTime {
        WallTime::from_millis(self.0 >> 20)
    }
}

impl FromStr for JobId {
    type Err = RequestError;

    fn from_str(text: &str) -> Result<Self, RequestError> {
        let invalid = |_| RequestError::Invalid(format!("{text:?} is not a job ID: see `atoll backup jobs`"));
        u64::from_str_radix(text, 16).map(Self).map_err(invalid)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum JobKind {
    /// Archives all changes so far, and optionally takes new snapshots.
    Create {
        snapshot: bool,
    },
    Prune {
        repack: bool,
    },
    Verify,
    Restore(RestoreRequest),
}

impl JobKind {
    pub(super) fn changes_backup(&self) -> bool {
        matches!(self, Self::Create { .. } | Self::Prune { .. })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum JobState {
    Running,
    Succeeded,
    Failed,
    Canceled,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupJobRecord {
    pub id: JobId,
    pub backup: BackupName,
    pub region: RegionId,
    pub kind: JobKind,
    pub requested_at: WallTime,
    pub state: JobState,
    /// The result of a finished job, or the error after which a running job is retried.
    pub message: String,
    pub report: Report,
}

/// The progress of a job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub phase: String,
    /// Units of work in the current phase. The total is 0 if it is unknown.
    pub done: u64,
    pub total: u64,
    /// Bytes that the current phase has processed.
    pub bytes: u64,
    /// Time since the current phase started.
    pub elapsed: Duration,
    /// Numbers of rows, by what a restore did with them.
    pub rows: BTreeMap<String, u64>,
    /// The first few changes of a restore.
    pub examples: Vec<String>,
}

/// Collects the [`Report`] of a running operation, and the names of missing data with the reasons.
#[derive(Debug)]
pub struct JobProgressTracker {
    report: Mutex<(Report, Instant)>,
    missing: Mutex<BTreeMap<String, String>>,
    /// Replaces the job's message once the operation has repeated a failed step.
    retry_message: Mutex<Option<String>>,
}

impl Default for JobProgressTracker {
    fn default() -> Self {
        Self {
            report: Mutex::new((Report::default(), Instant::now())),
            missing: Mutex::default(),
            retry_message: Mutex::default(),
        }
    }
}

impl JobProgressTracker {
    pub(super) fn start(&self, phase: &str, total: u64) {
        let (report, started) = &mut *self.report.lock();
        (report.phase, report.done, report.total, report.bytes) = (phase.to_owned(), 0, total, 0);
        *started = Instant::now();
    }

    pub(super) fn advance(&self, done: u64) {
        self.report.lock().0.done += done;
    }

    pub(super) fn add_bytes(&self, bytes: u64) {
        self.report.lock().0.bytes += bytes;
    }

    /// Counts a row, and keeps the first few examples of each outcome.
    pub(super) fn count(&self, outcome: &str, example: impl FnOnce() -> Option<String>) {
        const EXAMPLES_MAX: u64 = 25;
        let report = &mut self.report.lock().0;
        let count = report.rows.entry(outcome.to_owned()).or_default();
        *count += 1;
        if *count <= EXAMPLES_MAX {
            report.examples.extend(example());
        }
    }

    /// Publishes the error after which a step is repeated. `None` reports that the step has ended.
    pub(super) fn set_retrying(&self, error: Option<&BackupError>) {
        *self.retry_message.lock() = Some(error.map(retry_message).unwrap_or_default());
    }

    pub(super) fn warn(&self, warning: &str) {
        self.count("warning", || Some(format!("warning: {warning}")));
    }

    /// Records data that a restore could not make readable.
    pub(super) fn add_missing(&self, name: String, reason: &impl ToString) {
        let mut missing = self.missing.lock();
        if missing.len() >= MISSING_MAX || missing.insert(name, reason.to_string()).is_none() {
            self.count("missing", || None);
        }
    }

    /// Returns the number of rows with an outcome.
    pub(super) fn total(&self, outcome: &str) -> u64 {
        self.report.lock().0.rows.get(outcome).copied().unwrap_or(0)
    }

    /// Describes up to `limit` entries of missing data.
    pub(super) fn missing(&self, limit: usize) -> Vec<String> {
        let missing = self.missing.lock();
        missing
            .iter()
            .take(limit)
            .map(|(name, reason)| format!("{name}: {reason}"))
            .collect()
    }

    pub fn report(&self) -> Report {
        let (report, started) = &*self.report.lock();
        Report {
            elapsed: started.elapsed(),
            ..report.clone()
        }
    }
}

fn retry_message(error: &BackupError) -> String {
    format!("retrying after an error: {error}")
}

/// Stores, lists and runs jobs.
pub struct Jobs {
    pub scope: EngineScope,
    pub entropy: Arc<dyn Entropy>,
    pub log: Arc<RegionLog>,
    pub iam: Arc<IamRecords>,
}

impl Jobs {
    /// Records a new job. Returns an unfinished job instead if it restores or verifies the same data,
    /// so that an interrupted command can simply be repeated.
    pub(super) async fn submit(
        &self,
        backup: BackupName,
        region: RegionId,
        kind: JobKind,
    ) -> Result<BackupJobRecord, RequestError> {
        let pending = self.pending()?;
        let requested_at = self.log.clock.now();
        for other in &pending {
            match (&other.kind, &kind) {
                (JobKind::Verify, JobKind::Verify) if other.backup == backup => return Ok(other.clone()),
                (JobKind::Restore(old), JobKind::Restore(new))
                    if other.backup == backup && old.is_repeated_by(new) =>
                {
                    return Ok(other.clone());
                }
                (JobKind::Restore(old), JobKind::Restore(new)) if old.conflicts_with(new) => {
                    let id = self.scope.qualify(other.id);
                    return Err(RequestError::Conflict(format!(
                        "job {id} is restoring the same data: wait for it, or run `atoll backup cancel {id}`"
                    )));
                }
                _ => {}
            }
        }
        if pending.len() >= PENDING_MAX {
            return Err(RequestError::Conflict(format!(
                "{PENDING_MAX} jobs are unfinished: see `atoll backup jobs`"
            )));
        }
        let id = JobId(requested_at.as_millis() << 20 | self.entropy.next_u64() >> 44);
        let report = Report {
            phase: format!("waiting for {region} to start the job"),
            ..Report::default()
        };
        let job = BackupJobRecord {
            id,
            backup,
            region,
            kind,
            requested_at,
            state: JobState::Running,
            message: String::new(),
            report,
        };
        self.store(&job).await.map(|()| job)
    }

    async fn store(&self, job: &BackupJobRecord) -> Result<(), RequestError> {
        let pending = format!("{PENDING}{}", job.id);
        let expires_at = Some(self.log.clock.latest_time().plus(RESULT_RETENTION));
        // A report that races with a cancellation in another region must not outlive the result.
        let writes = match job.state {
            JobState::Running => vec![
                iam_values::put(&pending, job)
                    .expiring_at(expires_at.map(|at| at.minus(RESULT_RETENTION / 2))),
            ],
            _ => vec![
                iam_values::delete(&pending),
                iam_values::put(&format!("{FINISHED}{}", job.id), job).expiring_at(expires_at),
            ],
        };
        self.iam.write_all(writes).await
    }

    /// Stores the list of missing data, which can exceed the size of one record.
    async fn store_missing(&self, id: JobId, missing: &[String]) -> Result<(), RequestError> {
        let expires_at = Some(self.log.clock.latest_time().plus(RESULT_RETENTION));
        for (page, entries) in missing.chunks(MISSING_PAGE_ENTRIES).enumerate() {
            let write = iam_values::put(&format!("{MISSING}{id}:{page}"), &entries);
            self.iam.write_all(vec![write.expiring_at(expires_at)]).await?;
        }
        Ok(())
    }

    /// Returns a page of the data that a failed restore is missing. The list ends with an empty page.
    pub fn missing(&self, job: &BackupJobRecord, page: u64) -> Result<Vec<String>, RequestError> {
        let key = format!("{MISSING}{}:{page}", job.id);
        let entries: Option<Vec<String>> = iam_values::get(self.log.database.store.as_ref(), &key)?;
        Ok(entries
            .filter(|_| job.state == JobState::Failed)
            .unwrap_or_default())
    }

    fn finished(&self, id: JobId) -> Result<Option<BackupJobRecord>, RequestError> {
        Ok(iam_values::get(
            self.log.database.store.as_ref(),
            &format!("{FINISHED}{id}"),
        )?)
    }

    /// Returns the unfinished jobs of all regions, oldest first.
    pub(super) fn pending(&self) -> Result<Vec<BackupJobRecord>, RequestError> {
        let mut jobs: Vec<BackupJobRecord> = iam_values::all(self.log.database.store.as_ref(), PENDING)?;
        jobs.retain(|job| matches!(self.finished(job.id), Ok(None)));
        Ok(jobs)
    }

    /// Returns the unfinished jobs and those that finished recently, oldest first.
    pub async fn list(&self) -> Result<Vec<BackupJobRecord>, RequestError> {
        self.log
            .replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
        let pending = self.pending()?;
        let finished: Vec<BackupJobRecord> = self
            .log
            .database
            .run(|store| iam_values::all(store, FINISHED))
            .await??;
        let by_id: BTreeMap<JobId, BackupJobRecord> = pending
            .into_iter()
            .chain(finished)
            .map(|job| (job.id, job))
            .collect();
        Ok(by_id.into_values().collect())
    }

    pub async fn get(&self, id: JobId) -> Result<BackupJobRecord, RequestError> {
        self.log
            .replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
        let pending = self.pending()?.into_iter().find(|job| job.id == id);
        let found = self.finished(id)?.or(pending);
        found.ok_or_else(|| {
            RequestError::NotFound(format!("this region has no job {id}: see `atoll backup jobs`"))
        })
    }

    /// Cancels a job unless it has finished. The node that runs the job stops within seconds.
    pub async fn cancel(&self, id: JobId) -> Result<BackupJobRecord, RequestError> {
        let mut job = self.get(id).await?;
        if job.state == JobState::Running {
            (job.state, job.message) = (
                JobState::Canceled,
                "the job was canceled, and its earlier changes remain".to_owned(),
            );
            self.store(&job).await?;
        }
        Ok(job)
    }

    /// Runs `operation`, and publishes its progress and result. Returns whether it succeeded. The
    /// operation is dropped if the job is canceled or this node loses its leadership.
    pub(super) async fn run(
        &self,
        mut job: BackupJobRecord,
        progress: &JobProgressTracker,
        operation: impl Future<Output = Result<String, BackupError>>,
    ) -> Result<bool, RequestError> {
        let is_assigned =
            || self.log.groups.leads(SYSTEM_PARTITION) && matches!(self.finished(job.id), Ok(None));
        let reporting = async {
            loop {
                sleep(REPORT_INTERVAL).await;
                if !is_assigned() {
                    break;
                }
                let message = progress.retry_message.lock().clone();
                // The next report replaces a report that fails.
                let _ = self
                    .store(&BackupJobRecord {
                        report: progress.report(),
                        message: message.unwrap_or_else(|| job.message.clone()),
                        ..job.clone()
                    })
                    .await;
            }
        };
        let result = tokio::select! {
            biased;
            () = reporting => return Ok(false),
            result = operation => result,
        };
        (job.state, job.message) = match result {
            Ok(summary) => (JobState::Succeeded, summary),
            Err(error) if error.is_transient() => (JobState::Running, retry_message(&error)),
            Err(error) => (JobState::Failed, error.to_string()),
        };
        job.report = progress.report();
        if job.state == JobState::Failed {
            self.store_missing(job.id, &progress.missing(MISSING_MAX)).await?;
        }
        tracing::info!(job = %job.id, kind = <&str>::from(&job.kind), state = <&str>::from(job.state), result = job.message, "ran a backup job");
        self.store(&job).await.map(|()| job.state == JobState::Succeeded)
    }
}
