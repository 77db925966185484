//! Builds the services that all partitions share from the state of the engine.

use std::sync::Arc;

use atoll_cluster::EngineState;
use atoll_cluster::metadata::CatalogLoader;
use atoll_core::model::limits;
use tokio::sync::Semaphore;

use crate::partition::fetch::Fetcher;
use crate::partition::{Catalogs, EngineServices};

impl From<&EngineState> for EngineServices {
    fn from(node: &EngineState) -> Self {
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
                    access: node.scope.placement.is_none().then(|| Arc::clone(&node.access)),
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

impl From<&EngineState> for Fetcher {
    fn from(node: &EngineState) -> Self {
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
