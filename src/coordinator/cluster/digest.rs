//! Collects the digests of a region's partitions.

use atoll_core::model::RequestError;
use atoll_core::model::ids::PartitionCount;
use atoll_core::model::partitions::combined_root;
use atoll_core::model::request::Query;
use atoll_core::model::results::DigestView;

use crate::request::{Executor, system_query};

/// Returns the digests and version vectors of all partitions in the region. Bypasses admission
/// limits so that operators can use it under overload.
pub async fn region_digest(executor: &Executor, count: PartitionCount) -> Result<DigestView, RequestError> {
    let request = system_query(Query::Digests);
    let mut partitions = executor.execute_unlimited(request).await?.into_digests()?;
    partitions.sort_by_key(|digest| digest.partition);
    let reported = partitions.iter().map(|digest| digest.partition);
    if !reported.eq(count.ids()) {
        return Err(RequestError::internal("the digests do not cover all partitions"));
    }
    let roots: Vec<_> = partitions.iter().map(|digest| digest.root).collect();
    Ok(DigestView {
        root: combined_root(&roots),
        partitions,
    })
}
