//! Starts, describes and finishes imports.

use std::sync::Arc;

use atoll_client::admin::imports::{Import, ImportSource, ImportState, StartImport};
use atoll_core::model::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::{Bucket, BucketChange, IMPORT, IMPORTED, Versioning};
use atoll_core::model::objects::import::BucketImport;
use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::request::Action;
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_services::jobs::JobState;

use crate::s3::import::importer::{execute, open_source, seal_source};
use crate::s3::import::progress::{IMPORT_PROGRESS, ImportPhase, ImportProgress};
use crate::s3::import::scan::PROBE_ENTRIES;
use crate::s3::import::source::{SourceError, SourceListing};
use crate::s3::state::S3Api;

/// A bucket rejects listings of this prefix followed by its ID. An import uses such a listing to detect
/// that its source is the bucket itself, which would make requests loop.
const LOOP_PROBE: &str = "atoll-import-loop-probe-";

/// Returns whether a listing comes from an attempt to import the bucket into itself.
pub(in crate::s3) fn is_loop_probe(settings: &Bucket, prefix: &str) -> bool {
    prefix
        .strip_prefix(LOOP_PROBE)
        .is_some_and(|id| id == settings.id.to_string())
}

/// A request to start a run that has passed its checks.
struct ValidStart {
    settings: Arc<Bucket>,
    source: ImportSource,
    sealed_source: String,
    /// Whether the first page of the source has version IDs.
    is_versioned: bool,
}

/// The operator's commands for the imports of one engine.
#[derive(Clone)]
pub(crate) struct ImportAdmin(pub(crate) Arc<S3Api>);

impl ImportAdmin {
    /// Checks a request without changing anything. The bucket does not need versioning yet.
    pub(crate) async fn check(&self, bucket: &Namespace, request: &StartImport) -> Result<(), RequestError> {
        self.validate(bucket, request).await.map(drop)
    }

    async fn validate(&self, bucket: &Namespace, request: &StartImport) -> Result<ValidStart, RequestError> {
        let api = &self.0;
        if !api.barriers.is_enabled(api.settings.write_timeout).await {
            let detail =
                "imports require feature level 3: upgrade all nodes, and run `atoll upgrade finalize`";
            return Err(RequestError::Conflict(detail.to_owned()));
        }
        self.catch_up_with_regions(bucket).await?;
        let settings = self.settings(bucket).await?;
        let previous = settings.import();
        let is_reimport = previous.is_none() && request.source.is_some() && settings.has_imported_versions();
        if is_reimport && !request.reimport {
            return Err(RequestError::Conflict(format!(
                "the earlier import into {bucket} has ended, and a new import would bring back the \
                 objects that clients have deleted in Atoll: to accept that, add --reimport"
            )));
        }
        if is_reimport && request.prune {
            return Err(RequestError::Conflict(format!(
                "--prune would delete all objects of the earlier import into {bucket} that this source \
                 does not have: start without --prune, which reports their number"
            )));
        }
        let source = match (request.source.clone(), &previous) {
            (Some(source), Some(previous)) if source.bucket != previous.source_bucket => {
                return Err(RequestError::Conflict(format!(
                    "{bucket} already has an import from the bucket {}: run `atoll import finish` first",
                    previous.source_bucket
                )));
            }
            (Some(source), _) => source,
            (None, Some(previous)) => open_source(api, bucket, previous)
                .map_err(|error| RequestError::Invalid(error.to_string()))?,
            (None, None) => return Err(no_import(bucket)),
        };
        let sealed_source = seal_source(api, bucket, &source)?;
        let is_versioned = self.check_source(bucket, &settings, &source).await?;
        Ok(ValidStart {
            settings,
            source,
            sealed_source,
            is_versioned,
        })
    }

