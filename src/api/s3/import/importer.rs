//! The handle through which the job and client requests access the import of one bucket.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_auth::token;
use atoll_client::admin::imports::ImportSource;
use atoll_cluster::state::PartitionTable;
use atoll_coordinator::IamRecords;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, LogIndex, Namespace, SubKey};
use atoll_core::model::objects::bucket::{Bucket, ObjectQuery};
use atoll_core::model::objects::import::{BucketImport, ImportChange};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{
    Action, Operation, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::results::{ObjectView, QueryResult};
use atoll_core::model::security::Principal;
use atoll_core::model::services::ErasureJob;
use atoll_core::model::time::WallTime;
use atoll_objects::delegation::Delegator;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::store::Store;
use atoll_runtime::telemetry::NodeCounters;
use atoll_services::redaction::ErasureRecords;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::s3::import::source::{Source, SourceConnector, SourceError};
use crate::s3::state::S3Api;

/// A failed step of an import.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum ImportError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// One version is corrupt or cannot be stored in the bucket.
    #[error("{0}")]
    Unusable(String),
    #[error("an object changed in Atoll during its import, or its earlier delete is still replicating")]
    Outdated,
}

impl From<ImportError> for RequestError {
    /// Omits the details of the source, which only operators may see.
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Cluster(error) => error,
            error => {
                tracing::debug!(%error, "a request that depends on an import failed");
                Self::unavailable(
                    "the bucket is being imported, and its source did not provide the data: try \
                     again, or check `atoll import status`",
                )
            }
        }
    }
}

/// The components and caches that the imports of one engine share.
pub(crate) struct ImportContext {
    pub(crate) connector: SourceConnector,
    pub(crate) delegator: Arc<Delegator>,
    pub(crate) iam: Arc<IamRecords>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) erasures: Arc<ErasureRecords>,
    pub(crate) counters: Arc<NodeCounters>,
    /// The client of each import, by run ID.
    pub(crate) sources: Mutex<BTreeMap<u64, Arc<dyn Source>>>,
    /// The erasures as of a log index of the system partition.
    pub(crate) known_erasures: Mutex<Option<(LogIndex, Arc<[ErasureJob]>)>>,
}

impl ImportContext {
    pub(super) async fn current_erasures(&self) -> Result<Arc<[ErasureJob]>, RequestError> {
        let index = self.partitions.read(SYSTEM_PARTITION, |view| view.applied_index);
        let cached = self.known_erasures.lock().clone();
        if let Some((_, erasures)) = cached.filter(|(read_at, _)| *read_at == index) {
            return Ok(erasures);
        }
        let erasures: Arc<[ErasureJob]> = self.erasures.requested().await?.into();
        *self.known_erasures.lock() = Some((index, Arc::clone(&erasures)));
        Ok(erasures)
    }
}

/// Encrypts the settings of a source for one bucket.
pub(super) fn seal_source(
    api: &S3Api,
    bucket: &Namespace,
    source: &ImportSource,
) -> Result<String, RequestError> {
    let key = api.access.auth_key().ok_or_else(|| {
        let detail = "an import requires auth.key to encrypt the credentials of its source: run `atoll key \
                      init`, copy the file to all nodes, and restart them";
        RequestError::Invalid(detail.to_owned())
    })?;
    let json = serde_json::to_vec(source).expect("a struct of strings is valid JSON");
    Ok(token::seal(key, &format!("import {bucket}"), json))
}

/// Decrypts the result of [`seal_source`].
pub(super) fn open_source(
    api: &S3Api,
    bucket: &Namespace,
    import: &BucketImport,
) -> Result<ImportSource, SourceError> {
    let key = api.access.auth_key();
    let json = key.and_then(|key| token::open(key, &format!("import {bucket}"), &import.sealed_source).ok());
    json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
        let detail = "auth.key cannot decrypt the stored credentials: repeat the import with the source and its credentials";
        SourceError::Rejected(detail.to_owned())
    })
}

/// Executes a request that the server issues. The future is boxed because it is large.
pub(super) fn execute<'a>(
    api: &'a S3Api,
    bucket: &Namespace,
    action: Action,
    consistency: Option<Consistency>,
    admission: &'a Admission,
) -> BoxFuture<'a, Result<QueryResult, RequestError>> {
    let request = Request {
        consistency,
        // The request can be forwarded, and other regions reject `Principal::Store`.
        principal: Principal::Operator,
        ..Request::new(bucket.clone(), action)
    };
    Box::pin(api.objects.execute(request, admission))
}

