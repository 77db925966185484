//! Makes a placement's engine follow the node's link pauses and node membership.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::PauseTable;
use atoll_core::inject_bug;
use atoll_replication::multiraft::NodeMembership;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};

use crate::engine::EngineComponents;

/// Schedule of the steps while an engine's members differ from the region's members.
const MEMBER_STEPS: Schedule = Schedule::every(Duration::from_millis(500));

/// Starts the followers. Must run before `engine` connects to other regions.
pub(super) fn start(engine: &EngineComponents, global: &EngineComponents, supervisor: &Supervisor) {
    let handles = &engine.handles;
    handles.pauses.merge(global.handles.pauses.all());
    let tables = [&handles.pauses, &global.handles.pauses].map(Arc::clone);
    supervisor.spawn_task(Spec::new("follow-pauses"), tables, follow_pauses);
    if let Some(engine) = &engine.coordinator.raft
        && let Some(global) = &global.coordinator.raft
    {
        let follower = NodeFollower {
            engine: Arc::clone(&engine.membership),
            global: Arc::clone(&global.membership),
            is_idle: false,
        };
        supervisor.spawn_worker(Spec::new("follow-nodes"), MEMBER_STEPS, move || follower.clone());
    }
}

async fn follow_pauses([engine, global]: [Arc<PauseTable>; 2], _: Activity) -> Result<(), Failure> {
    inject_bug!(PauseOnlyGlobalEngine, std::future::pending::<()>().await);
    engine.follow(&global).await;
    Ok(())
}

/// Applies changes of the region's nodes to a placement's engine.
#[derive(Clone)]
struct NodeFollower {
    engine: Arc<NodeMembership>,
    global: Arc<NodeMembership>,
    /// Whether the members matched in the last run, so that only a notification starts the next.
    is_idle: bool,
}

impl Worker for NodeFollower {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.is_idle = !self.engine.differs_from(&self.global);
        if self.is_idle {
            return Ok(Next::After(Duration::MAX));
        }
        Box::pin(self.engine.follow(&self.global))
            .await
            .map_err(external)?;
        Ok(Next::Scheduled)
    }

    async fn notified(&mut self) {
        if self.is_idle {
            self.engine.wait_for_difference(&self.global).await;
        } else {
            std::future::pending::<()>().await;
        }
    }
}
