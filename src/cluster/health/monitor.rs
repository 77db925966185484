//! Shared health state of the region. Locks are held for at most one check and never across an
//! await.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use atoll_core::model::Shedding;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::health::{
    CommitDelay, CommitDelays, HealthInputs, HealthMachine, HealthThresholds, NodeHealth, RegionState,
    Transition, aggregate,
};
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::time::Tick;
use atoll_runtime::env::store::Committer;
use atoll_runtime::telemetry::Counter;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::Mutex;

/// A gap between health checks longer than this means that the process or machine was paused.
/// Checks normally run at least once per second. The pause is excluded from peer failure detection
/// and commit latency.
const PROCESS_PAUSE_THRESHOLD_MS: u64 = 2_000;
/// How long another node's health report remains valid. The value spans several polling intervals.
const NODE_REPORT_TTL_MS: u64 = 5_000;
/// How long a blocked failover is reported. A load balancer then lets clients test the node again.
const BLOCKED_FAILOVER_TTL_MS: u64 = 60_000;
/// Number of state transitions retained. Covers a day of intermittent faults with little memory.
const TRANSITION_HISTORY_MAX: usize = 256;

/// Start of the health reason of a node whose data disk is full. Reports have no other field for
/// this state, so the text is part of the protocol.
pub(crate) const DISK_FULL_REASON: &str = "writes are rejected, but reads continue: disk full";
/// Start of the health reason of a node whose data disk is stalled.
pub(crate) const DISK_STALLED_REASON: &str = "a commit has been waiting for the disk";

/// Tracks the region's health state and its inputs.
#[derive(Debug)]
pub struct HealthMonitor {
    inner: Mutex<MonitorState>,
    commits: Mutex<CommitDelays>,
    /// Lock-free copy of [`HealthMachine::serving_state`], as an index into [`RegionState::ALL`].
    /// Admission control reads it for every request.
    serving_state: AtomicU8,
    serving_state_changed: ChangeNotifier,
    retry_after_seconds: u64,
    staleness_percent: u64,
    shed: Counter,
    are_requests_stalled: AtomicBool,
    /// When a proxied request last failed while it needed the writes of a placement's member.
    blocked_failovers: Mutex<BTreeMap<(PlacementName, RegionId), Tick>>,
    /// Latest health report from each other node in the region, with the time it was received.
    node_reports: Mutex<BTreeMap<NodeId, (Tick, NodeHealth)>>,
}

#[derive(Debug)]
struct MonitorState {
    machine: HealthMachine,
    checked_at: Tick,
    transitions: VecDeque<Transition>,
}

/// Result of a health check.
#[derive(Debug, Clone)]
pub struct HealthReport {
    pub state: RegionState,
    /// Time spent in the current state.
    pub state_for_ms: u64,
    /// Reasons why the state is not healthy.
    pub reasons: Vec<String>,
    /// Number of state transitions since the node started.
    pub changes: u64,
    /// Group commit latency.
    pub commit: CommitDelay,
    /// Offset of this node's clock from the cluster median. Positive if the clock is ahead.
    pub clock_error_ms: i64,
    /// Replication lag behind each peer region, in milliseconds.
    pub lags: Vec<(RegionId, u64)>,
}

impl HealthMonitor {
    /// Creates the monitor for a node that starts at `now`.
    pub fn new(thresholds: HealthThresholds, now: Tick) -> Self {
        let stabilization_ms = thresholds.stabilization_ms;
        let staleness_percent = thresholds.staleness_percent;
        let machine = HealthMachine::new(thresholds, now);
        Self {
            serving_state: AtomicU8::new(state_index(machine.serving_state())),
            inner: Mutex::new(MonitorState {
                machine,
                checked_at: now,
                transitions: VecDeque::new(),
            }),
            commits: Mutex::default(),
            serving_state_changed: ChangeNotifier::default(),
            // The state cannot improve before the stabilization period has passed.
            retry_after_seconds: stabilization_ms.div_ceil(1000),
            staleness_percent,
            shed: Counter::default(),
            are_requests_stalled: AtomicBool::new(false),
            blocked_failovers: Mutex::default(),
            node_reports: Mutex::default(),
        }
    }

    /// Records that a partition submitted an entry to the committer.
    pub fn on_commit_started(&self, partition: PartitionId, now: Tick) {
        self.commits.lock().started(partition, now);
    }

    /// Records that a partition's entry became durable or failed.
    pub fn on_commit_finished(&self, partition: PartitionId, now: Tick) {
        self.commits.lock().finished(partition, now);
    }

    /// Records that a write failed because the existing rows could not be read from storage.
    pub fn on_unreadable(&self, now: Tick) {
        self.commits.lock().on_unreadable(now);
    }

    /// Returns the commit latency and the time spent so far on the committer's current batch.
    pub fn commit_delay(&self, committer: &dyn Committer, now: Tick) -> CommitDelay {
        let batch = committer.batch_in_flight();
        self.commits.lock().read(now, batch)
    }

