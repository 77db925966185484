//! The health state machine of a region.
//!
//! The tests check these invariants:
//!
//! - A worse state is entered at the first check that finds a problem.
//! - `degraded` and `unhealthy` only improve after `stabilization_ms` without a problem.
//! - A region whose checks keep passing eventually becomes healthy, regardless of its history.

use std::collections::BTreeMap;

use crate::inject_bug;
use crate::model::health::findings::{Findings, Signals};
use crate::model::health::inputs::{HealthInputs, PeerInput};
use crate::model::health::state::RegionState;
use crate::model::health::thresholds::HealthThresholds;
use crate::model::ids::RegionId;
use crate::model::time::Tick;

/// A change of health state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transition {
    pub at: Tick,
    pub from: RegionState,
    pub to: RegionState,
    /// Reasons for the new state. Empty if the region became healthy.
    pub reasons: Vec<String>,
}

/// The health state machine of one region. Starts in [`RegionState::Recovering`].
#[derive(Debug)]
pub struct HealthMachine {
    thresholds: HealthThresholds,
    state: RegionState,
    since: Tick,
    started: Tick,
    /// Whether the region was empty at startup. `None` before the first check.
    started_empty: Option<bool>,
    /// Whether the region started empty and then went back to the recovering state because a peer
    /// had changes that it was missing. This happens at most once.
    has_joined: bool,
    signals: Signals,
    /// Last time a problem that makes the region unhealthy was observed.
    blocked_at: Option<Tick>,
    /// Like `blocked_at`, but excludes stalls, and is cleared after the stabilization period.
    faulted_at: Option<Tick>,
    /// Last time a problem that degrades the region was observed, excluding warnings.
    degraded_at: Option<Tick>,
    /// Last time a warning was observed.
    warned_at: Option<Tick>,
    /// Whether a degrading problem other than a warning is ongoing or in its stabilization period.
    is_impaired: bool,
    catch_up: CatchUp,
    reasons: Vec<String>,
    changes: u64,
}

/// Tracks a recovering region's progress in catching up with its peers.
#[derive(Debug, Default)]
struct CatchUp {
    /// The smallest backlog observed for each peer, in changes.
    min_backlog: BTreeMap<RegionId, u64>,
    /// When the number of changes missing from any peer last reached a new low.
    progressed_at: Tick,
}

/// Catch-up status of a recovering region.
enum Progress {
    /// There is nothing left to wait for.
    Done,
    /// Recovery is still waiting, for the given reasons.
    Waiting(Vec<String>),
    /// Recovery has made no progress for too long.
    Stalled,
}

impl HealthMachine {
    /// Creates the state machine for a node that starts at `now`.
    #[must_use]
    pub fn new(thresholds: HealthThresholds, now: Tick) -> Self {
        let catch_up = CatchUp {
            progressed_at: now,
            ..CatchUp::default()
        };
        Self {
            thresholds,
            state: RegionState::Recovering,
            since: now,
            started: now,
            started_empty: None,
            has_joined: false,
            signals: Signals::default(),
            blocked_at: None,
            faulted_at: None,
            degraded_at: None,
            warned_at: None,
            is_impaired: false,
            catch_up,
            reasons: vec!["this node has just started".to_owned()],
            changes: 0,
        }
    }

    /// Returns the state as of the last check.
    #[must_use]
    pub fn state(&self) -> RegionState {
        self.state
    }

    /// Returns the state that determines load shedding and staleness bounds. A region that is
    /// degraded only by [`HealthInputs::warnings`] serves requests like a healthy region.
    #[must_use]
    pub fn serving_state(&self) -> RegionState {
        match self.state {
            RegionState::Degraded if !self.is_impaired => RegionState::Healthy,
            state => state,
        }
    }

    /// Returns the state to report to the other nodes of the region. A stalled node reports
    /// `degraded`, because a faulty leader never transfers leadership to an unhealthy node.
    #[must_use]
    pub fn state_for_peers(&self) -> RegionState {
        match self.state {
            RegionState::Unhealthy if self.faulted_at.is_none() => RegionState::Degraded,
            state => state,
        }
    }

