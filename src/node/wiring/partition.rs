//! Constructs and starts the partitions.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::context::NodeContext;
use crate::model::limits;
use crate::node::start_error::{StartError, with_component};
use crate::partition::fetch::Fetcher;
use crate::partition::{self, Catalogs, EngineServices, PartitionHandle};
use crate::supervision::Supervisor;

/// Starts all partitions and returns their handles in ID order.
pub(in crate::node) async fn start(
    context: &NodeContext,
    supervisor: &Supervisor,
) -> Result<Arc<[PartitionHandle]>, StartError> {
    let services = Arc::new(EngineServices::from(context));
    let fetcher = Arc::new(Fetcher::from(context));
    let mut handles = Vec::new();
    for id in context.identity.partitions.ids() {
        let started = partition::start(id, &services, &fetcher, supervisor).await;
        handles.push(with_component(&format!("partition {id}"), started)?);
    }
    Ok(handles.into())
}

impl From<&NodeContext> for EngineServices {
    fn from(context: &NodeContext) -> Self {
        Self {
            identity: context.identity,
            membership: context.membership.clone(),
            peer_region_count: context.peers.len(),
            clock: Arc::clone(&context.clock),
            hybrid_clock: Arc::clone(&context.hybrid_clock),
            entropy: Arc::clone(&context.entropy),
            local_replica: Arc::clone(&context.local_replica),
            database: context.database.clone(),
            partitions: Arc::clone(&context.partitions),
            groups: Arc::clone(&context.groups),
            catalogs: Catalogs {
                loader: Arc::clone(&context.catalog_loader),
                namespaces: Arc::clone(&context.namespaces),
                quotas: Arc::clone(&context.quotas),
                partition_count: context.identity.partitions,
            },
            chunks: Arc::clone(&context.chunks),
            health: Arc::clone(&context.health),
            counters: Arc::clone(&context.counters),
            tracer: Arc::clone(&context.tracer),
            violations: Arc::clone(&context.violations),
        }
    }
}

impl From<&NodeContext> for Fetcher {
    fn from(context: &NodeContext) -> Self {
        Self {
            region: context.identity.region,
            clock: Arc::clone(&context.clock),
            peers: Arc::clone(&context.peers),
            groups: Arc::clone(&context.groups),
            partitions: Arc::clone(&context.partitions),
            violations: Arc::clone(&context.violations),
            permits: Semaphore::new(limits::FETCHES_MAX),
        }
    }
}