    /// Records whether requests fail to complete in time on this node.
    pub fn set_requests_stalled(&self, are_stalled: bool) {
        self.are_requests_stalled.store(are_stalled, Ordering::Relaxed);
    }

    pub(crate) fn are_requests_stalled(&self) -> bool {
        self.are_requests_stalled.load(Ordering::Relaxed)
    }

    /// Records that no region accepted a proxied request that needed the writes of `member`.
    pub fn on_failover_blocked(&self, placement: PlacementName, member: RegionId, now: Tick) {
        self.blocked_failovers.lock().insert((placement, member), now);
    }

    /// Returns the placements and members of the failovers that were blocked recently.
    pub(crate) fn blocked_failovers(&self, now: Tick) -> Vec<(PlacementName, RegionId)> {
        let mut blocked = self.blocked_failovers.lock();
        blocked.retain(|_, at| now.millis_since(*at) <= BLOCKED_FAILOVER_TTL_MS);
        blocked.keys().copied().collect()
    }

    /// Returns how long this node had been unhealthy at the last check, or 0 in any other state.
    pub fn unhealthy_ms(&self) -> u64 {
        if self.serving_state() != RegionState::Unhealthy {
            return 0;
        }
        let inner = self.inner.lock();
        inner.checked_at.millis_since(inner.machine.since())
    }

    fn serving_state(&self) -> RegionState {
        RegionState::ALL[usize::from(self.serving_state.load(Ordering::Acquire))]
    }

    /// Returns `Some` if a low-priority request must be shed, and counts the request as shed.
    pub fn shed_low_priority(&self) -> Option<Shedding> {
        let state = self.serving_state();
        if !state.sheds_low_priority() {
            return None;
        }
        self.shed.increment();
        Some(Shedding {
            state,
            retry_after_seconds: self.retry_after_seconds,
        })
    }

    /// Returns the number of low-priority requests that were shed.
    pub fn requests_shed(&self) -> u64 {
        self.shed.get()
    }

    /// Returns the staleness bound for reads that do not specify one. The bound is relaxed while
    /// the region is degraded, so that reads can still be served locally.
    pub fn staleness_allowance_ms(&self, base_ms: u64) -> u64 {
        match self.serving_state() {
            RegionState::Degraded => base_ms.saturating_mul(self.staleness_percent) / 100,
            RegionState::Healthy | RegionState::Unhealthy | RegionState::Recovering => base_ms,
        }
    }

    /// Subscribes to changes of [`Self::staleness_allowance_ms`].
    pub fn subscribe(&self) -> Subscription {
        self.serving_state_changed.subscribe()
    }

    /// Returns whether the peer region at `index` was unresponsive at the last health check. A peer
    /// is unresponsive if the failure detector suspects it or if it has never responded.
    pub fn is_unresponsive(&self, index: usize) -> bool {
        self.inner.lock().machine.is_unreachable(index)
    }

    /// Returns the time that must pass without problems before the state improves.
    pub fn stabilization_ms(&self) -> u64 {
        self.inner.lock().machine.thresholds().stabilization_ms
    }

    /// Returns the number of state transitions.
    pub fn changes(&self) -> u64 {
        self.inner.lock().machine.changes()
    }

    /// Returns the most recent state transitions, oldest first.
    pub fn transitions(&self) -> Vec<Transition> {
        self.inner.lock().transitions.iter().cloned().collect()
    }

    /// Returns this node's health as of the last check, for reporting to other nodes.
    pub fn local_health(&self) -> NodeHealth {
        let inner = self.inner.lock();
        NodeHealth {
            state: inner.machine.state_for_peers(),
            reasons: inner.machine.reasons().to_vec(),
        }
    }

    /// Returns whether this node's data disk was full at the last check.
    pub fn is_disk_full(&self) -> bool {
        let inner = self.inner.lock();
        inner
            .machine
            .reasons()
            .iter()
            .any(|reason| reason.starts_with(DISK_FULL_REASON))
    }

    /// Records a health report from another node.
    pub fn on_node_report(&self, node: NodeId, health: NodeHealth, now: Tick) {
        let mut reports = self.node_reports.lock();
        reports.insert(node, (now, health));
    }

    /// Returns whether this node is unhealthy while another node of the region is healthy.
    pub fn has_healthier_peer(&self, now: Tick) -> bool {
        self.serving_state() == RegionState::Unhealthy
            && self.node_reports.lock().values().any(|(received_at, health)| {
                is_recent(*received_at, now) && health.state == RegionState::Healthy
            })
    }

    /// Returns whether another node recently reported itself as unhealthy.
    pub fn is_unhealthy(&self, node: &NodeId, now: Tick) -> bool {
        let reports = self.node_reports.lock();
        let report = reports
            .get(node)
            .filter(|(received_at, _)| is_recent(*received_at, now));
        report.is_some_and(|(_, health)| health.state == RegionState::Unhealthy)
    }

    /// Returns the other nodes that recently reported a reason that starts with `prefix`.
    pub(crate) fn nodes_reporting(&self, prefix: &str, now: Tick) -> BTreeSet<NodeId> {
        let reports = self.node_reports.lock();
        let matching = reports.iter().filter(|(_, (received_at, health))| {
            is_recent(*received_at, now) && health.reasons.iter().any(|reason| reason.starts_with(prefix))
        });
        matching.map(|(node, _)| *node).collect()
    }

