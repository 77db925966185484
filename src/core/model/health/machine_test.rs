//! Tests the health state machine: the effect of each signal, and properties of arbitrary input
//! sequences.

use proptest::prelude::*;

use super::*;
use crate::model::time::Tick;

const CHECK_INTERVAL_MS: u64 = 250;

fn at(ms: u64) -> Tick {
    Tick::from_millis(ms)
}

fn peer(name: &str) -> PeerInput {
    PeerInput {
        region: name.parse().unwrap(),
        is_paused: false,
        quarantined_for_ms: None,
        needs_resync: false,
        phi: Some(0.1),
        has_caught_up: true,
        lag_ms: 0,
        behind_changes: 0,
    }
}

fn good() -> HealthInputs {
    HealthInputs {
        peers: vec![peer("eu"), peer("us")],
        ..HealthInputs::default()
    }
}

/// A state machine with a simulated clock and a record of its transitions.
struct Run {
    machine: HealthMachine,
    now_ms: u64,
    transitions: Vec<Transition>,
}

impl Run {
    fn new() -> Self {
        Self {
            machine: HealthMachine::new(HealthThresholds::default(), at(0)),
            now_ms: 0,
            transitions: Vec::new(),
        }
    }

    fn healthy() -> Self {
        let mut run = Self::new();
        run.observe(&good());
        assert_eq!(run.machine.state(), RegionState::Healthy);
        run.transitions.clear();
        run
    }

    fn observe(&mut self, inputs: &HealthInputs) -> RegionState {
        self.now_ms += CHECK_INTERVAL_MS;
        self.transitions
            .extend(self.machine.observe(at(self.now_ms), inputs));
        self.machine.state()
    }

    fn observe_for(&mut self, ms: u64, inputs: &HealthInputs) -> RegionState {
        for _ in 0..ms / CHECK_INTERVAL_MS {
            self.observe(inputs);
        }
        self.machine.state()
    }
}

fn with(change: impl FnOnce(&mut HealthInputs)) -> HealthInputs {
    let mut inputs = good();
    change(&mut inputs);
    inputs
}

fn blocked() -> HealthInputs {
    with(|inputs| inputs.blockers = vec!["the disk is full".to_owned()])
}

#[test]
fn startup_without_backlog_is_healthy_on_first_check() {
    Run::healthy();
    let mut run = Run::new();
    assert_eq!(
        run.observe(&HealthInputs::default()),
        RegionState::Healthy,
        "it has no peers"
    );
}

#[test]
fn startup_wait_for_unreachable_peers_times_out() {
    let alone = with(|inputs| inputs.peers.iter_mut().for_each(|peer| peer.phi = None));
    let mut run = Run::new();
    assert_eq!(run.observe_for(2750, &alone), RegionState::Recovering);
    assert!(
        run.machine.reasons()[0].contains("eu"),
        "{:?}",
        run.machine.reasons()
    );
    assert_eq!(run.observe_for(250, &alone), RegionState::Healthy);
}

#[test]
fn empty_region_is_healthy_until_peer_reports_backlog() {
    let empty = |change: fn(&mut PeerInput)| {
        with(|inputs| {
            inputs.is_empty = true;
            inputs.peers.iter_mut().for_each(change);
        })
    };
    let alone = empty(|peer| peer.phi = None);
    let missing = empty(|peer| {
        peer.has_caught_up = false;
        peer.behind_changes = 9;
    });
    let mut run = Run::new();
    assert_eq!(run.observe(&alone), RegionState::Healthy);
    assert_eq!(run.observe(&missing), RegionState::Recovering);
    assert_eq!(run.observe(&good()), RegionState::Healthy);
    let mut run = Run::new();
    assert_eq!(
        run.observe_for(3000, &alone),
        RegionState::Healthy,
        "a new cluster whose peers have not started yet"
    );
    assert_eq!(
        run.observe(&missing),
        RegionState::Healthy,
        "peers that appear after the grace period do not trigger recovery"
    );
}

