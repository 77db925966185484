//! Backups, their jobs, and restores.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

const BACKUPS: &str = "/v1/cluster/backups";
const JOBS: &str = "/v1/cluster/backup-jobs";
/// Timeout for requests that access a backup's target, which may itself time out.
const TARGET_TIMEOUT: Duration = Duration::from_secs(180);

/// The backups in the responding node's `regions.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Backups {
    /// The backups, in the order of the file.
    pub backups: Vec<Backup>,
    /// Placements without a backup, and backups whose state this region does not read.
    pub warnings: Vec<String>,
    /// The cluster's current time.
    pub time: Option<String>,
}

/// The state of a backup at its target.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Backup {
    /// Name of the backup.
    pub name: String,
    /// A directory or an `s3://` URL.
    pub target: String,
    /// The region that writes the backup. Null if the backup is read-only.
    pub region: Option<String>,
    /// The placement whose data is backed up. Null for the data that all regions store.
    pub placement: Option<String>,
    /// Whether a key is configured.
    pub encrypted: bool,
    /// The reason why the target could not be read, or why the backup of a placement cannot run.
    pub error: Option<String>,
    /// Name of the cluster that wrote the backup.
    pub cluster: Option<String>,
    /// Time of the last change to the backup.
    pub updated_at: Option<String>,
    /// Total size of the backup's files.
    pub size_bytes: u64,
    /// The times to which the backup can be restored, oldest first.
    pub restorable: Vec<RestorableRange>,
    /// Number of partitions that must be copied before there are new restore points.
    pub pending_partitions: usize,
    /// Number of chunks of object data that no reachable node had.
    pub missing_chunks: usize,
    /// Time at which the last automatic verification finished.
    pub verified_at: Option<String>,
    /// Directories in `batches` that have a missing or corrupt file.
    #[serde(default)]
    pub damaged: Vec<String>,
    /// Directories in `batches` that the manifest does not list. Each is deleted after a week.
    #[serde(default)]
    pub quarantined: Vec<String>,
    /// Open problems, with advice.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// An inclusive range of restore points.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestorableRange {
    /// The oldest restore point.
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub from: String,
    /// The newest restore point.
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub through: String,
}

/// A list of backup jobs.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupJobs {
    /// The jobs, oldest first.
    pub jobs: Vec<BackupJob>,
}

/// An operation on a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupJob {
    /// ID of the job. In a placement, it starts with the placement's name and a dot.
    pub id: String,
    /// Name of the backup.
    pub backup: String,
    /// `create`, `prune`, `verify` or `restore`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: BackupJobKind,
    /// The region that runs the job.
    pub region: String,
    /// Time of the request.
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub requested_at: String,
    /// `running`, `succeeded`, `failed` or `canceled`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: BackupJobState,
    /// The result, or the error after which a running job is being retried.
    pub message: String,
    /// Progress of the current phase.
    pub progress: JobProgress,
    /// For a restore, the numbers of rows that were or would be `written`, `deleted`, `undeleted`,
    /// `repaired`, `unchanged`, `skipped_erased` and `missing`.
    pub rows: BTreeMap<String, u64>,
    /// For a restore, the first changes of each kind, and any warnings.
    pub examples: Vec<String>,
    /// One page of the data that a failed restore is missing, with the reasons. Empty after the last
    /// page, and in lists of jobs.
    #[serde(default)]
    pub missing: Vec<String>,
}

impl BackupJob {
    /// Returns the number of rows for which a restore had the given outcome.
    pub fn row_count(&self, outcome: &RestoredRowOutcome) -> u64 {
        self.rows.get(outcome.as_str()).copied().unwrap_or(0)
    }

    pub fn has_succeeded(&self) -> bool {
        self.state == BackupJobState::Succeeded
    }
}

open_enum! {
    /// The operation that a backup job performs.
    pub enum BackupJobKind {
        Create = "create",
        Prune = "prune",
        Verify = "verify",
        Restore = "restore",
    }
}

open_enum! {
    /// The state of a backup job.
    pub enum BackupJobState {
        Running = "running",
        Succeeded = "succeeded",
        Failed = "failed",
        Canceled = "canceled",
    }
}

open_enum! {
    /// The keys of [`BackupJob::rows`].
    pub enum RestoredRowOutcome {
        Written = "written",
        Deleted = "deleted",
        Undeleted = "undeleted",
        Repaired = "repaired",
        Unchanged = "unchanged",
        SkippedErased = "skipped_erased",
        Missing = "missing",
        Warning = "warning",
        /// Reported only by version 1.0.0, whose restores succeed despite corrupt data.
        SkippedCorrupt = "skipped_corrupt",
    }
}

/// The progress of one phase of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobProgress {
    /// Description of the phase.
    pub phase: String,
    /// Null if the amount of work is unknown.
    pub percent: Option<u64>,
    /// Bytes processed so far.
    pub bytes: u64,
    /// Average rate.
    pub bytes_per_second: u64,
    /// Estimated time until the phase ends.
    pub remaining_seconds: Option<u64>,
}