    /// Combines this node's report with recent reports from other nodes into the region's health.
    pub(crate) fn region_health(&self, local: &HealthReport, now: Tick) -> NodeHealth {
        let reports = self.node_reports.lock();
        let recent: Vec<_> = reports
            .iter()
            .filter(|(_, (received_at, _))| is_recent(*received_at, now))
            .map(|(node, (_, health))| (*node, health.clone()))
            .collect();
        let local = NodeHealth {
            state: local.state,
            reasons: local.reasons.clone(),
        };
        aggregate(local, &recent)
    }

    /// Steps the state machine and returns the result.
    ///
    /// `sample` runs under the monitor's lock and returns the inputs and the clock error. It
    /// receives the length of the process pause since the previous check, if there was a pause.
    pub fn observe(
        &self,
        region: RegionId,
        now: Tick,
        sample: impl FnOnce(Option<u64>) -> (HealthInputs, i64),
    ) -> HealthReport {
        let mut inner = self.inner.lock();
        let pause_ms = now.millis_since(inner.checked_at);
        inner.checked_at = now;
        // `>`: a gap of exactly the threshold is still normal.
        let was_paused = pause_ms > PROCESS_PAUSE_THRESHOLD_MS;
        if was_paused {
            self.commits.lock().discount_pause(pause_ms, now);
        }
        let (inputs, clock_error_ms) = sample(was_paused.then_some(pause_ms));
        let transition = inner.machine.observe(now, &inputs);
        let state = inner.machine.state();
        let serving_state = state_index(inner.machine.serving_state());
        if self.serving_state.swap(serving_state, Ordering::AcqRel) != serving_state {
            self.serving_state_changed.notify();
        }
        if let Some(transition) = transition {
            log_transition(region, &transition);
            if inner.transitions.len() == TRANSITION_HISTORY_MAX {
                inner.transitions.pop_front();
            }
            inner.transitions.push_back(transition);
        }
        HealthReport {
            state,
            state_for_ms: now.millis_since(inner.machine.since()),
            reasons: inner.machine.reasons().to_vec(),
            changes: inner.machine.changes(),
            commit: inputs.commit,
            clock_error_ms,
            lags: inputs
                .peers
                .iter()
                .map(|peer| (peer.region, peer.lag_ms))
                .collect(),
        }
    }
}

/// Returns whether a node's report is still valid. The age limit is inclusive.
fn is_recent(received_at: Tick, now: Tick) -> bool {
    now.millis_since(received_at) <= NODE_REPORT_TTL_MS
}

fn state_index(state: RegionState) -> u8 {
    let index = RegionState::ALL.iter().position(|other| *other == state);
    u8::try_from(index.unwrap_or_default()).unwrap_or_default()
}

/// Logs a state transition, as a warning if the new state is degraded or unhealthy.
fn log_transition(region: RegionId, transition: &Transition) {
    let from = transition.from.name();
    let to = transition.to.name();
    let reasons = transition.reasons.join("; ");
    match transition.to {
        RegionState::Healthy => {
            tracing::info!(%region, from, to, "the region's state has changed");
        }
        RegionState::Recovering => {
            tracing::info!(%region, from, to, %reasons, "the region's state has changed");
        }
        RegionState::Degraded | RegionState::Unhealthy => {
            tracing::warn!(%region, from, to, %reasons, "the region's state has changed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_healthy_region_admits_low_priority() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        for state in RegionState::ALL {
            monitor.serving_state.store(state_index(state), Ordering::Release);
            assert_eq!(monitor.serving_state(), state);
            assert_eq!(
                monitor.shed_low_priority().is_none(),
                state == RegionState::Healthy
            );
        }
        assert_eq!(monitor.requests_shed(), 3);
    }

    #[test]
    fn node_report_expires_after_ttl() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        let full: NodeId = "n2".parse().unwrap();
        let slow: NodeId = "n3".parse().unwrap();
        for (node, state) in [(full, RegionState::Unhealthy), (slow, RegionState::Degraded)] {
            let reasons = vec!["its disk".to_owned()];
            monitor.on_node_report(node, NodeHealth { state, reasons }, Tick::from_millis(1000));
        }
        let is_unhealthy = |node, ms| monitor.is_unhealthy(&node, Tick::from_millis(ms));
        assert!(is_unhealthy(full, 6000) && !is_unhealthy(full, 6001));
        assert!(!is_unhealthy(slow, 1000) && !is_unhealthy("n4".parse().unwrap(), 1000));
    }

    #[test]
    fn degraded_region_allows_staler_reads() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        for (state, allowed_ms) in [(RegionState::Healthy, 500), (RegionState::Degraded, 1000)] {
            monitor.serving_state.store(state_index(state), Ordering::Release);
            assert_eq!(monitor.staleness_allowance_ms(500), allowed_ms);
        }
    }
}
