//! Evaluates health inputs to determine which problems exist, how severe they are, and when they
//! last occurred.

use crate::model::health::inputs::{HealthInputs, PeerInput};
use crate::model::health::signal::{CLEAR_PERCENT, Signal};
use crate::model::health::thresholds::HealthThresholds;
use crate::model::time::Tick;

/// Time after which a missing leader degrades the region. An election normally takes about two
/// seconds, including failure detection.
const ELECTION_MS_MAX: u64 = 10_000;

/// The problems found by one health check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// Problems that make the region unhealthy.
    pub(crate) blocking: Vec<String>,
    /// Problems that make the region unhealthy, but whose cause may be on another node.
    pub(crate) stalls: Vec<String>,
    /// Problems that make the region degraded.
    pub(crate) degrading: Vec<String>,
    /// Time since the last event that degraded the region, or 0 if a problem is ongoing. For a
    /// quarantined link, the event is the last rejected timestamp. The rest of the quarantine
    /// therefore counts toward the stabilization period.
    pub(crate) degraded_ago_ms: u64,
}

/// The measured health signals and their hysteresis state.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    commit_slow: Signal,
    lag: Signal,
    log: Signal,
    clock: Signal,
    quorum: Signal,
    leaderless: Signal,
    lease: Signal,
    object_disk: Signal,
    /// Whether each peer is unreachable, in input order.
    unreachable: Vec<bool>,
}

impl Signals {
    /// Returns whether a peer was unreachable at the last check. A peer is unreachable until its
    /// first heartbeat.
    #[must_use]
    pub(crate) fn is_unreachable(&self, peer: usize) -> bool {
        self.unreachable.get(peer).copied().unwrap_or(true)
    }