#[test]
fn startup_waits_for_catch_up() {
    let behind = |changes| {
        with(|inputs| {
            inputs.peers[0].behind_changes = changes;
            inputs.peers[0].has_caught_up = false;
        })
    };
    let mut run = Run::new();
    for changes in (1..100).rev() {
        assert_eq!(run.observe_for(1000, &behind(changes)), RegionState::Recovering);
    }
    assert_eq!(run.observe(&good()), RegionState::Healthy);
}

#[test]
fn stalled_catch_up_becomes_degraded() {
    let stuck = with(|inputs| {
        inputs.peers[0].behind_changes = 5;
        inputs.peers[0].has_caught_up = false;
    });
    let mut run = Run::new();
    assert_eq!(run.observe_for(10_000, &stuck), RegionState::Recovering);
    assert_eq!(run.observe_for(500, &stuck), RegionState::Degraded);
}

#[test]
fn write_blocker_is_immediately_unhealthy_then_recovers() {
    let mut run = Run::healthy();
    assert_eq!(run.observe(&blocked()), RegionState::Unhealthy);
    assert_eq!(run.machine.reasons(), ["the disk is full"]);
    assert_eq!(run.observe_for(2750, &good()), RegionState::Unhealthy);
    assert_eq!(run.observe(&good()), RegionState::Recovering);
    assert_eq!(run.observe(&good()), RegionState::Healthy);
    assert!(run.machine.reasons().is_empty());
}

#[test]
fn warning_signals_only_degrade() {
    let signals: [fn(&mut HealthInputs); 8] = [
        |inputs| inputs.commit.mean_ms = 250,
        |inputs| inputs.missing = Some("changes are missing".to_owned()),
        |inputs| inputs.diverged = Some("data have diverged".to_owned()),
        |inputs| inputs.log_percent = 50,
        |inputs| inputs.clock_error_ms = 400,
        |inputs| inputs.peers[0].needs_resync = true,
        |inputs| inputs.peers[0].quarantined_for_ms = Some(0),
        |inputs| {
            inputs.peers[1].lag_ms = 10_000;
            inputs.peers[1].behind_changes = 1;
        },
    ];
    for signal in signals {
        let mut run = Run::healthy();
        let inputs = with(signal);
        assert_eq!(
            run.observe_for(1500, &inputs),
            RegionState::Degraded,
            "{inputs:?}"
        );
        assert_eq!(run.observe_for(60_000, &inputs), RegionState::Degraded);
        assert_eq!(run.transitions.len(), 1);
        assert_eq!(run.observe_for(3000, &good()), RegionState::Healthy);
    }
}

#[test]
fn a_stalled_commit_is_unhealthy() {
    let mut run = Run::healthy();
    assert_eq!(
        run.observe(&with(|inputs| inputs.commit.oldest_ms = 5000)),
        RegionState::Unhealthy
    );
}

#[test]
fn unreachable_peers_never_make_region_unhealthy() {
    let unreachable_peers = |count| {
        with(|inputs| {
            for peer in inputs.peers.iter_mut().take(count) {
                peer.phi = Some(40.0);
                peer.lag_ms = 3_600_000;
                peer.behind_changes = 1000;
            }
        })
    };
    let mut run = Run::healthy();
    assert_eq!(
        run.observe_for(600_000, &unreachable_peers(1)),
        RegionState::Healthy
    );
    assert_eq!(
        run.observe_for(29_000, &unreachable_peers(2)),
        RegionState::Healthy
    );
    assert_eq!(
        run.observe_for(2_000, &unreachable_peers(2)),
        RegionState::Degraded
    );
    assert_eq!(
        run.observe_for(600_000, &unreachable_peers(2)),
        RegionState::Degraded
    );
    assert_eq!(
        run.observe_for(3_250, &unreachable_peers(1)),
        RegionState::Healthy
    );
}

