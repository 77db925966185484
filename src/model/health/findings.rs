//! Evaluates health inputs to determine which problems exist, how severe they are, and when they
//! last occurred.

use crate::model::health::inputs::{HealthInputs, PeerInput};
use crate::model::health::signal::{LEAVE_PERCENT, Signal};
use crate::model::health::thresholds::HealthThresholds;
use crate::model::tick::Tick;

/// Time after which a missing leader degrades the region. An election normally takes about two
/// seconds, including failure detection.
const ELECTION_MS_MAX: u64 = 10_000;

/// The problems found by one health check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Problems that make the region unhealthy.
    pub blocking: Vec<String>,
    /// Problems that make the region degraded.
    pub degrading: Vec<String>,
    /// Time since the most recent degrading event, or 0 if one is ongoing. A link stays quarantined
    /// for a while after the last rejected timestamp, and that time counts toward the stabilization
    /// period.
    pub degraded_ago_ms: u64,
}

/// The measured health signals and their hysteresis state.
#[derive(Debug, Default)]
pub struct Signals {
    commit_slow: Signal,
    lag: Signal,
    log: Signal,
    clock: Signal,
    quorum: Signal,
    leaderless: Signal,
    /// Whether each peer is unreachable, in input order.
    silent: Vec<bool>,
}

impl Signals {
    /// Returns whether a peer was unreachable at the last check. A peer is unreachable until its
    /// first heartbeat.
    #[must_use]
    pub fn is_silent(&self, peer: usize) -> bool {
        self.silent.get(peer).copied().unwrap_or(true)
    }

    /// Evaluates the inputs of one health check.
    pub fn judge(&mut self, now: Tick, thresholds: &HealthThresholds, inputs: &HealthInputs) -> Findings {
        self.judge_silence(thresholds, &inputs.peers);
        let mut findings = Findings {
            blocking: inputs.blockers.clone(),
            ..Findings::default()
        };
        // `>=`: requests start timing out at the threshold.
        if inputs.commit.oldest_ms >= thresholds.commit_stalled_ms {
            findings.blocking.push(format!(
                "a commit has been waiting for the disk for {} ms, so writes are timing out; \
                 check the disk",
                inputs.commit.oldest_ms
            ));
        }
        let mut held_ms = Vec::new();
        self.judge_links(inputs, &mut findings.degrading, &mut held_ms);
        for found in self.judge_measures(now, thresholds, inputs) {
            findings.degrading.push(found);
            held_ms.push(0);
        }
        findings.degraded_ago_ms = held_ms.into_iter().min().unwrap_or(0);
        findings
    }

    /// Marks a peer unreachable when phi reaches the threshold, and reachable again when phi drops
    /// well below it.
    fn judge_silence(&mut self, thresholds: &HealthThresholds, peers: &[PeerInput]) {
        self.silent.resize(peers.len(), true);
        #[expect(clippy::cast_precision_loss, reason = "the configuration allows 1 to 16")]
        let threshold = thresholds.peer_phi as f64;
        #[expect(clippy::cast_precision_loss, reason = "a constant percentage")]
        let leave = threshold * LEAVE_PERCENT as f64 / 100.0;
        for (silent, peer) in self.silent.iter_mut().zip(peers) {
            *silent = match peer.phi {
                None => true,
                Some(phi) if *silent => phi >= leave,
                Some(phi) => phi >= threshold,
            };
        }
    }

    /// Collects link states and data differences, which degrade the region without a grace period.
    fn judge_links(&self, inputs: &HealthInputs, degrading: &mut Vec<String>, held_ms: &mut Vec<u64>) {
        for peer in inputs.peers.iter().filter(|peer| !peer.is_paused) {
            let region = peer.region;
            if let Some(calm_ms) = peer.quarantined_for_ms {
                degrading.push(format!("the link to {region} is quarantined"));
                held_ms.push(calm_ms);
            } else if peer.needs_resync {
                degrading.push(format!("the link to {region} needs a resync"));
                held_ms.push(0);
            }
        }
        for difference in [&inputs.missing, &inputs.diverged].into_iter().flatten() {
            degrading.push(difference.clone());
            held_ms.push(0);
        }
    }

    /// Updates the measured signals and returns a description of each active signal.
    fn judge_measures(
        &mut self,
        now: Tick,
        thresholds: &HealthThresholds,
        inputs: &HealthInputs,
    ) -> Vec<String> {
        let mut found = Vec::new();
        let patience_ms = thresholds.patience_ms;
        let commit_ms = inputs.commit.mean_ms.max(inputs.commit.oldest_ms);
        if self
            .commit_slow
            .measure(now, commit_ms, thresholds.commit_slow_ms, patience_ms)
        {
            found.push(format!(
                "group commits take {commit_ms} ms: the disk is slow or overloaded"
            ));
        }
        found.extend(self.judge_lag(now, thresholds, &inputs.peers));
        let log_percent = inputs.log_percent;
        if self
            .log
            .measure(now, log_percent, thresholds.log_degraded_percent, patience_ms)
        {
            found.push(format!(
                "the logs use {log_percent}% of log_retention_bytes: at 100%, disconnected peers \
                 will need a resync"
            ));
        }
        let clock_error_ms = inputs.clock_error_ms;
        if self
            .clock
            .measure(now, clock_error_ms, thresholds.clock_error_ms, patience_ms)
        {
            found.push(format!(
                "this node's clock differs from the other regions by {clock_error_ms} ms: check NTP"
            ));
        }
        if self
            .leaderless
            .observe(now, inputs.leaderless.is_some(), ELECTION_MS_MAX)
        {
            found.push(inputs.leaderless.clone().unwrap_or_default());
        }
        found.extend(self.judge_quorum(now, thresholds, &inputs.peers));
        found
    }

    /// Reports excessive replication lag, based on the reachable peer with the highest lag.
    fn judge_lag(&mut self, now: Tick, thresholds: &HealthThresholds, peers: &[PeerInput]) -> Option<String> {
        let behind = peers
            .iter()
            .enumerate()
            .filter(|(place, peer)| peer.is_open() && peer.behind_changes > 0 && !self.is_silent(*place));
        let furthest = behind.map(|(_, peer)| peer).max_by_key(|peer| peer.lag_ms);
        let lag_ms = furthest.map_or(0, |peer| peer.lag_ms);
        let is_behind = self
            .lag
            .measure(now, lag_ms, thresholds.lag_degraded_ms, thresholds.patience_ms);
        is_behind.then(|| match furthest {
            Some(peer) => format!(
                "this region is missing {} changes from {} and is {lag_ms} ms behind it",
                peer.behind_changes, peer.region
            ),
            // With hysteresis, the signal may briefly be active while no peer is ahead.
            None => "this region was recently far behind a peer".to_owned(),
        })
    }

    /// Reports when this region cannot reach a majority of all regions.
    fn judge_quorum(
        &mut self,
        now: Tick,
        thresholds: &HealthThresholds,
        peers: &[PeerInput],
    ) -> Option<String> {
        let unheard: Vec<String> = peers
            .iter()
            .enumerate()
            .filter(|(place, peer)| !peer.is_paused && self.is_silent(*place))
            .map(|(_, peer)| peer.region.to_string())
            .collect();
        // `peers` excludes this region, so this holds when at least half of all regions are
        // unreachable.
        let is_minority = unheard.len() * 2 > peers.len();
        let is_lost = self.quorum.observe(now, is_minority, thresholds.quorum_lost_ms);
        is_lost.then(|| {
            format!(
                "this region cannot reach a majority of regions and is operating independently \
                 (unreachable: {})",
                unheard.join(", ")
            )
        })
    }
}