    /// Evaluates the inputs of one health check.
    pub(crate) fn evaluate(
        &mut self,
        now: Tick,
        thresholds: &HealthThresholds,
        inputs: &HealthInputs,
    ) -> Findings {
        self.update_reachability(thresholds, &inputs.peers);
        let mut findings = Findings {
            blocking: inputs.blockers.clone(),
            stalls: inputs.stalls.clone(),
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
        let is_disk_stalled =
            self.object_disk
                .observe(now, inputs.is_object_disk_stalled, thresholds.grace_period_ms);
        if is_disk_stalled {
            let reason = "uploads or downloads are waiting for the disk that stores object data";
            findings.blocking.push(reason.to_owned());
        }
        let mut ages_ms = Vec::new();
        let is_lease_missing = self.lease.observe(now, inputs.is_lease_missing, ELECTION_MS_MAX);
        if is_lease_missing {
            let reason = "this node cannot renew its leader leases";
            // Other regions ship their changes only to leaseholders.
            if inputs
                .peers
                .iter()
                .any(|peer| peer.is_open() && peer.behind_changes > 0)
            {
                findings
                    .stalls
                    .push(format!("{reason}, so it receives no changes from other regions"));
            } else {
                findings.degrading.push(format!("{reason}, so reads are slow"));
                ages_ms.push(0);
            }
        }
        self.check_links(inputs, &mut findings.degrading, &mut ages_ms);
        for problem in self.check_measurements(now, thresholds, inputs) {
            findings.degrading.push(problem);
            ages_ms.push(0);
        }
        findings.degraded_ago_ms = ages_ms.into_iter().min().unwrap_or(0);
        findings
    }

    /// Marks a peer unreachable when phi reaches the threshold, and reachable again when phi drops
    /// well below it.
    fn update_reachability(&mut self, thresholds: &HealthThresholds, peers: &[PeerInput]) {
        self.unreachable.resize(peers.len(), true);
        #[expect(clippy::cast_precision_loss, reason = "the configuration allows 1 to 16")]
        let threshold = thresholds.peer_phi as f64;
        #[expect(clippy::cast_precision_loss, reason = "a constant percentage")]
        let clear_threshold = threshold * CLEAR_PERCENT as f64 / 100.0;
        for (unreachable, peer) in self.unreachable.iter_mut().zip(peers) {
            *unreachable = match peer.phi {
                None => true,
                Some(phi) if *unreachable => phi >= clear_threshold,
                Some(phi) => phi >= threshold,
            };
        }
    }

    /// Reports links that are quarantined or need a resync, and data that is missing or has
    /// diverged. These problems degrade the region immediately, without a grace period.
    fn check_links(&self, inputs: &HealthInputs, degrading: &mut Vec<String>, ages_ms: &mut Vec<u64>) {
        for peer in inputs.peers.iter().filter(|peer| !peer.is_paused) {
            let region = peer.region;
            if let Some(age_ms) = peer.quarantined_for_ms {
                degrading.push(format!("the link to {region} is quarantined"));
                ages_ms.push(age_ms);
            } else if peer.needs_resync {
                degrading.push(format!("the link to {region} needs a resync"));
                ages_ms.push(0);
            }
        }
        for difference in [&inputs.missing, &inputs.diverged].into_iter().flatten() {
            degrading.push(difference.clone());
            ages_ms.push(0);
        }
    }

    /// Updates the measured signals and returns a description of each active signal.
    fn check_measurements(
        &mut self,
        now: Tick,
        thresholds: &HealthThresholds,
        inputs: &HealthInputs,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        let grace_period_ms = thresholds.grace_period_ms;
        let commit_ms = inputs.commit.mean_ms.max(inputs.commit.oldest_ms);
        let is_commit_slow =
            self.commit_slow
                .measure(now, commit_ms, thresholds.commit_slow_ms, grace_period_ms);
        if is_commit_slow {
            problems.push(format!(
                "group commits take {commit_ms} ms: the disk is slow or overloaded"
            ));
        }
        problems.extend(self.check_lag(now, thresholds, &inputs.peers));
        let log_percent = inputs.log_percent;
        let is_log_large =
            self.log
                .measure(now, log_percent, thresholds.log_degraded_percent, grace_period_ms);
        if is_log_large {
            problems.push(format!(
                "the logs use {log_percent}% of log_retention_bytes: at 100%, disconnected peers \
                 will need a resync"
            ));
        }
        let clock_error_ms = inputs.clock_error_ms;
        let is_clock_skewed =
            self.clock
                .measure(now, clock_error_ms, thresholds.clock_error_ms, grace_period_ms);
        if is_clock_skewed {
            problems.push(format!(
                "this node's clock differs from the other regions by {clock_error_ms} ms: check NTP"
            ));
        }
        let is_leaderless = self
            .leaderless
            .observe(now, inputs.leaderless.is_some(), ELECTION_MS_MAX);
        if is_leaderless {
            problems.push(inputs.leaderless.clone().unwrap_or_default());
        }
        problems.extend(self.check_quorum(now, thresholds, &inputs.peers));
        problems
    }

    /// Reports excessive replication lag, based on the reachable peer with the highest lag.
    fn check_lag(&mut self, now: Tick, thresholds: &HealthThresholds, peers: &[PeerInput]) -> Option<String> {
        let behind = peers.iter().enumerate().filter(|(index, peer)| {
            peer.is_open() && peer.behind_changes > 0 && !self.is_unreachable(*index)
        });
        let furthest = behind.map(|(_, peer)| peer).max_by_key(|peer| peer.lag_ms);
        let lag_ms = furthest.map_or(0, |peer| peer.lag_ms);
        let is_behind = self.lag.measure(
            now,
            lag_ms,
            thresholds.lag_degraded_ms,
            thresholds.grace_period_ms,
        );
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
    fn check_quorum(
        &mut self,
        now: Tick,
        thresholds: &HealthThresholds,
        peers: &[PeerInput],
    ) -> Option<String> {
        let unreachable: Vec<String> = peers
            .iter()
            .enumerate()
            .filter(|(index, peer)| !peer.is_paused && self.is_unreachable(*index))
            .map(|(_, peer)| peer.region.to_string())
            .collect();
        // `peers` excludes this region, so this holds when at least half of all regions are
        // unreachable.
        let is_minority = unreachable.len() * 2 > peers.len();
        let is_lost = self.quorum.observe(now, is_minority, thresholds.quorum_lost_ms);
        is_lost.then(|| {
            format!(
                "this region cannot reach a majority of regions and is operating independently \
                 (unreachable: {})",
                unreachable.join(", ")
            )
        })
    }
}