    /// Returns when the current state was entered.
    #[must_use]
    pub fn since(&self) -> Tick {
        self.since
    }

    /// Returns the reasons why the region is not healthy.
    #[must_use]
    pub fn reasons(&self) -> &[String] {
        &self.reasons
    }

    /// Returns the number of state transitions so far.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    #[must_use]
    pub fn thresholds(&self) -> &HealthThresholds {
        &self.thresholds
    }

    /// Returns whether the peer at the given index in the inputs is unreachable.
    #[must_use]
    pub fn is_unreachable(&self, peer: usize) -> bool {
        self.signals.is_unreachable(peer)
    }

    /// Processes a health check and returns the resulting transition, if any. Checks may arrive at
    /// any interval.
    pub fn observe(&mut self, now: Tick, inputs: &HealthInputs) -> Option<Transition> {
        self.started_empty.get_or_insert(inputs.is_empty);
        let mut findings = self.signals.evaluate(now, &self.thresholds, inputs);
        if !findings.blocking.is_empty() {
            self.faulted_at = Some(now);
        } else if self.is_stable(now, self.faulted_at) {
            self.faulted_at = None;
        }
        findings.blocking.append(&mut findings.stalls);
        if !findings.blocking.is_empty() {
            self.blocked_at = Some(now);
        }
        let is_impaired = !findings.degrading.is_empty();
        if is_impaired {
            let at = now.minus_millis(findings.degraded_ago_ms);
            self.degraded_at = self.degraded_at.max(Some(at));
        }
        if !inputs.warnings.is_empty() {
            self.warned_at = Some(now);
            findings.degrading.extend_from_slice(&inputs.warnings);
        }
        let progress = self.progress(now, inputs);
        let next = self.next(now, inputs, &findings, &progress);
        self.is_impaired = is_impaired || !self.is_stable(now, self.degraded_at);
        self.reasons = self.explain(next, findings, progress);
        if next == self.state {
            return None;
        }
        let transition = Transition {
            at: now,
            from: self.state,
            to: next,
            reasons: self.reasons.clone(),
        };
        if next == RegionState::Recovering {
            self.catch_up = CatchUp {
                progressed_at: now,
                ..CatchUp::default()
            };
        }
        self.state = next;
        self.since = now;
        self.changes += 1;
        Some(transition)
    }

    fn next(
        &mut self,
        now: Tick,
        inputs: &HealthInputs,
        findings: &Findings,
        progress: &Progress,
    ) -> RegionState {
        if !findings.blocking.is_empty() {
            return RegionState::Unhealthy;
        }
        let is_degraded = !findings.degrading.is_empty();
        let is_late_join = self.detect_late_join(now, inputs);
        match self.state {
            RegionState::Unhealthy if self.is_stable(now, self.blocked_at) => RegionState::Recovering,
            RegionState::Unhealthy => RegionState::Unhealthy,
            RegionState::Recovering => match progress {
                Progress::Waiting(_) => RegionState::Recovering,
                // The region is behind and receives no changes, so stay degraded for at least one
                // stabilization period.
                Progress::Stalled => {
                    self.degraded_at = Some(now);
                    RegionState::Degraded
                }
                Progress::Done if is_degraded => RegionState::Degraded,
                Progress::Done => RegionState::Healthy,
            },
            _ if is_late_join || inputs.resync_progress.is_some() => RegionState::Recovering,
            _ if is_degraded => RegionState::Degraded,
            RegionState::Degraded if !self.is_stable(now, self.degraded_at.max(self.warned_at)) => {
                RegionState::Degraded
            }
            RegionState::Degraded | RegionState::Healthy => RegionState::Healthy,
        }
    }

