//! Stores, lists, cancels and runs the jobs that execute on one node.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_coordinator::IamRecords;
use atoll_core::model::RequestError;
use atoll_core::model::request::WriteRequest;
use tokio::time::sleep;

use crate::cdc::RegionLog;
use crate::jobs::{JobId, JobProgressTracker, JobState, JobStatus, JobStore, is_region_leader};

/// Time for which the result of a job is kept.
pub(crate) const RESULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Interval between updates of a running job's record.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The stored record of a job.
pub(crate) trait QueuedJob: Clone + Send + Sync + 'static {
    const STORE: JobStore<JobId, Self>;

    fn id(&self) -> JobId;

    fn status(&self) -> JobStatus;

    fn with_status(self, status: JobStatus) -> Self;
}

/// The jobs of one kind in one engine.
pub(crate) struct JobQueue<'a, J> {
    log: &'a RegionLog,
    iam: &'a IamRecords,
    tables: JobStore<JobId, J>,
}

impl<'a, J: QueuedJob> JobQueue<'a, J> {
    pub(crate) fn new(log: &'a RegionLog, iam: &'a IamRecords) -> Self {
        Self {
            log,
            iam,
            tables: J::STORE,
        }
    }

    /// Creates or updates a job. Any state except `Running` finishes the job.
    pub(crate) async fn store(&self, job: &J) -> Result<(), RequestError> {
        self.iam.write_all(self.writes_for(job)).await
    }

    /// Returns the transaction that [`Self::store`] commits.
    pub(crate) fn writes_for(&self, job: &J) -> Vec<WriteRequest> {
        let expires_at = self.log.clock.latest_time().plus(RESULT_RETENTION);
        if job.status().state == JobState::Running {
            // A report that races with a cancellation in another region must not outlive the result.
            let write = self.tables.pending.put(&job.id(), job);
            vec![write.expiring_at(Some(expires_at.minus(RESULT_RETENTION / 2)))]
        } else {
            self.tables.finish(&job.id(), job, Some(expires_at))
        }
    }

    /// Returns the unfinished jobs of all regions from the local replica, oldest first.
    pub(crate) fn pending(&self) -> Result<Vec<J>, RequestError> {
        let mut jobs = self.tables.pending.all(self.log.local_store())?;
        jobs.retain(|job| self.is_unfinished(job.id()));
        Ok(jobs)
    }

    /// Returns the unfinished jobs and the recently finished jobs, oldest first.
    pub(crate) async fn list(&self) -> Result<Vec<J>, RequestError> {
        self.log.catch_up_with_system_records().await?;
        let jobs = self.log.database.run(|store| J::STORE.all(store)).await??;
        // A result replaces the pending record of the same job.
        let by_id: BTreeMap<JobId, J> = jobs.into_iter().map(|job| (job.id(), job)).collect();
        Ok(by_id.into_values().collect())
    }

    /// Returns the latest record of a job that this region has committed.
    pub(crate) async fn get(&self, id: JobId) -> Result<Option<J>, RequestError> {
        self.log.catch_up_with_system_records().await?;
        let pending = self.tables.pending.get(self.log.local_store(), &id)?;
        Ok(self.tables.finished.get(self.log.local_store(), &id)?.or(pending))
    }

    /// Cancels a job unless it has finished. The node that runs the job stops within seconds.
    pub(crate) async fn cancel(&self, job: J) -> Result<J, RequestError> {
        let status = job.status();
        if status.state != JobState::Running {
            return Ok(job);
        }
        let canceled = job.with_status(JobStatus {
            state: JobState::Canceled,
            message: "the job was canceled, and its earlier changes remain".to_owned(),
            report: status.report,
        });
        self.store(&canceled).await?;
        Ok(canceled)
    }

    /// Runs `operation` and publishes its progress. The caller stores the result. Drops the
    /// operation and returns `None` if the job is canceled or this node loses its leadership.
    pub(crate) async fn run<T>(
        &self,
        job: &J,
        progress: &JobProgressTracker,
        operation: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            () = self.report_while_assigned(job, progress) => None,
            result = operation => Some(result),
        }
    }

    async fn report_while_assigned(&self, job: &J, progress: &JobProgressTracker) {
        loop {
            sleep(REPORT_INTERVAL).await;
            if !is_region_leader(&self.log.groups) || !self.is_unfinished(job.id()) {
                return;
            }
            let updated = job.clone().with_status(progress.update(job.status()));
            // The next report replaces a report that fails.
            let _ = self.store(&updated).await;
        }
    }

    fn is_unfinished(&self, id: JobId) -> bool {
        matches!(self.tables.finished.get(self.log.local_store(), &id), Ok(None))
    }
}
