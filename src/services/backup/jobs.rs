//! Backup operations that an operator has requested.
//!
//! A job is a replicated record, and the leader of the system partition in the job's region runs it.
//! Every operation is idempotent, so a new leader simply runs an unfinished job again.

use std::sync::Arc;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::tables::SystemTable;
use atoll_cluster::tables::iam::{FINISHED_BACKUP_JOBS, PENDING_BACKUP_JOBS};
use atoll_coordinator::IamRecords;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{BackupName, RegionId};
use atoll_core::model::services::Checkpoint;
use atoll_core::model::services::backup::BatchId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{Clock as _, Entropy};
use serde::{Deserialize, Serialize};

use crate::backup::error::BackupError;
use crate::backup::restore_request::RestoreRequest;
use crate::cdc::RegionLog;
use crate::jobs::{
    JobId, JobProgressTracker, JobQueue, JobState, JobStatus, JobStore, MISSING_MAX, QueuedJob,
    RESULT_RETENTION, Report, retry_message,
};

/// The data that failed restores are missing, by job and page.
const MISSING_DATA: SystemTable<(JobId, u64), Vec<String>> =
    SystemTable::new("backup-job:missing:", |(id, page)| format!("{id}:{page}"));
/// A restore point, and the last snapshot or log batch at the time of its selection.
type PinnedPoint = (Checkpoint, Option<BatchId>);
/// The restore point that the first attempt of a restore has selected.
const RESTORE_POINTS: SystemTable<JobId, PinnedPoint> =
    SystemTable::new("backup-job:point:", JobId::to_string);
/// The most recently submitted restore. An erasure starts only if this record has not changed since
/// the erasure checked for restores (decision 0159).
pub(crate) const LAST_RESTORE: SystemTable<(), JobId> = SystemTable::singleton("backup-job:last-restore");
/// Number of entries in one record of a restore's missing data. An entry has up to about 2 KiB.
const MISSING_PAGE_ENTRIES: usize = 200;
const PENDING_MAX: usize = 32;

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

impl QueuedJob for BackupJobRecord {
    const STORE: JobStore<JobId, Self> = JobStore {
        pending: SystemTable::new(PENDING_BACKUP_JOBS.prefix(), JobId::to_string),
        finished: SystemTable::new(FINISHED_BACKUP_JOBS.prefix(), JobId::to_string),
    };

    fn id(&self) -> JobId {
        self.id
    }

    fn status(&self) -> JobStatus {
        JobStatus {
            state: self.state,
            message: self.message.clone(),
            report: self.report.clone(),
        }
    }

    fn with_status(self, status: JobStatus) -> Self {
        Self {
            state: status.state,
            message: status.message,
            report: status.report,
            ..self
        }
    }
}

/// Submits, lists and runs backup jobs.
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
        let id = JobId::new(requested_at, self.entropy.next_u64());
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
        let mut writes = self.queue().writes_for(&job);
        if matches!(job.kind, JobKind::Restore(_)) {
            writes.push(LAST_RESTORE.put(&(), &id));
        }
        self.iam.write_all(writes).await.map(|()| job)
    }

    fn queue(&self) -> JobQueue<'_, BackupJobRecord> {
        JobQueue::new(&self.log, &self.iam)
    }

    /// Returns the restore point of a job's first attempt, which is `newest` for that attempt.
    pub(super) async fn pin_restore_point(
        &self,
        id: JobId,
        newest: PinnedPoint,
    ) -> Result<PinnedPoint, RequestError> {
        self.log.catch_up_with_system_records().await?;
        if let Some(pinned) = RESTORE_POINTS.get(self.log.local_store(), &id)? {
            return Ok(pinned);
        }
        let expires_at = Some(self.log.clock.latest_time().plus(RESULT_RETENTION));
        let write = RESTORE_POINTS.put(&id, &newest);
        self.iam.write(write.expiring_at(expires_at)).await?;
        Ok(newest)
    }

    /// Stores the list of missing data, which can exceed the size of one record.
    async fn store_missing(&self, id: JobId, missing: &[String]) -> Result<(), RequestError> {
        let expires_at = Some(self.log.clock.latest_time().plus(RESULT_RETENTION));
        for (page, entries) in missing.chunks(MISSING_PAGE_ENTRIES).enumerate() {
            let write = MISSING_DATA.put(&(id, page as u64), &entries.to_vec());
            self.iam.write(write.expiring_at(expires_at)).await?;
        }
        Ok(())
    }

    /// Returns a page of the data that a failed restore is missing. The list ends with an empty page.
    pub fn missing(&self, job: &BackupJobRecord, page: u64) -> Result<Vec<String>, RequestError> {
        let entries = MISSING_DATA.get(self.log.local_store(), &(job.id, page))?;
        Ok(entries
            .filter(|_| job.state == JobState::Failed)
            .unwrap_or_default())
    }

    /// Returns the unfinished jobs of all regions, oldest first.
    pub(super) fn pending(&self) -> Result<Vec<BackupJobRecord>, RequestError> {
        self.queue().pending()
    }

    /// Returns the unfinished jobs and the jobs that finished recently, oldest first.
    pub async fn list(&self) -> Result<Vec<BackupJobRecord>, RequestError> {
        self.queue().list().await
    }

    pub async fn get(&self, id: JobId) -> Result<BackupJobRecord, RequestError> {
        let found = self.queue().get(id).await?;
        found.ok_or_else(|| {
            RequestError::NotFound(format!("this region has no job {id}: see `atoll backup jobs`"))
        })
    }

    /// Cancels a job unless it has finished. The node that runs the job stops within seconds.
    pub async fn cancel(&self, id: JobId) -> Result<BackupJobRecord, RequestError> {
        let job = self.get(id).await?;
        self.queue().cancel(job).await
    }

    /// Runs `operation`, and publishes its progress and result. Returns whether it succeeded. The
    /// operation is dropped if the job is canceled or this node loses its leadership.
    pub(super) async fn run(
        &self,
        mut job: BackupJobRecord,
        progress: &JobProgressTracker,
        operation: impl Future<Output = Result<String, BackupError>>,
    ) -> Result<bool, RequestError> {
        let Some(result) = self.queue().run(&job, progress, operation).await else {
            return Ok(false);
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
        self.queue()
            .store(&job)
            .await
            .map(|()| job.state == JobState::Succeeded)
    }
}