#[test]
fn paused_link_does_not_count_as_unreachable() {
    let mut run = Run::healthy();
    let paused = with(|inputs| {
        for peer in &mut inputs.peers {
            peer.is_paused = true;
            peer.phi = Some(40.0);
        }
    });
    assert_eq!(run.observe_for(600_000, &paused), RegionState::Healthy);
}

#[test]
fn quarantine_time_counts_toward_stabilization() {
    let mut run = Run::healthy();
    for stable_ms in (0..3000).step_by(250) {
        let inputs = with(|inputs| inputs.peers[0].quarantined_for_ms = Some(stable_ms));
        assert_eq!(run.observe(&inputs), RegionState::Degraded);
    }
    assert_eq!(run.observe(&good()), RegionState::Healthy);
}

#[test]
fn oscillation_around_threshold_does_not_flap() {
    for amplitude in [0, 10, 60, 100] {
        let mut run = Run::healthy();
        for number in 0..4000 {
            let commit_ms = if number % 2 == 0 {
                250 + amplitude
            } else {
                250 - amplitude
            };
            run.observe(&with(|inputs| inputs.commit.mean_ms = commit_ms));
        }
        assert!(run.transitions.len() <= 1, "{amplitude}: {:?}", run.transitions);
    }
}

/// Generates arbitrary combinations of health inputs.
fn any_inputs() -> impl Strategy<Value = HealthInputs> {
    let any_peer = |name: &'static str| {
        let link_state = (any::<bool>(), prop::option::of(0_u64..3000), any::<bool>());
        let phi = prop::option::of(0.0..40.0_f64);
        (link_state, phi, any::<bool>(), 0_u64..20_000, 0_u64..50).prop_map(
            move |(
                (is_paused, quarantined_for_ms, needs_resync),
                phi,
                has_caught_up,
                lag_ms,
                behind_changes,
            )| {
                PeerInput {
                    is_paused,
                    quarantined_for_ms,
                    needs_resync,
                    phi,
                    has_caught_up,
                    lag_ms,
                    behind_changes,
                    ..peer(name)
                }
            },
        )
    };
    let local = (
        (prop::bool::weighted(0.1), any::<bool>()),
        0_u64..6000,
        0_u64..300,
        0_u64..800,
    );
    (local, any_peer("eu"), any_peer("us")).prop_map(
        |(((is_blocked, is_empty), commit_ms, log_percent, clock_error_ms), eu, us)| HealthInputs {
            is_empty,
            blockers: is_blocked
                .then(|| "the disk is full".to_owned())
                .into_iter()
                .collect(),
            commit: CommitDelay {
                mean_ms: commit_ms / 10,
                oldest_ms: commit_ms,
                ..CommitDelay::default()
            },
            warnings: Vec::new(),
            stalls: Vec::new(),
            is_lease_missing: false,
            is_object_disk_stalled: false,
            missing: None,
            resync_progress: None,
            diverged: None,
            leaderless: None,
            log_percent,
            clock_error_ms,
            peers: vec![eu, us],
        },
    )
}

