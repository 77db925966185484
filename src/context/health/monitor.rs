//! The state of the region behind locks that are held for a look only, never over an await.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;

use crate::context::counts::Counter;
use crate::context::health::gather::gather;
use crate::context::node::NodeContext;
use crate::context::views::Shedding;
use crate::model::health::{
    CommitDelay, CommitDelays, HealthMachine, HealthThresholds, NodeHealth, RegionState, Transition, together,
};
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::tick::Tick;
use crate::ports::clock::Clock as _;
use crate::ports::store::Committer;

/// Between two looks at most a second passes. Over this the process did not run (it was stopped, or its machine was), and
/// neither peers nor disk are to blame for what did not happen meanwhile.
const FROZEN_MS: u64 = 2_000;
/// How long the word of another node counts: several times as long as until it is asked again.
const OTHERS_MS_MAX: u64 = 5_000;
/// Changes of the state that are remembered: a day of a region with an intermittent fault, and little memory.
const TRANSITIONS_KEPT_MAX: usize = 256;

/// The state of the region and what it is judged by.
#[derive(Debug)]
pub struct HealthMonitor {
    watched: Mutex<Watched>,
    commits: Mutex<CommitDelays>,
    /// A copy of the state for admission, which is asked for every request: its place in [`RegionState::ALL`].
    state: AtomicU8,
    retry_after_seconds: u64,
    staleness_percent: u64,
    shed: Counter,
    /// What the other nodes of the region have said of themselves, and when.
    others: Mutex<BTreeMap<NodeId, (Tick, NodeHealth)>>,
}

#[derive(Debug)]
struct Watched {
    machine: HealthMachine,
    looked_at: Tick,
    transitions: VecDeque<Transition>,
}

/// What a look has found.
#[derive(Debug, Clone)]
pub struct HealthReport {
    pub state: RegionState,
    /// For how long it has been so.
    pub state_for_ms: u64,
    /// Why it is not healthy.
    pub reasons: Vec<String>,
    /// How often it has changed since the node started.
    pub changes: u64,
    /// What group commits take.
    pub commit: CommitDelay,
    /// How far this node's clock is ahead of the middle of all.
    pub clock_error_ms: i64,
    /// How far the view of each peer is behind.
    pub lags: Vec<(RegionId, u64)>,
}

impl HealthMonitor {
    /// The monitor of a node that starts now.
    pub fn new(thresholds: HealthThresholds, now: Tick) -> Self {
        let calm_ms = thresholds.calm_ms;
        let staleness_percent = thresholds.staleness_percent;
        let machine = HealthMachine::new(thresholds, now);
        Self {
            state: AtomicU8::new(place_of(machine.state())),
            watched: Mutex::new(Watched {
                machine,
                looked_at: now,
                transitions: VecDeque::new(),
            }),
            commits: Mutex::default(),
            // Before that it cannot be over.
            retry_after_seconds: calm_ms.div_ceil(1000),
            staleness_percent,
            shed: Counter::default(),
            others: Mutex::default(),
        }
    }

    /// A partition has handed an entry to the committer.
    pub fn commit_begun(&self, partition: PartitionId, now: Tick) {
        self.commits.lock().begun(partition, now);
    }

    /// The entry is durable, or has failed.
    pub fn commit_ended(&self, partition: PartitionId, now: Tick) {
        self.commits.lock().ended(partition, now);
    }

    /// Records that a write failed because the rows that it changes could not be read.
    pub fn on_unreadable(&self, now: Tick) {
        self.commits.lock().on_unreadable(now);
    }

    /// What commits take, and for how long the disk has been at what the committer writes now.
    pub fn commit_delay(&self, committer: &dyn Committer, now: Tick) -> CommitDelay {
        let batch = committer.batch_under_way();
        self.commits.lock().read(now, batch)
    }

    /// The state, as of the last look.
    pub fn state(&self) -> RegionState {
        RegionState::ALL[usize::from(self.state.load(Ordering::Acquire))]
    }

    /// Whether requests of low priority are refused. Whoever asks has one, which is counted.
    pub fn shed_low_priority(&self) -> Option<Shedding> {
        let state = self.state();
        if !state.sheds_low_priority() {
            return None;
        }
        self.shed.note();
        Some(Shedding {
            state,
            retry_after_seconds: self.retry_after_seconds,
        })
    }

    /// Requests that were refused so.
    pub fn requests_shed(&self) -> u64 {
        self.shed.get()
    }

    /// How old what a stale read shows may be, where the region chooses that and not the client: longer while it is
    /// degraded, so that reads are still answered here.
    pub fn staleness_allowance_ms(&self, usual_ms: u64) -> u64 {
        match self.state() {
            RegionState::Degraded => usual_ms.saturating_mul(self.staleness_percent) / 100,
            RegionState::Healthy | RegionState::Unhealthy | RegionState::Recovering => usual_ms,
        }
    }

    /// Whether a peer was silent for improbably long at the last look, or was never heard; by its place among the peers.
    pub fn is_silent(&self, place: usize) -> bool {
        self.watched.lock().machine.is_silent(place)
    }

    /// How long nothing bad must be seen before the state gets better.
    pub fn calm_ms(&self) -> u64 {
        self.watched.lock().machine.thresholds().calm_ms
    }

