//! Constructs and starts the partitions.

use std::sync::Arc;

use crate::node::start_error::{StartError, with_component};
use crate::node::wiring::handles::Handles;
use crate::partition::fetch::Fetcher;
use crate::partition::{self, EngineServices, PartitionHandle};
use crate::supervision::Supervisor;

/// Starts all partitions and returns their handles in ID order.
pub(in crate::node) async fn start(
    node: &Handles,
    supervisor: &Supervisor,
) -> Result<Arc<[PartitionHandle]>, StartError> {
    let services = Arc::new(EngineServices::from(&node.state));
    let fetcher = Arc::new(Fetcher::from(&node.state));
    let mut handles = Vec::new();
    for id in node.identity.partitions.ids() {
        let started = partition::start(id, &services, &fetcher, supervisor).await;
        handles.push(with_component(&format!("partition {id}"), started)?);
    }
    Ok(handles.into())
}
