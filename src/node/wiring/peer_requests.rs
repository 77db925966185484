//! Connects an engine's components to requests from other nodes.

use std::sync::Arc;

use atoll_api::EngineApi;
use atoll_cluster::rpc::RequestHandlerSlot;
use atoll_services::ClusterMetadata;

use crate::engine::EngineComponents;
use crate::peer_requests::PeerHandler;

/// Installs the engine's handler, which serves requests until the result is dropped.
pub(crate) fn install(
    engine: &EngineComponents,
    metadata: &ClusterMetadata,
    api: &Arc<EngineApi>,
    relay_handler: Arc<RequestHandlerSlot>,
) -> Arc<PeerHandler> {
    let EngineComponents {
        handles,
        coordinator,
        objects,
        services,
    } = engine;
    let handler = Arc::new(PeerHandler {
        identity: handles.identity,
        counters: Arc::clone(&handles.counters),
        violations: Arc::clone(&handles.violations),
        forwarded: Arc::clone(&coordinator.forwarded),
        frontiers: Arc::clone(&coordinator.frontiers),
        agreement: Arc::clone(&coordinator.agreement),
        confirmations: Arc::clone(&coordinator.confirmations),
        executor: Arc::clone(&coordinator.executor),
        rollback_survey: Arc::clone(&coordinator.rollback_survey),
        pack_region: Arc::clone(&objects.packs.region),
        local_chunks: Arc::clone(&objects.local_chunks),
        chunk_replicator: Arc::clone(&objects.chunk_replicator),
        backups: Arc::clone(&services.backups),
        departure_survey: Arc::clone(&services.departure_survey),
        enroller: services.enroller.clone(),
        inspector: Arc::clone(&services.inspector),
        inventory: Arc::clone(&services.inventory),
        region_log: Arc::clone(&services.region_log),
        bandwidth: Arc::clone(&metadata.bandwidth),
        api: Arc::clone(api),
        relay_handler,
    });
    handles.peer_handler.set(Arc::<PeerHandler>::downgrade(&handler));
    handler
}
