//! Delays the readiness of a node until its partitions are initialized (decision 0168).

use atoll_core::model::time::Tick;

use crate::health::checker::HealthChecker;

/// Maximum time for which a step that needs another region or an operator delays readiness. Regions
/// that start together connect within this time.
const BLOCKED_DELAY_MS_MAX: u64 = 10_000;

/// The progress of the steps that client requests wait for in a region that started empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Initialization {
    Complete,
    /// The node is creating its partitions, or copying them from a reachable region.
    Running,
    /// The next step needs a response from another region, or a command from an operator.
    Blocked,
}

impl Initialization {
    /// Samples the same state as the request path.
    pub(super) fn of(node: &HealthChecker) -> Self {
        let epoch = node.peers.current();
        let is_resynced = node.partitions.ids().all(|id| node.groups.is_resynced(id));
        if !is_resynced && epoch.local_state.is_some() && node.resync_progress.lock().waiting_for.is_empty() {
            return Self::Running;
        }
        let has_joined = epoch.join_status(node.identity.region).is_none();
        if is_resynced && has_joined && !node.peers.levels.expects_activation() {
            Self::Complete
        } else {
            Self::Blocked
        }
    }
}

/// Tracks whether the initialization still delays readiness.
#[derive(Debug, Default)]
pub(crate) struct ReadinessDelay {
    blocked_since: Option<Tick>,
    is_active: bool,
}

impl ReadinessDelay {
    /// Records the current progress. A blocked initialization delays readiness only briefly, because
    /// an orchestrator may wait for this node before it starts or adds the next region.
    pub(super) fn observe(&mut self, initialization: Initialization, now: Tick) {
        if initialization == Initialization::Blocked {
            let since = *self.blocked_since.get_or_insert(now);
            self.is_active = now.millis_since(since) < BLOCKED_DELAY_MS_MAX;
        } else {
            self.blocked_since = None;
            self.is_active = initialization == Initialization::Running;
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }
}