/// The state of the restore of a whole cluster or placement.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreStatus {
    /// Whether data requests fail until a restore completes.
    pub pending: bool,
    /// Whether a restore of a whole backup has completed.
    pub restored: bool,
    /// The backup of the lost cluster or placement that has the newest restore point.
    pub source: Option<String>,
    /// The reasons why other backups cannot be used.
    pub warnings: Vec<String>,
    /// The placements, each with the endpoints that accept its backup jobs. A list is empty if the
    /// responding node accepts them.
    pub placements: BTreeMap<String, Vec<String>>,
}

/// The owner of a cold store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ColdStoreOwner {
    /// The region of this cluster that writes to the store.
    pub region: String,
}

/// A request that starts a backup job.
#[derive(Debug, Clone, Copy)]
pub enum BackupAction<'a> {
    /// Archives all changes so far, and optionally takes a new base snapshot.
    Create {
        snapshot: bool,
    },
    /// Makes the cluster the owner of the target. `force` takes it from its current owner.
    Claim {
        force: bool,
    },
    /// Removes expired restore points. `repack` rewrites every file with unused object data.
    Prune {
        repack: bool,
    },
    Verify,
    Restore(RestoreQuery<'a>),
}

impl BackupAction<'_> {
    fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } => "create",
            Self::Claim { .. } => "claim",
            Self::Prune { .. } => "prune",
            Self::Verify => "verify",
            Self::Restore(_) => "restore",
        }
    }
}

/// The query parameters of a restore, which the OpenAPI document describes.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreQuery<'a> {
    pub at: Option<&'a str>,
    pub namespace: Option<&'a str>,
    pub prefix: Option<&'a str>,
    pub into: Option<&'a str>,
    pub all: bool,
    pub lost: bool,
    pub dry_run: bool,
    pub keep_extra: bool,
    pub force: bool,
    pub skip_corrupt: bool,
    pub skip_access_keys: bool,
}

impl RestoreQuery<'_> {
    fn apply(&self, path: RequestPath) -> RequestPath {
        path.query_optional("at", self.at)
            .query_optional("namespace", self.namespace)
            .query_optional("prefix", self.prefix)
            .query_optional("into", self.into)
            .query_flag("all", self.all)
            .query_flag("lost", self.lost)
            .query_flag("dry_run", self.dry_run)
            .query_flag("keep_extra", self.keep_extra)
            .query_flag("force", self.force)
            .query_flag("skip_corrupt", self.skip_corrupt)
            .query_flag("skip_access_keys", self.skip_access_keys)
    }
}

impl NodeClient {
    /// Lists the backups with the state of their targets.
    pub async fn backups(&self) -> Result<Backups, ClientError> {
        let request = Request::get(RequestPath::new(BACKUPS)).with_timeout(TARGET_TIMEOUT);
        self.send_json(request, "list the backups").await
    }

    /// Lists the backups without reading their targets.
    pub async fn configured_backups(&self) -> Result<Backups, ClientError> {
        let request = Request::get(RequestPath::new(BACKUPS).query("names_only", "true"));
        self.send_json(request, "list the backups").await
    }

    pub async fn start_backup_job(
        &self,
        backup: &str,
        action: BackupAction<'_>,
    ) -> Result<BackupJob, ClientError> {
        let path = RequestPath::new(BACKUPS)
            .segment(backup)?
            .segment(action.name())?;
        let path = match action {
            BackupAction::Create { snapshot } => path.query_flag("snapshot", snapshot),
            BackupAction::Claim { force } => path.query_flag("force", force),
            BackupAction::Prune { repack } => path.query_flag("repack", repack),
            BackupAction::Verify => path,
            BackupAction::Restore(query) => query.apply(path),
        };
        let operation = format!("{} the backup", action.name());
        self.send_json(Request::new(Method::POST, path), &operation).await
    }

    pub async fn backup_jobs(&self) -> Result<BackupJobs, ClientError> {
        let request = Request::get(RequestPath::new(JOBS));
        self.send_json(request, "list the jobs").await
    }

    /// Returns a job with page 0 of its missing data.
    pub async fn backup_job(&self, id: &str) -> Result<BackupJob, ClientError> {
        let request = Request::get(RequestPath::new(JOBS).segment(id)?);
        self.send_json(request, "get the job").await
    }

    /// Returns one page of [`BackupJob::missing`].
    pub async fn backup_job_missing(&self, id: &str, page: u64) -> Result<Vec<String>, ClientError> {
        let path = RequestPath::new(JOBS).segment(id)?;
        let request = Request::get(path.query("missing_page", &page.to_string()));
        let job: BackupJob = self.send_json(request, "list the missing data").await?;
        Ok(job.missing)
    }

    pub async fn cancel_backup_job(&self, id: &str) -> Result<BackupJob, ClientError> {
        let request = Request::new(Method::DELETE, RequestPath::new(JOBS).segment(id)?);
        self.send_json(request, "cancel the job").await
    }

    pub async fn restore_status(&self) -> Result<RestoreStatus, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/restore")).with_timeout(TARGET_TIMEOUT);
        self.send_json(request, "get the state of the restore").await
    }

    /// Makes the cluster the owner of the region's cold store. `force` replaces the current owner.
    pub async fn claim_cold_store(&self, force: bool) -> Result<ColdStoreOwner, ClientError> {
        let path = RequestPath::new("/v1/cluster/storage/claim").query_flag("force", force);
        let request = Request::new(Method::POST, path).with_timeout(TARGET_TIMEOUT);
        self.send_json(request, "claim the cold store").await
    }
}
