//! Checks that no lease outlives an election and no commit violates a closed timestamp under clock
//! faults, network faults and crashes. Also checks that the simulation detects each injected bug.

use proptest::prelude::*;

use super::cluster_test::{InjectedBug, Violation, World};
use crate::model::time::Hlc;

/// Duration of a run, in simulated milliseconds.
const RUN_MS: u64 = 20_000;
/// Maximum number of seeds tried per injected bug. Most bugs are detected within the first 50.
const SEEDS: u64 = 400;

fn run(seed: u64, nodes: usize, bug: InjectedBug) -> World {
    let mut world = World::new(seed, nodes, true, bug);
    world.run_until(RUN_MS);
    world
}

/// Asserts that `bug` causes `violation` for at least one seed.
fn assert_detected(bug: InjectedBug, violation: Violation) {
    let detects = |seed: &u64| {
        let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
        run(*seed, nodes, bug).violation == Some(violation)
    };
    let found = (0..SEEDS).find(detects);
    println!("{bug:?}: {violation:?} with seed {found:?}");
    assert!(found.is_some(), "{bug:?} was not found with {SEEDS} seeds");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn leases_and_closed_timestamps_are_safe(seed: u64, nodes in prop::sample::select(vec![2_usize, 3, 4, 5])) {
        prop_assert_eq!(run(seed, nodes, InjectedBug::None).violation, None);
    }
}

#[test]
fn simulation_exercises_whole_protocol() {
    let mut elections = 0;
    let mut leased = 0;
    let mut commits = 0;
    let mut runs_with_closed_timestamp = 0;
    for seed in 0..20 {
        let world = run(seed, 3, InjectedBug::None);
        elections += world.elections;
        leased += world.valid_lease_checks;
        commits += world.commits;
        runs_with_closed_timestamp += u64::from(world.max_closed > Hlc::ZERO);
    }
    assert!(
        elections > 25 && leased > 10_000 && commits > 500 && runs_with_closed_timestamp > 10,
        "{elections} {leased} {commits}"
    );
}

#[test]
fn injected_bugs_are_detected() {
    for bug in [
        InjectedBug::LeaseStartsAtReceipt,
        InjectedBug::LongLease,
        InjectedBug::ClockStopsDuringPause,
        InjectedBug::VoteAfterRestart,
        InjectedBug::ForgetVote,
        InjectedBug::AcknowledgeOldLeader,
        InjectedBug::LeaseWhileStoringVote,
        InjectedBug::SelfVoteIgnoresLease,
    ] {
        assert_detected(bug, Violation::Lease);
    }
    for bug in [
        InjectedBug::FloorLostOnRestart,
        InjectedBug::FloorNotDurable,
        // The original design in decision 0018, in which each node considered only its local floor.
        InjectedBug::FloorNotReported,
        InjectedBug::FloorNotAdopted,
        InjectedBug::CloseWithoutQuorum,
        InjectedBug::LeaderStoresNothing,
    ] {
        assert_detected(bug, Violation::ClosedTimestamp);
    }
}