    /// Starts a run. Returns once every region reads through to the source.
    pub(crate) async fn start(
        &self,
        bucket: &Namespace,
        request: StartImport,
    ) -> Result<Import, RequestError> {
        let api = &self.0;
        let ValidStart {
            settings,
            source,
            sealed_source,
            is_versioned,
        } = self.validate(bucket, &request).await?;
        if is_versioned && settings.versioning == Versioning::Off {
            return Err(cannot_import(
                bucket,
                &source,
                "the source is versioned: enable versioning on the destination first",
            ));
        }
        let is_repeat = request.source.is_none();
        let now = api.clock.now();
        let previous = settings.import();
        let previous = previous.as_ref();
        let keeps_pruning =
            previous.is_some_and(|previous| previous.prunes && previous.endpoint == source.endpoint);
        let import = BucketImport {
            // Concurrent requests derive the same ID, so that neither discards exclusions.
            id: previous.map_or(settings.id.wrapping_add(settings.changes), |previous| previous.id),
            created_at: previous.map_or(now, |previous| previous.created_at),
            endpoint: source.endpoint.clone(),
            source_bucket: source.bucket.clone(),
            sealed_source,
            // The versions of a finished import can be outdated too.
            run: previous.map_or(u64::from(settings.has_imported_versions()), |previous| {
                previous.run
            }) + 1,
            run_id: api.entropy.next_u64(),
            started_at: now,
            prunes: request.prune || keeps_pruning,
            max_delete: request.max_delete,
        };
        let document = serde_json::to_string(&import).expect("a struct of strings and numbers is valid JSON");
        set_documents(
            api,
            bucket,
            vec![(IMPORT, Some(document)), (IMPORTED, Some(String::new()))],
        )
        .await?;
        let mut started = self.describe(bucket, import)?;
        if is_repeat {
            // Credentials for one bucket often cannot list the others.
            started.omitted_buckets = self.omitted_buckets(bucket, &source).await.unwrap_or_default();
        }
        Ok(started)
    }

    /// Returns the other buckets of the source that this engine has never imported for the same tenant.
    async fn omitted_buckets(
        &self,
        bucket: &Namespace,
        source: &ImportSource,
    ) -> Result<Vec<String>, SourceError> {
        let client = (self.0.imports.connector)(source)?;
        let mut names = client.buckets().await?;
        names.retain(|name| {
            let destination = Namespace::bucket(bucket.tenant(), name).ok();
            let settings = destination.and_then(|destination| self.0.namespaces.get(&destination).bucket);
            *name != source.bucket && settings.is_none_or(|settings| !settings.has_imported_versions())
        });
        Ok(names)
    }

    /// Checks that this node can list the source, and returns whether the source has version IDs.
    async fn check_source(
        &self,
        bucket: &Namespace,
        settings: &Bucket,
        source: &ImportSource,
    ) -> Result<bool, RequestError> {
        // An invalid endpoint can contain a password, so this error does not repeat it.
        let client =
            (self.0.imports.connector)(source).map_err(|error| RequestError::Invalid(error.to_string()))?;
        let rejection = |cause: &str| cannot_import(bucket, source, cause);
        let mut listing = SourceListing {
            prefix: String::new(),
            delimiter: String::new(),
            after: None,
            limit: PROBE_ENTRIES,
        };
        let page = client
            .list(&listing)
            .await
            .map_err(|error| rejection(&error.to_string()))?;
        listing.prefix = format!("{LOOP_PROBE}{}", settings.id);
        match client.list(&listing).await {
            Ok(_) => Ok(page.versions.iter().any(|version| version.id != NULL_VERSION)),
            Err(SourceError::Rejected(_)) => Err(rejection(
                "both are the same bucket: use an address that leads to the source",
            )),
            Err(error) => Err(rejection(&error.to_string())),
        }
    }

    pub(crate) async fn get(&self, bucket: &Namespace) -> Result<Import, RequestError> {
        let import = self
            .settings(bucket)
            .await?
            .import()
            .ok_or_else(|| no_import(bucket))?;
        self.describe(bucket, import)
    }

    pub(crate) async fn list(&self) -> Result<Vec<Import>, RequestError> {
        self.0
            .replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
        all_imports(&self.0)
            .into_iter()
            .map(|(bucket, import)| self.describe(&bucket, import))
            .collect()
    }

    /// Checks that the source of a bucket is no longer needed.
    pub(crate) async fn check_complete(&self, bucket: &Namespace) -> Result<(), RequestError> {
        let settings = self.settings(bucket).await?;
        if settings.incomplete_import().is_some() {
            return Err(RequestError::Conflict(format!(
                "the import of {bucket} has not succeeded, so some objects may exist only in its \
                 source: wait for it or repeat it, or cancel it to continue without those objects"
            )));
        }
        let Some(import) = settings.import() else {
            return Ok(());
        };
        let progress = progress_of(&self.0, bucket, &import)?;
        if progress.state == JobState::Succeeded && progress.has_changes {
            return Err(RequestError::Conflict(format!(
                "the source of {bucket} was still changing at the end of the last run: switch all of \
                 its writers to Atoll and try again, or cancel the import to continue without their writes"
            )));
        }
        Ok(())
    }