/// One run of an import, with a client for its source.
pub(super) struct Importer {
    pub(super) api: Arc<S3Api>,
    pub(super) bucket: Namespace,
    pub(super) import: BucketImport,
    pub(super) source: Arc<dyn Source>,
    /// The consistency level of reads, or `None` for the bucket's default.
    level: Option<Consistency>,
}

impl Importer {
    pub(super) fn open(
        api: &Arc<S3Api>,
        bucket: &Namespace,
        import: BucketImport,
        level: Option<Consistency>,
    ) -> Result<Self, ImportError> {
        let mut sources = api.imports.sources.lock();
        let source = match sources.get(&import.run_id) {
            Some(source) => Arc::clone(source),
            None => (api.imports.connector)(&open_source(api, bucket, &import)?)?,
        };
        sources.insert(import.run_id, Arc::clone(&source));
        Ok(Self {
            api: Arc::clone(api),
            bucket: bucket.clone(),
            import,
            source,
            level,
        })
    }

    /// Returns the current settings of the bucket, unless the import has been finished.
    pub(super) fn settings(&self) -> Result<Arc<Bucket>, RequestError> {
        let settings = self
            .api
            .namespaces
            .read(&self.bucket, |config| config.bucket.clone());
        settings
            .filter(|settings| {
                settings
                    .import()
                    .is_some_and(|import| import.id == self.import.id)
            })
            .ok_or(RequestError::BucketChanged)
    }

    /// Returns the erasures that were requested since the bucket was created.
    pub(super) async fn erasures(&self) -> Result<Erasures<'_>, RequestError> {
        let jobs = self.api.imports.current_erasures().await?;
        let since = self.settings()?.created;
        Ok(Erasures {
            importer: self,
            jobs,
            since,
        })
    }

    pub(super) async fn query(&self, query: ObjectQuery) -> Result<QueryResult, RequestError> {
        let admission = self.api.admitter.admit_unlimited()?;
        execute(
            &self.api,
            &self.bucket,
            Action::Read(Query::Objects(query)),
            self.level,
            &admission,
        )
        .await
    }

    pub(super) async fn stored_version(&self, key: &Key, id: &SubKey) -> Result<ObjectView, ImportError> {
        self.local_version(key, Some(id))
            .await?
            .ok_or(ImportError::Outdated)
    }

    pub(super) async fn local_version(
        &self,
        key: &Key,
        id: Option<&SubKey>,
    ) -> Result<Option<ObjectView>, RequestError> {
        let query = ObjectQuery::Version {
            bucket: self.bucket.clone(),
            key: key.clone(),
            id: id.cloned(),
        };
        self.query(query).await?.into_object()
    }

    /// Applies a change in the home region, which orders it with the deletes of imported versions.
    /// Returns whether the object changed.
    pub(super) async fn change(
        &self,
        key: &Key,
        id: &SubKey,
        change: ImportChange,
    ) -> Result<bool, RequestError> {
        let operation = Operation::Import {
            import: self.import.id,
            id: id.clone(),
            change: Box::new(change),
        };
        let write = WriteRequest::new(self.bucket.clone(), key.clone(), Precondition::None, operation);
        let action = Action::Write(Transaction {
            bucket: Some(self.settings()?.revision()),
            ..Transaction::single(write)
        });
        let admission = self.api.admitter.admit_unlimited()?;
        let result = execute(
            &self.api,
            &self.bucket,
            action,
            Some(Consistency::Strong),
            &admission,
        )
        .await?;
        let outcome = result.into_written()?.outcome;
        Ok(outcome.is_ok_and(|results| results.iter().any(|applied| applied.version.is_some())))
    }
}

/// The erasures that an import must not undo.
pub(super) struct Erasures<'a> {
    importer: &'a Importer,
    jobs: Arc<[ErasureJob]>,
    since: WallTime,
}

impl Erasures<'_> {
    /// Returns whether a key was erased during the import, or after the source wrote a version.
    pub(super) fn covers(&self, name: &str, modified: WallTime) -> bool {
        let Ok(key) = Key::new(name) else { return false };
        let record = RecordId::new(self.importer.bucket.clone(), RecordType::Object, key);
        let earliest = modified.max(self.since).min(self.importer.import.created_at);
        self.jobs
            .iter()
            .any(|job| job.requested_at >= earliest && job.scope.covers(&record))
    }
}