    /// Returns whether a region that started empty must return to recovery.
    ///
    /// An empty region does not wait for peers, because a new cluster has none yet. If a peer then
    /// reports changes, the region's disk was replaced or it joined late, and it must catch up like
    /// any other starting region.
    fn detect_late_join(&mut self, now: Tick, inputs: &HealthInputs) -> bool {
        // `<`: a late join is only detected for as long as a non-empty region would wait for its
        // peers.
        let is_early = now.millis_since(self.started) < self.thresholds.recovering_silence_ms;
        let is_ahead = |peer: &PeerInput| peer.is_open() && peer.behind_changes > 0 && !peer.has_caught_up;
        let is_late_join = is_early
            && !self.has_joined
            && self.started_empty == Some(true)
            && self.state.accepts_traffic()
            && inputs.peers.iter().any(is_ahead);
        self.has_joined |= is_late_join;
        is_late_join
    }

    fn is_stable(&self, now: Tick, last_problem_at: Option<Tick>) -> bool {
        inject_bug!(FlapHealth, return true);
        // `>=`: the stabilization period has elapsed.
        last_problem_at.is_none_or(|at| now.millis_since(at) >= self.thresholds.stabilization_ms)
    }

    /// Determines the catch-up status. The region can only catch up with reachable peers, but waits
    /// briefly in case unreachable peers connect.
    fn progress(&mut self, now: Tick, inputs: &HealthInputs) -> Progress {
        // A resync accounts for most of the work, so ignore peer backlogs until it completes.
        if let Some(resync_progress) = &inputs.resync_progress {
            self.catch_up.progressed_at = now;
            return Progress::Waiting(vec![resync_progress.clone()]);
        }
        let thresholds = &self.thresholds;
        let is_new = self.started_empty == Some(true) && self.changes == 0;
        let mut waiting = Vec::new();
        let mut may_stall = true;
        for (index, peer) in inputs.peers.iter().enumerate().filter(|(_, peer)| peer.is_open()) {
            let region = peer.region;
            if self.signals.is_unreachable(index) {
                let should_wait = now.millis_since(self.since) < thresholds.recovering_silence_ms;
                if should_wait && !is_new {
                    waiting.push(format!("waiting for a heartbeat from {region}"));
                    may_stall = false;
                }
                continue;
            }
            // `<=`: the bound is inclusive. Until the region has caught up once, the lag only
            // measures process uptime.
            let is_near = peer.has_caught_up && peer.lag_ms <= thresholds.recovering_lag_ms;
            let min_backlog = self.catch_up.min_backlog.entry(region).or_insert(u64::MAX);
            if peer.behind_changes < *min_backlog {
                *min_backlog = peer.behind_changes;
                self.catch_up.progressed_at = now;
            }
            if peer.behind_changes > 0 && !is_near {
                let behind = peer.behind_changes;
                waiting.push(format!("catching up: {behind} changes from {region} are missing"));
            }
        }
        let stalled_ms = now.millis_since(self.catch_up.progressed_at);
        if waiting.is_empty() {
            Progress::Done
        } else if may_stall && stalled_ms >= thresholds.recovering_stalled_ms {
            Progress::Stalled
        } else {
            Progress::Waiting(waiting)
        }
    }

    fn explain(&self, state: RegionState, findings: Findings, progress: Progress) -> Vec<String> {
        let mut reasons = findings.blocking;
        reasons.extend(findings.degrading);
        let stabilization_ms = self.thresholds.stabilization_ms;
        match (state, progress) {
            (RegionState::Healthy, _) => {}
            (RegionState::Recovering, Progress::Waiting(waiting)) => reasons.extend(waiting),
            (RegionState::Recovering, _) => reasons.push("recovering from an unhealthy state".to_owned()),
            (_, Progress::Stalled) if reasons.is_empty() => reasons.push(format!(
                "this region is missing changes from its peers and has made no progress for {} ms",
                self.thresholds.recovering_stalled_ms
            )),
            (_, _) if reasons.is_empty() => {
                reasons.push(format!(
                    "the last problem cleared less than stabilization_ms ({stabilization_ms} ms) ago"
                ));
            }
            (_, _) => {}
        }
        reasons
    }
}