    /// Detaches a bucket from its source. Idempotent.
    pub(crate) async fn finish(&self, bucket: &Namespace) -> Result<(), RequestError> {
        if !self.settings(bucket).await?.has_imported_versions() {
            return Err(no_import(bucket));
        }
        set_documents(&self.0, bucket, vec![(IMPORT, None)]).await
    }

    async fn catch_up_with_regions(&self, bucket: &Namespace) -> Result<(), RequestError> {
        let api = &self.0;
        let admission = api.admitter.admit_unlimited()?;
        let subrequests = api.executor.subrequests(&admission);
        api.regions
            .catch_up_with_all_regions(bucket, api.settings.write_timeout, subrequests)
            .await
    }

    async fn settings(&self, bucket: &Namespace) -> Result<Arc<Bucket>, RequestError> {
        self.0.replicas.catch_up_with_configuration(bucket).await?;
        let settings = self.0.namespaces.get(bucket).bucket;
        settings.ok_or_else(|| {
            RequestError::NotFound(format!(
                "the bucket {bucket} does not exist: see `atoll bucket list`"
            ))
        })
    }

    fn describe(&self, bucket: &Namespace, import: BucketImport) -> Result<Import, RequestError> {
        let progress = progress_of(&self.0, bucket, &import)?;
        let phase = match progress.phase {
            ImportPhase::Copying => "copying",
            ImportPhase::Verifying(_) => "verifying",
            ImportPhase::Replicating => "replicating",
        };
        Ok(Import {
            bucket: bucket.to_string(),
            endpoint: import.endpoint,
            source_bucket: import.source_bucket,
            state: match progress.state {
                JobState::Running => ImportState::Running,
                JobState::Succeeded => ImportState::Succeeded,
                JobState::Failed | JobState::Canceled => ImportState::Failed,
            },
            phase: phase.to_owned(),
            run: import.run,
            started_at: format_wall_time(import.started_at),
            message: progress.message,
            counts: progress.counts,
            failures: progress.failures,
            omitted_buckets: Vec::new(),
        })
    }
}

fn cannot_import(bucket: &Namespace, source: &ImportSource, cause: &str) -> RequestError {
    RequestError::Invalid(format!(
        "cannot import the bucket {} at {} into {bucket}: {cause}",
        source.bucket, source.endpoint
    ))
}

fn no_import(bucket: &Namespace) -> RequestError {
    RequestError::NotFound(format!(
        "the bucket {bucket} has no import: start one with its source and credentials"
    ))
}

/// Returns the imports that have not been finished.
pub(super) fn all_imports(api: &S3Api) -> Vec<(Namespace, BucketImport)> {
    let buckets = api.namespaces.buckets().into_iter();
    buckets
        .filter_map(|(name, settings)| Some((name, settings.import()?)))
        .collect()
}

/// Reads the progress of the latest run from this node's replica.
pub(super) fn progress_of(
    api: &S3Api,
    bucket: &Namespace,
    import: &BucketImport,
) -> Result<ImportProgress, RequestError> {
    let stored = IMPORT_PROGRESS.get(api.imports.store.as_ref(), &import.run_id)?;
    Ok(stored.unwrap_or_else(|| ImportProgress::new(bucket.clone(), import.run_id)))
}

/// Sets or removes documents of a bucket, and waits until every region enforces the change.
pub(super) async fn set_documents(
    api: &S3Api,
    bucket: &Namespace,
    documents: Vec<(&'static str, Option<String>)>,
) -> Result<(), RequestError> {
    let documents = documents
        .into_iter()
        .map(|(name, text)| (name.to_owned(), text))
        .collect();
    let change = NamespaceChange {
        bucket: Some(Box::new(BucketChange::Change {
            versioning: None,
            documents,
        })),
        ..NamespaceChange::default()
    };
    let admission = api.admitter.admit_unlimited()?;
    execute(api, bucket, Action::Configure(change, None), None, &admission)
        .await
        .map(drop)
}
