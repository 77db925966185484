//! Region-wide storage usage per namespace.
//!
//! A node that does not hold all partitions queries the other nodes once per second, so that quotas
//! are enforced wherever a write runs (decision 0038).

use std::time::Duration;

use tokio::time::sleep;

use crate::admission::{Admission, Admissions};
use crate::coordinator::LocalRegion;
use crate::model::errors::RegionError;
use crate::model::ids::Namespace;
use crate::model::partition_set::PartitionScope;
use crate::model::request::Query;
use crate::model::results::QueryResult;
use crate::model::usage::{NamespaceUsage, Usage};

/// Interval between usage queries to other nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

impl LocalRegion {
    /// Returns a namespace's storage usage in this region.
    pub(crate) async fn usage(
        &self,
        namespace: &Namespace,
        admission: &Admission,
    ) -> Result<Usage, RegionError> {
        let found = self.gather_usage(Some(namespace.clone()), admission).await?;
        Ok(found.get(namespace).copied().unwrap_or_default())
    }

    async fn gather_usage(
        &self,
        only: Option<Namespace>,
        admission: &Admission,
    ) -> Result<NamespaceUsage, RegionError> {
        match self.query_system(Query::Namespaces(only), admission).await? {
            QueryResult::Namespaces(found) => Ok(found),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Background loop that refreshes the region-wide usage while any namespace has a quota.
    pub(super) async fn run_usage_refresh(&self) {
        let context = self.context();
        loop {
            sleep(REFRESH_INTERVAL).await;
            let has_all = self.not_held(PartitionScope::All).is_empty();
            if has_all || context.namespaces.quotas().is_empty() {
                context.quotas.usage.set_gathered(None);
                continue;
            }
            let gathering = async {
                // Bypass admission limits, because quotas fill up fastest under heavy load.
                let admission = Admissions::default().admit(0, context.groups.expelled())?;
                self.gather_usage(None, &admission).await
            };
            match gathering.await {
                Ok(found) => context.quotas.usage.set_gathered(Some(found)),
                // Keep using the last gathered values.
                Err(error) => tracing::debug!(%error, "failed to gather namespace usage from other nodes"),
            }
        }
    }
}