    /// How often the state has changed.
    pub fn changes(&self) -> u64 {
        self.watched.lock().machine.changes()
    }

    /// The last changes of the state, oldest first.
    pub fn transitions(&self) -> Vec<Transition> {
        self.watched.lock().transitions.iter().cloned().collect()
    }

    /// What this node has found at the last look, for the others.
    pub fn found(&self) -> NodeHealth {
        let watched = self.watched.lock();
        NodeHealth {
            state: watched.machine.state(),
            reasons: watched.machine.reasons().to_vec(),
        }
    }

    /// Another node has said how it is.
    pub fn heard(&self, node: NodeId, health: NodeHealth, now: Tick) {
        let mut others = self.others.lock();
        others.insert(node, (now, health));
    }

    /// Whether another node has said of late that it does not serve.
    pub fn is_unhealthy(&self, node: &NodeId, now: Tick) -> bool {
        let others = self.others.lock();
        let said = others.get(node).filter(|(heard, _)| is_recent(*heard, now));
        said.is_some_and(|(_, health)| health.state == RegionState::Unhealthy)
    }

    /// The state of the region by what this node has found and the others have said of late.
    pub fn of_region(&self, own: &HealthReport, now: Tick) -> NodeHealth {
        let others = self.others.lock();
        let recent = others.iter().filter(|(_, (heard, _))| is_recent(*heard, now));
        let recent: Vec<_> = recent
            .map(|(node, (_, health))| (*node, health.clone()))
            .collect();
        let own = NodeHealth {
            state: own.state,
            reasons: own.reasons.clone(),
        };
        together(own, &recent)
    }

    /// Looks at the node and judges what it finds.
    pub fn look(&self, context: &NodeContext) -> HealthReport {
        let now = context.clock.tick();
        let mut watched = self.watched.lock();
        let pause_ms = now.millis_since(watched.looked_at);
        watched.looked_at = now;
        // `>`: the longest that can be by itself.
        if pause_ms > FROZEN_MS {
            self.commits.lock().forgive(pause_ms, now);
            for peer in &context.peers {
                peer.forgive(pause_ms, now);
            }
            context.nodes.forgive(pause_ms, now);
        }
        let commit = self.commit_delay(context.committer.as_ref(), now);
        let (inputs, clock_error_ms) = gather(context, now, commit);
        let transition = watched.machine.observe(now, &inputs);
        let state = watched.machine.state();
        self.state.store(place_of(state), Ordering::Release);
        if let Some(transition) = transition {
            tell(context, &transition);
            if watched.transitions.len() == TRANSITIONS_KEPT_MAX {
                watched.transitions.pop_front();
            }
            watched.transitions.push_back(transition);
        }
        HealthReport {
            state,
            state_for_ms: now.millis_since(watched.machine.since()),
            reasons: watched.machine.reasons().to_vec(),
            changes: watched.machine.changes(),
            commit,
            clock_error_ms,
            lags: inputs
                .peers
                .iter()
                .map(|peer| (peer.region, peer.lag_ms))
                .collect(),
        }
    }
}

/// Whether what another node has said still counts. `<=`: as old as that it does.
fn is_recent(heard: Tick, now: Tick) -> bool {
    now.millis_since(heard) <= OTHERS_MS_MAX
}

fn place_of(state: RegionState) -> u8 {
    let place = RegionState::ALL.iter().position(|other| *other == state);
    u8::try_from(place.unwrap_or_default()).unwrap_or_default()
}

/// Each change is an event in the log; those for the worse are warnings.
fn tell(context: &NodeContext, transition: &Transition) {
    let region = context.identity.region;
    let (from, to) = (transition.from.name(), transition.to.name());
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
    fn only_a_healthy_region_takes_what_matters_less() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        for state in RegionState::ALL {
            monitor.state.store(place_of(state), Ordering::Release);
            assert_eq!(monitor.state(), state);
            assert_eq!(
                monitor.shed_low_priority().is_none(),
                state == RegionState::Healthy
            );
        }
        assert_eq!(monitor.requests_shed(), 3);
    }

    #[test]
    fn what_another_node_has_said_of_itself_counts_for_some_seconds() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        let (full, slow): (NodeId, NodeId) = ("n2".parse().unwrap(), "n3".parse().unwrap());
        for (node, state) in [(full, RegionState::Unhealthy), (slow, RegionState::Degraded)] {
            let reasons = vec!["its disk".to_owned()];
            monitor.heard(node, NodeHealth { state, reasons }, Tick::from_millis(1000));
        }
        let is_unhealthy = |node, ms| monitor.is_unhealthy(&node, Tick::from_millis(ms));
        assert!(is_unhealthy(full, 6000) && !is_unhealthy(full, 6001));
        assert!(!is_unhealthy(slow, 1000) && !is_unhealthy("n4".parse().unwrap(), 1000));
    }

    #[test]
    fn a_degraded_region_allows_older_reads() {
        let monitor = HealthMonitor::new(HealthThresholds::default(), Tick::default());
        for (state, allowed_ms) in [(RegionState::Healthy, 500), (RegionState::Degraded, 1000)] {
            monitor.state.store(place_of(state), Ordering::Release);
            assert_eq!(monitor.staleness_allowance_ms(500), allowed_ms);
        }
    }
}