proptest! {
    #[test]
    fn good_inputs_eventually_restore_health(
        observations in prop::collection::vec((any_inputs(), 1_u64..40), 0..60)
    ) {
        let mut run = Run::new();
        for (inputs, times) in &observations {
            run.observe_for(times * CHECK_INTERVAL_MS, inputs);
        }
        // Allows for the stabilization period in the unhealthy or degraded state, plus one good
        // check to finish recovering.
        prop_assert_eq!(run.observe_for(4 * 3000, &good()), RegionState::Healthy);
        prop_assert!(run.machine.reasons().is_empty());
    }

    #[test]
    fn state_improves_only_after_stabilization_period(
        observations in prop::collection::vec((any_inputs(), 1_u64..8), 0..300)
    ) {
        let mut run = Run::new();
        for (inputs, times) in &observations {
            run.observe_for(times * CHECK_INTERVAL_MS, inputs);
        }
        let stabilization_ms = HealthThresholds::default().stabilization_ms;
        let elapsed_ms = run.now_ms;
        prop_assert!(run.transitions.len() as u64 <= 2 + 4 * (elapsed_ms / stabilization_ms + 1), "{:?}", run.transitions);
        for pair in run.transitions.windows(2) {
            prop_assert_eq!(pair[0].to, pair[1].from);
            // A quarantine may already have been stable for up to 3 s when it is first observed.
            let is_quarantined = pair[0].reasons.iter().any(|reason| reason.contains("quarantined"));
            if pair[0].to == RegionState::Unhealthy || (pair[0].to == RegionState::Degraded && pair[1].to == RegionState::Healthy && !is_quarantined) {
                let stayed_ms = pair[1].at.millis_since(pair[0].at);
                prop_assert!(stayed_ms >= stabilization_ms, "{pair:?}");
            }
            prop_assert!(
                pair[1].to != RegionState::Healthy || pair[1].from != RegionState::Unhealthy,
                "unhealthy regions recover first"
            );
            let is_joining = pair[1].at < at(HealthThresholds::default().recovering_silence_ms);
            prop_assert!(pair[1].to != RegionState::Recovering || pair[1].from == RegionState::Unhealthy || is_joining);
        }
    }
}

#[test]
fn partitions_without_a_leader_degrade_when_the_election_takes_too_long() {
    let leaderless = with(|inputs| inputs.leaderless = Some("3 partitions have no leader".to_owned()));
    let mut run = Run::healthy();
    assert_eq!(run.observe_for(9_000, &leaderless), RegionState::Healthy);
    assert_eq!(run.observe_for(2_000, &leaderless), RegionState::Degraded);
    assert!(
        run.machine.reasons()[0].contains("3 partitions"),
        "{:?}",
        run.machine.reasons()
    );
}

#[test]
fn warnings_degrade_the_region_but_only_other_problems_affect_requests() {
    use RegionState::{Degraded, Healthy};
    let warned = with(|inputs| inputs.warnings = vec!["a worker is failing".to_owned()]);
    let also_diverged = HealthInputs {
        diverged: Some("rows differ".to_owned()),
        ..warned.clone()
    };
    let mut run = Run::healthy();
    for (ms, inputs, reported, serving) in [
        (1000, &warned, Degraded, Healthy),
        (1000, &also_diverged, Degraded, Degraded),
        (1000, &warned, Degraded, Degraded),
        (2000, &warned, Degraded, Healthy),
        (1000, &good(), Degraded, Healthy),
        (2000, &good(), Healthy, Healthy),
    ] {
        let states = (run.observe_for(ms, inputs), run.machine.serving_state());
        assert_eq!(states, (reported, serving), "at {} ms", run.now_ms);
    }
}

#[test]
fn stall_fails_the_probe_but_leaves_the_node_eligible_to_lead() {
    let stalled = with(|inputs| inputs.stalls.push("reads are stalled".to_owned()));
    let hung = with(|inputs| inputs.is_object_disk_stalled = true);
    let slow = with(|inputs| inputs.is_lease_missing = true);
    let mut behind = slow.clone();
    behind.peers[0].behind_changes = 1;
    for (inputs, state, reported) in [
        (stalled, RegionState::Unhealthy, RegionState::Degraded),
        (behind, RegionState::Unhealthy, RegionState::Degraded),
        (slow, RegionState::Degraded, RegionState::Degraded),
        (hung, RegionState::Unhealthy, RegionState::Unhealthy),
    ] {
        let mut machine = HealthMachine::new(HealthThresholds::default(), Tick::default());
        machine.observe(Tick::default(), &inputs);
        machine.observe(Tick::from_millis(10_000), &inputs);
        assert_eq!(machine.state(), state);
        assert_eq!(machine.state_for_peers(), reported);
    }
}
