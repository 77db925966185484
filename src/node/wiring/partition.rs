//! Constructs and starts the partitions.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::catalog::loader::CatalogLoader;
use crate::model::limits;
use crate::node::start_error::{StartError, with_component};
use crate::node::wiring::handles::Handles;
use crate::partition::fetch::Fetcher;
use crate::partition::{self, Catalogs, EngineServices, PartitionHandle};
use crate::supervision::Supervisor;

/// Starts all partitions and returns their handles in ID order.
pub(in crate::node) async fn start(
    node: &Handles,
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

impl From<&Handles> for EngineServices {
    fn from(node: &Handles) -> Self {
        Self {
            identity: node.identity,
            membership: node.membership.clone(),
            peers: Arc::clone(&node.peers),
            clock: Arc::clone(&node.clock),
            hybrid_clock: Arc::clone(&node.hybrid_clock),
            entropy: Arc::clone(&node.entropy),
            local_replica: Arc::clone(&node.local_replica),
            database: node.database.clone(),
            partitions: Arc::clone(&node.partitions),
            groups: Arc::clone(&node.groups),
            catalogs: Catalogs {
                loader: Arc::new(CatalogLoader {
                    namespaces: Arc::clone(&node.namespaces),
                    access: node.parent.is_none().then(|| Arc::clone(&node.access)),
                    database: node.database.clone(),
                }),
                namespaces: Arc::clone(&node.namespaces),
                scope: node.scope.clone(),
                quotas: Arc::clone(&node.quotas),
                partition_count: node.identity.partitions,
            },
            chunks: Arc::clone(&node.chunks),
            health: Arc::clone(&node.health),
            counters: Arc::clone(&node.counters),
            tracer: Arc::clone(&node.tracer),
            violations: Arc::clone(&node.violations),
        }
    }
}

impl From<&Handles> for Fetcher {
    fn from(node: &Handles) -> Self {
        Self {
            region: node.identity.region,
            clock: Arc::clone(&node.clock),
            peers: Arc::clone(&node.peers),
            groups: Arc::clone(&node.groups),
            partitions: Arc::clone(&node.partitions),
            violations: Arc::clone(&node.violations),
            permits: Semaphore::new(limits::FETCHES_MAX),
        }
    }
}
