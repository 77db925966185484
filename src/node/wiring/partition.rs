//! Constructs and starts the partitions.

use std::sync::Arc;

use atoll_cluster::EngineState;
use atoll_replication::partition::{self, EngineServices, Fetcher, PartitionHandle};
use atoll_runtime::supervision::Supervisor;

use crate::start_error::{StartError, with_component};

/// Starts all partitions and returns their handles in ID order.
pub(crate) async fn start(
    node: &EngineState,
    supervisor: &Supervisor,
) -> Result<Arc<[PartitionHandle]>, StartError> {
    let services = Arc::new(EngineServices::from(node));
    let fetcher = Arc::new(Fetcher::from(node));
    let mut handles = Vec::new();
    for id in node.identity.partitions.ids() {
        let started = partition::start(id, &services, &fetcher, supervisor).await;
        handles.push(with_component(&format!("partition {id}"), started)?);
    }
    Ok(handles.into())
}
