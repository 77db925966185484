//! Copies one version on behalf of the node that runs an import (decision 0154).

use std::sync::Arc;

use atoll_client::admin::imports::ImportCounts;
use atoll_cluster::rpc::RpcResult;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::records::rows::ObjectSummary;
use atoll_objects::delegation::{Task, TaskKind};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::s3::import::copy::VersionCopy;
use crate::s3::import::history::Pending;
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::source::SourceError;
use crate::s3::state::S3Api;

/// A request to copy a version. The receiver reads the credentials from the bucket's settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImportVersion {
    pub(super) bucket: Namespace,
    pub(super) run_id: u64,
    pub(super) key: Key,
    pub(super) summary: ObjectSummary,
    pub(super) pending: Pending,
}

impl ImportVersion {
    async fn copy(&self, api: &Arc<S3Api>) -> Result<ImportCounts, ImportError> {
        api.replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
        let import = api
            .namespaces
            .read(&self.bucket, |config| config.bucket.as_ref()?.import())
            .filter(|import| import.run_id == self.run_id)
            .ok_or(RequestError::BucketChanged)?;
        let importer = Importer::open(api, &self.bucket, import, Some(Consistency::LocalQuorum))?;
        let mut counts = ImportCounts::default();
        let copy = VersionCopy {
            importer: &importer,
            key: &self.key,
            summary: &self.summary,
            counts: &mut counts,
        };
        let admission = api.admitter.admit_unlimited()?;
        copy.copy(&self.pending, &admission).await?;
        Ok(counts)
    }
}

impl Task for ImportVersion {
    const KIND: TaskKind = TaskKind::ImportVersion;
    type Context = Arc<S3Api>;
    /// `None` if the version was not copied.
    type Output = Option<ImportCounts>;

    fn execute(self, api: &Arc<S3Api>) -> BoxFuture<'_, RpcResult<Self::Output>> {
        Box::pin(async move {
            match self.copy(api).await {
                Ok(counts) => Ok(Some(counts)),
                Err(
                    ImportError::Outdated
                    | ImportError::Unusable(_)
                    | ImportError::Source(SourceError::Changed)
                    | ImportError::Cluster(RequestError::BucketChanged | RequestError::QuotaExceeded(_)),
                ) => Ok(None),
                Err(error) => Err(RequestError::unavailable(error.to_string())),
            }
        })
    }
}
