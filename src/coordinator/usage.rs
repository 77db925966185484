//! How much namespaces take in the whole region. A node that has all partitions knows it; one that lacks some asks the others, once a second, so
//! that quotas count wherever a write is made (decision 0038).

use std::time::Duration;

use tokio::time::sleep;

use crate::context::admissions::{Admission, Admissions};
use crate::context::errors::RegionError;
use crate::context::views::Answer;
use crate::coordinator::LocalRegion;
use crate::model::ids::Namespace;
use crate::model::partition_set::PartitionScope;
use crate::model::request::Query;
use crate::model::usage::{NamespaceUsage, Usage};

/// How often the others are asked.
const INTERVAL: Duration = Duration::from_secs(1);

impl LocalRegion {
    /// What a namespace takes in this region.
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
        match self.survey(Query::Namespaces(only), admission).await? {
            Answer::Namespaces(found) => Ok(found),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Knows what the region has of namespaces with quotas, for ever.
    pub(super) async fn tend_usage(&self) {
        let context = self.context();
        loop {
            sleep(INTERVAL).await;
            let has_all = self.not_held(PartitionScope::All).is_empty();
            if has_all || context.namespaces.quotas().is_empty() {
                context.usage.set_gathered(None);
                continue;
            }
            let gathering = async {
                // It takes no place of a request: where there is most to do, quotas are used up soonest.
                let admission = Admissions::default().admit(0, context.groups.expelled())?;
                self.gather_usage(None, &admission).await
            };
            match gathering.await {
                Ok(found) => context.usage.set_gathered(Some(found)),
                // What they have said last counts on.
                Err(error) => tracing::debug!(%error, "failed to gather namespace usage from other nodes"),
            }
        }
    }
}
