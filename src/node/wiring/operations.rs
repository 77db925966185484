//! Makes placement engines follow the global engine's roles, link pauses and node membership, and
//! includes them in its reports.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use atoll_api::RenderMetrics;
use atoll_cluster::state::counterparts::Counterparts;
use atoll_cluster::state::pauses::PauseTable;
use atoll_replication::multiraft::NodeMembership;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};
use atoll_services::admin::durability::DurabilitySurveyor;
use atoll_services::admin::node_admin::NodeAdmin;

use crate::wiring::handles::Handles;

/// Schedule for comparing an engine's members with the region's members. The comparison is local.
const MEMBERS: Schedule = Schedule::every(Duration::from_millis(500));

/// The global engine's registry of administrative components.
#[derive(Default)]
pub struct AdminComponents {
    /// The global engine's membership. Unset in a single-node region.
    membership: OnceLock<Weak<NodeMembership>>,
    pub(super) node_admins: Arc<Counterparts<NodeAdmin>>,
    pub(super) surveyors: Arc<Counterparts<DurabilitySurveyor>>,
    pub(super) metrics: Counterparts<RenderMetrics>,
}

/// Connects an engine to the global engine. Must run before the engine connects to other regions.
pub fn start(node: &Handles, admin: &Arc<NodeAdmin>, supervisor: &Supervisor) {
    let membership = admin.raft.as_ref().map(|raft| Arc::clone(&raft.membership));
    let Some(parent) = &node.parent else {
        if let Some(membership) = &membership {
            node.operations
                .membership
                .get_or_init(|| Arc::downgrade(membership));
        }
        return;
    };
    let name = parent.id.name;
    let global = &parent.handles;
    global.health_checker.placements.register(name, &node.status);
    global.operations.node_admins.register(name, admin);
    global.operations.surveyors.register(name, &admin.surveyor);

    node.peers.inherit_roles(&global.peers);
    node.pauses.merge(global.pauses.all());
    let tables = [&node.pauses, &global.pauses].map(Arc::clone);
    supervisor.spawn_task(Spec::new("follow-pauses"), tables, follow_pauses);
    let source = global.operations.membership.get().and_then(Weak::upgrade);
    if let (Some(engine), Some(global)) = (membership, source) {
        supervisor.spawn_periodic(Spec::new("follow-nodes"), MEMBERS, [engine, global], follow_nodes);
    }
}

async fn follow_pauses([engine, global]: [Arc<PauseTable>; 2], _: Activity) -> Result<(), Failure> {
    engine.follow(&global).await;
    Ok(())
}

async fn follow_nodes([engine, global]: [Arc<NodeMembership>; 2], _: Activity) -> Result<(), Failure> {
    Box::pin(engine.follow(&global)).await.map_err(external)
}
