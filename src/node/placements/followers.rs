//! Makes a placement's engine follow the node's region roles, link pauses and node membership.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::pauses::PauseTable;
use atoll_replication::multiraft::NodeMembership;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};

use crate::engine::EngineComponents;

/// Schedule for comparing an engine's members with the region's members. The comparison is local.
const MEMBERS: Schedule = Schedule::every(Duration::from_millis(500));

/// Starts the followers. Must run before `engine` connects to other regions.
pub(super) fn start(engine: &EngineComponents, global: &EngineComponents, supervisor: &Supervisor) {
    let handles = &engine.handles;
    handles.peers.inherit_roles(&global.handles.peers);
    handles.pauses.merge(global.handles.pauses.all());
    let tables = [&handles.pauses, &global.handles.pauses].map(Arc::clone);
    supervisor.spawn_task(Spec::new("follow-pauses"), tables, follow_pauses);
    if let Some(engine) = &engine.coordinator.raft
        && let Some(global) = &global.coordinator.raft
    {
        let memberships = [&engine.membership, &global.membership].map(Arc::clone);
        supervisor.spawn_periodic(Spec::new("follow-nodes"), MEMBERS, memberships, follow_nodes);
    }
}

async fn follow_pauses([engine, global]: [Arc<PauseTable>; 2], _: Activity) -> Result<(), Failure> {
    engine.follow(&global).await;
    Ok(())
}

async fn follow_nodes([engine, global]: [Arc<NodeMembership>; 2], _: Activity) -> Result<(), Failure> {
    Box::pin(engine.follow(&global)).await.map_err(external)
}
