//! Imports, which copy a bucket from another S3 store while applications use it.

use std::fmt;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// A bucket in another S3 store, and the credentials that can read it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportSource {
    /// URL of the S3 API, such as `https://minio.example.com:9000`. Every node must reach it.
    pub endpoint: String,
    /// Name of the bucket in the source.
    pub bucket: String,
    /// The region for request signatures. Defaults to `us-east-1`.
    pub region: Option<String>,
    /// Access key ID.
    pub access_key: String,
    /// Secret access key. It is stored encrypted and never returned.
    pub secret_key: String,
    /// Session token of temporary credentials.
    pub session_token: Option<String>,
    /// PEM certificates of the CAs to trust for the endpoint.
    pub ca: Option<String>,
}

impl fmt::Debug for ImportSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.endpoint, self.bucket)
    }
}

/// A request to start or repeat the import of a bucket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StartImport {
    /// The source. A repeat uses the stored source if this is null.
    pub source: Option<ImportSource>,
    /// Whether to delete imported versions that the source no longer has. Also applies to later
    /// runs with the same endpoint.
    #[serde(default)]
    pub prune: bool,
    /// Maximum number of versions that this run may prune. A run that finds more fails before it
    /// deletes them. Defaults to a tenth of the source's versions, and at most 100.
    pub max_delete: Option<u64>,
    /// Allows a new import into a bucket whose earlier import was finished or canceled. The new
    /// import also copies the objects that clients have deleted in Atoll.
    #[serde(default)]
    pub reimport: bool,
}

/// The imports that have not been finished.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Imports {
    /// The imports, sorted by bucket.
    pub imports: Vec<Import>,
}

/// The import of one bucket, and the progress of its latest run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Import {
    /// The destination bucket, prefixed with its tenant if it has one.
    pub bucket: String,
    /// URL of the source's S3 API.
    pub endpoint: String,
    /// Name of the bucket in the source.
    pub source_bucket: String,
    /// `running`, `succeeded` or `failed`. Reads depend on the source until the import is finished.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: ImportState,
    /// The step of a running import: `copying`, `verifying` or `replicating`.
    pub phase: String,
    /// Number of the run, which is 1 until the import is repeated.
    pub run: u64,
    /// Start of the run (RFC 3339).
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub started_at: String,
    /// The result of the run, or the error after which a running import is retried. Can be empty.
    pub message: String,
    /// The progress of the run.
    pub counts: ImportCounts,
    /// The first 100 versions that could not be copied.
    pub failures: Vec<ImportFailure>,
    /// Buckets of the source that were never imported into this tenant and placement. Only the
    /// response to a repeat has them, and only if the credentials may list buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted_buckets: Vec<String>,
}

/// The progress of a run, in object versions and delete markers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ImportCounts {
    /// Versions in the source. Null until they have been counted.
    pub total: Option<u64>,
    /// Versions of the source that the current phase has processed.
    pub checked: u64,
    /// Versions that were copied. Can be too low if a node failed during the run.
    pub copied: u64,
    /// Size of the copied versions.
    pub copied_bytes: u64,
    /// Copied versions of which only the size was verified, because their ETag is not an MD5.
    pub unverified: u64,
    /// Imported versions whose tags, retention or legal hold were updated.
    pub updated: u64,
    /// Versions that were skipped because they were overwritten, deleted or erased in Atoll.
    pub superseded: u64,
    /// Imported versions that the source no longer has, and that were kept.
    pub extra: u64,
    /// Imported versions that the source no longer has, and that were deleted.
    pub pruned: u64,
    /// Versions that could not be copied.
    pub failed: u64,
}

/// A version that could not be copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportFailure {
    /// The object's key.
    pub key: String,
    /// The version ID in the source.
    pub version: String,
    /// The cause of the failure.
    pub reason: String,
}

open_enum! {
    /// The state of an import's latest run.
    pub enum ImportState {
        Running = "running",
        Succeeded = "succeeded",
        Failed = "failed",
    }
}

fn import_path(bucket: &str) -> RequestPath {
    RequestPath::new("/v1/cluster/import").query("namespace", bucket)
}

impl NodeClient {
    /// Starts or repeats the import into an existing bucket. When the call returns, every region
    /// serves the objects of the source.
    pub async fn start_import(&self, bucket: &str, start: &StartImport) -> Result<Import, ClientError> {
        let request = Request::json(Method::PUT, import_path(bucket), start);
        self.send_json(request, &format!("start the import of {bucket}"))
            .await
    }

    /// Performs the checks of [`Self::start_import`] without changing anything. A versioned source
    /// passes even if the bucket has no versioning yet.
    pub async fn check_import(&self, bucket: &str, start: &StartImport) -> Result<(), ClientError> {
        let request = Request::json(
            Method::PUT,
            import_path(bucket).query_flag("dry_run", true),
            start,
        );
        self.send(request, &|| format!("start the import of {bucket}"))
            .await?;
        Ok(())
    }

    /// Fetches the progress of a bucket's import.
    pub async fn import(&self, bucket: &str) -> Result<Import, ClientError> {
        let request = Request::get(import_path(bucket));
        self.send_json(request, &format!("get the import of {bucket}"))
            .await
    }

    /// Fetches the imports that have not been finished.
    pub async fn imports(&self) -> Result<Imports, ClientError> {
        self.send_json(
            Request::get(RequestPath::new("/v1/cluster/imports")),
            "list the imports",
        )
        .await
    }

    /// Detaches a bucket from its source, which deletes the credentials and resumes lifecycle rules.
    /// Requires `force` unless the latest run has succeeded.
    pub async fn finish_import(&self, bucket: &str, force: bool) -> Result<(), ClientError> {
        let path = import_path(bucket).query_flag("force", force);
        self.request_empty(Method::DELETE, path, &format!("finish the import of {bucket}"))
            .await
    }
}
