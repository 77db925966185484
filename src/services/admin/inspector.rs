//! Read-only operator queries.

use std::sync::Arc;

use atoll_cluster::health::{RequestTotalsFn, StatusReporter, StatusView};
use atoll_cluster::state::NodeIdentity;
use atoll_coordinator::cluster::region_digest;
use atoll_coordinator::request::{Executor, system_query};
use atoll_core::format::keys::ConflictLogKey;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::ExposureReport;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::request::Query;
use atoll_core::model::results::{ConflictPage, ConflictView, DigestView};
use atoll_objects::chunks::ChunkReplicator;
use atoll_replication::partition::conflict_log;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::CredentialsFn;

use crate::admin::exposure;

/// Reports the node's status and the region's conflict log and digests.
pub struct Inspector {
    pub identity: NodeIdentity,
    pub status: Arc<StatusReporter>,
    /// Returns this node's certificate and trusted CAs.
    pub credentials: CredentialsFn,
    pub(crate) request_totals: RequestTotalsFn,
    pub executor: Arc<Executor>,
    pub chunk_replicator: Arc<ChunkReplicator>,
}

impl Inspector {
    /// Returns the status of this node and its links.
    pub fn status(&self) -> StatusView {
        self.status.status((self.credentials)(), (self.request_totals)())
    }

    /// Returns the exposure of this region, including its placements.
    pub async fn exposure(&self) -> ExposureReport {
        Box::pin(exposure::survey(&self.chunk_replicator, self.status.exposure())).await
    }

    /// Returns this node's share of the exposure to its own region, and the total to other regions.
    pub async fn exposure_for(&self, requester: RegionId) -> Result<ExposureReport, RequestError> {
        if requester == self.identity.region {
            return Ok(self.status.exposure());
        }
        Ok(self.exposure().await)
    }

    /// Returns a page of the region's conflict log, optionally filtered by namespace.
    pub async fn conflicts(
        &self,
        namespace: Option<Namespace>,
        after: Option<&str>,
        is_newest_first: bool,
        limit: usize,
        admission: &Admission,
    ) -> Result<ConflictPage, RequestError> {
        let mut from: Vec<u8> = after
            .map(conflict_log::start_after)
            .transpose()?
            .unwrap_or_default();
        // A reverse listing excludes `from`, so it starts at the cursor's own key.
        if is_newest_first {
            from = after
                .and_then(conflict_log::parse_id)
                .unwrap_or(ConflictLogKey::full_range().to);
        }
        let query = Query::Conflicts {
            namespace,
            from: from.into(),
            is_newest_first,
            limit,
        };
        self.conflict_page(query, admission).await
    }

    /// Returns the conflict log entry with the given ID, if it exists within `namespace`.
    pub async fn conflict(
        &self,
        namespace: Option<Namespace>,
        id: &str,
        admission: &Admission,
    ) -> Result<Option<ConflictView>, RequestError> {
        let from = conflict_log::parse_id(id).ok_or_else(|| {
            RequestError::Invalid("the conflict ID is invalid: use an ID from `atoll conflicts`".to_owned())
        })?;
        let query = Query::Conflicts {
            namespace,
            from: from.into(),
            is_newest_first: false,
            limit: 1,
        };
        let page = self.conflict_page(query, admission).await?;
        Ok(page.conflicts.into_iter().find(|conflict| conflict.id == id))
    }

    /// Returns the namespaces that have data or settings.
    pub async fn namespaces(&self, admission: &Admission) -> Result<Vec<Namespace>, RequestError> {
        let subrequests = self.executor.subrequests(admission);
        let result = subrequests.execute(system_query(Query::Namespaces(None))).await?;
        Ok(result.into_namespaces()?.into_keys().collect())
    }

    async fn conflict_page(&self, query: Query, admission: &Admission) -> Result<ConflictPage, RequestError> {
        let is_newest_first = matches!(
            query,
            Query::Conflicts {
                is_newest_first: true,
                ..
            }
        );
        let subrequests = self.executor.subrequests(admission);
        let raw = subrequests.execute(system_query(query)).await?.into_conflicts()?;
        conflict_log::decode_page(raw, is_newest_first)
    }

    /// Returns the digests and version vectors of all partitions in the region. Bypasses admission
    /// limits so that operators can use it under overload.
    pub async fn digest(&self) -> Result<DigestView, RequestError> {
        region_digest(&self.executor, self.identity.partitions).await
    }
}
