//! Tracks a new incarnation that a reload has forced.
//!
//! In a multi-node region, an incarnation starts with an election. Until then, a leader can accept
//! writes under the retired incarnation, which other regions may discard as duplicates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::{Incarnation, PartitionId};
use atoll_runtime::env::Clock as _;
use atoll_runtime::wait::wait_until_before;
use tokio::time::Instant;

use crate::node_core::NodeCore;

/// Maximum time for which a reload queues requests until a forced new incarnation has started.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The incarnation of each partition, in each engine that was running before the reload.
#[derive(Default)]
pub(crate) struct RetiredIncarnations(BTreeMap<Option<CopyId>, Vec<(PartitionId, Incarnation)>>);

impl RetiredIncarnations {
    /// Retires the current incarnations. Returns `None` in a single-node region, whose incarnation
    /// does not depend on an election.
    pub(crate) fn of(core: &NodeCore) -> Option<Self> {
        if core.handles().groups.is_single_node() {
            return None;
        }
        let mut retired = Self::default();
        for (copy, engine) in running_engines(core) {
            let current = |partition| (partition, current_incarnation(&engine, partition));
            retired
                .0
                .insert(copy, engine.partitions.ids().map(current).collect());
        }
        Some(retired)
    }

    /// Returns whether a running engine may still use a retired incarnation.
    pub(crate) fn are_in_use(&self, core: &NodeCore) -> bool {
        running_engines(core).iter().any(|(copy, engine)| {
            let retired = self.0.get(copy);
            retired.is_none_or(|retired| !are_replaced(engine, retired))
        })
    }

    /// Waits for the elections that replace the incarnations. Returns `false` after a timeout, or if
    /// the engine of a placement was not running before or after the reload.
    pub(crate) async fn wait_until_replaced(&self, core: &NodeCore) -> bool {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let mut is_complete = core.placement_engines().pending().is_empty();
        for (copy, engine) in running_engines(core) {
            let Some(retired) = self.0.get(&copy) else {
                is_complete = false;
                continue;
            };
            let changes = || engine.groups.subscribe();
            is_complete &= wait_until_before(deadline, changes, || are_replaced(&engine, retired)).await;
        }
        is_complete
    }
}

/// Returns the incarnation of the partition's leader. An unknown leader can use any incarnation that
/// has started so far, and a forced incarnation starts in a later second.
fn current_incarnation(engine: &EngineState, partition: PartitionId) -> Incarnation {
    match engine.groups.view(partition).leader {
        Some((_, term)) => term.incarnation(),
        None => Incarnation::starting_at(engine.clock.now(), None),
    }
}

/// Returns whether each partition has a leader whose incarnation follows the `retired` incarnation.
fn are_replaced(engine: &EngineState, retired: &[(PartitionId, Incarnation)]) -> bool {
    retired.iter().all(|&(partition, incarnation)| {
        let leader = engine.groups.view(partition).leader;
        leader.is_some_and(|(_, term)| term.incarnation() > incarnation)
    })
}

/// Returns the global engine and the running placement engines, each with its copy of a placement.
fn running_engines(core: &NodeCore) -> Vec<(Option<CopyId>, Arc<EngineState>)> {
    let mut engines = vec![(None, Arc::clone(core.handles()))];
    for engine in core.placement_engines().running() {
        engines.push((Some(engine.copy), Arc::clone(&engine.handles)));
    }
    engines
}
