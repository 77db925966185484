//! Read-only operator queries.

use std::sync::Arc;

use crate::admission::Admission;
use crate::coordinator::execution::system_query;
use crate::coordinator::executor::Executor;
use crate::health::status::{StatusReporter, StatusView};
use crate::model::digest::combined_root;
use crate::model::errors::RegionError;
use crate::model::ids::Namespace;
use crate::model::request::Query;
use crate::model::results::{ConflictPage, DigestView, QueryResult};
use crate::partition::reading;
use crate::ports::link::CredentialsFn;
use crate::topology::identity::NodeIdentity;

/// Reports the node's status and the region's conflict log and digests.
pub(crate) struct Inspector {
    pub(crate) identity: NodeIdentity,
    pub(crate) status: Arc<StatusReporter>,
    /// Returns this node's certificate and trusted CAs.
    pub(crate) credentials: CredentialsFn,
    pub(crate) executor: Arc<Executor>,
}

impl Inspector {
    /// Returns the status of this node and its links.
    pub(crate) fn status(&self) -> StatusView {
        self.status.status((self.credentials)())
    }

    /// Returns a page of the region's conflict log, oldest first, optionally filtered by namespace.
    pub(crate) async fn conflicts(
        &self,
        namespace: Option<Namespace>,
        after: Option<&str>,
        limit: usize,
        admission: &Admission,
    ) -> Result<ConflictPage, RegionError> {
        let from = after.map(reading::start_after).transpose()?.unwrap_or_default();
        let query = Query::Conflicts {
            namespace,
            from: from.into(),
            limit,
        };
        let subrequests = self.executor.subrequests(admission);
        match subrequests.execute(system_query(query)).await? {
            QueryResult::Conflicts {
                entries,
                is_truncated,
            } => reading::RawConflictPage {
                entries,
                is_truncated,
            }
            .into_page(),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Returns the digests and version vectors of all partitions in the region. Bypasses admission
    /// limits so that operators can use it under overload.
    pub(crate) async fn digest(&self) -> Result<DigestView, RegionError> {
        let request = system_query(Query::Digests);
        let QueryResult::Digests(mut partitions) = self.executor.execute_unlimited(request).await? else {
            return Err(RegionError::unexpected());
        };
        partitions.sort_by_key(|digest| digest.partition);
        let reported = partitions.iter().map(|digest| digest.partition);
        if !reported.eq(self.identity.partitions.ids()) {
            return Err(RegionError::unexpected());
        }
        let roots: Vec<_> = partitions.iter().map(|digest| digest.root).collect();
        Ok(DigestView {
            root: combined_root(&roots),
            partitions,
        })
    }
}
